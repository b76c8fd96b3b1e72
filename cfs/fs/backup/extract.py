"""Copies files from a backup into a local directory, using nothing but the repository and a key.

Only extents are read and written, so holes cost no time. Each directory gets its attributes after
its entries. A gateway's annex becomes the directory `.cfs-annex`, which only its owner can enter.
Flags of chattr, retention and quotas are not applied.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from cfs.core.api.annex import ANNEX
from cfs.core.errors import Unavailable
from cfs.core.meta.records import Inode
from cfs.fs.backup.contents import Contents, Entry, Restored, acls_of
from cfs.fs.backup.local_tree import UNSUPPORTED, LocalTree
from cfs.fs.backup.store import Damaged, gather

ANNEX_NAME = b".cfs-annex"
_ENTRY_ERRORS = UNSUPPORTED | {errno.EEXIST, errno.ENAMETOOLONG, errno.EILSEQ, errno.EFBIG}
"""The errors that concern one entry. Others, such as a full disk, stop the extraction."""


@dataclass(slots=True)
class Extracted(Restored):
    """The outcome of an extraction. Each entry of `left_out` has a path and the reason."""

    not_set: dict[str, int] = field(default_factory=dict)
    """The number of owners, ACLs and other attributes that the local file system refused."""


@dataclass(slots=True)
class _Directory:
    """A directory whose files exist, with the subdirectories that are still to be extracted."""

    path: str
    entry: Entry
    waiting: list[Entry] = field(default_factory=list)


async def extract(contents: Contents, source: str, destination: Path) -> Extracted:
    """Make a new or empty directory a copy of the directory `source`, or put that file into it.

    Durable on return. Raises NotFound, Refused, Damaged, Unavailable.
    """
    ino, inode = await contents.resolve(source)
    top = os.fsencode(posixpath.basename(source)), ino, inode
    try:
        with ExitStack() as stack:
            return await _Extraction(contents, LocalTree(destination, stack)).run(source, top)
    except OSError as error:
        raise Unavailable(
            f"{destination} cannot be written ({error.strerror}): fix the cause, and extract "
            "into a new directory"
        ) from error


class _Extraction:
    """One traversal of a backup, depth first."""

    def __init__(self, contents: Contents, local: LocalTree) -> None:
        self._contents = contents
        self._local = local
        self._result = Extracted()
        self._entered: set[int] = set()

    async def run(self, source: str, top: Entry) -> Extracted:
        _, ino, inode = top
        if stat.S_ISDIR(inode.mode):
            self._entered.add(ino)
            stack = [await self._fill(source, top)]
            while len(stack) > 1 or stack[0].waiting:
                await (self._descend(stack) if stack[-1].waiting else self._ascend(stack.pop()))
            self._local.finish(inode, await self._xattrs(source, ino, inode))
            self._result.inodes += 1
        else:
            await self._file(source, top)
            self._local.finish(None, {})
        self._result.not_set = dict(self._local.not_set)
        return self._result

    async def _descend(self, stack: list[_Directory]) -> None:
        name, ino, _ = entry = stack[-1].waiting.pop()
        path = _join(stack[-1].path, name)
        with self._leaving_out(path):
            if ino in self._entered:
                raise OSError(errno.EINVAL, "the backup has this directory twice")
            self._entered.add(ino)
            self._local.enter(_local_name(name))
            stack.append(await self._fill(path, entry))

    async def _ascend(self, directory: _Directory) -> None:
        name, ino, inode = directory.entry
        xattrs = await self._xattrs(directory.path, ino, inode)
        if name == ANNEX:
            inode, xattrs = replace(inode, mode=stat.S_IFDIR | 0o700, uid=0, gid=0), {}
        self._local.leave()
        self._local.set_attributes(_local_name(name), inode, xattrs)
        self._result.inodes += 1

    async def _fill(self, path: str, entry: Entry) -> _Directory:
        """Extract the entries of the current directory, other than its subdirectories."""
        directory = _Directory(path, entry)

        async def extract_names(names: list[Entry]) -> None:
            for child in names:
                await self._file(_join(path, child[0]), child)

        with self._leaving_out(path):
            async for entries in self._contents.entries(entry[1]):
                by_inode: dict[int, list[Entry]] = {}
                for child in entries:  # the names of one inode must not race to create it
                    if stat.S_ISDIR(child[2].mode):
                        directory.waiting.append(child)
                    else:
                        by_inode.setdefault(child[1], []).append(child)
                await gather(extract_names, by_inode.values())
        return directory

    async def _file(self, path: str, entry: Entry) -> None:
        local, (name, ino, inode) = self._local, entry
        with self._leaving_out(path):
            if inode.nlink > 1 and local.link(name, ino):
                return
            xattrs = await self._contents.xattrs(ino, inode)
            if not stat.S_ISREG(inode.mode):
                local.create_special(name, inode)
            elif not await self._write(name, ino, inode):
                self._result.left_out.append(f"{path}: some of its data is lost")
                return
            local.set_attributes(name, inode, xattrs)
            if inode.nlink > 1:
                local.remember(name, ino)
            self._result.inodes += 1

    async def _write(self, name: bytes, ino: int, inode: Inode) -> bool:
        """Write a file completely or not at all; return whether its data was in the backup."""
        descriptor, complete = self._local.create_file(name), False
        try:
            async for pieces, lost in self._contents.data(ino, inode):
                self._result.lost_extents += lost
                if lost:
                    return False
                for offset, data in pieces:
                    written = 0
                    while written < len(data):
                        written += os.pwrite(descriptor, data[written:], offset + written)
                    self._result.bytes += written
            os.ftruncate(descriptor, inode.size)
            complete = True
        finally:
            os.close(descriptor)
            if not complete:
                self._local.remove(name)
        return True

    async def _xattrs(self, path: str, ino: int, inode: Inode) -> dict[bytes, bytes]:
        with self._leaving_out(f"the extended attributes of {path}"):
            return await self._contents.xattrs(ino, inode)
        return acls_of(inode)

    @contextmanager
    def _leaving_out(self, what: str) -> Iterator[None]:
        """Record an error that concerns only one entry, and go on."""
        try:
            yield
        except OSError as error:
            if error.errno not in _ENTRY_ERRORS:
                raise
            self._result.left_out.append(f"{what}: {error.strerror}")
        except Damaged as error:
            if not self._contents.salvage:
                raise
            self._result.left_out.append(f"{what}: {error}")


def _local_name(name: bytes) -> bytes:
    return ANNEX_NAME if name == ANNEX else name


def _join(path: str, name: bytes) -> str:
    return f"{path.rstrip('/')}/{os.fsdecode(_local_name(name))}"
