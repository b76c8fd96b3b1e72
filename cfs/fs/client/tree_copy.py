"""Making one tree what another is or was, by reference: for `cfs clone` and `cfs snapshot restore`.

The tree is gone through from the top, a page of a directory at a time: first what is only in the
target goes (or what an earlier try left), then the files, several at once, then one directory after
another. The way to where it is (`Cursor`) is all that is to be remembered; whoever goes on from one
does the last pages again, which changes nothing. Memory does not grow with the tree.

A file is made under a name of its own (`PARTIAL`) and put in its place when it is whole, so nobody
sees half of one; one with several names is changed where it is. In the source, files with several
names are linked again in the target: a directory at its top, there only meanwhile, has one link of
each, under its number in the source. Links do not cross the edge of a quota tree, so each such tree
has a directory of its own.

For a restore only the final state has to fit a quota. Where there is no room for a second copy, a
file is overwritten in place. What still does not fit is put off, and the tree is gone through once
more when everything that goes or shrinks has made room.

A restore sets the immutable and append-only flags last, and clears none. What is protected in the
target is left alone if it is as in the source; otherwise the restore stops, and names it.

Annexes are copied with their directories. They are closed to users, so a user's job works in an
annex as root, and only if the user owns both the source and the target directory.

What was done is durable only after `Files.sync`: take the cursor before, keep it after.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable

import msgspec
import trio

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import PAST, identity
from cfs.fs.client.whole_entries import WholeEntries, alike, flagged, untouched
from cfs.net.tasks import run_all

PARTIAL = b".cfs-taking-over-"
"""Begins the names of what is there only meanwhile."""
AT_ONCE = 8
"""Files on their way together: each waits for its shard a few times."""
DEPTH_MAX = 2000
NAMES_MAX = 100_000
"""Names of a directory kept while another is compared with it; more are asked for one by one."""
RECORD_BYTES = 4096
BYTES_A_RECORD = 512
"""What a file weighs in metadata: itself, and an extent of some 128 bytes a chunk of 64 KiB."""
FREED_S = 5.0
"""How long a restore waits for a quota to notice that files were removed."""
FREED_LOOK_S = 0.5
_DISMANTLED = stat.S_ISVTX
"""Marks a directory of links that is being emptied."""
_CLEAN, _FILES, _DIRECTORIES = range(3)
_ONLY_PASS, _FIRST_PASS, _LAST_PASS = range(3)

RestoreQuota = Callable[[int, int], Awaitable[None]]
"""Gives the quota of a removed directory to the one in its place; both by inode."""


class Place(msgspec.Struct, array_like=True):
    """A directory under way: its stage, and the last entry of the source that is done there."""

    source: int
    target: int
    stage: int = _CLEAN
    cookie: int = 0
    project: int = 0
    """The quota tree of the target."""
    links: int = 0
    """As `Cursor.links`, at the top of a quota tree."""
    in_annex: bool = False


class Done(msgspec.Struct, array_like=True):
    """What was done so far."""

    files: int = 0
    directories: int = 0
    removed: int = 0
    unchanged: int = 0
    size: int = 0
    """Bytes of the files."""

    @property
    def entries(self) -> int:
        """Give how many entries of the source were looked at."""
        return self.files + self.directories + self.unchanged


class Cursor(msgspec.Struct, array_like=True):
    """Where to go on."""

    way: list[Place] = []
    done: Done = msgspec.field(default_factory=Done)
    links: int = 0
    """The directory with a link of every file that has several names; 0: none yet."""
    passes: int = _ONLY_PASS


class TreeCopy:
    """One tree on its way."""

    def __init__(
        self, files: Files, *, restore: bool, remove: bool, caller: Caller | None, mark: bytes,
        pace: Callable[[int], Awaitable[None]], working: Callable[[int], bool] = lambda _: False,
        anew: bool = False, restore_quota: RestoreQuota | None = None,
    ) -> None:  # fmt: skip
        """`mark`: the job's number, and what tells its tries apart, in names there only meanwhile.

        `working` tells whether another job still needs its own. `anew`: change no file in place,
        and give none a name before it is whole (`Files.beside_exclusive`).
        """
        self._files = files
        files.annexes.privileged = True
        self._restore = restore
        self._remove_new = remove
        self._user = caller
        self._mark = PARTIAL + mark
        self._pace = pace
        self._working = working
        self._anew = anew
        self._restore_quota = restore_quota
        self._made = 0
        self._unlisted: dict[int, int] = {}
        """Copies of files with several names for which no directory of links was possible."""
        self._below: list[list[Listed]] = []
        """Of each directory of the way: subdirectories that were listed and are to come."""
        self.cursor = Cursor()

    @property
    def _caller(self) -> Caller | None:
        """The credentials for the directory that is being copied."""
        way = self.cursor.way
        return None if way and way[-1].in_annex else self._user

    @property
    def _on(self) -> WholeEntries:
        return WholeEntries(self._files, self._caller)

    async def _owns(self, place: Place) -> bool:
        """Tell whether the job may copy or remove the annex of a directory."""
        both = await self._files.getattr(place.source), await self._files.getattr(place.target)
        return all(map(self._on.owns, both))

    async def begin(self, source: int, parent: int, name: bytes) -> None:
        """Begin at the top; a single file is taken over at once. Raises ENOENT, Refused."""
        if b"/" in name:  # this client could name an annex, and would work in it as root
            raise FsError(errno.EINVAL, f"{name!r} is not a file name")
        attr = await self._files.getattr(source)
        if not stat.S_ISDIR(attr.mode):
            await self._file(Listed(name, source, 0, 0, attr), parent)
            return
        if not attr.nlink:  # in the trash, and empty: `parent` has taken its place
            await self._finish(attr, parent)
            return
        if source < PAST:
            await self._check_apart(source, parent)
        await self._enter(Listed(name, source, 0, 0, attr), parent)

    async def resume(self, cursor: bytes) -> None:
        """Go on from a cursor of whoever had this tree before."""
        self.cursor = msgspec.msgpack.decode(cursor, type=Cursor)
        self._below = [[] for _ in self.cursor.way]
        way, self.cursor.way = self.cursor.way, []
        for depth, place in enumerate(way):
            self.cursor.way.append(place)  # `_caller` depends on the last one
            if (links := self._links_of(place)) and not await self._is_complete(links):
                # The last try got further than its cursor says, and the links are forgotten.
                self._set_links(place, 0)
                place.stage, place.cookie = _CLEAN, 0
                del way[depth + 1 :], self._below[depth + 1 :]
            if place.stage != _CLEAN:
                await self._clean(place, everything=False)

    async def step(self) -> bool:
        """Do the next page; tell whether anything is left."""
        way = self.cursor.way
        if len(way) == 1 and self.cursor.passes == _FIRST_PASS:
            self.cursor.passes = _LAST_PASS
            self.cursor.done = Done(removed=self.cursor.done.removed)
        if way:
            try:
                await self._page(way[-1])
            except FsError as error:
                if not await self._went(error, way[-1].source):
                    raise
                way.pop()
                self._below.pop()
        return bool(way)

    async def _is_complete(self, links: int) -> bool:
        attr = await self._on.attr(links)
        return attr is not None and attr.nlink > 0 and not attr.mode & _DISMANTLED

    async def _within_quota(self, change: Callable[[], Awaitable[None]]) -> None:
        """Make a change; one that a quota refuses is put off or repeated. Raises EDQUOT."""
        cursor, until = self.cursor, trio.current_time() + FREED_S
        while True:
            try:
                await change()
            except FsError as error:
                if error.errno != errno.EDQUOT or not self._restore or trio.current_time() > until:
                    raise
                if cursor.way and cursor.passes != _LAST_PASS:
                    self._plan_second_pass()
                    return
                await trio.sleep(FREED_LOOK_S)
            else:
                return

    def _plan_second_pass(self) -> None:
        """Put the top below the way once more: it is met again when the way is through."""
        if self.cursor.passes == _ONLY_PASS:
            self.cursor.passes = _FIRST_PASS
            top = self.cursor.way[0]
            self.cursor.way.insert(0, Place(top.source, top.target, project=top.project))
            self._below.insert(0, [])

    async def _went(self, error: FsError, source: int) -> bool:
        """Tell whether others have removed what was to be taken over: that is as it was met."""
        return error.errno == errno.ENOENT and source < PAST and not await self._on.attr(source)

    async def _page(self, place: Place) -> None:
        if place.stage == _CLEAN:
            await self._clean(place, everything=self._remove_new)
            place.stage = _FILES
        elif place.stage == _FILES:
            await self._some_files(place)
        else:
            await self._next_directory(place)

    # --- a directory

    async def _enter(self, listed: Listed, parent: int) -> None:
        if len(self.cursor.way) >= DEPTH_MAX:
            raise Refused(f"a directory lies deeper than {DEPTH_MAX} levels: take parts of it over")
        on = self._on
        there = await (on.find(parent, listed.name) if listed.name else on.attr(parent))
        if there is not None and not stat.S_ISDIR(there.mode):
            self.cursor.done.removed += await self._on.remove(parent, listed.name, there)
            there = None
        stage = _CLEAN
        if there is None:
            owner = self._caller or Caller()
            there = await self._files.mkdir(
                parent, listed.name, 0o700, uid=owner.uid, gid=owner.gid, caller=self._caller
            )
            self.cursor.done.directories += 1
            stage = _FILES
        else:
            self.cursor.done.unchanged += 1
            closed = ~there.mode & stat.S_IRWXU and not flagged(there)
            if self._caller is not None and on.owns(there) and closed:
                mode = stat.S_IMODE(there.mode) | stat.S_IRWXU  # until it is left
                await self._files.setattr(there.ino, mode=mode, caller=self._caller)
        in_annex = listed.name == ANNEX or any(place.in_annex for place in self.cursor.way[-1:])
        self.cursor.way.append(
            Place(listed.ino, there.ino, stage, project=there.project, in_annex=in_annex)
        )
        self._below.append([])

    async def _clean(self, place: Place, *, everything: bool) -> None:
        """Remove what earlier tries left and, if it is to go, what only the target has."""
        wanted: set[bytes] | None = None
        cookie = 0
        while page := await self._on.page(place.target, cookie):
            cookie = page[-1].cookie
            if everything and wanted is None:
                wanted = await self._names(place.source)
            for listed in page:
                if listed.ino in {self.cursor.links, place.links}:
                    continue
                if self._is_left(listed.name):
                    await self._on.remove(place.target, listed.name, await self._on.known(listed))
                elif wanted is not None and not await self._has(place, listed, wanted):
                    await self._remove_entry(place, listed)

    async def _remove_entry(self, place: Place, listed: Listed) -> None:
        there = await self._on.known(listed)
        if listed.name != ANNEX:
            self.cursor.done.removed += await self._on.remove(place.target, listed.name, there)
        elif await self._owns(place):
            await WholeEntries(self._files, None).remove(place.target, ANNEX, there)

    def _is_left(self, name: bytes) -> bool:
        """Tell whether a name is of a try that nobody goes on with."""
        if not name.startswith(PARTIAL):
            return False
        number = name[len(PARTIAL) :].partition(b"-")[0]
        return not (number.isdigit() and self._working(int(number)))

    async def _names(self, directory: int) -> set[bytes]:
        names: set[bytes] = set()
        cookie = 0
        while page := await self._on.page(directory, cookie):
            cookie = page[-1].cookie
            names.update(listed.name for listed in page)
            if len(names) >= NAMES_MAX:
                break
        return names

    async def _has(self, place: Place, listed: Listed, names: set[bytes]) -> bool:
        if listed.name in names:
            return True
        return (
            len(names) >= NAMES_MAX and await self._on.find(place.source, listed.name) is not None
        )

    async def _some_files(self, place: Place) -> None:
        page = await self._on.page(place.source, place.cookie)
        if not page:
            place.stage, place.cookie = _DIRECTORIES, 0
            return
        files = [listed for listed in page if listed.kind != stat.S_IFDIR]
        known = [msgspec.structs.replace(f, attr=await self._on.known(f)) for f in files]
        single = [f for f in known if f.attr is not None and f.attr.nlink < 2]
        await run_all(lambda listed: self._file(listed, place.target), single, at_once=AT_ONCE)
        for listed in known:
            if listed.attr is not None and listed.attr.nlink > 1:
                await self._file(listed, place.target)
        place.cookie = page[-1].cookie

    async def _next_directory(self, place: Place) -> None:
        below = self._below[-1]
        while not below:
            page = await self._on.page(place.source, place.cookie)
            if not page:
                await self._leave(place)
                return
            below += [listed for listed in page if listed.kind == stat.S_IFDIR]
            if not below:
                place.cookie = page[-1].cookie
        listed = below.pop(0)
        if listed.name != ANNEX or await self._owns(place):
            await self._within_quota(lambda: self._enter(listed, place.target))
        place.cookie = listed.cookie

    async def _leave(self, place: Place) -> None:
        if links := self._links_of(place):
            await self._dismantle(place.target, links)
            self._set_links(place, 0)
        if len(self.cursor.way) == 1:
            for source, ino in self._unlisted.items():
                await self._flag(source, ino)
        await self._finish(await self._files.getattr(place.source), place.target)
        self.cursor.way.pop()
        self._below.pop()

    async def _finish(self, wanted: Attr, directory: int) -> None:
        """Give a directory that is filled its quota and attributes."""
        had_quota = wanted.project and identity(wanted.project) == identity(wanted.ino)
        if had_quota and self._restore_quota is not None and self.cursor.passes != _FIRST_PASS:
            await self._restore_quota(wanted.project, directory)
        there = await self._files.getattr(directory)
        if not (flagged(there) and alike(wanted, there)):
            async with self._on.naming(directory):
                await self._on.attributes(wanted, directory)
        if self.cursor.passes != _FIRST_PASS:
            await self._flag(wanted.ino, directory)

    async def _dismantle(self, parent: int, links: int) -> None:
        """Remove a directory of links. Its files have all their names, and may get their flags."""
        on, name = self._on, await self._on.name_in(parent, links)
        if name is None:
            return
        await self._files.setattr(links, mode=0o700 | _DISMANTLED, caller=self._caller)
        while page := await on.page(links, 0):
            for listed in page:
                await self._files.unlink(links, listed.name, caller=self._caller)
                await self._flag(int(listed.name, 16), listed.ino)
        await on.remove(parent, name, await on.attr(links))

    async def _flag(self, source: int, ino: int) -> None:
        if self._restore and source >= PAST:
            await self._on.flags(await self._files.getattr(source), ino)

    # --- a file

    async def _file(self, listed: Listed, parent: int) -> None:
        """Make a name what it is in the source, unless it is so."""
        wanted = listed.attr
        if wanted is not None:  # else it went while it was looked at
            async with self._on.naming(parent, listed.name):
                await self._within_quota(lambda: self._take_file(wanted, parent, listed.name))

    async def _take_file(self, wanted: Attr, parent: int, name: bytes) -> None:
        done = self.cursor.done
        there = await self._on.find(parent, name)
        if there is not None and stat.S_IFMT(there.mode) != stat.S_IFMT(wanted.mode):
            removed = await self._on.remove(parent, name, there)
            done.removed += removed
            there = None
        if there is not None and self._same(wanted, there):
            done.unchanged += 1
            if wanted.nlink > 1 and not self._restore:
                await self._remember(wanted, there.ino)
            return
        if await self._is_protected(wanted, parent, there):
            done.unchanged += 1
            return
        size = wanted.size if stat.S_ISREG(wanted.mode) else 0
        await self._pace(RECORD_BYTES + size // BYTES_A_RECORD)
        if wanted.nlink < 2 or not await self._link_again(wanted, parent, name, there):
            await self._replace(wanted, parent, name, there)
            done.size += size
        if self._restore and flagged(wanted) and (made := await self._on.find(parent, name)):
            if wanted.nlink > 1 and self.cursor.way:
                await self._remember(wanted, made.ino)
            else:
                await self._on.flags(wanted, made.ino)
        done.files += 1

    async def _is_protected(self, wanted: Attr, parent: int, there: Attr | None) -> bool:
        """Tell whether a file cannot be replaced and need not be. Raises EPERM if it would have to.

        A temporary name is not tried first: it could not be removed from an append-only directory.
        """
        directory = await self._files.getattr(parent)
        guarded = there is not None and there.protection is not None
        if there is not None and (guarded or flagged(directory)) and alike(wanted, there):
            return True
        if flagged(directory):
            said = "its directory is immutable or append-only: clear that with chattr -i -a"
            raise FsError(errno.EPERM, said, protected=True)
        return False

    async def _replace(self, wanted: Attr, parent: int, name: bytes, there: Attr | None) -> None:
        """Put a copy in the place of what is there, or overwrite that."""
        if there is None:
            await self.make_anew(wanted, parent, name)
            return
        may_overwrite = stat.S_ISREG(wanted.mode) and not self._anew
        shared = there.nlink > 1 and wanted.nlink > 1
        if not (may_overwrite and shared and identity(there.ino) == identity(wanted.ino)):
            try:
                await self.make_anew(wanted, parent, name)
            except FsError as error:
                if error.errno != errno.EDQUOT or not self._restore:
                    raise
                if not (may_overwrite and there.nlink == 1 and self._on.owns(there)):
                    if there.nlink == 1 and wanted.size > there.size:
                        raise  # it might not fit even then: the file stays as it is
                    await self._files.unlink(parent, name, caller=self._caller)
                    await self.make_anew(wanted, parent, name)
                    return
            else:
                return
        await self._on.contents(wanted, there)
        await self._on.attributes(wanted, there.ino)
        await self._remember(wanted, there.ino)

    async def make_anew(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Copy a file under a temporary name and rename it. A refused copy leaves nothing."""
        files, on, caller = self._files, self._on, self._caller
        partial = self._temporary_name()
        owner, handle = caller or Caller(), None
        if self._anew and stat.S_ISREG(wanted.mode):
            handle, made = await files.create_unnamed(
                parent, 0o600, os.O_RDWR, uid=owner.uid, gid=owner.gid, caller=caller
            )
        else:
            mode = stat.S_IFMT(wanted.mode) | (0o777 if wanted.target else 0o600)
            made, _ = await files.create(
                parent, partial, mode, uid=owner.uid, gid=owner.gid, rdev=wanted.rdev,
                target=wanted.target, caller=caller,
            )  # fmt: skip
        try:
            if stat.S_ISREG(wanted.mode) and wanted.size:
                await on.contents(wanted, made)
            await on.attributes(wanted, made.ino)
            if handle is not None:
                await files.link(made.ino, parent, partial, caller=caller)
            await files.rename(parent, partial, parent, name, caller=caller)
        except FsError as error:
            await on.remove(parent, partial, made)
            if not await self._went(error, wanted.ino):
                raise
            return
        finally:
            if handle is not None:
                await files.release(handle)
        await self._remember(wanted, made.ino)

    def _temporary_name(self) -> bytes:
        self._made += 1
        return b"%s-%d" % (self._mark, self._made)

    def _same(self, wanted: Attr, there: Attr) -> bool:
        if self._restore:
            return untouched(wanted, there)
        whose = (wanted.uid, wanted.gid) if self._caller is None else (there.uid, there.gid)
        return (wanted.mode, wanted.size, wanted.mtime_ns, *whose) == (
            there.mode, there.size, there.mtime_ns, there.uid, there.gid,
        )  # fmt: skip

    # --- files with several names

    async def _link_again(self, wanted: Attr, parent: int, name: bytes, there: Attr | None) -> bool:
        """Give another name to a file that was taken over or never changed; tell whether it was."""
        files, caller = self._files, self._caller
        ino = await self._copy_of(wanted)
        if not ino and self._restore and (original := await self._on.original(wanted)):
            ino = original.ino
        if not ino or (there is not None and there.ino == ino):
            return bool(ino)
        first_name = name if there is None else self._temporary_name()
        try:
            await files.link(ino, parent, first_name, caller=caller)
        except FsError as error:
            if error.errno != errno.EXDEV:  # a quota's tree: the file is taken over again there
                raise
            return False
        if there is not None:
            await files.rename(parent, first_name, parent, name, caller=caller)
        return True

    async def _copy_of(self, wanted: Attr) -> int:
        """Give the inode that stands for a file with several names in the target; 0: none yet."""
        links = self._links_of(self._keeper()) if self.cursor.way else 0
        known = await self._on.find(links, b"%x" % wanted.ino) if links else None
        return self._unlisted.get(wanted.ino, 0) if known is None else known.ino

    async def _remember(self, wanted: Attr, ino: int) -> None:
        """Keep a link of a file with several names, for the others."""
        if wanted.nlink < 2 or not self.cursor.way:
            return
        keeper, owner = self._keeper(), self._user or Caller()
        if flagged(await self._files.getattr(keeper.target)):
            self._unlisted[wanted.ino] = ino
            return
        try:
            if not self._links_of(keeper):
                made = await self._files.mkdir(
                    keeper.target, self._mark, 0o700, uid=owner.uid, gid=owner.gid,
                    caller=self._caller,
                )  # fmt: skip
                self._set_links(keeper, made.ino)
            name = b"%x" % wanted.ino
            await self._files.link(ino, self._links_of(keeper), name, caller=self._caller)
        except FsError as error:
            if error.errno in {errno.EDQUOT, errno.EXDEV}:
                self._unlisted[wanted.ino] = ino
            elif error.errno != errno.EEXIST:
                raise

    def _keeper(self) -> Place:
        """Give the highest directory of the way that is in the same quota tree as the last."""
        way = self.cursor.way
        return next(place for place in way if place.project == way[-1].project)

    def _links_of(self, place: Place) -> int:
        return self.cursor.links if place is self.cursor.way[0] else place.links

    def _set_links(self, place: Place, links: int) -> None:
        if place is self.cursor.way[0]:
            self.cursor.links = links
        else:
            place.links = links

    async def _check_apart(self, source: int, parent: int) -> None:
        """Raise Refused when the target lies in the source: it would never end."""
        above = parent
        while above != source:
            if above == ROOT_INO:
                return
            above = (await self._files.getattr(above)).parent
        raise Refused("a tree cannot be cloned into itself: choose a place outside it")


async def copy_file(
    files: Files, wanted: Attr, parent: int, name: bytes, caller: Caller | None
) -> None:
    """Copy one file by reference, with all its attributes, outside of any job."""

    async def unpaced(_bytes: int) -> None:
        await trio.lowlevel.checkpoint()

    mark = b"0-%d-%d" % (files.client.session.id, wanted.ino)
    copy = TreeCopy(files, restore=True, remove=False, caller=caller, mark=mark, pace=unpaced)
    await copy.make_anew(wanted, parent, name)


async def count(files: Files, source: int, caller: Caller | None) -> int:
    """Count the entries of a tree, its top included."""
    top = await files.getattr(source)
    if not stat.S_ISDIR(top.mode) or not top.nlink:
        return 1
    found, left = 1, [source]
    while left:
        async for page in files.pages(left.pop(), caller=caller):
            shown = [listed for listed in page if caller is None or listed.name != ANNEX]
            found += len(shown)
            left += [listed.ino for listed in shown if listed.kind == stat.S_IFDIR]
    return found
