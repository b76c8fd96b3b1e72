"""The WRITE leases on what lies in a directory, taken in the order in which it goes.

Whoever removes a tree does not ask for every file: with the lease on one entry those are taken that
will follow it, the more the longer that went well. Directories follow directories; files follow
files, in the next of the directories taken together too. What follows is guessed from the names
known here; where that is wrong, or the directory too large to be known, the shard is asked.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable

import structlog

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.directory_reader import PAGE_ENTRIES, DirectoryReader
from cfs.fs.client.inodes.inode import Inode, Stride
from cfs.fs.client.inodes.name import Name
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.following import Following, place_of
from cfs.fs.client.shards.session import Session

_LOG = structlog.get_logger()

TOGETHER_MAX = 256
"""Leases taken at once."""
ROW_MAX = 64
"""Directories among them: each is listed too, most likely."""
WRONG = 4
"""After a wrong guess of what comes next, so many are taken one by one."""
KNOWN_MAX = 8_192
"""In larger directories no inode's name is looked for."""


class EntryLeases:
    """Takes leases on entries; `mine` and `keep` are those of `Delegations`."""

    def __init__(
        self, *, session: Session, fences: Fences, cache: Cache, ownership: Ownership,
        reader: DirectoryReader,
        mine: Callable[[int], Inode | None], keep: Callable[[int], None],
    ) -> None:  # fmt: skip
        self._session = session
        self._cache = cache
        self._inodes = cache.inodes
        self._fences = fences
        self._ownership = ownership
        self._reader = reader
        self._mine = mine
        self._keep = keep
        self._lately = 0
        """How well that went in the last one: in the next it begins so."""

    async def take(self, parent: int, there: Name, deadline: float) -> bool:
        """Take the WRITE lease on an entry of a known directory, and on those that follow.

        False: it was not asked for. What follows is in the directory's shard, so it must be too.
        """
        if self._mine(there.ino) is not None or shard_of(Ino(there.ino)) != shard_of(Ino(parent)):
            return False
        inode = self._inodes[there.ino]
        if inode.recall is not None:
            return False
        directory = self._inodes[parent]
        if directory.strides is None:
            directory.strides = {}
        kind = there.kind == stat.S_IFDIR
        stride = directory.strides.get(kind)
        if stride is None:
            stride = directory.strides[kind] = Stride(there, max(0, self._lately))
        try:
            more = await self._next(parent, stride, there, deadline)
            await self._ownership.taken_back(inode, deadline)
            with self._fences.request() as token:
                _, result = await self._session.mutate(
                    inode.shard, meta.Acquire(ino=inode.ino, more=more), deadline=deadline
                )
                for attr in result.attrs:
                    self._taken(attr, token)
                    if stride.guess is not None and stride.guess.ino == attr.ino:
                        stride.version = attr.version
            if there.kind == stat.S_IFDIR and more:
                row = there.ino, *more
                for ino in row:
                    self._inodes[ino].row = row
                await self._reader.list_small(self._held(more), deadline)
        except CfsError as error:
            _LOG.debug("lease_not_taken", ino=there.ino, error=str(error))
        return True

    async def take_known(self, ino: int, deadline: float) -> bool:
        """Do as `take` with an inode, if its name is known here (`chmod -R`)."""
        there = self._inodes.get(ino)
        if there is None:
            return False
        parent = self._inodes.get(_parent(there))
        if parent is None or len(parent.entries) > KNOWN_MAX or self._mine(ino) is not None:
            return False
        name = next((n for n in self._cache.present(parent.ino) if n.ino == ino), None)
        return name is not None and await self.take(parent.ino, name, deadline)

    def _held(self, directories: Iterable[int]) -> list[Inode]:
        return [inode for inode in map(self._mine, directories) if inode is not None]

    def _beyond(self, directory: Inode) -> list[Inode]:
        """Give the directories that follow one, as far as they were taken together."""
        row = directory.row
        return self._held(row[row.index(directory.ino) + 1 :] if row else ())

    async def _next(
        self, parent: int, stride: Stride, there: Name, deadline: float
    ) -> tuple[int, ...]:
        """Guess which entries come next; where the last guess was wrong, in another way."""
        inode = self._inodes[parent]
        if self._left_out(stride, inode):
            stride.taken, stride.ask = -WRONG, not stride.ask and inode.folded is not None
            inode.following = None
        last, stride.last, stride.guess = stride.last, there, None
        most = ROW_MAX if there.kind == stat.S_IFDIR else TOGETHER_MAX
        count = min(most, 4 ** max(0, stride.taken)) - 1
        stride.taken += 1
        self._lately = stride.taken
        if count <= 0:
            return ()
        if inode.following is None or inode.following.worn:
            if stride.ask:
                inode.following = Following(await self._names_after(inode, there, deadline))
            else:
                inode.following = Following(self._cache.present(parent), len(inode.entries))
        candidates = inode.following.after(last, there, 2 * count)
        found = self._takable(inode, candidates, there)[:count]
        if found:
            stride.guess, stride.last = found[0], found[-1]
        else:
            inode.following.missed()
        for directory in self._beyond(inode):
            if len(found) >= count:
                break
            found += self._takable(directory, self._cache.present(directory.ino), there)
        return tuple(dict.fromkeys(name.ino for name in found[:count]))

    def _left_out(self, stride: Stride, parent: Inode) -> bool:
        """Tell whether what was to be next is there, and as it was."""
        guess = stride.guess
        inode = self._mine(guess.ino) if guess is not None else None
        if (
            guess is None
            or inode is None
            or inode.attr is None
            or inode.attr.version != stride.version
        ):
            return False
        file = inode.file
        if file is not None and file.unclean:
            return False
        there = parent.entries.get(guess.name)
        return there is not None and there.ino == guess.ino

    async def _names_after(self, inode: Inode, there: Name, deadline: float) -> list[Name]:
        """Ask for the names that a listing has after one: of a large directory few are known."""
        with self._fences.request() as token:
            request = meta.ReadDir(
                shard=inode.shard, session=self._session.id, ino=inode.ino,
                cookie=place_of(there), limit=PAGE_ENTRIES, lease=False, plain=True,
            )  # fmt: skip
            reply: meta.ReadDirReply = await self._session.read(
                inode.shard, "meta.readdir", request, deadline=deadline
            )
            for entry in reply.entries:
                self._cache.learn_entry(inode.ino, entry, reply.at, token)
        return [Name(e.name, e.ino, e.kind, e.cookie, reply.at) for e in reply.entries]

    def _takable(self, parent: Inode, names: Iterable[Name], like: Name) -> list[Name]:
        """Choose the entries whose leases can be taken with that of one: all directories, or none.

        `names` are those of some time ago.
        """
        directories = like.kind == stat.S_IFDIR
        found: list[Name] = []
        for name in names:
            ino = name.ino
            still = parent.entries.get(name.name)
            if (
                still is not None
                and still.ino == ino
                and (name.kind == stat.S_IFDIR) == directories
                and shard_of(Ino(ino)) == parent.shard
                and not self._inodes.recalled(ino)
                and self._inodes.file(ino) is None
                and self._mine(ino) is None
            ):
                found.append(name)
        return found

    def _taken(self, attr: Attr, token: int) -> None:
        if not stat.S_ISREG(attr.mode):
            if self._cache.learn_attr(attr, Lease.WRITE, token) is not None:
                self._keep(attr.ino)
            return
        file = self._ownership.file(attr.ino)
        self._ownership.granted(file, attr, token)
        self._ownership.settle(file)


def _parent(inode: Inode) -> int:
    """Give the directory that an inode is in, if that is known."""
    attr = inode.attr
    return attr.parent if attr is not None and stat.S_ISDIR(attr.mode) else inode.parent
