"""Builds all installable files of one version."""

from __future__ import annotations

import os
import shutil
import time
import tomllib
from pathlib import Path

from cfs.core.releases import check_version
from tools.dist import bundle, debian, engine, single_file
from tools.shell import git


def declared_version(tree: Path) -> str:
    """Return the version in a tree's pyproject.toml."""
    return str(tomllib.loads((tree / "pyproject.toml").read_text())["project"]["version"])


def build(
    tree: Path, version: str, work: Path, out: Path, *, deb_only: bool = False, fast: bool = False
) -> Path:
    """Build a release's installable files, and return the directory tree that they package.

    The files go into `out`. The bundle is built in `work`, which must be empty.
    """
    os.umask(0o022)
    source = bundle.copy_source(tree, work / "source", check_version(version), _timestamp_s(tree))
    root = work / "root"
    bundled = root / debian.BUNDLE
    bundled.parent.mkdir(parents=True)
    wheel = bundle.build_python_package(source, "wheel", work)
    bundle.build(source, wheel, bundled)
    files = [debian.build(source, root, work, fast=fast)]
    if not deb_only:
        files += [wheel, bundle.build_python_package(source, "sdist", work)]
        files.append(engine.build_wheel(bundled, version, source.timestamp_s, work))
        files.append(single_file.build(source, bundled, work, fast=fast))
    out.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.move(file, out / file.name)
    return bundled


def print_sizes(directory: Path) -> None:
    """List a directory's files with their sizes."""
    for file in sorted(directory.iterdir()):
        print(f"{file.stat().st_size / 1e6:7.1f} MB  {file.name}")


def _timestamp_s(tree: Path) -> int:
    if (tree / ".git").exists():
        return int(git("log", "-1", "--format=%ct", repository=tree))
    return int(time.time())
