"""The trash as a directory: `/.snapshots/.trash`, for root only.

Its entries are what lost its last name lately, newest last, each named `STAMP.INO.NAME`: when it
was removed (a stamp of its shard's clock, ns), its inode, and the name it had. Moving an entry out
gives it a name again; removing one there throws it away for good. Reading one reads the file. The
note of a removed hard link (`link_notes`) is shown as the name and the file that it stands for.

Its extended attributes say in JSON where things were, and throw many away at once:

    user.cfs.entry.NAME             of the entry NAME: removed_ns, ino, mode, size, parent, name,
                                    directory (the path it was in), file (the file's inode, also for
                                    a note), quota (a directory that had a quota)
    user.cfs.entries.POSITION       of some entries: `entries` (these with `entry`, their NAME) and
                                    `next`, the position where to go on, empty at the end
    user.cfs.purge                  write only: numbers of inodes to throw away, with spaces between
    user.cfs.note                   write only: `DIRECTORY NAME`; leave a note for the entry NAME,
                                    by way of a directory, before its file is restored elsewhere

The first position is `0.0.0`; `.PARENT` behind it asks for what was removed in that directory only.

However much lies there, what is held of it is bounded but for the removed directories.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import trio

from cfs.core.api.meta import Attr
from cfs.core.api.trash import ListTrash, ListTrashReply, PurgeTrash, Thrown
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO, Ino, ShardId, group_of, shard_of
from cfs.core.meta.quota import is_top
from cfs.fs.client import link_notes
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import PAST
from cfs.fs.client.shards.router import Router
from cfs.net.tasks import run_all

NAME = b".trash"
TRASH = PAST
"""Its number: of no snapshot, in front of no directory."""
PAGE = 1024
MERGED = 256
"""Entries of each shard in memory while they are put in order."""
PAGES_A_CALL = 16
"""Looked through for one answer that finds little: a call is not to last."""
ANSWER_BYTES = 60_000
"""An attribute has room for 65,536."""
SMALL_BYTES = 128
"""Room for so much is what a program offers first, as Python does; for more it asks again at once,
and is given the same."""
AGAIN_S = 1.0
INFO = b"user.cfs.entry."
ENTRIES = b"user.cfs.entries."
PURGE = b"user.cfs.purge"
NOTE = b"user.cfs.note"
NAME_BYTES = 240
"""Of an entry's name: with `INFO` in front it still names an attribute."""
PATHS_MAX = 100_000
"""Directories whose paths are remembered."""
WALKS_MAX = 4

_Place = tuple[int, bytes]
"""Parent and name of a removed directory."""


class Trash:
    """The trash, through the eyes of one client."""

    def __init__(
        self,
        router: Router,
        deadline: Callable[[], float],
        attr_of: Callable[[int], Awaitable[Attr]],
        below: Callable[[int], AsyncIterator[Listed]],
        removed: Callable[[float], Awaitable[None]],
    ) -> None:
        """`below` yields the directories in a directory.

        `removed` waits until a deadline for what this client has removed ahead of the shards.
        """
        self._router = router
        self._deadline = deadline
        self._attr_of = attr_of
        self._below = below
        self._removed_ahead = removed
        self._walks: deque[_Walk] = deque(maxlen=WALKS_MAX)
        self._removed: dict[int, _Place] | None = None
        """Parent and name of the directories in the trash."""
        self._paths: dict[int, bytes] = {}
        self._answer = b"", b"", 0.0
        """Attribute and value given last, and until when: see `SMALL_BYTES`."""

    def attr(self) -> Attr:
        """Show the directory."""
        return Attr(
            ino=TRASH, mode=stat.S_IFDIR | 0o700, nlink=2, uid=0, gid=0, rdev=0, size=0,
            allocated=0, atime_ns=0, mtime_ns=0, ctime_ns=0, btime_ns=0, generation=0, version=1,
            data_version=1, parent=int(ROOT_INO),
        )  # fmt: skip

    # --- as a directory

    async def listing(self, cookie: int, limit: int) -> list[Listed]:
        """List up to `limit` entries after `cookie`; from the start it looks anew."""
        at = max(0, cookie - 2)
        if not at:
            self._forget()
        for walk in tuple(self._walks):
            async with walk.turn:
                if walk.may_go_on(at):
                    return await walk.page(at, limit)
        walk = _Walk([_Entries(self._ask, s) for s in range(self._router.shards())], self.shown)
        async with walk.turn:
            self._walks.append(walk)
            return await walk.page(at, limit)

    async def find(self, name: bytes) -> Thrown:
        """Find an entry. Raises ENOENT."""
        stamp, ino = _parse(name)
        reply = await self._ask(shard_of(Ino(ino)), stamp, ino - 1, 1)
        for thrown in reply.thrown:
            if (thrown.stamp, thrown.attr.ino) == (stamp, ino):
                return thrown
        raise FsError(errno.ENOENT)

    async def shown(self, thrown: Thrown) -> Attr:
        """Give the attributes of an entry; of a note those of its file, as long as that exists."""
        if (link := link_notes.read(thrown.attr)) is not None:
            with contextlib.suppress(FsError):
                return await self._attr_of(link.ino)
        return thrown.attr

    async def purge(self, name: bytes) -> None:
        """Throw an entry away for good. Raises ENOENT."""
        await self._purge([(await self.find(name)).attr.ino])

    # --- its attributes

    async def told(self, attribute: bytes) -> bytes:
        """Say where entries were. Raises ENODATA."""
        if attribute.startswith(INFO):
            thrown = await self.find(attribute.removeprefix(INFO))
            return json.dumps(await self._said(thrown)).encode()
        if not attribute.startswith(ENTRIES):
            raise FsError(errno.ENODATA)
        (last, answer, until), self._answer = self._answer, (b"", b"", 0.0)
        if last != attribute or trio.current_time() > until:
            answer = await self._page(attribute.removeprefix(ENTRIES))
            if len(answer) > SMALL_BYTES:
                self._answer = attribute, answer, trio.current_time() + AGAIN_S
        return answer

    async def order(self, attribute: bytes, value: bytes) -> None:
        """Throw many entries away for good; those that have gone do not matter. Raises EINVAL."""
        if attribute != PURGE:
            raise FsError(errno.EROFS, "the trash has no attributes to change")
        inos = _numbers(value.split())
        if inos is None or any(shard_of(Ino(i)) >= self._router.shards() for i in inos):
            raise FsError(errno.EINVAL)
        await self._purge(inos)

    async def _purge(self, inos: list[int]) -> None:
        by_shard: dict[int, list[int]] = {}
        for ino in inos:
            by_shard.setdefault(shard_of(Ino(ino)), []).append(ino)

        async def purge(shard: int) -> None:
            request = PurgeTrash(shard=shard, inos=tuple(by_shard[shard]))
            await self._router.ask(
                group_of(ShardId(shard)), "meta.purge", request, deadline=self._deadline()
            )

        await run_all(purge, by_shard)

    async def _page(self, position: bytes) -> bytes:
        """Tell of the entries from a position on, as many as there is room for."""
        asked = _numbers(position.split(b"."))
        if asked is None or len(asked) not in {3, 4}:
            raise FsError(errno.ENODATA)
        shard, stamp, ino, *parent = asked
        if not (shard or stamp):
            self._forget()
        entries: list[dict[str, Any]] = []
        room = ANSWER_BYTES
        for _ in range(PAGES_A_CALL):
            if shard >= self._router.shards() or room <= 0:
                break
            reply = await self._ask(shard, stamp, ino, PAGE)
            for thrown in reply.thrown:
                if not parent or _former(thrown).parent == parent[0]:
                    said = await self._said(thrown) | {"entry": os.fsdecode(_name(thrown))}
                    room -= len(json.dumps(said)) + 2
                    if room <= 0:
                        break
                    entries.append(said)
                stamp, ino = thrown.stamp, thrown.attr.ino
            else:
                if reply.end:
                    shard, stamp, ino = shard + 1, 0, 0
        over = shard >= self._router.shards()
        following = "" if over else ".".join(map(str, (shard, stamp, ino, *parent)))
        return json.dumps({"entries": entries, "next": following}).encode()

    async def _said(self, thrown: Thrown) -> dict[str, Any]:
        attr, former = await self.shown(thrown), _former(thrown)
        return {
            "removed_ns": former.removed_ns or thrown.stamp,
            "ino": thrown.attr.ino,
            "file": former.ino,
            "mode": attr.mode,
            "size": attr.size,
            "quota": is_top(attr, attr.ino),
            "parent": former.parent,
            "name": os.fsdecode(former.name),
            "directory": os.fsdecode(await self._where(former.parent)),
        }

    # --- paths

    def _forget(self) -> None:
        self._removed = None
        self._paths = {int(ROOT_INO): b"/"}

    async def _where(self, ino: int) -> bytes:
        """Give the path of a directory; of one in the trash, the path it had."""
        names: list[bytes] = []
        while ino not in self._paths and (place := await self._place_of(ino)) is not None:
            names.append(place[1])
            ino = place[0]
        above = self._paths.get(ino)
        if above is None:
            above = await self._path_of(ino)
        return b"/".join([above.rstrip(b"/"), *reversed(names)]) or b"/"

    async def _place_of(self, ino: int) -> _Place | None:
        """Give where a removed directory was; None for one that is not in the trash."""
        if self._removed is None:
            try:
                if (await self._attr_of(ino)).nlink:
                    return None
            except FsError:
                return None
            removed: dict[int, _Place] = {}
            for shard in range(self._router.shards()):
                entries = _Entries(self._ask, shard)
                while (thrown := await entries.next()) is not None:
                    if stat.S_ISDIR(thrown.attr.mode):
                        removed[thrown.attr.ino] = thrown.parent, thrown.name
            self._removed = removed
        return self._removed.get(ino)

    async def _path_of(self, ino: int) -> bytes:
        """Give the path of a directory that is there, and remember those beside it."""
        way: list[int] = []
        above = ino
        while above not in self._paths:
            try:
                attr = await self._attr_of(above)
            except FsError:
                return b"?"
            if not attr.nlink or above in way:
                return b"?"
            way.append(above)
            above = attr.parent
        if len(self._paths) > PATHS_MAX:
            self._paths = {above: self._paths[above]}
        for wanted in reversed(way):
            path = self._paths[above].rstrip(b"/") + b"/"
            async for listed in self._below(above):
                self._paths[listed.ino] = path + listed.name
            above = wanted
            if above not in self._paths:
                return b"?"  # it was moved meanwhile
        return self._paths[ino]

    # --- asking

    async def _ask(self, shard: int, stamp: int, ino: int, limit: int) -> ListTrashReply:
        await self._removed_ahead(self._deadline())
        reply: ListTrashReply = await self._router.ask(
            group_of(ShardId(shard)), "meta.trash",
            ListTrash(shard=shard, stamp=stamp, ino=ino, limit=limit), deadline=self._deadline(),
        )  # fmt: skip
        return reply


class _Entries:
    """What lies in one shard's trash, oldest first."""

    def __init__(
        self, ask: Callable[[int, int, int, int], Awaitable[ListTrashReply]], shard: int
    ) -> None:
        self._ask = ask
        self._shard = shard
        self._page: deque[Thrown] = deque()
        self._last = 0, 0
        self._ended = False

    async def next(self) -> Thrown | None:
        """Give the next entry; None at the end."""
        if not self._page and not self._ended:
            reply = await self._ask(self._shard, *self._last, MERGED)
            self._page.extend(reply.thrown)
            self._ended = reply.end or not reply.thrown
            if reply.thrown:
                self._last = reply.thrown[-1].stamp, reply.thrown[-1].attr.ino
        return self._page.popleft() if self._page else None


class _Walk:
    """One way through the entries of all shards, in the order they were removed.

    Whoever lists takes pages, and may come back for what did not fit into the last one.
    """

    def __init__(self, shards: list[_Entries], shown: Callable[[Thrown], Awaitable[Attr]]) -> None:
        self._shown = shown
        self.turn = trio.Lock()
        self._shards = shards
        self._next: list[Thrown | None] | None = None
        self._ready: deque[Listed] = deque()
        self._count = 0
        """Of the entries that came out so far."""

    def may_go_on(self, at: int) -> bool:
        """Tell whether the entry after the first `at` can still be given."""
        return at > 0 and self._count - len(self._ready) <= at <= self._count

    async def page(self, at: int, limit: int) -> list[Listed]:
        """Give up to `limit` entries after the first `at`."""
        while self._ready and self._ready[0].cookie <= at + 2:
            self._ready.popleft()
        while len(self._ready) < limit:
            thrown = await self._oldest()
            if thrown is None:
                break
            self._count += 1
            if self._count > at:
                attr = await self._shown(thrown)
                kind = stat.S_IFMT(attr.mode)
                self._ready.append(Listed(_name(thrown), attr.ino, kind, self._count + 2, attr))
        return list(self._ready)[:limit]

    async def _oldest(self) -> Thrown | None:
        if self._next is None:
            self._next = [await entries.next() for entries in self._shards]
        found = [(t.stamp, t.attr.ino, n) for n, t in enumerate(self._next) if t is not None]
        if not found:
            return None
        chosen = min(found)[2]
        oldest, self._next[chosen] = self._next[chosen], await self._shards[chosen].next()
        return oldest


def _name(thrown: Thrown) -> bytes:
    return (b"%020d.%x." % (thrown.stamp, thrown.attr.ino) + _former(thrown).name)[:NAME_BYTES]


def _former(thrown: Thrown) -> link_notes.RemovedLink:
    """Return the file and the name that an entry stands for."""
    own = link_notes.RemovedLink(thrown.attr.ino, thrown.parent, thrown.stamp, thrown.name)
    return link_notes.read(thrown.attr) or own


def _numbers(words: list[bytes]) -> list[int] | None:
    """Read numbers as inodes and stamps are; None for what is none."""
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
