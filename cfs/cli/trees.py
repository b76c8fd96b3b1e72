"""Compares two directory trees on one CFS mount, for `cfs snapshot diff`."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from cfs.cli.mount_control import open_control
from cfs.cli.mounted import SNAPSHOTS
from cfs.core.errors import Refused
from cfs.fs.client.numbers import identity
from cfs.fs.gateway.fuse.control_requests import ControlRequest, bit_of

COMPARE_BYTES = 1 << 20
WALKED_ENTRIES = 256
"""The most entries that are compared before the cluster is asked where the changes are.

The cost of its answer depends on the changes everywhere, so a small tree is faster without it.
"""

_Entries = dict[str, os.stat_result]


@dataclass(frozen=True, slots=True)
class Change:
    """A path in a snapshot diff: `+` added, `-` removed, `M` modified, `m` attributes changed."""

    kind: str
    path: str


def untouched(old_stat: os.stat_result, new_stat: os.stat_result) -> bool:
    """Return whether two stat results describe the same, unmodified inode."""
    return identity(old_stat.st_ino) == identity(new_stat.st_ino) and (
        old_stat.st_ctime_ns,
        old_stat.st_mtime_ns,
        old_stat.st_size,
        old_stat.st_nlink,
    ) == (new_stat.st_ctime_ns, new_stat.st_mtime_ns, new_stat.st_size, new_stat.st_nlink)


def alike(old_stat: os.stat_result, new_stat: os.stat_result) -> bool:
    """Return whether two files have the same mode, size, mtime and owner."""
    return (
        old_stat.st_mode,
        old_stat.st_size,
        old_stat.st_mtime_ns,
        old_stat.st_uid,
        old_stat.st_gid,
    ) == (
        new_stat.st_mode,
        new_stat.st_size,
        new_stat.st_mtime_ns,
        new_stat.st_uid,
        new_stat.st_gid,
    )


def differences(old: Path, new: Path, *, removals: bool = True) -> Iterator[Change]:
    """Yield the differences between two trees, directory by directory.

    Without `removals`, names that only `old` has are left out.

    The path to a snapshot is looked up again on each access, because the snapshot may be deleted,
    but its contents are cached. Both trees are therefore held open, and all paths start from there.
    """
    with _opened(old) as old_top, _opened(new) as new_top:
        shortcut = _Shortcut(old_top, new_top)
        yield from _differences(old_top, new_top, "", shortcut, removals=removals)


class _Shortcut:
    """Skips identical subtrees and entries. Without an answer from the cluster, it skips none."""

    def __init__(self, old: Path, new: Path) -> None:
        self._walked = 0
        self._old = old
        self._new = new

    def skips(self, old_stat: os.stat_result, new_stat: os.stat_result) -> bool:
        """Return whether nothing differs below two directories."""
        if self._walked < WALKED_ENTRIES or not untouched(old_stat, new_stat):
            return False
        byte, bit = bit_of(old_stat.st_ino)
        return "changed" in self._reply and not self._reply["changed"][byte] >> bit & 1

    def entries(self, old: Path, new: Path) -> tuple[_Entries, _Entries]:
        """Return the entries of two directories; those that do not differ may be left out."""
        old_stat, new_stat = old.stat(), new.stat()
        self._walked += max(old_stat.st_size, new_stat.st_size)
        same = identity(old_stat.st_ino) == identity(new_stat.st_ino)
        if same and self._walked >= WALKED_ENTRIES and "comparison" in self._reply:
            with suppress(Refused):
                names = self._names(old) | self._names(new)
                return _named(old, names), _named(new, names)
        return _entries(old), _entries(new)

    def _names(self, directory: Path) -> set[str]:
        names: set[str] = set()
        number, after = self._reply["comparison"], b""
        with open_control(directory) as mount:
            while True:
                page = mount.call(ControlRequest(comparison=number, after=after, sync=True))
                if "names" not in page:
                    raise Refused("the mount now runs an older release; list the directory")
                names.update(map(os.fsdecode, page["names"]))
                if not (after := page["after"]):
                    return names

    @cached_property
    def _reply(self) -> dict[str, Any]:
        other = self._old.stat().st_ino
        if identity(other) == identity(self._new.stat().st_ino):
            with suppress(Refused), open_control(self._new) as mount:
                mount.flush()
                # Older mounts ignore `compare`, and without `sync` would start a clone.
                return mount.call(ControlRequest(compare=other, sync=True))
        return {}


@contextmanager
def _opened(top: Path) -> Iterator[Path]:
    descriptor = os.open(top, os.O_PATH)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _differences(
    old: Path, new: Path, inside: str, shortcut: _Shortcut, *, removals: bool
) -> Iterator[Change]:
    before, after = shortcut.entries(old, new)
    for name in sorted(before.keys() | after.keys() if removals else after):
        path = f"{inside}/{name}"
        old_stat, new_stat = before.get(name), after.get(name)
        if old_stat is not None and new_stat is not None and _kind(old_stat) != _kind(new_stat):
            yield from _all(old / name, old_stat, "-", path)
            yield from _all(new / name, new_stat, "+", path)
        elif old_stat is None:
            assert new_stat is not None
            yield from _all(new / name, new_stat, "+", path)
        elif new_stat is None:
            yield from _all(old / name, old_stat, "-", path)
        elif stat.S_ISDIR(old_stat.st_mode):
            if _attributes(old_stat) != _attributes(new_stat):
                yield Change("m", path + "/")
            if not shortcut.skips(old_stat, new_stat):
                yield from _differences(old / name, new / name, path, shortcut, removals=removals)
        elif not untouched(old_stat, new_stat):
            attributes_only = identity(old_stat.st_ino) == identity(new_stat.st_ino) and (
                old_stat.st_size,
                old_stat.st_mtime_ns,
            ) == (new_stat.st_size, new_stat.st_mtime_ns)
            if attributes_only or not _equal(old / name, new / name, old_stat, new_stat):
                yield Change("m" if attributes_only else "M", path)


def _equal(old: Path, new: Path, old_stat: os.stat_result, new_stat: os.stat_result) -> bool:
    """Compare the attributes and contents of two files that may be restored copies."""
    if not alike(old_stat, new_stat) or _xattrs(old) != _xattrs(new):
        return False
    if stat.S_ISLNK(old_stat.st_mode):
        return old.readlink() == new.readlink()
    if not stat.S_ISREG(old_stat.st_mode):
        return old_stat.st_rdev == new_stat.st_rdev
    with old.open("rb") as before, new.open("rb") as after:
        while piece := before.read(COMPARE_BYTES):
            if piece != after.read(COMPARE_BYTES):
                return False
    return True


def _xattrs(path: Path) -> dict[str, bytes]:
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            return {}
        raise
    return {n: os.getxattr(path, n, follow_symlinks=False) for n in names}


def _all(path: Path, status: os.stat_result, kind: str, inside: str) -> Iterator[Change]:
    if not stat.S_ISDIR(status.st_mode):
        yield Change(kind, inside)
        return
    yield Change(kind, inside + "/")
    for name, below in sorted(_entries(path).items()):
        yield from _all(path / name, below, kind, f"{inside}/{name}")


def _entries(path: Path) -> _Entries:
    with os.scandir(path) as listed:
        return _named(path, (entry.name for entry in listed))


def _named(directory: Path, names: Iterable[str]) -> _Entries:
    entries: _Entries = {}
    for name in names:
        if name != SNAPSHOTS:
            with suppress(FileNotFoundError):
                entries[name] = os.lstat(f"{directory}/{name}")
    return entries


def _kind(status: os.stat_result) -> int:
    return stat.S_IFMT(status.st_mode)


def _attributes(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_mode, status.st_uid, status.st_gid
