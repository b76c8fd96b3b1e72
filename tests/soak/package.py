"""Unpacks a built Debian package or single file, so that its `cfs` runs without an installation."""

from __future__ import annotations

from pathlib import Path

from tests.chaos.wires import sh
from tools.dist.system_tree import BUNDLE


def unpack(package: Path, directory: Path) -> Path:
    """Unpack a package into an empty directory, and return its `cfs`."""
    directory.chmod(0o755)
    if package.suffix == ".deb":
        sh("dpkg-deb", "--extract", package, directory)
        return directory / BUNDLE / "bin/cfs"
    sh("env", f"CFS_UNPACK_DIR={directory}", "sh", package, "--version")
    (program,) = directory.glob("*/bin/cfs")
    return program
