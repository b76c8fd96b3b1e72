"""Presents a volume's trash as the root-only directory `.snapshots/.trash` of the volume's root.

It lists recently deleted inodes, newest last. Each is named `STAMP.INO.NAME`: the removal time (by
its shard's clock, in ns), the inode number and the former name. Moving an entry out restores it,
removing it deletes it permanently, and reading it reads the file. The note of a removed hard link
(`link_notes`) appears with the name and the file that it stands for.

The directory's extended attributes describe entries in JSON and accept commands:

    user.cfs.entry.NAME             the entry NAME: removed_ns, ino, mode, size, parent, name,
                                    directory (its path in the volume), file (the file's inode,
                                    also for a note), quota (a directory that had a quota), and
                                    class, if it is a directory with a storage class of its own
    user.cfs.entries.POSITION       a page: `entries` (as above, plus `entry`, the NAME) and
                                    `next`, the position of the next page, empty at the end
    user.cfs.now                    the time in ns that the cluster has certainly reached
    user.cfs.purge                  write only: space-separated inode numbers to delete
    user.cfs.note                   write only: `DIRECTORY NAME`; leave a note for the entry NAME,
                                    created in DIRECTORY, before its file is restored elsewhere
    user.cfs.marks                  write only: `DIRECTORY NAME`; give DIRECTORY those attributes of
                                    the entry NAME that only the S3 gateway sees
    user.cfs.allowance              write only: 1 lets a recovery recreate directories beyond the
                                    volume's quota, for a minute at most; 0 ends that

The first position is `0.0.0`; appending `.PARENT` selects only entries removed from that directory.
Memory use is independent of the size of the trash, except for the table of removed directories.

These need the trash index of every shard, and give ENODATA without it. They omit `directory`.

    user.cfs.index                  the numbers of `entries` and `shards`
    user.cfs.inode.INO              the entry of an inode, or null
    user.cfs.children.POSITION      a page of the entries of an owner (`cfs.core.meta.trash_index`);
                                    the first position is `0.0.0.OWNER` or `0.0.0.OWNER.NAME_HASH`
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.core.api.methods import META_FIND_TRASH, META_PURGE, META_TRASH, ROOT_TRASH_ALLOWANCE
from cfs.core.api.quota import SetTrashAllowance
from cfs.core.api.trash import (
    ALLOWANCE_XATTR,
    FindTrash,
    FindTrashReply,
    ListTrash,
    ListTrashReply,
    PurgeTrash,
    TrashEntry,
)
from cfs.core.errors import FsError
from cfs.core.ids import DEFAULT_VOLUME, ROOT_GROUP, ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.core.meta import keys, link_notes
from cfs.core.meta.quota import is_top
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import SNAPSHOT_BIT, live_ino, slot_of, snapshot_ino
from cfs.fs.client.shards.router import Router
from cfs.net.ports import WallClock
from cfs.net.tasks import run_all

NAME = b".trash"
TRASH = SNAPSHOT_BIT
"""The inode number of the default volume's trash: snapshot slot 0 with no directory."""
_OF_VOLUME = 1 << 50
"""A bit that no shard has. It turns the `.snapshots` of another volume's root into its trash."""
PAGE = 1024
MERGED = 256
"""Trash entries buffered per shard while the metadata shards' listings are merged."""
PAGES_PER_CALL = 16
"""Maximum batches of trash entries scanned per call, to bound a selective query's duration."""
REPLY_BYTES_MAX = 60_000
"""Maximum size of one JSON batch of trash entries; an extended attribute holds 65,536 bytes."""
ENTRY_BYTES = 200
"""The typical size of an entry in JSON, used to fetch no more than a reply can hold."""
SMALL_BYTES = 128
"""The buffer size that programs such as Python try first in getxattr(2).

They immediately retry for a larger value, so such a value is cached for that retry.
"""
REPLY_CACHE_S = 1.0
INFO = b"user.cfs.entry."
ENTRIES = b"user.cfs.entries."
NOW = b"user.cfs.now"
INDEX = b"user.cfs.index"
INODE = b"user.cfs.inode."
CHILDREN = b"user.cfs.children."
PURGE = b"user.cfs.purge"
NOTE = b"user.cfs.note"
MARKS = b"user.cfs.marks"
NAME_BYTES = 240
"""Maximum length of a trash entry name, so that with its prefix it is a valid xattr name."""
PATHS_MAX = 100_000
"""Maximum number of cached directory paths."""
WALKS_MAX = 4

_Location = tuple[int, bytes]
"""The former parent inode and name of a directory in the trash."""


def trash_ino(root: int) -> int:
    """Return the inode number of the trash of the volume with this root."""
    return TRASH if root == ROOT_INO else snapshot_ino(0, root) | _OF_VOLUME


def is_trash(ino: int) -> bool:
    """Return whether an inode number is that of a volume's trash."""
    return ino == TRASH or (ino > TRASH and not slot_of(ino) and bool(ino & _OF_VOLUME))


def root_of(trash: int, site: int) -> int:
    """Return the root of a trash's volume: the inverse of `trash_ino`."""
    return ROOT_INO if trash == TRASH else live_ino(trash & ~_OF_VOLUME, site)


class Trash:
    """Lists, describes and purges the trash entries of one volume."""

    def __init__(
        self,
        root: int,
        router: Router,
        deadline: Callable[[], float],
        attr_of: Callable[[int], Awaitable[Attr]],
        below: Callable[[int], AsyncIterator[Listed]],
        removed: Callable[[float], Awaitable[None]],
        expiry_clock: WallClock,
    ) -> None:
        """Create the client's view of the trash, which holds deleted files.

        `below` yields the subdirectories of a directory.

        `removed` waits, up to a deadline, for this client's queued removals to reach the shards.
        """
        self.root = root
        self.ino = trash_ino(root)
        self._volume = DEFAULT_VOLUME if root == ROOT_INO else None
        self._router = router
        self._expiry_clock = expiry_clock
        self._deadline = deadline
        self._attr_of = attr_of
        self._subdirectories = below
        self._wait_for_removals = removed
        self._walks: deque[_Walk] = deque(maxlen=WALKS_MAX)
        self._removed: dict[int, _Location] | None = None
        """Parent and name of the directories in the trash."""
        self._paths: dict[int, bytes] = {root: b"/"}
        self._last_xattr = b"", b"", 0.0
        """A short-lived cache of the trash directory's last read xattr: name, value and expiry.

        See `SMALL_BYTES`.
        """

    def attr(self) -> Attr:
        """Return the attributes of the trash directory."""
        return Attr(
            ino=self.ino,
            mode=stat.S_IFDIR | 0o700,
            nlink=2,
            uid=0,
            gid=0,
            rdev=0,
            size=0,
            allocated=0,
            atime_ns=0,
            mtime_ns=0,
            ctime_ns=0,
            btime_ns=0,
            generation=0,
            version=1,
            data_version=1,
            parent=self.root,
        )

    async def volume(self) -> int:
        """Return the number of the volume."""
        if self._volume is None:
            self._volume = (await self._attr_of(self.root)).volume
        return self._volume

    # --- as a directory

    async def listing(self, cookie: int, limit: int) -> list[Listed]:
        """List up to `limit` trash entries after `cookie`; cookie 0 starts a fresh scan."""
        at = max(0, cookie - 2)
        if not at:
            self._forget()
        for walk in tuple(self._walks):
            async with walk.lock:
                if walk.can_resume(at):
                    return await walk.page(at, limit)
        walk = _Walk(
            [_Entries(self._fetch, s) for s in range(self._router.shards())], self.entry_attr
        )
        async with walk.lock:
            self._walks.append(walk)
            return await walk.page(at, limit)

    async def find(self, name: bytes) -> TrashEntry:
        """Look up a trash entry by name. Raises ENOENT."""
        stamp, ino = _parse(name)
        reply = await self._fetch(shard_of(Ino(ino)), stamp, ino - 1, 1)
        for record in reply.entries:
            if (record.stamp, record.attr.ino) == (stamp, ino):
                return record
        raise FsError(errno.ENOENT)

    async def entry_attr(self, record: TrashEntry) -> Attr:
        """Return a trash entry's attributes.

        A removed hard link has the attributes of its file while that exists. Clients write the
        notes, so one that names a file of another volume is only a symbolic link.
        """
        if (link := link_notes.read(record.attr)) is not None:
            with contextlib.suppress(FsError):
                if (attr := await self._attr_of(link.ino)).volume == record.attr.volume:
                    return attr
        return record.attr

    async def purge(self, name: bytes) -> None:
        """Delete a trash entry permanently. Raises ENOENT."""
        await self._purge([(await self.find(name)).attr.ino])

    async def latest(self) -> AsyncGenerator[dict[str, Any] | None, None]:
        """Describe the entries, newest first. Needs `levels.SHARD_INDEXES`.

        None stands for an entry of a deleted directory, whose path would take a scan to find.
        """
        self._forget()
        fetch = partial(self._fetch, newest_first=True)
        shards = [_Entries(fetch, shard) for shard in range(self._router.shards())]
        heads = {shard: head for shard in shards if (head := await shard.next()) is not None}
        parent, is_live = 0, False
        while heads:
            shard = max(heads, key=lambda shard: heads[shard].stamp)
            record = heads.pop(shard)
            if parent != _former(record).parent:
                parent, is_live = _former(record).parent, False
                with contextlib.suppress(FsError):
                    is_live = (await self._attr_of(parent)).nlink > 0
            name = {"entry": os.fsdecode(_name(record))}
            yield await self._describe(record) | name if is_live else None
            if (head := await shard.next()) is not None:
                heads[shard] = head

    # --- extended attributes

    async def getxattr(self, attribute: bytes) -> bytes:
        """Return the JSON xattr that describes one trash entry or a batch of them.

        Raises ENODATA.
        """
        if attribute.startswith(INFO):
            record = await self.find(attribute.removeprefix(INFO))
            return json.dumps(await self._describe(record)).encode()
        if attribute == NOW:
            return b"%d" % self._expiry_clock.time_ns()
        if attribute == INDEX:
            shards = range(self._router.shards())
            totals = [(await self._search(FindTrash(shard=shard))).total for shard in shards]
            return json.dumps({"entries": sum(totals), "shards": len(totals)}).encode()
        if attribute.startswith(INODE):
            return json.dumps(await self._entry_of(attribute.removeprefix(INODE))).encode()
        if not attribute.startswith((ENTRIES, CHILDREN)):
            raise FsError(errno.ENODATA)
        (last, value, until), self._last_xattr = self._last_xattr, (b"", b"", 0.0)
        if last != attribute or trio.current_time() > until:
            if attribute.startswith(ENTRIES):
                value = await self._page(attribute.removeprefix(ENTRIES))
            else:
                value = await self._children(attribute.removeprefix(CHILDREN))
            if len(value) > SMALL_BYTES:
                self._last_xattr = attribute, value, trio.current_time() + REPLY_CACHE_S
        return value

    async def run_command(self, attribute: bytes, value: bytes) -> None:
        """Set the allowance, or purge the listed inodes and ignore missing ones. Raises EINVAL."""
        if attribute == ALLOWANCE_XATTR.encode():
            if value not in {b"0", b"1"}:
                raise FsError(errno.EINVAL)
            await self.set_allowance(is_wanted=value == b"1")
            return
        if attribute != PURGE:
            raise FsError(errno.EROFS, "the attributes of the trash are read-only")
        inos = _numbers(value.split())
        if inos is None or any(shard_of(Ino(i)) >= self._router.shards() for i in inos):
            raise FsError(errno.EINVAL)
        await self._purge(inos)

    async def set_allowance(self, *, is_wanted: bool) -> None:
        """Begin or end a recovery's allowance; see `cfs.fs.root.namespace.allowances`."""
        if self._router.level() >= levels.TRASH_ALLOWANCE and (volume := await self.volume()):
            request = SetTrashAllowance(volume=volume, is_wanted=is_wanted)
            deadline = self._deadline()
            await self._router.call(ROOT_GROUP, ROOT_TRASH_ALLOWANCE, request, deadline=deadline)

    async def _purge(self, inos: list[int]) -> None:
        by_shard: dict[int, list[int]] = {}
        for ino in inos:
            by_shard.setdefault(shard_of(Ino(ino)), []).append(ino)

        async def purge(shard: int) -> None:
            request = PurgeTrash(shard=shard, inos=tuple(by_shard[shard]))
            await self._router.call(
                group_of(ShardId(shard)), META_PURGE, request, deadline=self._deadline()
            )

        await run_all(purge, by_shard)

    async def _page(self, position: bytes) -> bytes:
        """Return as many trash entries from `position` on as fit into one JSON reply."""
        fields = _numbers(position.split(b"."))
        if fields is None or len(fields) not in {3, 4}:
            raise FsError(errno.ENODATA)
        shard, stamp, ino, *parent = fields
        if not (shard or stamp):
            self._forget()
        entries: list[dict[str, Any]] = []
        bytes_left = REPLY_BYTES_MAX
        for _ in range(PAGES_PER_CALL):
            if shard >= self._router.shards() or bytes_left <= 0:
                break
            limit = PAGE if parent else min(PAGE, bytes_left // ENTRY_BYTES + 1)
            reply = await self._fetch(shard, stamp, ino, limit)
            for record in reply.entries:
                if not parent or _former(record).parent == parent[0]:
                    description = await self._describe(record) | {
                        "entry": os.fsdecode(_name(record))
                    }
                    bytes_left -= len(json.dumps(description)) + 2
                    if bytes_left <= 0:
                        break
                    entries.append(description)
                stamp, ino = record.stamp, record.attr.ino
            else:
                if reply.end:
                    shard, stamp, ino = shard + 1, 0, 0
        finished = shard >= self._router.shards()
        next_position = "" if finished else ".".join(map(str, (shard, stamp, ino, *parent)))
        return json.dumps({"entries": entries, "next": next_position}).encode()

    async def _children(self, position: bytes) -> bytes:
        """Return as many entries of one owner from `position` on as fit into one JSON reply."""
        fields = _numbers(position.split(b"."))
        if fields is None or len(fields) not in {4, 5}:
            raise FsError(errno.ENODATA)
        shard, last_hash, last_ino, owner, *wanted = fields
        after = last_hash, last_ino
        entries: list[dict[str, Any]] = []
        bytes_left = REPLY_BYTES_MAX
        while shard < self._router.shards() and bytes_left > 0:
            request = FindTrash(
                shard=shard,
                owner=owner,
                name_hash=wanted[0] if wanted else None,
                after=after,
                limit=bytes_left // ENTRY_BYTES + 1,
            )
            reply = await self._search(request)
            for record in reply.entries:
                description = await self._fields(record) | {"entry": os.fsdecode(_name(record))}
                bytes_left -= len(json.dumps(description)) + 2
                if bytes_left <= 0:
                    break
                entries.append(description)
                after = keys.name_hash(_former(record).name), record.attr.ino
            else:
                if reply.end:
                    shard, after = shard + 1, (0, 0)
        finished = shard >= self._router.shards()
        next_position = "" if finished else ".".join(map(str, (shard, *after, owner, *wanted)))
        return json.dumps({"entries": entries, "next": next_position}).encode()

    async def _entry_of(self, number: bytes) -> dict[str, Any] | None:
        inos = _numbers([number])
        if inos is None or (shard := shard_of(Ino(inos[0]))) >= self._router.shards():
            raise FsError(errno.ENODATA)
        for record in (await self._search(FindTrash(shard=shard, ino=inos[0]))).entries:
            return await self._fields(record) | {"entry": os.fsdecode(_name(record))}
        return None

    async def _describe(self, record: TrashEntry) -> dict[str, Any]:
        fields = await self._fields(record)
        return fields | {"directory": os.fsdecode(await self._directory_path(fields["parent"]))}

    async def _fields(self, record: TrashEntry) -> dict[str, Any]:
        attr, former = await self.entry_attr(record), _former(record)
        return {
            "removed_ns": former.removed_ns or record.stamp,
            "ino": record.attr.ino,
            "file": former.ino,
            "mode": attr.mode,
            "size": attr.size,
            "quota": is_top(attr, attr.ino),
            "parent": former.parent,
            "name": os.fsdecode(former.name),
            **({"class": attr.storage_class} if record.assigned else {}),
        }

    # --- paths

    def _forget(self) -> None:
        self._removed = None
        self._paths = {self.root: b"/"}

    async def _directory_path(self, ino: int) -> bytes:
        """Return a directory's path, or its former path if it is in the trash."""
        names: list[bytes] = []
        while ino not in self._paths and (location := await self._former_location(ino)) is not None:
            names.append(location[1])
            ino = location[0]
        above = self._paths.get(ino)
        if above is None:
            above = await self._path_of(ino)
        return b"/".join([above.rstrip(b"/"), *reversed(names)]) or b"/"

    async def _former_location(self, ino: int) -> _Location | None:
        """Return a removed directory's former parent and name; None if it is not in the trash."""
        if self._removed is None:
            try:
                if (await self._attr_of(ino)).nlink:
                    return None
            except FsError:
                return None
            removed: dict[int, _Location] = {}
            for shard in range(self._router.shards()):
                entries = _Entries(self._fetch, shard)
                while (record := await entries.next()) is not None:
                    if stat.S_ISDIR(record.attr.mode):
                        removed[record.attr.ino] = record.parent, record.name
            self._removed = removed
        return self._removed.get(ino)

    async def _path_of(self, ino: int) -> bytes:
        """Return a live directory's path, and cache the paths of its siblings."""
        ancestors: list[int] = []
        above = ino
        while above not in self._paths:
            try:
                attr = await self._attr_of(above)
            except FsError:
                return b"?"
            if not attr.nlink or above in ancestors or attr.volume != await self.volume():
                return b"?"
            ancestors.append(above)
            above = attr.parent
        if len(self._paths) > PATHS_MAX:
            self._paths = {self.root: b"/", above: self._paths[above]}
        for wanted in reversed(ancestors):
            path = self._paths[above].rstrip(b"/") + b"/"
            async for listed in self._subdirectories(above):
                self._paths[listed.ino] = path + listed.name
            above = wanted
            if above not in self._paths:
                return b"?"  # it was moved meanwhile
        return self._paths[ino]

    # --- requests

    async def _search(self, request: FindTrash) -> FindTrashReply:
        """Query a shard's trash index. Raises ENODATA if the shard has entries outside it."""
        if self._router.level() < levels.SHARD_INDEXES:
            raise FsError(errno.ENODATA)
        await self._wait_for_removals(self._deadline())
        request = replace(request, volume=await self.volume())
        reply: FindTrashReply = await self._router.call(
            group_of(ShardId(request.shard)), META_FIND_TRASH, request, deadline=self._deadline()
        )
        if reply.total and not reply.indexed:
            raise FsError(errno.ENODATA)
        return reply

    async def _fetch(
        self, shard: int, stamp: int, ino: int, limit: int, *, newest_first: bool = False
    ) -> ListTrashReply:
        await self._wait_for_removals(self._deadline())
        request = ListTrash(
            shard=shard,
            stamp=stamp,
            ino=ino,
            limit=limit,
            newest_first=newest_first,
            volume=await self.volume(),
        )
        group, deadline = group_of(ShardId(shard)), self._deadline()
        while True:
            reply: ListTrashReply = await self._router.call(
                group, META_TRASH, request, deadline=deadline
            )
            if not reply.stamp:
                return reply
            request = replace(request, stamp=reply.stamp, ino=0)  # past other volumes' entries


class _Entries:
    """Iterates over one metadata shard's trash, in the order that `fetch` gives."""

    def __init__(
        self, fetch: Callable[[int, int, int, int], Awaitable[ListTrashReply]], shard: int
    ) -> None:
        self._fetch = fetch
        self._shard = shard
        self._page: deque[TrashEntry] = deque()
        self._last = 0, 0
        self._ended = False

    async def next(self) -> TrashEntry | None:
        """Return the next trash entry, or None at the end."""
        if not self._page and not self._ended:
            reply = await self._fetch(self._shard, *self._last, MERGED)
            self._page.extend(reply.entries)
            self._ended = reply.end or not reply.entries
            if reply.entries:
                self._last = reply.entries[-1].stamp, reply.entries[-1].attr.ino
        return self._page.popleft() if self._page else None


class _Walk:
    """A listing that merges the trash of all metadata shards in order of removal time.

    The last page is retained, because the reader may ask again for entries that did not fit its
    buffer.
    """

    def __init__(
        self, shards: list[_Entries], attr_of: Callable[[TrashEntry], Awaitable[Attr]]
    ) -> None:
        self._entry_attr = attr_of
        self.lock = trio.Lock()
        self._shards = shards
        self._next: list[TrashEntry | None] | None = None
        self._ready: deque[Listed] = deque()
        self._count = 0
        """Number of entries that this listing of the trash has produced so far."""

    def can_resume(self, at: int) -> bool:
        """Return whether this listing of the trash can continue from a given entry position."""
        return at > 0 and self._count - len(self._ready) <= at <= self._count

    async def page(self, at: int, limit: int) -> list[Listed]:
        """Return up to `limit` trash entries, skipping the first `at`."""
        while self._ready and self._ready[0].cookie <= at + 2:
            self._ready.popleft()
        while len(self._ready) < limit:
            record = await self._oldest()
            if record is None:
                break
            self._count += 1
            if self._count > at:
                attr = await self._entry_attr(record)
                kind = stat.S_IFMT(attr.mode)
                self._ready.append(Listed(_name(record), attr.ino, kind, self._count + 2, attr))
        return list(self._ready)[:limit]

    async def _oldest(self) -> TrashEntry | None:
        if self._next is None:
            self._next = [await entries.next() for entries in self._shards]
        heads = [(t.stamp, t.attr.ino, n) for n, t in enumerate(self._next) if t is not None]
        if not heads:
            return None
        chosen = min(heads)[2]
        oldest, self._next[chosen] = self._next[chosen], await self._shards[chosen].next()
        return oldest


def _name(record: TrashEntry) -> bytes:
    return (b"%020d.%x." % (record.stamp, record.attr.ino) + _former(record).name)[:NAME_BYTES]


def _former(record: TrashEntry) -> link_notes.RemovedLink:
    """Return the inode and former name that a trash entry stands for."""
    own = link_notes.RemovedLink(record.attr.ino, record.parent, record.stamp, record.name)
    return link_notes.read(record.attr) or own


def _numbers(words: list[bytes]) -> list[int] | None:
    """Parse non-negative 63-bit decimal integers; return None if any word is invalid."""
    if not all(word.isdigit() and len(word) < 20 for word in words):
        return None
    numbers = [int(word) for word in words]
    return numbers if all(number < 1 << 63 for number in numbers) else None


def _parse(name: bytes) -> tuple[int, int]:
    parts = name.split(b".", 2)
    try:
        stamp, ino = int(parts[0]), int(parts[1], 16)
    except (IndexError, ValueError):
        raise FsError(errno.ENOENT) from None
    if not 0 < stamp < 1 << 63 or not 0 < ino < 1 << 63:
        raise FsError(errno.ENOENT)
    return stamp, ino
