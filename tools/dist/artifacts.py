"""Builds all installable files of one version."""

from __future__ import annotations

import os
import shutil
import time
import tomllib
from collections.abc import Collection, Sequence
from pathlib import Path

from cfs.core.releases import check_version
from tools.dist import (
    architecture,
    bundle,
    chart,
    debian,
    engine,
    image,
    rpm,
    runtime,
    single_file,
    system_tree,
)
from tools.dist.architecture import Architecture
from tools.dist.bundle import Bundle
from tools.shell import git

KINDS = ("deb", "rpm", "single-file", "image", "chart", "wheels")


def declared_version(tree: Path) -> str:
    """Return the version in a tree's pyproject.toml."""
    return str(tomllib.loads((tree / "pyproject.toml").read_text())["project"]["version"])


def prepare(tree: Path, architectures: Sequence[Architecture]) -> None:
    """Download and compile what builds need, so that they then work without a network."""
    os.umask(0o022)
    for target in dict.fromkeys([architecture.native(), *architectures]):
        runtime.build(tree, target)
        image.base_system(target)
        if not target.is_native:
            engine.cross_compile(target)


def build(
    tree: Path,
    version: str,
    work: Path,
    out: Path,
    architectures: Sequence[Architecture],
    *,
    kinds: Collection[str] = KINDS,
    fast: bool = False,
) -> list[Bundle]:
    """Build a release's installable files, and return the bundle of each architecture.

    The files go into `out`. The bundles are built in `work`, which must be empty.
    """
    os.umask(0o022)
    source = bundle.copy_source(tree, work / "source", check_version(version), _timestamp_s(tree))
    wheel = bundle.build_python_package(source, "wheel", work)
    packages = [module for kind, module in (("deb", debian), ("rpm", rpm)) if kind in kinds]
    native = architecture.native()
    bundles = {
        target: bundle.build(source, wheel, target, work / target.name)
        for target in dict.fromkeys([*architectures, *([native] if packages else [])])
    }
    system_files = system_tree.list_files(bundles[native]) if packages else []
    chosen = [bundles[target] for target in dict.fromkeys(architectures)]
    files = [wheel, bundle.build_python_package(source, "sdist", work)] if "wheels" in kinds else []
    if "chart" in kinds:
        files.append(chart.build(source, tree / chart.DIRECTORY, work))
    for built in chosen:
        files += [module.build(source, built, system_files, work, fast=fast) for module in packages]
        if "single-file" in kinds:
            files.append(single_file.build(source, built, work, fast=fast))
        if "image" in kinds:
            files.append(image.build(source, built, work, fast=fast))
        if "wheels" in kinds:
            files.append(
                engine.build_wheel(
                    built.path, built.architecture, version, source.timestamp_s, work
                )
            )
    out.mkdir(parents=True, exist_ok=True)
    for file in files:
        shutil.move(file, out / file.name)
    return chosen


def print_sizes(directory: Path) -> None:
    """List a directory's files with their sizes."""
    for file in sorted(directory.iterdir()):
        print(f"{file.stat().st_size / 1e6:7.1f} MB  {file.name}")


def _timestamp_s(tree: Path) -> int:
    if (tree / ".git").exists():
        return int(git("log", "-1", "--format=%ct", repository=tree))
    return int(time.time())
