"""Merges what a site took after the last common moment into the one that took over meanwhile.

Three trees are compared: `then`, the last moment that both had, which a snapshot here shows;
`there`, the site that was left; `here`, where it goes. What changed on one side is taken. Of a file
whose bytes changed on both the later version keeps the name, the other lies beside it, with the
site and the time in its name, and is told to `note`. Of rights that changed on both the later ones
stay. What was removed there goes here, unless it was changed here.

People work here meanwhile. So a file is brought whole under the name of its own beside the one it
is for, then the two change places in one step, and what came out decides: the version of `then` is
not needed any more, anything newer stays and is told.

Done twice, the second time finds nothing to do. Interrupted anywhere, it is begun again with the
same `mark`: what the first time left beside is told again, or made again (`_left`). New names are
made before old ones go: a file that was renamed there keeps its inode here.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.annexes import NOTES, rebound
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.client.numbers import identity, seen_in
from cfs.fs.client.whole_entries import untouched

PIECE_BYTES = 4 << 20
NAME_BYTES_MAX = 255
PART = b".part"
"""Ends the name of what is still being brought."""
TRIES = 8
"""Somebody else may make or remove the same name at the same moment so often."""

Entries = dict[bytes, Attr]


class Conflict(NamedTuple):
    """A file that both sides changed: where it is, and where the other version lies."""

    path: bytes
    beside: bytes


class _Removed(NamedTuple):
    """A name that is gone there: its directory here, and what it was."""

    parent: int
    name: bytes
    was: int


class Merging:
    """One merge."""

    def __init__(
        self, *, there: Files, here: Files, slot: int, mark: str,
        note: Callable[[Conflict], None], pace: Callable[[int], Awaitable[None]],
        took: Callable[[int], None],
    ) -> None:  # fmt: skip
        """`slot`: of the snapshot; `mark`: goes into the names of what lies beside.

        `took` hears of every file and directory that came over.
        """
        self._there = there
        self._here = here
        there.annexes.privileged = here.annexes.privileged = True
        self._slot = slot
        self._mark = f".{mark}".encode()
        self._note = note
        self._pace = pace
        self._took = took
        self._brought: dict[tuple[int, int], int] = {}
        """Of files with several names: their inodes here by what they are there."""
        self._removed: list[_Removed] = []
        self._told: set[Conflict] = set()

    async def run(self) -> None:
        """Merge everything."""
        root = await self._there.getattr(ROOT_INO)
        then = await self._here.getattr(seen_in(self._slot, ROOT_INO))
        await self._attributes(root, then, ROOT_INO)
        await self._directory(root, then, ROOT_INO, b"")
        for gone in self._removed:
            await self._remove(gone)
        await self._here.sync()

    # --- directories

    async def _directory(self, wanted: Attr, then: Attr | None, ino: int, path: bytes) -> None:
        """Merge a directory there into the one that is `ino` here."""
        there = await _entries(self._there, wanted.ino)
        was = {} if then is None else await _entries(self._here, then.ino)
        await self._left(ino, there, was, path)
        for name, attr in there.items():
            merge = self._subdirectory if stat.S_ISDIR(attr.mode) else self._file
            await merge(attr, was.get(name), ino, name, path + b"/" + name)
        self._removed += [
            _Removed(ino, name, attr.ino) for name, attr in was.items() if name not in there
        ]

    async def _left(self, ino: int, there: Entries, was: Entries, path: bytes) -> None:
        """Look at what an interrupted merge left beside: tell of it, or have it made again."""
        async for page in self._here.pages(ino):
            for entry in page:
                original, mark, _ = entry.name.partition(self._mark)
                if not mark:
                    continue
                attr = await _attr(self._here, entry)
                copied = (self._there, there.get(original)), (self._here, was.get(original))
                unfinished = entry.name.endswith(PART)
                for files, one in copied:
                    if one is not None and not unfinished:
                        unfinished = await self._is_equal(files, one, attr)
                if unfinished and not stat.S_ISDIR(attr.mode):
                    await self._here.unlink(ino, entry.name)
                else:
                    self._tell(path + b"/" + original, entry.name)

    async def _subdirectory(
        self, wanted: Attr, then: Attr | None, parent: int, name: bytes, path: bytes
    ) -> None:
        was = then if then is not None and stat.S_ISDIR(then.mode) else None
        now = await self._look(parent, name)
        if now is not None and stat.S_ISDIR(now.mode):
            await self._attributes(wanted, was, now.ino)
            await self._directory(wanted, was, now.ino, path)
            return
        if was is not None and not await self._differs(wanted, was):
            return  # removed here, and nothing was done in it there
        if now is not None and then is not None and _same(now, then):
            await self._here.unlink(parent, name)  # the directory took the place of this file
        made, path = await self._made(parent, name, path)
        await self._attributes(wanted, None, made.ino)
        await self._directory(wanted, was, made.ino, path)
        await self._here.setattr(made.ino, mtime_ns=wanted.mtime_ns)
        self._took(1)

    async def _made(self, parent: int, name: bytes, path: bytes) -> tuple[Attr, bytes]:
        """Make a directory, beside what else has its name; give its path, too."""
        try:
            return await self._here.mkdir(parent, name, 0o700), path
        except FsError as error:
            if error.errno != errno.EEXIST:
                raise
        there = await self._look(parent, name)
        if there is not None and stat.S_ISDIR(there.mode):  # somebody made it this very moment
            return there, path
        beside = await self._beside(parent, name, stat.S_IFDIR)
        self._tell(path, beside)
        return await self._made(parent, beside, path[: path.rindex(b"/") + 1] + beside)

    async def _differs(self, wanted: Attr, then: Attr) -> bool:
        """Tell whether anything below a directory was changed there."""
        there = await _entries(self._there, wanted.ino)
        was = await _entries(self._here, then.ino)
        for name, attr in there.items():
            old = was.get(name)
            if old is None or identity(old.ino) != identity(attr.ino):
                return True
            if stat.S_ISDIR(attr.mode):
                if await self._differs(attr, old):
                    return True
            elif not _same(attr, old):
                return True
        return False

    # --- files

    async def _file(
        self, wanted: Attr, then: Attr | None, parent: int, name: bytes, path: bytes
    ) -> None:
        if then is not None and untouched(wanted, then):
            return
        kept = then is not None and _same(wanted, then)  # not its bytes changed there
        now = await self._look(parent, name)
        if now is not None and await self._is_there(wanted, now, kept=kept):
            if then is not None and identity(now.ino) == identity(then.ino):
                await self._attributes(wanted, then, now.ino)
            return
        if now is None and kept:
            return  # removed or renamed here
        if now is not None and stat.S_ISDIR(now.mode) and then is not None:
            await self._remove(_Removed(parent, name, then.ino))  # it took the place of a directory
        await self._place(wanted, then, parent, name, path)
        self._took(1)

    async def _is_there(self, wanted: Attr, now: Attr, *, kept: bool) -> bool:
        """Tell whether nothing has to come for a name; of several names of a file, the same one."""
        if not kept and not await self._is_equal(self._there, wanted, now):
            return False
        if wanted.nlink == 1:
            return True
        return self._brought.setdefault(identity(wanted.ino), now.ino) == now.ino or kept

    async def _place(
        self, wanted: Attr, then: Attr | None, parent: int, name: bytes, path: bytes
    ) -> None:
        """Bring a version; let the later one have the name."""
        beside = await self._beside(parent, name, 0)
        await self._bring(wanted, parent, beside + PART)
        await self._here.rename(parent, beside + PART, parent, beside)
        for _ in range(TRIES):
            now = await self._look(parent, name)
            try:
                if now is None:
                    await self._here.rename(parent, beside, parent, name, RENAME_NOREPLACE)
                    return
                old = await self._is_past(now, wanted, then)
                if not old and (stat.S_ISDIR(now.mode) or now.mtime_ns >= wanted.mtime_ns):
                    break
                await self._here.rename(parent, beside, parent, name, RENAME_EXCHANGE)
            except FsError as error:
                if error.errno not in {errno.ENOENT, errno.EEXIST}:
                    raise
                continue
            out = await self._here.lookup(parent, beside)
            if await self._is_past(out, wanted, then):
                await self._here.unlink(parent, beside)
                return
            break
        self._tell(path, beside)

    async def _is_past(self, one: Attr, wanted: Attr, then: Attr | None) -> bool:
        """Tell whether a file here has nothing that is not in the version that is to come."""
        if then is not None and _same(one, then):
            return True
        return await self._is_equal(self._there, wanted, one)

    async def _is_equal(self, files: Files, one: Attr, here: Attr) -> bool:
        """Tell whether a file has the bytes of one here: programs set sizes and times alike."""
        if _data(one) != _data(here):
            return False
        if not stat.S_ISREG(one.mode) or not one.size:
            return True
        source = await files.open(one.ino, os.O_RDONLY)
        try:
            other = await self._here.open(here.ino, os.O_RDONLY)
            try:
                offset = 0
                while piece := await files.read(source, offset, PIECE_BYTES):
                    await self._pace(len(piece))
                    if bytes(piece) != bytes(await self._here.read(other, offset, len(piece))):
                        return False
                    offset += len(piece)
                return True
            finally:
                await self._here.release(other)
        finally:
            await files.release(source)

    async def _bring(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Make what is there under this name: by a link if it is here, else by its bytes."""
        ino = self._brought.get(identity(wanted.ino)) or await self._moved(wanted)
        if ino:
            await self._here.link(ino, parent, name)
        else:
            mode = stat.S_IFMT(wanted.mode) | stat.S_IMODE(wanted.mode)
            made, _ = await self._here.create(
                parent, name, mode, rdev=wanted.rdev, target=wanted.target
            )
            ino = made.ino
            if stat.S_ISREG(wanted.mode):
                await self._contents(wanted, ino)
            await self._attributes(wanted, None, ino)
            await self._here.setattr(ino, atime_ns=wanted.atime_ns, mtime_ns=wanted.mtime_ns)
        if wanted.nlink > 1:
            self._brought[identity(wanted.ino)] = ino

    async def _moved(self, wanted: Attr) -> int:
        """Find a file here that only its names were changed of there; 0: there is none."""
        try:
            now = await self._here.getattr(wanted.ino)
            then = await self._here.getattr(seen_in(self._slot, wanted.ino))
        except FsError:
            return 0
        if not now.nlink or not _same(wanted, then) or not _same(now, then):
            return 0
        await self._attributes(wanted, then, now.ino)
        return now.ino

    async def _contents(self, wanted: Attr, ino: int) -> None:
        source = await self._there.open(wanted.ino, os.O_RDONLY)
        try:
            target = await self._here.open(ino, os.O_WRONLY)
            try:
                offset = 0
                while piece := await self._there.read(source, offset, PIECE_BYTES):
                    await self._pace(len(piece))
                    await self._here.write(target, offset, piece)
                    offset += len(piece)
            finally:
                await self._here.release(target)
        finally:
            await self._there.release(source)

    async def _attributes(self, wanted: Attr, then: Attr | None, ino: int) -> None:
        """Have an inode here take over what changed there of its rights and attributes."""
        here = self._here
        if then is not None and wanted.ctime_ns == then.ctime_ns:
            return
        there = await _extended(self._there, wanted.ino)
        if then is None and NOTES in there:
            await here.client.commit(ino)
            there[NOTES] = rebound(there[NOTES], wanted, await here.getattr(ino))
        was = {} if then is None else await _extended(here, then.ino)
        if there != was:
            now = await _extended(here, ino)
            for name in there.keys() | was.keys():
                if there.get(name) == was.get(name) or now.get(name) != was.get(name):
                    continue
                if name in there:
                    await here.setxattr(ino, name, there[name])
                else:
                    await here.removexattr(ino, name)
        if then is not None:
            attr = await here.getattr(ino)
            later = wanted.ctime_ns > attr.ctime_ns or _rights(attr) == _rights(then)
            if _rights(wanted) == _rights(then) or not later:
                return
        await here.setattr(ino, uid=wanted.uid, gid=wanted.gid)
        if not stat.S_ISLNK(wanted.mode):
            await here.setattr(ino, mode=stat.S_IMODE(wanted.mode))

    # --- what was removed there

    async def _remove(self, gone: _Removed) -> None:
        """Remove what was removed there, as far as nobody changed it here."""
        now = await self._look(gone.parent, gone.name)
        if now is None or identity(now.ino) != identity(gone.was):
            return
        if not stat.S_ISDIR(now.mode):
            if _same(now, await self._here.getattr(gone.was)):
                await self._here.unlink(gone.parent, gone.name)
            return
        for child, attr in (await _entries(self._here, gone.was)).items():
            await self._remove(_Removed(now.ino, child, attr.ino))
        try:
            await self._here.rmdir(gone.parent, gone.name)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY:
                raise

    # --- names

    async def _look(self, parent: int, name: bytes) -> Attr | None:
        try:
            return await self._here.lookup(parent, name)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None

    async def _beside(self, parent: int, name: bytes, reused: int) -> bytes:
        """Give a free name for another version, or one that the kind `reused` has."""
        tail, number = self._mark, 0
        while True:
            beside = name[: NAME_BYTES_MAX - len(tail + PART)] + tail
            there = await self._look(parent, beside)
            if there is None or stat.S_IFMT(there.mode) == reused:
                return beside
            number += 1
            tail = self._mark + b"-%d" % number

    def _tell(self, path: bytes, beside: bytes) -> None:
        found = Conflict(path, path[: path.rindex(b"/") + 1] + beside)
        if found not in self._told:
            self._told.add(found)
            self._note(found)


async def _entries(files: Files, ino: int) -> Entries:
    """List a directory whole, with attributes."""
    entries = [entry async for page in files.pages(ino) for entry in page]
    return {entry.name: await _attr(files, entry) for entry in entries}


async def _attr(files: Files, entry: Listed) -> Attr:
    return entry.attr if entry.attr is not None else await files.getattr(entry.ino)


async def _extended(files: Files, ino: int) -> dict[bytes, bytes]:
    return {name: await files.getxattr(ino, name) for name in await files.listxattr(ino)}


def _rights(attr: Attr) -> tuple[int, int, int]:
    return stat.S_IMODE(attr.mode), attr.uid, attr.gid


def _same(one: Attr, other: Attr) -> bool:
    """Tell whether two looks at a file saw the same inode with the same bytes."""
    return (identity(one.ino), one.data_version, _data(one)) == (
        identity(other.ino), other.data_version, _data(other),
    )  # fmt: skip


def _data(attr: Attr) -> tuple[int, int, int, int, bytes]:
    return stat.S_IFMT(attr.mode), attr.size, attr.mtime_ns, attr.rdev, attr.target
