"""Builds the wheel and sdist of a source tree, and a tested bundle from that wheel."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path

from tools.dist import elf, engine, runtime
from tools.dist.architecture import Architecture
from tools.shell import run

SOURCES = (
    "cfs",
    "docs",
    "examples",
    "man",
    "packaging",
    "LICENSE",
    "README.md",
    "pyproject.toml",
    "requirements.lock",
)
MAINTAINER = "CFS maintainers <maintainers@cfs.example.org>"
"""The packages' default maintainer, a placeholder; publishers set CFS_MAINTAINER."""
_MAIN = "from cfs.cli.main import main\n\nmain()\n"
_IMPORT_ALL = """
import importlib, pkgutil, cfs
for module in pkgutil.walk_packages(cfs.__path__, "cfs."):
    optional = module.name == "cfs.fs.api.filesystem"  # only fsspec loads it
    if not optional and not module.name.endswith(".__main__"):
        importlib.import_module(module.name)
"""


@dataclass(frozen=True)
class Source:
    """A private copy of the sources, without stale build output."""

    path: Path
    version: str
    timestamp_s: int
    """The modification time of all files in the archives."""

    @property
    def maintainer(self) -> str:
        return os.environ.get("CFS_MAINTAINER") or MAINTAINER

    def template(self, name: str, **values: object) -> str:
        """Return a file of packaging/ with each `@NAME@` replaced."""
        values |= {
            "version": self.version,
            "glibc": elf.NEWEST["GLIBC"],
            "maintainer": self.maintainer,
        }
        text = (self.path / "packaging" / name).read_text()
        return re.sub(r"@([A-Z_]+)@", lambda match: str(values[match[1].lower()]), text)


@dataclass(frozen=True)
class Bundle:
    """A self-contained CFS installation."""

    path: Path
    architecture: Architecture
    runtime: Path
    """The cached directory with the part that changes rarely."""

    def python(self, *arguments: str | Path) -> str:
        """Run the bundle's interpreter, emulated if necessary, and return its output."""
        emulator = self.architecture.emulator(runtime.debian_system(self.architecture).root)
        return run(*emulator, self.path / runtime.INTERPRETER, "-I", *arguments)


def copy_source(tree: Path, target: Path, version: str, timestamp_s: int) -> Source:
    """Copy the sources of a tree and set their version."""
    target.mkdir()
    for name in SOURCES:
        if (tree / name).is_dir():
            ignored = shutil.ignore_patterns("__pycache__", ".*")
            shutil.copytree(tree / name, target / name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(tree / name, target)
    project = target / "pyproject.toml"
    line = f'version = "{version}"'
    project.write_text(re.sub(r"(?m)^version = .*$", line, project.read_text(), count=1))
    return Source(target, version, timestamp_s)


def build_python_package(source: Source, kind: str, directory: Path) -> Path:
    """Build the "wheel" or the "sdist" into a directory."""
    program = f"import sys, setuptools.build_meta as b; print(b.build_{kind}(sys.argv[1]))"
    output = run(
        sys.executable,
        "-P",
        "-c",
        program,
        directory,
        cwd=source.path,
        SOURCE_DATE_EPOCH=str(source.timestamp_s),
    )
    return directory / output.splitlines()[-1]


def build(source: Source, wheel: Path, architecture: Architecture, path: Path) -> Bundle:
    """Build a bundle in a new directory, and test its imports and native libraries."""
    bundle = Bundle(path, architecture, runtime.build(source.path, architecture))
    run("cp", "-a", "--reflink=auto", bundle.runtime, path)
    library = engine.copy_to(path, architecture)
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(path / runtime.PACKAGES)
    runtime.compile_modules(path, f"{runtime.PACKAGES}/cfs")
    add_launchers(source, path)
    digest = hashlib.sha256(bundle.runtime.name.encode() + library + wheel.read_bytes())
    (path / "VERSION").write_text(f"{source.version}\n")
    (path / "BUILD").write_text(f"{digest.hexdigest()[:16]}\n")
    bundle.python("-m", "cfs.fs.node.self_test")
    bundle.python("-c", _IMPORT_ALL)
    return bundle


def add_launchers(source: Source, path: Path) -> None:
    """Write the commands `cfs` and `python` of a bundle."""
    for directory in ("bin", "lib"):
        (path / directory).mkdir(parents=True, exist_ok=True)
    (path / "lib/cfs").write_text(_MAIN)
    for name in ("cfs", "python"):
        (path / "bin" / name).write_text(source.template(f"bundle/{name}"))
        (path / "bin" / name).chmod(0o755)
