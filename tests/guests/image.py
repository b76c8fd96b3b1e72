"""The base image of test containers: a minimal Debian with systemd and Python, without CFS.

It is of this machine's Debian release and comes from the package sources that apt uses here. It is
built once for each list of packages and kept in `$XDG_CACHE_HOME/cfs/guests`, which may be deleted
at any time. `python -m tests.guests.image` builds it and prints its path.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.system.cluster import RELEASE_MOUNTS

BOOTABLE = ("dbus", "mount", "systemd", "systemd-sysv")
PACKAGES = (*BOOTABLE, "fuse3", "iproute2", "procps", "psmisc", "python3")
BUILD_S = 1800


def base_image(extra_packages: tuple[str, ...] = ()) -> Path:
    """Return the root directory of the image, building it if needed. Callers must not change it."""
    return image_with((*PACKAGES, *extra_packages))


def image_with(included: tuple[str, ...]) -> Path:
    """Like `base_image`, but with only these packages beside apt and Debian's essential ones."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    packages = ",".join(sorted(set(included)))
    name = f"{release}-{hashlib.sha256(packages.encode()).hexdigest()[:12]}"
    return cached(name, lambda directory: _build(directory, release, packages))


def cached(name: str, build: Callable[[Path], None]) -> Path:
    """Return a directory of the cache, which `build` creates if it is missing."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "cfs", "guests")
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    complete, partial = cache / name, cache / f"{name}.partial"
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not complete.exists():
            if partial.exists():
                shutil.rmtree(partial)
            build(partial)
            partial.rename(complete)
    return complete


def _build(image: Path, release: str, packages: str) -> None:
    # The private mount namespace takes the build's /proc and /dev with it, however the build ends.
    command = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        f'{RELEASE_MOUNTS}; exec "$@"',
        "sh",
        "mmdebstrap",
        "--quiet",
        "--mode=root",
        "--variant=apt",
        f"--include={packages}",
        '--aptopt=Acquire::Check-Valid-Until "false"',
        release,
        image,
        *sources(release),
    ]
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=BUILD_S)


def sources(release: str, *, required: bool = True) -> list[str]:
    """Return this machine's apt sources for the release, as lines of sources.list(5)."""
    command = [
        "apt-get",
        "indextargets",
        "--no-release-info",
        "--format",
        "$(RELEASE) $(REPO_URI)",
        "Created-By: Packages",
        "Component: main",
        f"Release: {release}",
    ]
    listed = subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout
    addresses = dict.fromkeys(line.split()[1] for line in listed.splitlines())
    assert addresses or not required, f"apt has no source for {release} main; run 'apt-get update'"
    return [f"deb {address} {release} main" for address in addresses]


if __name__ == "__main__":
    print(base_image())
