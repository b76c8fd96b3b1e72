"""Reads directory trees and finds the differences between them, for failback.

Paths are bytes that start with a slash; the root directory is the empty path. Symbolic links are
never followed, and nothing leads out of a volume. Two trees that descend from one another are
compared by inode numbers and version counters (`differs`), unrelated files by their bytes
(`equal`). No comparison asks which timestamp is later.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec
import trio.lowlevel

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.core.meta.entries import DOTS
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import identity, snapshot_ino

PIECE_BYTES = 4 << 20
STEPS_PER_TURN = 1024
ANNEX_PART = b"\0annex"
"""The placeholder name of the S3 gateway's hidden state directory in failback paths.

It is used in paths and listings, because the real name contains a slash.
"""

SpendBytes = Callable[[int], Awaitable[None]]
"""A rate limiter function that waits until the given number of bytes may be read."""


class Permissions(msgspec.Struct, frozen=True, array_like=True):
    """The mode, the owner and the extended attributes of an inode, which include its ACLs."""

    mode: int
    uid: int
    gid: int
    xattrs: dict[bytes, bytes]


class Change(NamedTuple):
    """A changed path with its old and new attributes; None where the path does not exist."""

    path: bytes
    old: Attr | None
    new: Attr | None

    @property
    def kind(self) -> str:
        """The kind of change to this path, as one word for conflict listings."""
        if self.old is None:
            return "added"
        if self.new is None:
            return "removed"
        return "permissions" if is_directory(self.old) and is_directory(self.new) else "modified"


class Tree:
    """A directory tree as one client sees it: the live file system or a snapshot."""

    def __init__(self, files: Files, root: int = ROOT_INO) -> None:
        files.annexes.privileged = True  # the state of S3 gateways belongs to the tree
        self.files = files
        self.root = root
        self._entries = EntryCopier(files, None)
        self._steps = 0

    @classmethod
    def of_snapshot(cls, files: Files, slot: int, root: int = ROOT_INO) -> Tree:
        """Return the tree of one volume in a snapshot of the whole file system."""
        return cls(files, snapshot_ino(slot, root))

    async def step(self) -> None:
        """Count work on one entry, and yield at intervals, because Raft shares this event loop."""
        self._steps += 1
        if not self._steps % STEPS_PER_TURN:
            await trio.lowlevel.checkpoint()

    async def entries(self, directory: Attr | None, path: bytes) -> dict[bytes, Attr]:
        """List the directory at `path`. Anything that is not a directory has no entries."""
        entries: dict[bytes, Attr] = {}
        if directory is None or not is_directory(directory):
            return entries
        listing = [entry async for page in self.files.pages(directory.ino) for entry in page]
        for listed in listing:
            await self.step()
            attr = await self._entries.entry_attr(listed)
            if attr is not None and attr.volume != ALL_VOLUMES:
                name = ANNEX_PART if listed.name == ANNEX else listed.name
                entries[name] = await self.resolve(attr, path + b"/" + name)
        return entries

    async def find(self, path: bytes) -> Attr | None:
        """Return the directory entry at a path, or None."""
        attr = await self.files.getattr(self.root)
        for prefix in lineage(path):
            child = await self.child(attr, name_of(prefix))
            if child is None:
                return None
            attr = await self.resolve(child, prefix)
        return attr

    async def child(self, directory: Attr, name: bytes) -> Attr | None:
        """Look up a name in a directory; return None if it is absent or not a valid name."""
        if not is_directory(directory) or not name or name in DOTS:
            return None
        try:
            return await self._entries.find(directory.ino, real_name(name))
        except FsError as error:
            if error.errno != errno.ENAMETOOLONG:
                raise
            return None

    async def resolve(self, attr: Attr, _path: bytes) -> Attr:
        """Return a file's attributes unchanged; subclasses follow placeholder symlinks here."""
        return attr

    async def walk(self, top: Attr, path: bytes) -> AsyncIterator[tuple[bytes, Attr]]:
        """Yield a directory entry and everything below it, parents first, in a stable order."""
        waiting = [(path, top)]
        while waiting:
            await self.step()
            path, attr = waiting.pop()
            yield path, attr
            below = await self.entries(attr, path)
            waiting += [(path + b"/" + name, below[name]) for name in sorted(below, reverse=True)]

    async def permissions(self, attr: Attr) -> Permissions:
        """Read the permissions of an inode."""
        files = self.files
        names = sorted(await files.listxattr(attr.ino))
        xattrs = {name: await files.getxattr(attr.ino, name) for name in names}
        return Permissions(stat.S_IMODE(attr.mode), attr.uid, attr.gid, xattrs)

    async def fingerprint(self, top: Attr | None) -> bytes:
        """Compute a digest of a file or directory tree; empty if it does not exist.

        The digest survives renaming the entry itself and linking its files, and is the same in a
        snapshot. Every other change alters it.
        """
        if top is None:
            return b""
        digest = hashlib.blake2b(digest_size=16)
        async for path, attr in self.walk(top, b""):
            data = () if is_directory(attr) else _data(attr)
            about = path, identity(attr.ino), data, await self.permissions(attr)
            digest.update(msgspec.msgpack.encode(about))
        return digest.digest()


class EmptyTree(Tree):
    """A directory without its entries: the past of a volume that only one site has had."""

    async def entries(self, directory: Attr | None, path: bytes) -> dict[bytes, Attr]:  # noqa: ARG002
        """Return no entries."""
        return {}

    async def child(self, directory: Attr, name: bytes) -> Attr | None:  # noqa: ARG002
        """Find no entry."""
        return None


def is_directory(attr: Attr | None) -> bool:
    """Return whether a directory entry exists and is a directory."""
    return attr is not None and stat.S_ISDIR(attr.mode)


def parent_of(path: bytes) -> bytes:
    """Return the directory of a path."""
    return path.rpartition(b"/")[0]


def name_of(path: bytes) -> bytes:
    """Return the last component of a path."""
    return path.rpartition(b"/")[2]


def real_name(part: bytes) -> bytes:
    """Convert a path component to its real file name, which differs for hidden S3 state."""
    return ANNEX if part == ANNEX_PART else part


def lineage(path: bytes) -> Iterator[bytes]:
    """Yield the ancestors of a path from the top, without the root directory, then the path."""
    end = 0
    while (end := path.find(b"/", end + 1)) > 0:
        yield path[:end]
    if path:
        yield path


def is_within(path: bytes, tops: set[bytes]) -> bool:
    """Return whether a path equals or lies below any of the given paths."""
    return b"" in tops or any(prefix in tops for prefix in lineage(path))


def spelled(path: bytes) -> str:
    """Return a path as text for people and for JSON."""
    return path.replace(ANNEX_PART, b"<annex>").decode(errors="backslashreplace") or "/"


def same_data(one: Attr, other: Attr) -> bool:
    """Return whether two versions of a file are the same inode with unchanged contents."""
    return identity(one.ino) == identity(other.ino) and _data(one) == _data(other)


async def differs(base: Tree, old: Attr | None, other: Tree, new: Attr | None) -> bool:
    """Return whether a directory entry changed, ignoring link counts and directory contents."""
    if old is None or new is None:
        return old is not new
    if old.protection != new.protection:
        return True
    if not (is_directory(old) and is_directory(new)) and not same_data(old, new):
        return True
    versions = {(identity(attr.ino), attr.version, attr.ctime_ns) for attr in (old, new)}
    return len(versions) > 1 and await base.permissions(old) != await other.permissions(new)


async def equal(
    one: Tree, left: Attr | None, other: Tree, right: Attr | None, pace: SpendBytes
) -> bool:
    """Return whether two directory entries have the same type, permissions and bytes."""
    if left is None or right is None:
        return left is right
    if (left.mode, left.rdev, left.target) != (right.mode, right.rdev, right.target):
        return False
    if left.protection != right.protection:
        return False
    if await one.permissions(left) != await other.permissions(right):
        return False
    if not stat.S_ISREG(left.mode):
        return True
    if left.size != right.size:
        return False
    async with opened(one.files, left.ino) as first, opened(other.files, right.ino) as second:
        ranges = {piece async for piece in data_ranges(one.files, first, left.size)}
        ranges |= {piece async for piece in data_ranges(other.files, second, right.size)}
        for offset, length in sorted(ranges):
            await pace(length)
            ours = await one.files.read(first, offset, length)
            if bytes(ours) != bytes(await other.files.read(second, offset, length)):
                return False
    return True


async def changes(
    base: Tree, other: Tree, tops: Iterable[bytes], relevant: Callable[[bytes], bool]
) -> AsyncGenerator[Change, None]:
    """Yield the differences between two versions of a directory tree, parents first.

    These are the changes from `base` to `other`, at and below `tops`.

    A path that is not `relevant` is skipped with everything below it.
    """
    waiting = [(top, await base.find(top), await other.find(top)) for top in tops]
    while waiting:
        await base.step()
        path, old, new = waiting.pop()
        if not relevant(path):
            continue
        if await differs(base, old, other, new):
            yield Change(path, old, new)
        before, after = await base.entries(old, path), await other.entries(new, path)
        waiting += [
            (path + b"/" + name, before.get(name), after.get(name))
            for name in sorted(before.keys() | after.keys(), reverse=True)
        ]


@asynccontextmanager
async def opened(files: Files, ino: int, flags: int = os.O_RDONLY) -> AsyncIterator[int]:
    """Open a file for the duration of a block."""
    handle = await files.open(ino, flags)
    try:
        yield handle
    finally:
        await files.release(handle)


async def data_ranges(files: Files, handle: int, size: int) -> AsyncIterator[tuple[int, int]]:
    """Yield the offset and length of every piece of a file that is not a hole."""
    end = 0
    while end < size:
        try:
            start = await files.lseek(handle, end, os.SEEK_DATA)
        except FsError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        end = await files.lseek(handle, start, os.SEEK_HOLE)
        for offset in range(start, end, PIECE_BYTES):
            yield offset, min(PIECE_BYTES, end - offset)


def _data(attr: Attr) -> tuple[int, int, int, int, int, bytes]:
    return (
        stat.S_IFMT(attr.mode),
        attr.data_version,
        attr.size,
        attr.mtime_ns,
        attr.rdev,
        attr.target,
    )
