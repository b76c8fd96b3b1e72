"""A small apt repository on a guest's disk, since guests cannot reach a Debian mirror."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.guests.guest import Guest
from tests.system.cluster import run


def download(directory: Path, image: Path, packages: tuple[str, ...]) -> Path:
    """Create a repository of the packages, with those dependencies that the image lacks."""
    (directory / "partial").mkdir(parents=True)
    run(
        "apt-get",
        "install",
        "--download-only",
        "--yes",
        "--no-install-recommends",
        "-o",
        f"Dir::State::status={image}/var/lib/dpkg/status",
        "-o",
        f"Dir::Cache={directory}",
        "-o",
        f"Dir::Cache::archives={directory}",
        "-o",
        "APT::Sandbox::User=root",
        *packages,
        timeout=600,
    )
    for file in directory.glob("*%*.deb"):  # apt would decode the epoch's %3a in a file: URI
        file.rename(file.with_name(file.name.replace("%", "_")))
    index = run("dpkg-scanpackages", ".", cwd=directory, timeout=300).stdout
    (directory / "Packages").write_text(index)
    return directory


def add_repository(guest: Guest, repository: Path) -> None:
    """Make a repository the guest's only package source."""
    shutil.copytree(repository, guest.root / "srv/debian", ignore=shutil.ignore_patterns("*.bin"))
    for source in guest.root.glob("etc/apt/sources.list.d/*"):
        source.unlink()
    guest.write("/etc/apt/sources.list", "deb [trusted=yes] file:/srv/debian ./\n")
    guest.write("/etc/dpkg/dpkg.cfg.d/fast", "force-unsafe-io\n")
