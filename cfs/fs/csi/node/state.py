"""The directory that the driver's processes on one node share. It outlives pods and reboots.

    hosts/RANK-TIME           locked by each live mount host; the greatest name serves
    targets.lock              one byte is locked for each call on a target path
    volumes/NAME/client/      the node's identity in one CFS volume
    volumes/NAME/client.next/ the identity that is to replace it
    volumes/NAME/client.last/ the one that it has replaced
    volumes/NAME/cache/       its disk cache
    volumes/NAME/mnt/         its shared mount
    volumes/NAME/lock         one byte is locked for each `Lock`
    volumes/NAME/status       `Status` as JSON, written by a host
    volumes/NAME/attached     `Attachments` as JSON, written by the plugin
    volumes/NAME/users/HASH   `Publication` as JSON, written by the plugin before it binds

Two releases run side by side during an upgrade, so records may only gain fields. None is synced:
they describe mounts, which a power failure ends too.
"""

from __future__ import annotations

import contextlib
import enum
import fcntl
import hashlib
import os
import struct
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

import msgspec

IDLE_S = 300.0
"""How long a shared mount outlasts its last publication, so that a pod's successor finds it."""
_OFD_GETLK, _OFD_SETLK, _OFD_SETLKW = 36, 37, 38
"""From `asm-generic/fcntl.h`; some builds of Python lack these names."""
_FLOCK = struct.Struct("hhqqi")
_Record = TypeVar("_Record")


class Lock(enum.IntEnum):
    """The activities on one CFS volume that exclude others of their kind. All have a time limit."""

    DAEMON = 0
    """A host starts or ends a daemon."""
    IDENTITIES = 1
    ATTACHMENTS = 2
    REPORTS = 3


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a shared mount."""

    device: str = ""
    """Its `major:minor`, while it may be bound."""
    error: str = ""
    """Why the last attempt to mount has failed, or why new pods must not get this mount."""


class Publication(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that is mounted for a pod."""

    volume_id: str
    target: str
    flags: tuple[str, ...] = ()
    group: int | None = None
    exclusive: bool = False
    """No other pod may have the volume."""
    one_node: bool = False
    """No other node may have it."""


class Attachments(msgspec.Struct, frozen=True, kw_only=True):
    """The last request for the directories that this node needs to itself, and its answer."""

    daemon: str = ""
    paths: tuple[str, ...] = ()
    at: float = 0.0
    elsewhere: dict[str, str] = {}
    """The node that has each path that was refused."""
    error: str = ""


class VolumeState:
    """The files of one CFS volume."""

    def __init__(self, path: Path) -> None:
        self.name = path.name
        self.path = path
        self.client, self.cache, self.mountpoint = path / "client", path / "cache", path / "mnt"
        self.successor, self.former = path / "client.next", path / "client.last"
        self._users = path / "users"

    def status(self) -> Status:
        return _read(self.path / "status", Status) or Status()

    def set_status(self, status: Status) -> None:
        if status != self.status():
            _write(self.path / "status", status)

    def lock(self) -> contextlib.AbstractContextManager[bool]:
        """Try to become the host that acts on this mount."""
        return try_lock(self.path / "lock", Lock.DAEMON)

    @contextlib.contextmanager
    def wait_for(self, lock: Lock) -> Iterator[None]:
        """Hold a lock against other threads and processes."""
        with (self.path / "lock").open("ab") as file:
            fcntl.fcntl(file, _OFD_SETLKW, _FLOCK.pack(fcntl.F_WRLCK, 0, lock, 1, 0))
            yield

    def attachments(self) -> Attachments:
        return _read(self.path / "attached", Attachments) or Attachments()

    def set_attachments(self, attachments: Attachments) -> None:
        _write(self.path / "attached", attachments)

    def publication(self, target: str) -> Publication | None:
        return _read(self._users / _digest(target), Publication)

    def publications(self) -> Iterator[Publication]:
        return filter(None, (_read(path, Publication) for path in self._records()))

    def add(self, publication: Publication) -> None:
        self._users.mkdir(parents=True, exist_ok=True)
        _write(self._users / _digest(publication.target), publication)

    def remove(self, target: str) -> None:
        (self._users / _digest(target)).unlink(missing_ok=True)

    def remove_unreadable(self) -> None:
        """Remove the records that a power failure has left empty."""
        for path in self._records():
            if _read(path, Publication) is None:
                path.unlink(missing_ok=True)

    def is_used(self) -> bool:
        """Return whether a pod has a volume of this mount, or is about to get one."""
        return next(self._records(), None) is not None

    def is_wanted(self) -> bool:
        """Return whether the mount is used, or was until recently."""
        with contextlib.suppress(FileNotFoundError):
            return abs(time.time() - self._users.stat().st_mtime) < IDLE_S or self.is_used()
        return False

    def _records(self) -> Iterator[Path]:
        with contextlib.suppress(FileNotFoundError), os.scandir(self._users) as entries:
            yield from (Path(entry) for entry in entries if not entry.name.startswith("."))


class NodeState:
    """The whole directory, which only root can enter."""

    def __init__(self, path: Path) -> None:
        self.hosts, self._volumes = path / "hosts", path / "volumes"
        self._targets = path / "targets.lock"
        for directory in (self.hosts, self._volumes):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def volume(self, name: str) -> VolumeState:
        return VolumeState(self._volumes / name)

    def volumes(self) -> list[VolumeState]:
        return [VolumeState(path) for path in self._volumes.iterdir()]

    def lock_target(self, target: str) -> contextlib.AbstractContextManager[bool]:
        """Try to become the call that acts on a target path."""
        return try_lock(self._targets, int(_digest(target)[:15], 16))


@contextlib.contextmanager
def try_lock(path: Path, byte: int = 0) -> Iterator[bool]:
    """Yield whether one byte of a file could be locked against other threads and processes."""
    with path.open("ab") as file:
        try:
            fcntl.fcntl(file, _OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, byte, 1, 0))
        except BlockingIOError:
            locked = False
        else:
            locked = True
        yield locked


def is_locked(path: Path) -> bool:
    """Return whether `try_lock` holds the first byte of a file, without disturbing it."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        holder = fcntl.fcntl(file, _OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 1, 0))
        return bool(_FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
    return False


def _digest(target: str) -> str:
    return hashlib.sha256(os.fsencode(target)).hexdigest()[:32]


def _read(path: Path, kind: type[_Record]) -> _Record | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def _write(path: Path, record: msgspec.Struct) -> None:
    hidden = path.with_name(f".{threading.get_native_id()}")
    hidden.write_bytes(msgspec.json.encode(record))
    hidden.replace(path)
