"""Restores one file or directory tree from a full backup into a running cluster.

The data is decrypted with the backup's keys and written as by any client, so it gets the cluster's
current key, and quotas apply. The tree is built in a staging directory that only root can enter,
and is renamed into place when it is complete. Nothing is ever overwritten. A restore that fails
removes the staging directory, which its owners could neither see nor take off their quotas.

The tree ends at the boundary of its volume. `volume_restore` makes a new volume of it.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from pathlib import Path
from typing import TypeVar

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr
from cfs.core.api.protection import Protection
from cfs.core.errors import CfsError, FsError, NotFound, Refused, Unavailable
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta.access import check_successor
from cfs.core.meta.records import Inode
from cfs.fs.backup.contents import Contents, Restored
from cfs.fs.backup.store import gather
from cfs.fs.client import bucket_settings
from cfs.fs.client.entry_copier import carry_etag
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.client.numbers import identity
from cfs.fs.client.trash import PURGE
from cfs.fs.client.tree_removal import empty_tree
from cfs.fs.node.client_node import open_files
from cfs.fs.recovery.protection import SavedProtection
from cfs.fs.root.sites import copying
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Permissions,
    Tree,
    is_directory,
    lineage,
    opened,
    parent_of,
)

STAGING = b".cfs-restore-"
TREE = b"tree"
DISCARDED = b"discarded"
MARK = b"trusted.cfs.restore"
"""The attribute of a staging directory. Only root can set it."""
PURGED_AT_ONCE = 4096
_T = TypeVar("_T")


async def restore_path(
    directory: Path, contents: Contents, saved: SavedProtection, source: str, destination: str
) -> Restored:
    """Restore a path as the client in `directory`."""
    return await _as_client(
        directory, lambda files: PathRestore(files, contents, saved).run(source, destination)
    )


async def restore_into(
    directory: Path, contents: Contents, saved: SavedProtection, source: str, root: str
) -> Restored:
    """Replace the contents of an incomplete volume, as the client in `directory`."""
    return await _as_client(
        directory, lambda files: PathRestore(files, contents, saved).fill_root(source, root)
    )


async def abort_path(directory: Path, destination: str) -> bool:
    """Remove the work of an unfinished restore to a path; return whether there was any."""

    async def abort(files: Files) -> bool:
        parent, name = await _parent_of(files, destination)
        return await _discard(files, parent.ino, _staging_name(name))

    return await _as_client(directory, abort)


async def _as_client(directory: Path, work: Callable[[Files], Awaitable[_T]]) -> _T:
    """Run a function with a client that gives up its leases after errors too."""
    async with open_files(directory) as files:
        try:
            outcome: _T | CfsError = await work(files)
        except CfsError as error:
            outcome = error
    if isinstance(outcome, CfsError):
        raise outcome
    return outcome


class PathRestore:
    """One run of the restore of a path."""

    def __init__(self, files: Files, contents: Contents, saved: SavedProtection) -> None:
        """Prepare a restore that notes its directories in `saved`, which the caller applies."""
        self._saved = saved
        self._source = self._destination = self._inherited = ""
        self._files = files
        self._live = Tree(files)
        self._contents = contents
        self._links: dict[int, int] = {}
        self._protected: list[tuple[int, Protection]] = []
        self._directories: list[tuple[str, int, Inode, int]] = []
        """The directories to fill: path, number and inode in the backup, and the copy's number."""
        self._result = Restored()

    async def run(self, source: str, destination: str) -> Restored:
        """Restore `source` to `destination`, whose parent must exist. Durable on return."""
        files = self._files
        ino, inode = await self._resolve(source)
        parent, name = await _parent_of(files, destination)
        if not name or await self._live.child(parent, name) is not None:
            raise Refused(f"{destination} exists: move it away, or choose a new name with --to")
        if source == destination:
            await self._check_parents(source)
        self._source, self._destination = source, destination
        self._inherited = parent.storage_class
        temporary = _staging_name(name)
        staging = await self._staging(parent.ino, temporary)
        try:
            await self._restore(source, ino, inode, staging, TREE)
            while self._directories:
                await self._fill(*self._directories.pop())
            await files.sync()
            if source not in self._result.left_out:
                await files.rename(staging, TREE, parent.ino, name, flags=RENAME_NOREPLACE)
        except CfsError as error:
            try:
                await _discard(files, parent.ino, temporary, only=staging)
            except CfsError as second:
                raise Unavailable(
                    f"{error}; its work could not be removed ({second}): add --abort to the command"
                ) from error
            raise
        await files.rmdir(parent.ino, temporary)
        return await self._protect()  # earlier, it would have prevented the rename

    async def fill_root(self, source: str, destination: str) -> Restored:
        """Make the root of an incomplete volume a copy of the directory `source`, durably."""
        ino, inode = await self._resolve(source)
        root = await self._files.walk(destination)
        self._source, self._destination = source, destination
        self._inherited = root.storage_class
        await empty_tree(self._files, root.ino, _ignore)
        await self._fill(source, ino, inode, root.ino)
        while self._directories:
            await self._fill(*self._directories.pop())
        return await self._protect()

    async def _resolve(self, source: str) -> tuple[int, Inode]:
        ino, inode = await self._contents.resolve(source)
        if inode.volume == ALL_VOLUMES:
            raise Refused(f"{source} holds all volumes: restore each with --path {source}/NAME")
        return ino, inode

    async def _check_parents(self, path: str) -> None:
        for prefix in lineage(parent_of(os.fsencode(path))):
            ino, former = await self._contents.resolve(os.fsdecode(prefix))
            present = await self._live.find(prefix)
            if present is not None and identity(present.ino) != identity(ino):
                check_successor(os.fsdecode(prefix), former.attr(ino), present)

    async def _protect(self) -> Restored:
        for copy, protection in self._protected:
            await copying.protect(self._files, copy, protection)
        await self._files.sync()
        return self._result

    async def _staging(self, parent: int, name: bytes) -> int:
        """Create the staging directory, replacing that of an interrupted or concurrent run."""
        files = self._files
        await _discard(files, parent, name)
        created = await files.mkdir(parent, name, 0o700)
        await copying.set_permissions(files, created.ino, Permissions(0o700, 0, 0, {MARK: b""}))
        return created.ino

    async def _fill(self, path: str, ino: int, inode: Inode, copy: int) -> None:
        async def restore_names(names: list[tuple[bytes, int, Inode]]) -> None:
            for name, child, attributes in names:
                below = posixpath.join(path, os.fsdecode(name).lstrip("/"))
                await self._restore(below, child, attributes, copy, name)

        self._note(path, ino, inode, copy)
        async for entries in self._contents.entries(ino):
            by_inode: dict[int, list[tuple[bytes, int, Inode]]] = {}
            for entry in entries:  # the names of one inode must not race to create it
                if entry[2].volume == inode.volume:
                    by_inode.setdefault(entry[1], []).append(entry)
            await gather(restore_names, by_inode.values())
        await self._finish(ino, inode, copy)

    def _note(self, path: str, ino: int, inode: Inode, copy: int) -> None:
        below = path.removeprefix(self._source).lstrip("/")
        new_path = posixpath.join(self._destination, below) if below else self._destination
        self._saved.note(new_path, copy, ino, inode, None if below else self._inherited)

    async def _restore(self, path: str, ino: int, inode: Inode, parent: int, name: bytes) -> None:
        files = self._files
        try:
            if ino in self._links:
                await files.link(self._links[ino], parent, name)
                return
            part = ANNEX_PART if name == ANNEX else name
            copy = await copying.create_like(files, inode.attr(ino), parent, part)
            if stat.S_ISDIR(inode.mode):
                self._directories.append((path, ino, inode, copy))
            elif stat.S_ISREG(inode.mode) and not await self._write(ino, inode, copy):
                self._result.left_out.append(path)
                await files.unlink(parent, name)
            else:
                await self._finish(ino, inode, copy)
                if path == self._source and stat.S_ISREG(inode.mode):
                    self._note(path, ino, inode, copy)
                if inode.nlink > 1:
                    self._links[ino] = copy
        except FsError as error:
            raise FsError(error.errno, f"{path}: {os.strerror(error.errno)} ({error})") from error

    async def _write(self, ino: int, inode: Inode, copy: int) -> bool:
        """Write a file's data, leaving its holes; return whether all of it was in the backup."""
        files, end = self._files, 0
        async with opened(files, copy, os.O_WRONLY) as handle:
            async for pieces, lost in self._contents.data(ino, inode):
                if lost:
                    self._result.lost_extents += lost
                    return False
                for offset, piece in pieces:
                    end, data = offset, piece
                    while data:  # a write is short at the limit of a quota
                        count = await files.write(handle, end, data)
                        data, end = data[count:], end + count
                    self._result.bytes += len(piece)
            await files.flush(handle)
        if end != inode.size:
            await files.setattr(copy, size=inode.size)
        return True

    async def _finish(self, ino: int, inode: Inode, copy: int) -> None:
        files = self._files
        xattrs = await self._contents.xattrs(ino, inode)
        await carry_etag(files, xattrs, inode.attr(ino), copy)
        if stat.S_ISDIR(inode.mode):
            xattrs = bucket_settings.recreated(xattrs)
        permissions = Permissions(stat.S_IMODE(inode.mode), inode.uid, inode.gid, xattrs)
        await copying.set_permissions(files, copy, permissions)
        await files.setattr(copy, atime_ns=inode.atime_ns, mtime_ns=inode.mtime_ns)
        if inode.protection is not None:
            self._protected.append((copy, inode.protection))
        self._result.inodes += 1


async def _parent_of(files: Files, destination: str) -> tuple[Attr, bytes]:
    above, name = posixpath.split(os.fsencode(destination))
    parent = await Tree(files).find(above.rstrip(b"/"))
    if parent is None or not is_directory(parent):
        raise NotFound(f"{os.fsdecode(above)} is not a directory: create it, or use --to")
    return parent, name


async def _ignore(_count: int) -> None:
    pass


def _staging_name(name: bytes) -> bytes:
    return STAGING + blake2b(name, digest_size=8).hexdigest().encode()


async def _discard(files: Files, parent: int, name: bytes, *, only: int = 0) -> bool:
    """Remove a staging directory, past the trash; return whether there was one.

    With `only`, a directory with another inode number belongs to a later run, and stays.
    """
    live = Tree(files)
    old = await live.child(await files.getattr(parent), name)
    if old is None or only not in (0, old.ino):
        return False
    if old.uid or MARK not in await files.listxattr(old.ino):  # a user has put it there
        raise Refused(f"{name.decode()} is in the way beside the destination: remove it")
    # Renaming the tree first keeps a concurrent run from publishing half of it.
    if await live.child(old, TREE) is not None:
        await files.rename(old.ino, TREE, old.ino, DISCARDED)
    inos = [attr.ino async for _, attr in live.walk(old, b"")]
    # By inode, because the parent's owner may have given `name` to another tree by now.
    await copying.remove(files, old.ino, DISCARDED)
    await files.rmdir(parent, name)
    await files.sync_names()
    for start in range(0, len(inos), PURGED_AT_ONCE):
        batch = b" ".join(b"%d" % ino for ino in inos[start : start + PURGED_AT_ONCE])
        await files.trash_of(files.client.root).run_command(PURGE, batch)
    return True
