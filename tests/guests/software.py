"""CFS as a wheel, and its installation in a container.

A guest has no package index and no compiler, so it takes the dependencies from the environment that
runs the tests. CFS itself is installed by pip into /opt/cfs, as docs/install.md describes.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from tests.guests.guest import HOST_PACKAGES, Guest
from tests.system.cluster import run

TOP = Path(__file__).parents[2]
SOURCES = ("cfs", "docs", "examples", "man", "packaging", "pyproject.toml", "README.md", "LICENSE")
SITE = f"/opt/cfs/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"


def build_wheel(directory: Path, commit: str = "") -> Path:
    """Build the wheel of a commit, or of the working tree, in an empty directory."""
    source, archive = directory / "source", directory / "source.tar"
    if commit:
        run(
            "git",
            "-C",
            TOP,
            "-c",
            f"safe.directory={TOP}",
            "archive",
            "-o",
            archive,
            commit,
            *SOURCES,
        )
    else:
        run("tar", "-C", TOP, "--exclude=__pycache__", "-cf", archive, *SOURCES)
    source.mkdir()
    run("tar", "-C", source, "-xf", archive)
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation")
    run(sys.executable, "-m", "pip", "wheel", *options, "-w", directory, source, timeout=300)
    shutil.rmtree(source)
    return next(directory.glob("cfs-*.whl"))


def install(guest: Guest, wheel: Path) -> None:
    """Install a wheel with its system files, in place of the one installed before."""
    if not (guest.root / "opt/cfs").exists():
        guest.run("python3 -m venv --without-pip /opt/cfs")
        assert guest.succeeds(f"test -d {SITE}"), "the tests must run on Debian's own Python"
        guest.write(f"{SITE}/host-packages.pth", f"{HOST_PACKAGES}\n")
    guest.write(f"/root/{wheel.name}", wheel.read_bytes())
    pip = "/opt/cfs/bin/python -m pip --quiet --disable-pip-version-check"
    guest.run(f"{pip} install --no-index --no-deps --force-reinstall /root/{wheel.name}")
    guest.run("/opt/cfs/bin/cfs install-system-files")
