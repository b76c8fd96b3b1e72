"""Builds the wheel and sdist of a source tree, and a tested bundle from that wheel."""

from __future__ import annotations

import hashlib
import re
import shutil
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path

from tools.dist import engine, runtime
from tools.shell import run

SOURCES = (
    "cfs", "docs", "examples", "man", "packaging", "LICENSE", "README.md", "pyproject.toml",
    "requirements.lock",
)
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

    def template(self, name: str, **values: object) -> str:
        """Return a file of packaging/ with each `@NAME@` replaced."""
        values |= {"version": self.version, "glibc": runtime.glibc_version()}
        text = (self.path / "packaging" / name).read_text()
        return re.sub(r"@([A-Z_]+)@", lambda match: str(values[match[1].lower()]), text)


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
        sys.executable, "-P", "-c", program, directory, cwd=source.path,
        SOURCE_DATE_EPOCH=str(source.timestamp_s),
    )
    return directory / output.splitlines()[-1]


def build(source: Source, wheel: Path, bundle: Path) -> None:
    """Build a self-contained CFS installation, and test its imports and native libraries."""
    runtime_digest = runtime.copy_to(bundle, source.path)
    library = engine.copy_to(bundle)
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(bundle / runtime.PACKAGES)  # noqa: S202 - built a moment ago
    runtime.compile_modules(bundle, f"{runtime.PACKAGES}/cfs")
    (bundle / "lib/cfs").write_text(_MAIN)
    (bundle / "bin").mkdir()
    for name in ("cfs", "python"):
        (bundle / "bin" / name).write_text(source.template(f"bundle/{name}"))
        (bundle / "bin" / name).chmod(0o755)
    digest = hashlib.sha256(runtime_digest.encode() + library + wheel.read_bytes()).hexdigest()[:16]
    (bundle / "VERSION").write_text(f"{source.version}\n")
    (bundle / "BUILD").write_text(f"{digest}\n")
    run(bundle / "bin/python", "-m", "cfs.fs.node.self_test")
    run(bundle / "bin/python", "-c", _IMPORT_ALL)
