"""Read-only access to the directory entries, attributes and extents in snapshots.

Every directory has an unlisted `.snapshots` entry that contains, by name, each snapshot of
its volume that includes it. Snapshots are immutable, so their metadata is cached without leases, up
to a limit. The list of snapshots is fetched from the root leader on each access to `.snapshots`.
Access to a deleted snapshot fails with ESTALE.
"""

from __future__ import annotations

import errno
import stat
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import msgspec
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Extent, Lookup
from cfs.core.api.methods import (
    META_GETATTR,
    META_GETXATTR,
    META_LAYOUT,
    META_LISTXATTR,
    META_LOOKUP,
    META_READDIR,
    ROOT_SNAPSHOTS,
    Method,
    ReplyT,
)
from cfs.core.api.snapshots import FAILBACK_PREFIX, GetSnapshots, GetSnapshotsReply, Snapshot
from cfs.core.api.volumes import DIRECTORY, split_path
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_GROUP, ROOT_INO, Ino, group_of, shard_of
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import identity, live_ino, slot_of, slot_of_epoch, snapshot_ino
from cfs.net.caches import cache_limit

ATTRS_MAX = cache_limit(32_768)
NAMES_MAX = cache_limit(65_536)
LAYOUT_BYTES = 64 << 20
"""Length of the file range covered by one request for extents."""
DEPTH_MAX = 4096

Naming = Callable[[Sequence[Snapshot]], Iterable[str]]
"""Gives the entry in `.snapshots` for each snapshot, in the same order."""


class SnapshotFile:
    """The client's state for an open file in a snapshot.

    It stands in for the state object of a live file.
    """

    unclean = False
    opens = 1
    pinned = False

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.inode = Inode(ino)
        self.handle_count = 0
        self.tiles: list[Extent] = []
        self.start = self.stop = 0
        self.layout_lock = trio.Lock()
        self.next_offset = 0


_Request = TypeVar("_Request", bound=msgspec.Struct)


class SnapshotView:
    """Reads and caches snapshot metadata for one client."""

    def __init__(self, client: Client) -> None:
        self.naming: Naming = lambda snapshots: [snapshot.name for snapshot in snapshots]
        self._client = client
        self._router = client.router
        self._deadline = client.deadline
        self._site = client.router.site
        self._epochs: dict[int, int] = {}
        self._attrs: OrderedDict[int, Attr] = OrderedDict()
        self._names: OrderedDict[tuple[int, bytes], int] = OrderedDict()
        self._inside: dict[tuple[int, int], bool] = {}

    # --- snapshots

    async def snapshots(self, volume: int = DEFAULT_VOLUME) -> tuple[Snapshot, ...]:
        """Fetch the current list of a volume's snapshots."""
        reply: GetSnapshotsReply = await self._router.call(
            ROOT_GROUP, ROOT_SNAPSHOTS, GetSnapshots(volume=volume), deadline=self._deadline()
        )
        readable = (*reply.epochs, *(snapshot.epoch for snapshot in reply.snapshots))
        epochs = {slot_of_epoch(epoch): epoch for epoch in readable}
        if any(epochs.get(slot) != epoch for slot, epoch in self._epochs.items()):
            self._attrs.clear()  # a slot was reused, or is free for reuse
            self._names.clear()
            self._inside.clear()
        self._epochs = epochs
        return reply.snapshots

    async def epoch(self, number: int) -> int:
        """Return the sequence number (epoch) of the snapshot that contains an inode.

        Raises ESTALE.
        """
        slot = slot_of(number)
        if slot not in self._epochs:
            await self.snapshots()
        if slot not in self._epochs:
            raise FsError(errno.ESTALE, "the snapshot has been deleted")
        return self._epochs[slot]

    async def of_subdirectory(self, volume: int, name: bytes) -> Snapshot:
        """Find a snapshot of a directory other than a volume's root. Raises ENOENT.

        Its path starts at that root.
        """
        for entry, snapshot in await self._named_snapshots(volume):
            is_full = volume and self._client.reaches_volumes
            path = split_path(snapshot.path)[1] if is_full else snapshot.path
            if entry.encode() == name and path != "/":
                return msgspec.structs.replace(snapshot, path=path)
        raise FsError(errno.ENOENT)

    async def lookup_snapshot(self, snapdir: Attr, name: bytes) -> Attr:
        """Find a snapshot in a `.snapshots` directory. Raises ENOENT."""
        for entry, snapshot in await self._named_snapshots(snapdir.volume):
            if entry.encode() == name:
                attr = await self._directory_in(snapdir.ino, snapshot)
                if attr is not None:
                    return attr
        raise FsError(errno.ENOENT)

    async def list_snapshots(self, snapdir: Attr, cookie: int, limit: int) -> list[Listed]:
        """List a `.snapshots` directory."""
        page: list[Listed] = []
        for entry, snapshot in await self._named_snapshots(snapdir.volume):
            at = snapshot.epoch + 2  # above the cookies of `.` and `..`
            if at <= cookie or len(page) >= limit:
                continue
            attr = await self._directory_in(snapdir.ino, snapshot)
            if attr is not None:
                page.append(Listed(entry.encode(), attr.ino, stat.S_IFDIR, at, attr))
        return page

    # --- names and attributes

    def snapdir_attr(self, directory: Attr) -> Attr:
        """Return the attributes of a live directory's `.snapshots` entry."""
        return msgspec.structs.replace(
            directory,
            ino=snapshot_ino(0, directory.ino),
            mode=stat.S_IFDIR | 0o555,
            nlink=2,
            size=0,
            allocated=0,
            parent=directory.ino,
        )

    async def attr(self, number: int) -> Attr:
        """Return the attributes of an inode in a snapshot. Raises ENOENT, ESTALE."""
        cached = self._attrs.get(number)
        if cached is not None:
            return cached
        request = meta.GetAttr(shard=0, session=0, ino=0)
        reply: meta.GetAttrReply = await self._call(META_GETATTR, number, request)
        return self._cache_attr(slot_of(number), reply.attr)

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """Find a name in a snapshot. Raises ENOENT."""
        if self._holds_volumes(parent, name) and not self._client.reaches_volumes:
            raise FsError(errno.ENOENT)
        number = self._names.get((parent, name))
        if number is None:
            request = Lookup(shard=0, session=0, parent=0, name=name, lease=False)
            reply: meta.LookupReply = await self._call(META_LOOKUP, parent, request)
            if reply.entry is None:
                raise FsError(errno.ENOENT)
            slot = slot_of(parent)
            number = snapshot_ino(slot, reply.entry.ino)
            self._cache_name(parent, name, number)
            if reply.entry.attr is not None:
                return self._cache_attr(slot, reply.entry.attr)
        return await self.attr(number)

    async def listing(self, number: int, cookie: int, limit: int) -> list[Listed]:
        """List a directory of a snapshot."""
        request = meta.ReadDir(shard=0, session=0, ino=0, cookie=cookie, limit=limit, lease=False)
        reply: meta.ReadDirReply = await self._call(META_READDIR, number, request)
        slot = slot_of(number)
        page: list[Listed] = []
        for entry in reply.entries:
            if self._holds_volumes(number, entry.name):
                continue
            ino = snapshot_ino(slot, entry.ino)
            self._cache_name(number, entry.name, ino)
            attr = self._cache_attr(slot, entry.attr) if entry.attr else await self.attr(ino)
            page.append(Listed(entry.name, ino, entry.kind, entry.cookie, attr))
        if reply.entries and not page:  # an empty page would end the listing
            return await self.listing(number, reply.entries[-1].cookie, limit)
        return page

    async def xattr(self, number: int, name: bytes) -> bytes:
        """Return an extended attribute of an inode in a snapshot. Raises ENODATA."""
        if not slot_of(number):
            raise FsError(errno.ENODATA)
        request = meta.GetXattr(shard=0, session=0, ino=0, name=name)
        reply: meta.XattrReply = await self._call(META_GETXATTR, number, request)
        return reply.value

    async def xattr_names(self, number: int) -> frozenset[bytes]:
        """Return the xattr names of an inode in a snapshot."""
        if not slot_of(number):
            return frozenset()
        request = meta.ListXattr(shard=0, session=0, ino=0)
        reply: meta.XattrReply = await self._call(META_LISTXATTR, number, request)
        return frozenset(reply.names)

    # --- extents

    async def tiles(self, file: SnapshotFile, offset: int, stop: int) -> list[Extent]:
        """Return the untrimmed extents that overlap a range within the file."""
        async with file.layout_lock:  # kernel readahead sends concurrent reads of one layout
            if not file.start <= offset < stop <= file.stop:
                file.tiles, file.stop = await self._tiles(file.ino, offset, stop)
                file.start = offset
        return [t for t in file.tiles if t.offset < stop and t.offset + t.length > offset]

    async def _tiles(self, number: int, offset: int, stop: int) -> tuple[list[Extent], int]:
        """Fetch a snapshot file's extents for a byte range; return them and their end offset.

        They cover at least `[offset, stop)`.
        """
        end = offset + max(stop - offset, LAYOUT_BYTES)
        tiles: list[Extent] = []
        at = offset
        while at < stop:
            request = meta.Layout(shard=0, session=0, ino=0, offset=at, length=end - at)
            reply: meta.LayoutReply = await self._call(META_LAYOUT, number, request)
            covered = tiles[-1].offset + tiles[-1].length if tiles else 0
            tiles += [e for e in reply.extents if e.offset >= covered]
            at = max(reply.end, at + 1)
        return tiles, at

    async def layout(self, number: int, request: meta.Layout) -> meta.LayoutReply:
        """Request the extents of a file in a snapshot from its metadata shard.

        The request's shard, inode and snapshot are filled in here.
        """
        return await self._call(META_LAYOUT, number, request)

    def live_ino(self, number: int) -> int:
        """Return the live inode number that corresponds to a snapshot inode number."""
        return live_ino(number, self._site())

    # --- internals

    def _holds_volumes(self, parent: int, name: bytes) -> bool:
        is_named = name == DIRECTORY and identity(parent) == identity(ROOT_INO)
        return is_named and self._router.has_volumes()

    async def _call(
        self, method: Method[_Request, ReplyT], number: int, request: _Request
    ) -> ReplyT:
        ino = live_ino(number, self._site())
        shard = shard_of(Ino(ino))
        fields = {"shard": shard, "snapshot": await self.epoch(number)}
        fields["parent" if isinstance(request, Lookup) else "ino"] = ino
        request = msgspec.structs.replace(request, **fields)
        return await self._router.call(group_of(shard), method, request, deadline=self._deadline())

    async def _named_snapshots(self, volume: int) -> Iterable[tuple[str, Snapshot]]:
        snapshots = () if volume == ALL_VOLUMES else await self.snapshots(volume)
        return zip(self.naming(snapshots), snapshots, strict=True)

    async def _directory_in(self, snapdir: int, snapshot: Snapshot) -> Attr | None:
        """Return the directory that `DIR/.snapshots/NAME` shows, if that snapshot contains DIR."""
        ino = live_ino(snapdir, self._site())
        if ino == ROOT_INO and snapshot.path == "/" and snapshot.name.startswith(FAILBACK_PREFIX):
            ino = snapshot.scope
        number = snapshot_ino(slot_of_epoch(snapshot.epoch), ino)
        try:
            attr = await self.attr(number)
            if not await self._within(number, snapshot.scope):
                return None
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ESTALE}:
                raise
            return None
        return attr if attr.nlink else None

    async def _within(self, number: int, scope: int) -> bool:
        """Return whether a directory is below a given ancestor directory in its snapshot."""
        tops = ROOT_INO, self._client.root
        if scope in tops:
            return True
        cached = self._inside.get((number, scope))
        if cached is not None:
            return cached
        inside, at = False, number
        for _ in range(DEPTH_MAX):
            ino = live_ino(at, self._site())
            inside = ino == scope
            if inside or ino in tops:
                break
            at = (await self.attr(at)).parent
        if len(self._inside) >= NAMES_MAX:
            self._inside.clear()
        self._inside[number, scope] = inside
        return inside

    def _cache_attr(self, slot: int, attr: Attr) -> Attr:
        number = snapshot_ino(slot, attr.ino)
        mapped = msgspec.structs.replace(
            attr, ino=number, parent=snapshot_ino(slot, attr.parent) if attr.parent else 0
        )
        if len(self._attrs) >= ATTRS_MAX:
            self._attrs.popitem(last=False)
        self._attrs[number] = mapped
        return mapped

    def _cache_name(self, parent: int, name: bytes, number: int) -> None:
        if len(self._names) >= NAMES_MAX:
            self._names.popitem(last=False)
        self._names[parent, name] = number
