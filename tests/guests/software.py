"""CFS as a Debian package or a wheel, and its installation in a guest.

A guest has no package index and no compiler, so a wheel takes its dependencies from the environment
that runs the tests. It is installed by pip into /opt/cfs, as in an installation from source.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

from tests.guests.guest import HOST_PACKAGES, Guest
from tests.system.cluster import run
from tools.dist import cache

TOP = Path(__file__).parents[2]
SOURCES = ("cfs", "docs", "examples", "man", "packaging", "pyproject.toml", "README.md", "LICENSE")
SETUP_S = 3600
SITE = f"/opt/cfs/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"


def build_dist(directory: Path, *options: str | Path) -> Path:
    """Write the files of `make dist` into a directory, and return it."""
    command = (sys.executable, "-m", "tools.dist", "--fast", "--out", directory)
    run(*command, *options, cwd=TOP, timeout=900)
    return directory


def build_package(directory: Path, version: str = "", source: Path = TOP) -> Path:
    """Build the Debian package of a tree, which has the files of `tools.dist.bundle.SOURCES`."""
    build_dist(directory, "--only=deb", "--version", version, "--source", source)
    return next(directory.glob(f"cfs_{version or '*'}_*.deb"))


def released_package(commit: str) -> Path:
    """Return the Debian package of an earlier commit, from the cache of `tools.dist` if possible.

    It is built by that commit's own tools, with its locked dependencies and its native engine.
    """

    def build(directory: Path) -> None:
        (TOP / "build").mkdir(exist_ok=True)  # its programs are run, and /tmp may be noexec
        with tempfile.TemporaryDirectory(dir=TOP / "build", prefix="release-") as source:
            _extract(commit, Path(source))
            run("make", "setup", cwd=source, timeout=SETUP_S)
            command = (f"{source}/.venv/bin/python", "-m", "tools.dist", "--fast", "--only=deb")
            run(*command, "--out", directory, cwd=source, timeout=SETUP_S)

    return next(cache.cached("released-package", [commit], build).glob("*.deb"))


def build_wheel(directory: Path, commit: str = "") -> Path:
    """Build the wheel of a commit, or of the working tree, in an empty directory."""
    source, archive = directory / "source", directory / "source.tar"
    source.mkdir()
    if commit:
        _extract(commit, source, *SOURCES)
    else:
        run("tar", "-C", TOP, "--exclude=__pycache__", "-cf", archive, *SOURCES)
        run("tar", "-C", source, "-xf", archive)
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation")
    run(sys.executable, "-m", "pip", "wheel", *options, "-w", directory, source, timeout=300)
    shutil.rmtree(source)
    return next(directory.glob("cfs-*.whl"))


def install(guest: Guest, package: Path) -> None:
    """Install a Debian package or a wheel, in place of the version installed before."""
    if package.suffix == ".deb":
        guest.write(f"/root/{package.name}", package.read_bytes())
        guest.run(f"dpkg --force-unsafe-io --install /root/{package.name}")
    else:
        _install_wheel(guest, package)


def _extract(commit: str, directory: Path, *paths: str) -> None:
    with tempfile.NamedTemporaryFile() as archive:
        git = ("git", "-C", TOP, "-c", f"safe.directory={TOP}")
        run(*git, "archive", "-o", archive.name, commit, *paths)
        run("tar", "-C", directory, "-xf", archive.name)


def _install_wheel(guest: Guest, wheel: Path) -> None:
    if not (guest.root / "opt/cfs").exists():
        guest.run("python3 -m venv --without-pip /opt/cfs")
        assert guest.succeeds(f"test -d {SITE}"), "the tests must run on Debian's own Python"
        guest.write(f"{SITE}/host-packages.pth", f"{HOST_PACKAGES}\n")
    guest.write(f"/root/{wheel.name}", wheel.read_bytes())
    pip = "/opt/cfs/bin/python -m pip --quiet --disable-pip-version-check"
    guest.run(f"{pip} install --no-index --no-deps --force-reinstall /root/{wheel.name}")
    guest.run("/opt/cfs/bin/cfs install-system-files")
