"""Verifies, unpacks, selects and installs versions of CFS on this machine.

    /opt/cfs/VERSION    a complete version; a process stays on the one that it started from
    /opt/cfs/current    link to the version that units and commands start
    /opt/cfs/fallback   during a trial, link to the old version, from which the agent starts

A trial only changes links, so a rollback needs no download, no package manager and no new code.
Nothing in a package is parsed or run before its copy in a root-only directory is verified.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import stat
from pathlib import Path

from cfs.core.errors import Refused
from cfs.core.releases import check_source, check_version, is_older
from cfs.fs.disk.whole import sync_directory
from cfs.fs.node import release
from cfs.fs.upgrade import download
from cfs.fs.upgrade.programs import module_command, run

VERSIONS = Path("/opt/cfs")
KEY = Path("/etc/cfs/release.pub")
BUNDLE = "usr/lib/cfs"
"""The directory in a package that becomes /opt/cfs/VERSION."""
PACKAGE_BYTES_MAX = 1 << 30
INSTALL_S = 1800.0
"""The timeout of dpkg and rpm; long, because an interrupted one needs an operator."""
_INSTALLERS = {"deb": ("dpkg", "--install"), "rpm": ("rpm", "--upgrade", "--replacepkgs")}


def program_of(version: str) -> Path:
    """Return the `cfs` command of an unpacked version."""
    return VERSIONS / version / "bin/cfs"


def version_of(pid: int) -> str:
    """Return the packaged version that a process runs; empty for any other process."""
    with contextlib.suppress(OSError, ValueError):
        return Path(f"/proc/{pid}/exe").readlink().relative_to(VERSIONS.resolve()).parts[0]
    return ""


def read_key(path: Path) -> bytes:
    """Return the public key that verifies release signatures.

    Raises Refused if a user other than root could have replaced it.
    """
    try:
        for part in (*reversed(path.parents), path):
            status = part.lstat()  # a symbolic link has mode 777, and so is refused
            sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
            if status.st_uid != 0 or (status.st_mode & 0o022 and not sticky):
                raise Refused(
                    f"the release key is not trusted: {part} must belong to root, be writable "
                    "only by root, and not be a symbolic link"
                )
        return path.read_bytes()
    except OSError as error:
        raise Refused(f"{path}: {error.strerror}; install the release key there") from None


class Packages:
    """Manages the CFS releases that are unpacked or installed on this machine.

    Methods block, are idempotent, and raise CfsError, OSError.
    """

    def __init__(
        self, downloads: Path, versions: Path = VERSIONS, key: Path = KEY, kind: str = ""
    ) -> None:
        self._kind = kind or release.installed_kind()
        self._downloads = downloads
        self._versions = versions
        self._key = key

    def current(self) -> str:
        """Return the CFS release that this machine's systemd units and commands start."""
        return (self._versions / "current").readlink().name

    def stage(self, version: str, source: str, timeout_s: float) -> None:
        """Download, verify and unpack a version, and check that its program starts."""
        if is_older(version, self.current()):
            raise Refused(f"{version} is older than {self.current()}; install it by hand")
        package = self._fetch(version, source, timeout_s)
        if version != self.current():
            self._unpack(package, self._versions / version)
        run("sync", "--file-system", self._versions / version, package, timeout_s=INSTALL_S)
        printed = run(self._versions / version / "bin/cfs", "--version", timeout_s=timeout_s)
        if printed != f"cfs {version}":
            raise Refused(f"{package.name} contains {printed[:40]!r}; tell the release's publisher")

    def select(self, version: str, *, fallback: str) -> None:
        """Durably select the CFS releases that the services and the upgrade agent start with.

        The services get `version`, and the agent gets `fallback`.
        """
        self._link("fallback", fallback)
        self._link("current", version)

    def install(self, version: str) -> None:
        """Install the staged package, which updates units and manual pages."""
        package = self._downloads / release.package_name(version, self._kind)
        run(*_INSTALLERS[self._kind], package, timeout_s=INSTALL_S)

    def discard(self, version: str) -> None:
        """Delete an unpacked CFS release, unless it is the current or the previous one."""
        directory = self._versions / check_version(version)
        if directory not in ((self._versions / name).resolve() for name in ("current", "previous")):
            _remove(directory)

    def clean_up(self) -> None:
        """Delete the downloads and temporary files that are needed only during an upgrade."""
        (self._versions / "fallback").unlink(missing_ok=True)
        _remove(self._downloads)
        _remove(self._versions / ".unpacking")

    def _fetch(self, version: str, source: str, timeout_s: float) -> Path:
        check_source(source)
        key, package = read_key(self._key), release.package_name(version, self._kind)
        _remove(self._downloads)
        self._downloads.mkdir(mode=0o700)
        for name in (release.CHECKSUMS, release.SIGNATURE, package):
            bytes_max = PACKAGE_BYTES_MAX if name == package else release.CHECKSUMS_BYTES_MAX
            self._download(f"{source.rstrip('/')}/{name}", name, bytes_max, timeout_s)
        return release.verify(self._downloads, package, key)

    def _download(self, location: str, name: str, bytes_max: int, timeout_s: float) -> None:
        nobody, received = pwd.getpwnam("nobody"), self._downloads / "received"
        with received.open("xb") as output:
            run(
                *module_command(download.__name__),
                location,
                str(bytes_max),
                stdout=output,
                user=nobody.pw_uid,
                group=nobody.pw_gid,
                extra_groups=(),
                timeout_s=timeout_s,
                name=f"reading {download.without_login(location)} as the user nobody",
            )
        # A copy, because an unprivileged process could have kept the descriptor and write later.
        shutil.copyfile(received, self._downloads / name)
        received.unlink()

    def _unpack(self, package: Path, target: Path) -> None:
        scratch = self._versions / ".unpacking"
        _remove(scratch)
        if self._kind == "rpm":
            _extract_rpm(package, scratch)
        else:
            run("dpkg-deb", "--extract", package, scratch, timeout_s=INSTALL_S)
        _remove(target)
        (scratch / BUNDLE).rename(target)
        _remove(scratch)

    def _link(self, name: str, version: str) -> None:
        new = self._versions / f".{name}.new"
        new.unlink(missing_ok=True)
        new.symlink_to(version)
        new.replace(self._versions / name)
        sync_directory(self._versions)


def _extract_rpm(package: Path, directory: Path) -> None:
    directory.mkdir()
    archive = directory / "files.tgz"
    # Releases of rpm2archive agree on where the output goes only for standard input.
    with package.open("rb") as content, archive.open("wb") as output:
        run("rpm2archive", "-", stdin=content, stdout=output, timeout_s=INSTALL_S)
    run("tar", "--extract", "--file", archive, "--directory", directory, timeout_s=INSTALL_S)


def _remove(directory: Path) -> None:
    if os.path.lexists(directory):
        shutil.rmtree(directory)
