"""A guest like a newly installed server: a minimal Debian that reaches the package registries.

It has no Python, compiler or FUSE tools. It shares this machine's network, and gets this machine's
settings for name resolution, proxies, mirrors and certificate authorities, but no package or cache.
"""

from __future__ import annotations

import contextlib
import os
import platform
from collections.abc import Iterator
from pathlib import Path

from tests.chaos.guard import Guard
from tests.chaos.wires import sh
from tests.guests.guest import Guest
from tests.guests.image import BOOTABLE, image_with, sources

USER = "ann"
"""An ordinary user who may use sudo, once that is installed."""
VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT")
APT_SETTINGS = (
    "Acquire::http::Proxy",
    "Acquire::https::Proxy",
    "Acquire::Check-Date",
    "Acquire::Check-Valid-Until",
)
AUTHORITIES = Path("/usr/local/share/ca-certificates")


@contextlib.contextmanager
def fresh_guest(directory: Path) -> Iterator[Guest]:
    """Boot such a guest, with current package lists. `directory` must not exist."""
    image, machine = image_with(BOOTABLE), f"cfs{os.getpid()}-fresh"
    directory.mkdir()
    with Guard(machine, directory), contextlib.ExitStack() as running:
        guest = Guest("fresh", directory / "fresh", image, machine)
        _copy_settings(guest)
        guest.write("/etc/dpkg/dpkg.cfg.d/fast", "force-unsafe-io\n")
        guest.write(f"/etc/sudoers.d/{USER}", f"{USER} ALL=(ALL) NOPASSWD: ALL\n")
        running.callback(guest.cut_power)
        guest.boot()
        # On a real machine, udev lets every user open the device.
        guest.run("umount /dev/fuse; rm /dev/fuse; mknod --mode=666 /dev/fuse c 10 229")
        guest.run(f"useradd --create-home {USER}; apt-get update --error-on=any")
        yield guest


def _copy_settings(guest: Guest) -> None:
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    updates = [sources(f"{release}-{kind}", required=False) for kind in ("updates", "security")]
    lines = [line for suite in (sources(release), *updates) for line in suite]
    guest.write("/etc/apt/sources.list", "\n".join(lines) + "\n")
    guest.write("/etc/apt/apt.conf.d/host", sh("apt-config", "dump", *APT_SETTINGS))
    variables = [
        f"{key}={value}\n" for key, value in os.environ.items() if key.upper() in VARIABLES
    ]
    guest.write("/etc/environment", "".join(variables))
    files = {
        str(path): path
        for path in (Path("/etc/resolv.conf"), Path("/etc/pip.conf"), *AUTHORITIES.rglob("*.crt"))
    }
    # Cargo also reads the configuration in every parent of the working directory.
    files["/.cargo/config.toml"] = Path.home() / ".cargo/config.toml"
    for target, source in files.items():
        if source.is_file():
            guest.write(target, source.read_bytes())
