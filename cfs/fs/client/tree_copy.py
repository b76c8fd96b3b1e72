"""Copies a directory tree by reference, for `cfs clone` and `cfs snapshot restore`.

The tree is traversed top-down, one directory page at a time. In each directory the job first
removes entries that exist only in the target (or are left over from an earlier attempt), then
copies the files concurrently, then descends into each subdirectory. The directory stack (`Cursor`)
is the only state to save; resuming repeats the last pages, which is idempotent. Memory does not
grow with the tree.

A file is built under a temporary name (`PARTIAL`) and renamed when complete, so a partial copy is
never visible under the real name. A file with several hard links is overwritten in place. Hard
links are preserved: a temporary *links directory* at the top of the target holds one link to each
such file, named after its source inode number. Links cannot cross a quota boundary, so each quota
tree has its own links directory.

For a restore only the final state has to fit a quota. If a second copy does not fit, the file is
overwritten in place. Files that still do not fit are deferred to a second pass, after all removals
and truncations have freed their space. If that is not enough, a volume's quota disregards its trash
until the restore ends.

A restore sets the immutable and append-only flags last, and clears none. A protected inode in the
target is skipped if it matches the source; otherwise the restore stops and reports its path. Files
under Object Lock are counted and left as they are, because no user could clear the way.

Annexes are copied with their directories. They are closed to users, so a user's job works in an
annex as root, and only if the user owns both the source and the target directory. S3 bucket
settings are given only to directories that the job creates (`bucket_settings`).

Progress is durable only after `Files.sync`: capture the cursor before the sync and save it
afterwards.
"""

from __future__ import annotations

import errno
import math
import os
import stat
from collections.abc import Awaitable, Callable

import msgspec
import trio

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, Refused
from cfs.core.ids import CLASS_NUMBER_MAX
from cfs.fs.client import bucket_settings
from cfs.fs.client.entry_copier import EntryCopier, alike, flagged, untouched
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.client.numbers import SNAPSHOT_BIT, identity
from cfs.net.tasks import run_all

PARTIAL = b".cfs-taking-over-"
"""Name prefix of the temporary files and directories of a tree copy."""
CONCURRENCY = 8
"""Number of files copied concurrently; each needs several round trips to its metadata shard."""
DEPTH_MAX = 2000
NAMES_MAX = 100_000
"""Maximum names of a source directory that a tree copy holds in memory to compare with its target.

The rest are looked up singly.
"""
RECORD_BYTES = 4096
DATA_PER_METADATA_BYTE = 512
"""Estimated ratio of file data to its metadata, used to rate-limit clone and restore jobs.

A 64 KiB chunk has about 128 bytes of metadata.
"""
FREED_S = 5.0
"""How long a snapshot restore waits for the files that it deleted to free their quota."""
FREED_POLL_S = 0.5
_BEING_REMOVED = stat.S_ISVTX
"""Mode bit set while a tree copy empties the temporary directory that tracks its hard links."""
_CLEAN, _FILES, _DIRECTORIES = range(3)
_ONLY_PASS, _FIRST_PASS, _LAST_PASS = range(3)

RestoreQuota = Callable[[int, int], Awaitable[None]]
"""Callback that transfers a deleted directory's quota to the restored one, given both inodes."""
RestoreClass = Callable[[Attr, int, bool], Awaitable[str]]
"""Callback that gives a directory the storage class of its source, before it is filled.

It is told whether that is the top of the tree, and returns the class if it no longer exists.
"""


class DirectoryFrame(msgspec.Struct, array_like=True):
    """A tree copy's progress in one directory: its phase and readdir position in the source."""

    source: int
    target: int
    stage: int = _CLEAN
    cookie: int = 0
    project: int = 0
    """The id of the directory quota that covers the copy's target."""
    links: int = 0
    """The temporary directory that tracks the hard links copied within one directory quota.

    It is set only in the directory where the quota starts.
    """
    in_annex: bool = False


class CopyProgress(msgspec.Struct, array_like=True):
    """Progress counters of a tree copy."""

    files: int = 0
    directories: int = 0
    removed: int = 0
    unchanged: int = 0
    size: int = 0
    """Total size of the copied files in bytes."""
    locked: int = 0
    """The files that differ from the source, but stay because of Object Lock."""
    spared: int = 0
    """The entries that stay because the guard does not let a file replace them."""

    @property
    def entries(self) -> int:
        """The number of source directory entries processed."""
        return self.files + self.directories + self.unchanged


class Cursor(msgspec.Struct, array_like=True):
    """The saved position from which a tree copy resumes."""

    stack: list[DirectoryFrame] = []
    done: CopyProgress = msgspec.field(default_factory=CopyProgress)
    links: int = 0
    """The temporary directory in which a tree copy tracks hard-linked files; 0 until created.

    It holds a link to each of them.
    """
    passes: int = _ONLY_PASS
    lost_classes: list[str] = []
    """The storage classes of restored directories that no longer exist."""


class Guard:
    """Can veto each change of a tree copy, other than a removal. This base class allows all.

    `wanted` is the source of the entry `name` in the target directory `parent`.
    """

    async def may_enter(
        self, _wanted: Attr, _parent: int, _name: bytes, _existing: Attr, /
    ) -> bool:
        """Return whether to copy into an existing directory."""
        return True

    async def may_create(self, _wanted: Attr, _parent: int, _name: bytes, /) -> bool:
        """Return whether to create an entry that the target lacks."""
        return True

    async def may_replace(
        self, _wanted: Attr, _parent: int, _name: bytes, _existing: Attr, /
    ) -> bool:
        """Return whether to replace a changed file, or an entry of another type."""
        return True

    def may_set_attributes(self, _wanted: Attr, _existing: Attr, /) -> bool:
        """Return whether a directory gets the attributes of its source."""
        return True


class TreeCopy:
    """One clone or restore of a directory tree."""

    def __init__(
        self,
        files: Files,
        *,
        restore: bool,
        remove: bool,
        caller: Caller | None,
        mark: bytes,
        pace: Callable[[int], Awaitable[None]],
        working: Callable[[int], bool] = lambda _: False,
        never_in_place: bool = False,
        restore_quota: RestoreQuota | None = None,
        restore_class: RestoreClass | None = None,
        guard: Guard | None = None,
    ) -> None:
        """Prepare to clone or restore a directory tree.

        `mark` identifies the job and attempt in temporary names.

        `working` returns whether another job still needs its temporary files. With
        `never_in_place`, files are never changed in place and get a name only when complete (see
        `Files.beside_exclusive`).
        """
        self._files = files
        files.annexes.privileged = True
        self._restore = restore
        self._remove_new = remove
        self._user = caller
        self._mark = PARTIAL + mark
        self._pace = pace
        self._working = working
        self._never_in_place = never_in_place
        self._restore_quota = restore_quota
        self._restore_class = restore_class
        self._guard = guard or Guard()
        self._temporary_count = 0
        self._allowing = trio.Lock()
        self._allowed_at = -math.inf
        """When the restore last asked the volume's quota to disregard the trash."""
        self._unlisted: dict[int, int] = {}
        """The hard-linked files that a tree copy tracks only in memory, with their copies.

        They could not be linked into a tracking directory.
        """
        self._unvisited: list[list[Listed]] = []
        """The subdirectories that a tree copy has listed but not yet visited, for each depth."""
        self.cursor = Cursor()

    @property
    def _caller(self) -> Caller | None:
        """The user credentials with which a tree copy accesses its current directory."""
        stack = self.cursor.stack
        return None if stack and stack[-1].in_annex else self._user

    @property
    def _entries(self) -> EntryCopier:
        return EntryCopier(self._files, self._caller)

    async def _owns(self, frame: DirectoryFrame) -> bool:
        """Return whether the job may copy or remove a directory's hidden S3 state subdirectory."""
        both = await self._files.getattr(frame.source), await self._files.getattr(frame.target)
        return all(map(self._entries.owns, both))

    async def begin(self, source: int, parent: int, name: bytes) -> None:
        """Start copying a directory tree; if the source is a single file, copy it at once.

        Raises ENOENT, Refused.
        """
        if b"/" in name:  # this client could name an annex, and would work in it as root
            raise FsError(errno.EINVAL, f"{name!r} is not a file name")
        attr = await self._files.getattr(source)
        if not stat.S_ISDIR(attr.mode):
            await self._file(Listed(name, source, 0, 0, attr), parent)
            return
        if not attr.nlink:  # in the trash, and empty: `parent` has taken its place
            await self._within_quota(lambda: self._finish(attr, parent))
            return
        if source < SNAPSHOT_BIT:
            await self._check_apart(source, parent)
        await self._within_quota(lambda: self._enter(Listed(name, source, 0, 0, attr), parent))

    async def resume(self, cursor: bytes) -> None:
        """Resume a tree copy from the position that an earlier attempt saved."""
        self.cursor = msgspec.msgpack.decode(cursor, type=Cursor)
        self._unvisited = [[] for _ in self.cursor.stack]
        stack, self.cursor.stack = self.cursor.stack, []
        for depth, frame in enumerate(stack):
            self.cursor.stack.append(frame)  # `_caller` depends on the last one
            if (links := self._links_of(frame)) and not await self._is_complete(links):
                # The last attempt got past its saved cursor and began removing the links.
                self._set_links(frame, 0)
                frame.stage, frame.cookie = _CLEAN, 0
                del stack[depth + 1 :], self._unvisited[depth + 1 :]
            if frame.stage != _CLEAN:
                await self._clean(frame, everything=False)

    async def step(self) -> bool:
        """Process the next batch of directory entries of a tree copy; True if work remains."""
        stack = self.cursor.stack
        if len(stack) == 1 and self.cursor.passes == _FIRST_PASS:
            self.cursor.passes = _LAST_PASS
            self.cursor.done = CopyProgress(removed=self.cursor.done.removed)
        if stack:
            try:
                await self._page(stack[-1])
            except FsError as error:
                if not await self._source_vanished(error, stack[-1].source):
                    raise
                stack.pop()
                self._unvisited.pop()
        if not stack and self._allowed_at > -math.inf:
            await self._files.sync()
            await self._files.trash_of(self._files.client.root).set_allowance(is_wanted=False)
        return bool(stack)

    async def _is_complete(self, links: int) -> bool:
        attr = await self._entries.attr(links)
        return attr is not None and attr.nlink > 0 and not attr.mode & _BEING_REMOVED

    async def _within_quota(self, change: Callable[[], Awaitable[None]]) -> None:
        """Make one change of a tree copy, deferring or retrying it if it exceeds a quota.

        Raises EDQUOT.
        """
        cursor, until = self.cursor, math.inf
        while True:
            tried_at = trio.current_time()
            try:
                await change()
            except FsError as error:
                if error.errno != errno.EDQUOT or not self._restore or tried_at > until:
                    raise
            else:
                return
            if cursor.stack and cursor.passes != _LAST_PASS:
                self._plan_second_pass()
                return
            if until < math.inf:
                await trio.sleep(FREED_POLL_S)
            async with self._allowing:
                if self._allowed_at <= tried_at:  # or a concurrent change has just asked
                    trash = self._files.trash_of(self._files.client.root)
                    await trash.set_allowance(is_wanted=True)
                    self._allowed_at = trio.current_time()
            until = min(until, trio.current_time() + FREED_S)

    def _plan_second_pass(self) -> None:
        """Schedule a second pass of a tree copy over the whole directory tree.

        The root is put at the bottom of the directory stack.
        """
        if self.cursor.passes == _ONLY_PASS:
            self.cursor.passes = _FIRST_PASS
            top = self.cursor.stack[0]
            self.cursor.stack.insert(0, DirectoryFrame(top.source, top.target, project=top.project))
            self._unvisited.insert(0, [])

    async def _source_vanished(self, error: FsError, source: int) -> bool:
        """Return whether `error` is due to a concurrent removal of the source, which is benign."""
        return (
            error.errno == errno.ENOENT
            and source < SNAPSHOT_BIT
            and not await self._entries.attr(source)
        )

    async def _page(self, frame: DirectoryFrame) -> None:
        if frame.stage == _CLEAN:
            await self._clean(frame, everything=self._remove_new)
            frame.stage = _FILES
        elif frame.stage == _FILES:
            await self._copy_files_page(frame)
        else:
            await self._next_directory(frame)

    # --- a directory

    async def _enter(self, listed: Listed, parent: int) -> None:
        if len(self.cursor.stack) >= DEPTH_MAX:
            raise Refused(
                f"the tree is more than {DEPTH_MAX} levels deep: copy its subtrees separately"
            )
        entries = self._entries
        existing = await (
            entries.find(parent, listed.name) if listed.name else entries.attr(parent)
        )
        wanted = await entries.entry_attr(listed)
        if wanted is None or not await self._is_allowed(wanted, parent, listed.name, existing):
            return
        if existing is not None and not stat.S_ISDIR(existing.mode):
            if not await self._remove_unlocked(parent, listed.name, existing, hidden=False):
                return
            existing = None
        stage = _CLEAN
        if existing is None:
            existing = await self._make_directory(listed, parent)
            self.cursor.done.directories += 1
            stage = _FILES
        else:
            self.cursor.done.unchanged += 1
            closed = ~existing.mode & stat.S_IRWXU and not flagged(existing)
            if self._caller is not None and entries.owns(existing) and closed:
                mode = stat.S_IMODE(existing.mode) | stat.S_IRWXU  # until `_finish` sets the mode
                await self._files.setattr(existing.ino, mode=mode, caller=self._caller)
        await self._set_class(wanted, existing)
        in_annex = listed.name == ANNEX or any(frame.in_annex for frame in self.cursor.stack[-1:])
        self.cursor.stack.append(
            DirectoryFrame(
                listed.ino, existing.ino, stage, project=existing.project, in_annex=in_annex
            )
        )
        self._unvisited.append([])

    async def _set_class(self, wanted: Attr, directory: Attr) -> None:
        is_other = identity(wanted.ino) != identity(directory.ino)
        if self._restore_class is not None and is_other and self._entries.owns(directory):
            lost = self.cursor.lost_classes
            name = await self._restore_class(wanted, directory.ino, not self.cursor.stack)
            if name and name not in lost and len(lost) < CLASS_NUMBER_MAX:
                lost.append(name)

    async def _is_allowed(
        self, wanted: Attr, parent: int, name: bytes, existing: Attr | None
    ) -> bool:
        if existing is None:
            return await self._guard.may_create(wanted, parent, name)
        if stat.S_ISDIR(wanted.mode) and stat.S_ISDIR(existing.mode):
            return await self._guard.may_enter(wanted, parent, name, existing)
        is_allowed = await self._guard.may_replace(wanted, parent, name, existing)
        self.cursor.done.spared += not is_allowed
        return is_allowed

    async def _make_directory(self, listed: Listed, parent: int) -> Attr:
        """Create the copy of a directory. A bucket has its settings before it has its name."""
        files, caller = self._files, self._caller
        owner, source = caller or Caller(), await self._entries.entry_attr(listed)
        settings = await self._settings_of(source) if source is not None else {}
        name = self._temporary_name() if settings else listed.name
        made = await files.mkdir(parent, name, 0o700, uid=owner.uid, gid=owner.gid, caller=caller)
        if settings:
            adapt = bucket_settings.recreated if self._restore else bucket_settings.cloned
            for setting, value in adapt(settings).items():
                await files.setxattr(made.ino, setting, value)
            await files.rename(parent, name, parent, listed.name, RENAME_NOREPLACE, caller=caller)
        return made

    async def _settings_of(self, source: Attr) -> dict[bytes, bytes]:
        """Return the S3 settings that a copy may get: a user only restores the user's own."""
        if self._caller is not None and not (self._restore and self._entries.owns(source)):
            return {}
        return await self._entries.settings(source.ino)

    async def _clean(self, frame: DirectoryFrame, *, everything: bool) -> None:
        """Remove stale temporary files from a target directory of a tree copy.

        With `everything`, entries that are not in the source are removed too.
        """
        wanted: set[bytes] | None = None
        cookie = 0
        while page := await self._entries.page(frame.target, cookie):
            cookie = page[-1].cookie
            if everything and wanted is None:
                wanted = await self._names(frame.source)
            for listed in page:
                if listed.ino in {self.cursor.links, frame.links}:
                    continue
                if self._is_leftover(listed.name):
                    await self._entries.remove(
                        frame.target, listed.name, await self._entries.entry_attr(listed)
                    )
                elif wanted is not None and not await self._has(frame, listed, wanted):
                    await self._remove_entry(frame, listed)

    async def _remove_entry(self, frame: DirectoryFrame, listed: Listed) -> None:
        existing = await self._entries.entry_attr(listed)
        if existing is not None and (listed.name != ANNEX or await self._owns(frame)):
            await self._remove_unlocked(frame.target, listed.name, existing, hidden=frame.in_annex)

    async def _remove_unlocked(self, parent: int, name: bytes, top: Attr, *, hidden: bool) -> bool:
        """Remove an entry recursively, except for locked files; return whether it is gone.

        Only annexes and anchored directories can hold locked files.
        """
        done, hidden = self.cursor.done, hidden or name == ANNEX
        entries = EntryCopier(self._files, None) if hidden else self._entries
        if self._files.retention.is_locked(top):
            done.locked += 1
            return False
        anchored = top.protection is not None and top.protection.anchored
        emptied, cookie = True, 0
        while stat.S_ISDIR(top.mode) and (hidden or anchored):
            if not (page := await entries.page(top.ino, cookie)):
                break
            cookie = page[-1].cookie
            for listed in page:
                attr = await entries.entry_attr(listed)
                if attr is not None and (listed.name != ANNEX or entries.owns(top)):
                    emptied &= await self._remove_unlocked(
                        top.ino, listed.name, attr, hidden=hidden
                    )
        if emptied:
            removed = await entries.remove(parent, name, top)
            done.removed += 0 if hidden else removed
        return emptied

    def _is_leftover(self, name: bytes) -> bool:
        """Return whether a name is a temporary file of an abandoned attempt."""
        if not name.startswith(PARTIAL):
            return False
        number = name[len(PARTIAL) :].partition(b"-")[0]
        return not (number.isdigit() and self._working(int(number)))

    async def _names(self, directory: int) -> set[bytes]:
        names: set[bytes] = set()
        cookie = 0
        while page := await self._entries.page(directory, cookie):
            cookie = page[-1].cookie
            names.update(listed.name for listed in page)
            if len(names) >= NAMES_MAX:
                break
        return names

    async def _has(self, frame: DirectoryFrame, listed: Listed, names: set[bytes]) -> bool:
        if listed.name in names:
            return True
        return (
            len(names) >= NAMES_MAX
            and await self._entries.find(frame.source, listed.name) is not None
        )

    async def _copy_files_page(self, frame: DirectoryFrame) -> None:
        page = await self._entries.page(frame.source, frame.cookie)
        if not page:
            frame.stage, frame.cookie = _DIRECTORIES, 0
            return
        files = [listed for listed in page if listed.kind != stat.S_IFDIR]
        with_attrs = [
            msgspec.structs.replace(f, attr=await self._entries.entry_attr(f)) for f in files
        ]
        single = [f for f in with_attrs if f.attr is not None and f.attr.nlink < 2]
        await run_all(lambda listed: self._file(listed, frame.target), single, at_once=CONCURRENCY)
        for listed in with_attrs:
            if listed.attr is not None and listed.attr.nlink > 1:
                await self._file(listed, frame.target)
        frame.cookie = page[-1].cookie

    async def _next_directory(self, frame: DirectoryFrame) -> None:
        below = self._unvisited[-1]
        while not below:
            page = await self._entries.page(frame.source, frame.cookie)
            if not page:
                await self._leave(frame)
                return
            below += [listed for listed in page if listed.kind == stat.S_IFDIR]
            if not below:
                frame.cookie = page[-1].cookie
        listed = below.pop(0)
        if listed.name != ANNEX or await self._owns(frame):
            await self._within_quota(lambda: self._enter(listed, frame.target))
        frame.cookie = listed.cookie

    async def _leave(self, frame: DirectoryFrame) -> None:
        if links := self._links_of(frame):
            await self._remove_links_directory(frame.target, links)
            self._set_links(frame, 0)
        if len(self.cursor.stack) == 1:
            for source, ino in self._unlisted.items():
                await self._flag(source, ino)
        wanted = await self._files.getattr(frame.source)
        await self._within_quota(lambda: self._finish(wanted, frame.target))
        self.cursor.stack.pop()
        self._unvisited.pop()

    async def _finish(self, wanted: Attr, directory: int) -> None:
        """Set the quota and attributes of a directory whose entries have been copied."""
        had_quota = wanted.project and identity(wanted.project) == identity(wanted.ino)
        if had_quota and self._restore_quota is not None and self.cursor.passes != _FIRST_PASS:
            await self._restore_quota(wanted.project, directory)
        existing = await self._files.getattr(directory)
        if not self._guard.may_set_attributes(wanted, existing):
            return
        if not (flagged(existing) and alike(wanted, existing)):
            async with self._entries.naming(directory):
                await self._entries.attributes(wanted, directory)
        if self.cursor.passes != _FIRST_PASS:
            await self._flag(wanted.ino, directory)

    async def _remove_links_directory(self, parent: int, links: int) -> None:
        """Remove the temporary directory in which a tree copy tracked hard-linked files.

        This also sets the chattr flags of those files.
        """
        entries, name = self._entries, await self._entries.name_in(parent, links)
        if name is None:
            return
        await self._files.setattr(links, mode=0o700 | _BEING_REMOVED, caller=self._caller)
        while page := await entries.page(links, 0):
            for listed in page:
                await self._files.unlink(links, listed.name, caller=self._caller)
                await self._flag(int(listed.name, 16), listed.ino)
        await entries.remove(parent, name, await entries.attr(links))

    async def _flag(self, source: int, ino: int) -> None:
        if self._restore and source >= SNAPSHOT_BIT:
            await self._entries.flags(await self._files.getattr(source), ino)

    # --- a file

    async def _file(self, listed: Listed, parent: int) -> None:
        """Copy one non-directory entry, unless the target already matches."""
        wanted = listed.attr
        if wanted is not None:  # otherwise it was deleted during the listing
            async with self._entries.naming(parent, listed.name):
                await self._within_quota(lambda: self._copy_file(wanted, parent, listed.name))

    async def _copy_file(self, wanted: Attr, parent: int, name: bytes) -> None:
        done = self.cursor.done
        existing = await self._entries.find(parent, name)
        if existing is not None and self._same(wanted, existing):
            done.unchanged += 1
            if wanted.nlink > 1 and not self._restore:
                await self._remember(wanted, existing.ino)
            return
        if not await self._is_allowed(wanted, parent, name, existing):
            return
        if existing is not None and stat.S_IFMT(existing.mode) != stat.S_IFMT(wanted.mode):
            if not await self._remove_unlocked(parent, name, existing, hidden=False):
                return
            existing = None
        if await self._is_protected(wanted, parent, existing):
            done.unchanged += 1
            return
        if existing is not None and self._files.retention.is_locked(existing):
            done.locked += 1
            return
        size = wanted.size if stat.S_ISREG(wanted.mode) else 0
        await self._pace(RECORD_BYTES + min(size, wanted.allocated) // DATA_PER_METADATA_BYTE)
        if wanted.nlink < 2 or not await self._link_again(wanted, parent, name, existing):
            await self._replace(wanted, parent, name, existing)
            done.size += size
        if self._restore and flagged(wanted):
            await self._flag_file(wanted, parent, name)
        done.files += 1

    async def _flag_file(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Set a restored file's chattr flags or, if it needs further links, plan that."""
        if created := await self._entries.find(parent, name):
            if wanted.nlink > 1 and self.cursor.stack:
                await self._remember(wanted, created.ino)
            else:
                await self._entries.flags(wanted, created.ino)

    async def _is_protected(self, wanted: Attr, parent: int, existing: Attr | None) -> bool:
        """Return whether a write-protected target already matches the source and can be skipped.

        Raises EPERM if a protected directory would have to change. A temporary name is not tried
        first: it could not be removed from an append-only directory.
        """
        directory = await self._files.getattr(parent)
        guarded = existing is not None and existing.protection is not None
        if existing is not None and (guarded or flagged(directory)) and alike(wanted, existing):
            return True
        if flagged(directory):
            message = "its directory is immutable or append-only: clear that with chattr -i -a"
            raise FsError(errno.EPERM, message, protected=True)
        return False

    async def _replace(self, wanted: Attr, parent: int, name: bytes, existing: Attr | None) -> None:
        """Replace the target file with a copy of the source, or overwrite it in place."""
        if existing is None:
            await self.create_copy(wanted, parent, name)
            return
        may_overwrite = stat.S_ISREG(wanted.mode) and not self._never_in_place
        shared = existing.nlink > 1 and wanted.nlink > 1
        if not (may_overwrite and shared and identity(existing.ino) == identity(wanted.ino)):
            try:
                await self.create_copy(wanted, parent, name)
            except FsError as error:
                if error.errno != errno.EDQUOT or not self._restore:
                    raise
                if not (may_overwrite and existing.nlink == 1 and self._entries.owns(existing)):
                    if existing.nlink == 1 and wanted.size > existing.size:
                        raise  # it might not fit even then: the file stays as it is
                    await self._files.unlink(parent, name, caller=self._caller)
                    await self.create_copy(wanted, parent, name)
                    return
            else:
                return
        await self._entries.contents(wanted, existing)
        await self._entries.attributes(wanted, existing.ino)
        await self._remember(wanted, existing.ino)

    async def create_copy(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Copy a file under a temporary name, then rename it into place.

        A refused copy leaves nothing behind.
        """
        files, entries, caller = self._files, self._entries, self._caller
        partial = self._temporary_name()
        owner, handle = caller or Caller(), None
        if self._never_in_place and stat.S_ISREG(wanted.mode):
            handle, created = await files.create_unnamed(
                parent, 0o600, os.O_RDWR, uid=owner.uid, gid=owner.gid, caller=caller
            )
        else:
            mode = stat.S_IFMT(wanted.mode) | (0o777 if wanted.target else 0o600)
            created, _ = await files.create(
                parent,
                partial,
                mode,
                uid=owner.uid,
                gid=owner.gid,
                rdev=wanted.rdev,
                target=wanted.target,
                caller=caller,
            )
        try:
            if stat.S_ISREG(wanted.mode) and wanted.size:
                await entries.contents(wanted, created)
            await entries.attributes(wanted, created.ino)
            if handle is not None:
                await files.link(created.ino, parent, partial, caller=caller)
            await files.rename(parent, partial, parent, name, caller=caller)
        except FsError as error:
            await entries.remove(parent, partial, created)
            if not await self._source_vanished(error, wanted.ino):
                raise
            return
        finally:
            if handle is not None:
                await files.release(handle)
        await self._remember(wanted, created.ino)

    def _temporary_name(self) -> bytes:
        self._temporary_count += 1
        return b"%s-%d" % (self._mark, self._temporary_count)

    def _same(self, wanted: Attr, existing: Attr) -> bool:
        if self._restore:
            return untouched(wanted, existing)
        owner = (wanted.uid, wanted.gid) if self._caller is None else (existing.uid, existing.gid)
        return (wanted.mode, wanted.size, wanted.mtime_ns, *owner) == (
            existing.mode,
            existing.size,
            existing.mtime_ns,
            existing.uid,
            existing.gid,
        )

    # --- hard links

    async def _link_again(
        self, wanted: Attr, parent: int, name: bytes, existing: Attr | None
    ) -> bool:
        """Preserve a hard link in a tree copy by linking to an existing inode.

        That is the file's earlier copy or its unchanged original.

        Return whether that succeeded.
        """
        files, caller = self._files, self._caller
        ino = await self._copy_of(wanted)
        if not ino and self._restore and (original := await self._entries.original(wanted)):
            ino = 0 if files.retention.is_locked(original) else original.ino  # it cannot be linked
        if not ino or (existing is not None and existing.ino == ino):
            return bool(ino)
        first_name = name if existing is None else self._temporary_name()
        try:
            await files.link(ino, parent, first_name, caller=caller)
        except FsError as error:
            if error.errno != errno.EXDEV:  # across a quota boundary the file is copied again
                raise
            return False
        if existing is not None:
            await files.rename(parent, first_name, parent, name, caller=caller)
        return True

    async def _copy_of(self, wanted: Attr) -> int:
        """Return the target inode of a hard-linked source file, or 0 if not yet copied."""
        links = self._links_of(self._quota_root()) if self.cursor.stack else 0
        copy = await self._entries.find(links, b"%x" % wanted.ino) if links else None
        return self._unlisted.get(wanted.ino, 0) if copy is None else copy.ino

    async def _remember(self, wanted: Attr, ino: int) -> None:
        """Record the copy of a hard-linked file, so that its other names can link to it."""
        if wanted.nlink < 2 or not self.cursor.stack:
            return
        quota_root, owner = self._quota_root(), self._user or Caller()
        is_tight = self.cursor.passes == _LAST_PASS  # the links directory might not fit the quota
        if is_tight or flagged(await self._files.getattr(quota_root.target)):
            self._unlisted[wanted.ino] = ino
            return
        try:
            if not self._links_of(quota_root):
                created = await self._files.mkdir(
                    quota_root.target,
                    self._mark,
                    0o700,
                    uid=owner.uid,
                    gid=owner.gid,
                    caller=self._caller,
                )
                self._set_links(quota_root, created.ino)
            name = b"%x" % wanted.ino
            await self._files.link(ino, self._links_of(quota_root), name, caller=self._caller)
        except FsError as error:
            if error.errno in {errno.EDQUOT, errno.EXDEV}:
                self._unlisted[wanted.ino] = ino
            elif error.errno != errno.EEXIST:
                raise

    def _quota_root(self) -> DirectoryFrame:
        """Return the root of the directory quota in which a tree copy is currently working.

        This is the topmost directory being copied that is under that quota.
        """
        stack = self.cursor.stack
        return next(frame for frame in stack if frame.project == stack[-1].project)

    def _links_of(self, frame: DirectoryFrame) -> int:
        return self.cursor.links if frame is self.cursor.stack[0] else frame.links

    def _set_links(self, frame: DirectoryFrame, links: int) -> None:
        if frame is self.cursor.stack[0]:
            self.cursor.links = links
        else:
            frame.links = links

    async def _check_apart(self, source: int, parent: int) -> None:
        """Raise Refused if the target is inside the source, as the copy would never end."""
        above = parent
        while above != source:
            if above == self._files.client.root:
                return
            above = (await self._files.getattr(above)).parent
        raise Refused("a tree cannot be cloned into itself: choose a destination outside it")


async def copy_file(
    files: Files, wanted: Attr, parent: int, name: bytes, caller: Caller | None
) -> None:
    """Copy one file by reference, with all its attributes, outside of any job."""

    async def unpaced(_bytes: int) -> None:
        await trio.lowlevel.checkpoint()

    mark = b"0-%d-%d" % (files.client.session.id, wanted.ino)
    copy = TreeCopy(files, restore=True, remove=False, caller=caller, mark=mark, pace=unpaced)
    await copy.create_copy(wanted, parent, name)


async def count(files: Files, source: int, caller: Caller | None) -> int:
    """Count the entries of a tree, including its root."""
    top = await files.getattr(source)
    if not stat.S_ISDIR(top.mode) or not top.nlink:
        return 1
    total, pending = 1, [source]
    while pending:
        async for page in files.pages(pending.pop(), caller=caller):
            visible = [listed for listed in page if caller is None or listed.name != ANNEX]
            total += len(visible)
            pending += [listed.ino for listed in visible if listed.kind == stat.S_IFDIR]
    return total
