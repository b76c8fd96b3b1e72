"""Applies a set of failback changes to the live file system, all or none, while it is in use.

1. Every new version is built under a temporary name beside its place.
2. The files concerned are locked, and the group is compared with the snapshot that it was planned
   on. A lock that a program holds, or any difference, ends the attempt.
3. Each new version changes places with the old one in a single rename. No live file is ever
   written to, and no old version is removed yet.
4. The group is compared again. If a program changed it during step 3, the renames are undone,
   unless that change was already made to a new version.
5. Whatever now has a temporary name is removed, provided that it is unchanged.

A journal file makes this recoverable. Its name is the hash of the first path and the phase,
`building`, `swapping`, `undone` or `installed`; it holds the list of `Step` as msgpack. The client
keeps operations on names in order across a crash, so the journal is never behind the tree.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec

from cfs.core.api.locking import JOB_OWNER, OFFSET_MAX, LockKind
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta.entries import DOTS
from cfs.fs.client import bucket_settings
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.client.numbers import identity
from cfs.fs.root.sites import copying
from cfs.fs.root.sites.applications import database_files
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    Permissions,
    Tree,
    changes,
    is_directory,
    is_within,
    name_of,
    parent_of,
    same_data,
    spelled,
)
from cfs.fs.root.sites.merge_plan import AREA
from cfs.net.log import LOG

LOCKS_MAX = 256
"""The most files locked while applying one set of failback changes.

Each costs several round trips. Further files are only tested for the locks of programs.
"""
REFUSALS = frozenset(
    {
        errno.EPERM,
        errno.EACCES,
        errno.EDQUOT,
        errno.EEXIST,
        errno.ENOENT,
        errno.ENOTDIR,
        errno.EISDIR,
        errno.ENOTEMPTY,
        errno.EXDEV,
        errno.EMLINK,
        errno.EBUSY,
        errno.ENODATA,
    }
)
"""The errors that fail only one set of failback changes; any other fails the whole job."""
_BUILDING, _SWAPPING, _UNDONE, _INSTALLED = b"building", b"swapping", b"undone", b"installed"
_T = TypeVar("_T")


class Step(msgspec.Struct, array_like=True):
    """One failback change: the replacement of a file or subtree, or a change of permissions."""

    path: bytes
    ino: int
    """The parent directory of a file that failback replaces.

    For a permission change, it is the inode itself.
    """
    permissions: tuple[Permissions, Permissions] | None = None
    """The old and new permissions, if failback changes only a file's permissions."""
    before: bytes = b""
    """The digest of the file or subtree that is being replaced; empty if there is none."""
    after: bytes = b""
    built: int = 0
    """The inode of the replacement file or directory; 0 if the path is being removed."""

    @property
    def name(self) -> bytes:
        """The name of the directory entry that this failback step changes."""
        return name_of(self.path)

    @property
    def temporary(self) -> bytes:
        """The temporary name that failback uses to swap a file with its replacement.

        It holds the new version before the swap, and the old one after.
        """
        return copying.temporary_name(self.name)


class Watched(NamedTuple):
    """The paths that must stay unchanged while a set of failback changes is applied.

    They are the `relevant` paths at and below `tops`.
    """

    tops: Sequence[bytes]
    relevant: Callable[[bytes], bool]


class _Obstacle(Exception):
    """A set of failback changes cannot be applied; the argument says why."""


class Installer:
    """Applies sets of failback changes one at a time, with recovery journals in one directory."""

    def __init__(self, live: Tree, journals: int) -> None:
        self._live = live
        self._files = live.files
        self._entries = EntryCopier(live.files, None)
        self._journals = journals
        self._replaced: set[bytes] = set()
        self._adjusted: set[bytes] = set()

    @property
    def live(self) -> Tree:
        """The tree in which the changes are installed."""
        return self._live

    def has_installed(self, path: bytes) -> bool:
        """Return whether failback has applied its change to a path, in this or an earlier run."""
        return path in self._adjusted or is_within(path, self._replaced)

    async def recover(self) -> None:
        """Finish or undo the file replacements that an interrupted failback left half done."""
        files = self._files
        journals = await self._live.entries(await files.getattr(self._journals), b"")
        for name, attr in sorted(journals.items()):
            if name.startswith(copying.TEMPORARY):
                continue
            journal, _, phase = name.partition(b".")
            steps = await self._own(await copying.read_list(files, attr, Step), attr.volume)
            # After the last swap, people may have relied on the new versions for a long time.
            if phase == _SWAPPING and await self._is_swapped(steps):
                phase = await self._advance(journal, phase, _INSTALLED)
            await self._conclude(journal, phase, steps)

    async def _own(self, steps: list[Step], volume: int) -> list[Step]:
        """Return the steps of a journal that stay in its volume, whose tenants can write it."""
        inodes = [await self._entries.attr(step.ino) for step in steps]
        return [
            step
            for step, attr in zip(steps, inodes, strict=True)
            if (attr is None or attr.volume == volume) and step.name not in DOTS
        ]

    async def install(
        self,
        wanted: Sequence[Change],
        *,
        base: Tree,
        source: Tree,
        watched: Watched,
        reuse: copying.Reuse | None = None,
    ) -> str:
        """Replace files with the versions that failback chose, unless they were modified since.

        The `wanted` paths get their `source` versions if they still match `base`.

        Parents must come before their children. Returns an empty string if the changes are
        installed, and otherwise the reason why they are not.
        """
        journal = copying.temporary_name(wanted[0].path).removeprefix(copying.TEMPORARY)
        phase, reason = b"", ""
        steps: list[Step] = []
        try:
            await self._require_unchanged(base, watched, ())
            steps = await self._steps(wanted, base, source)
            phase = await self._record(journal, _BUILDING, steps)
            await self._build(steps, source, reuse)
            await self._record(journal, _BUILDING, steps)
            async with self._locked(steps) as require_locks:
                phase = await self._advance(journal, phase, _SWAPPING)
                await self._files.sync()
                begun: list[Step] = []
                try:
                    await self._require_unchanged(base, watched, ())
                    require_locks()
                    await self._swap(steps, begun)
                    await self._verify(steps, base, watched)
                    require_locks()
                except (_Obstacle, FsError):
                    await self._undo(begun)
                    phase = await self._advance(journal, phase, _UNDONE)
                    raise
                phase = await self._advance(journal, phase, _INSTALLED)
        except _Obstacle as obstacle:
            reason = str(obstacle)
        except FsError as error:
            if error.errno not in REFUSALS:
                raise
            reason = _refusal(error)
        left = await self._conclude(journal, phase, steps) if phase else ""
        return reason or left

    # --- preparing

    async def _steps(self, wanted: Sequence[Change], base: Tree, source: Tree) -> list[Step]:
        steps: list[Step] = []
        replaced: set[bytes] = set()
        for change in wanted:
            path = change.path
            if is_within(path, replaced):
                continue
            old, new = await base.find(path), await source.find(path)
            in_place = old is not None and new is not None and _keeps_inode(change, old, new)
            target = await self._live.find(path if in_place else parent_of(path))
            if target is None:
                raise _Obstacle(f"the directory of {spelled(path)} no longer exists")
            if name_of(path) == ANNEX_PART:  # it cannot be renamed: its entries are the steps
                if new is not None and await self._live.find(path) is None:
                    await copying.create_like(self._files, new, target.ino, ANNEX_PART)
                continue
            await _require_unprotected(base, path, old, target, in_place=in_place)
            if in_place and old is not None and new is not None:
                after = await copying.permissions_for(source, new, self._files, target.ino)
                before = await base.permissions(old)
                if is_directory(old):
                    after = _keeping_bucket_closed(before, after)
                steps.append(Step(path, target.ino, (before, after)))
            elif old is not None and identity(old.project) == identity(old.ino):
                raise _Obstacle(f"the directory {spelled(path)} has a quota, which would be lost")
            else:
                steps.append(Step(path, target.ino, before=await base.fingerprint(old)))
                replaced.add(path)
        return steps

    async def _build(self, steps: list[Step], source: Tree, reuse: copying.Reuse | None) -> None:
        cloner = copying.Cloner(source, reuse)
        for step in _swaps(steps):
            new = await source.find(step.path)
            if new is not None:
                await cloner.clone(step.path, new, step.ino, step.temporary)
        await self._files.sync()
        for step in _swaps(steps):
            built = await self._lookup(step, step.temporary)
            step.built = 0 if built is None else built.ino
            step.after = await self._live.fingerprint(built)

    @asynccontextmanager
    async def _locked(self, steps: list[Step]) -> AsyncIterator[Callable[[], None]]:
        """Lock the files being replaced, to exclude and detect applications that use file locks.

        The yielded function raises _Obstacle if a program has taken a lock over during a stall.
        """
        held: list[tuple[int, bool]] = []
        try:
            lockable = list((await self._lockable(steps)).items())
            for ino, path in lockable[LOCKS_MAX:]:
                if await self._is_locked(ino, flock=False) or await self._is_locked(
                    ino, flock=True
                ):
                    raise _Obstacle(_in_use(path))
            for ino, path in lockable[:LOCKS_MAX]:
                for flock in (False, True):
                    try:
                        await self._lock(ino, LockKind.WRITE, flock=flock)
                    except FsError as error:
                        if error.errno != errno.EAGAIN:
                            raise
                        raise _Obstacle(_in_use(path)) from None
                    held.append((ino, flock))
            yield partial(self._require_locks, lockable[:LOCKS_MAX])
        finally:
            for ino, flock in held:
                with suppress(FsError):  # the file is gone, and its locks with it
                    await self._lock(ino, LockKind.NONE, flock=flock)

    def _require_locks(self, locked: list[tuple[int, bytes]]) -> None:
        for ino, path in locked:
            record = self._files.client.locks.of(ino).get((False, JOB_OWNER))
            if record is None or not record.ranges:  # all locks on a file are lost together
                raise _Obstacle(_in_use(path))

    async def _lock(self, ino: int, kind: LockKind, *, flock: bool) -> None:
        await self._files.setlk(ino, JOB_OWNER, 0, OFFSET_MAX, kind, 0, wait=False, flock=flock)

    async def _is_locked(self, ino: int, *, flock: bool) -> bool:
        found = await self._files.getlk(ino, JOB_OWNER, 0, OFFSET_MAX, LockKind.WRITE, flock=flock)
        return found is not None

    async def _lockable(self, steps: list[Step]) -> dict[int, bytes]:
        """List the files to lock: nearby lock files, then both versions of every changed file."""
        candidates: list[tuple[bytes, Attr | None]] = []
        for ino, path in {step.ino: parent_of(step.path) for step in _swaps(steps)}.items():
            if path:  # a lock file in the root directory says nothing about its siblings
                beside = await self._live.entries(await self._files.getattr(ino), path)
                candidates += [
                    (path + b"/" + n, a) for n, a in beside.items() if b"lock" in n.lower()
                ]
        for step in _swaps(steps):
            database = database_files(step.path)[0]
            candidates.append((database, await self._lookup(step, name_of(database))))
            candidates += [
                (step.path, await self._lookup(step, n)) for n in (step.name, step.temporary)
            ]
        return {a.ino: path for path, a in candidates if a is not None and stat.S_ISREG(a.mode)}

    # --- swapping

    async def _swap(self, steps: list[Step], begun: list[Step]) -> None:
        for step in steps:
            begun.append(step)
            if step.permissions is not None:
                await self._shift(step.ino, *step.permissions)
            else:
                await self._exchange(step, incoming=bool(step.built), outgoing=bool(step.before))
        await self._files.sync()

    async def _exchange(self, step: Step, *, incoming: bool, outgoing: bool) -> None:
        """Add, remove or replace a file for failback with one atomic rename."""
        source, target = (step.temporary, step.name) if incoming else (step.name, step.temporary)
        flags = RENAME_EXCHANGE if incoming and outgoing else RENAME_NOREPLACE
        if incoming or outgoing:
            await self._files.rename(step.ino, source, step.ino, target, flags)

    async def _shift(self, ino: int, old: Permissions, new: Permissions) -> None:
        """Apply a failback's permission change, except to fields that a user has changed since."""
        now = await self._live.permissions(await self._files.getattr(ino))

        def pick(present: _T, before: _T, after: _T) -> _T:
            return after if present == before else present

        xattrs = {
            name: value
            for name in sorted(now.xattrs.keys() | new.xattrs.keys())
            if (value := pick(now.xattrs.get(name), old.xattrs.get(name), new.xattrs.get(name)))
            is not None
        }
        wanted = Permissions(
            pick(now.mode, old.mode, new.mode),
            pick(now.uid, old.uid, new.uid),
            pick(now.gid, old.gid, new.gid),
            xattrs,
        )
        await copying.set_permissions(self._files, ino, wanted)

    async def _verify(self, steps: list[Step], base: Tree, watched: Watched) -> None:
        """Raise an error if an application modified files while failback was replacing them.

        The error is _Obstacle.
        """
        adopted = False
        for step in _swaps(steps):
            if await self._fingerprint(step, step.temporary) != step.before:
                raise _Obstacle(_changed(step.path))
            adopted = adopted or await self._fingerprint(step, step.name) != step.after
        if not adopted:
            await self._require_unchanged(base, watched, steps)

    async def _require_unchanged(self, base: Tree, watched: Watched, done: Sequence[Step]) -> None:
        replaced = {step.path for step in done if step.permissions is None}
        expected = {AREA, *(step.path for step in done)}

        def relevant(path: bytes) -> bool:
            ours = path in replaced or name_of(path).startswith(copying.TEMPORARY)
            return not ours and watched.relevant(path)

        async with aclosing(changes(base, self._live, watched.tops, relevant)) as differences:
            async for change in differences:
                if change.path not in expected and name_of(change.path) != ANNEX_PART:
                    raise _Obstacle(_changed(change.path))

    async def _is_swapped(self, steps: list[Step]) -> bool:
        """Return whether failback replaced all files of a set, with the old versions unmodified."""
        for step in steps:
            if step.permissions is not None:
                attr = await self._entries.attr(step.ino)
                if attr is None or await self._live.permissions(attr) != step.permissions[1]:
                    return False
            elif await self._fingerprint(step, step.temporary) != step.before:
                return False
        return True

    async def _undo(self, steps: list[Step]) -> None:
        """Roll back failback's file replacements, except where the new file has been modified."""
        for step in reversed(steps):
            with suppress_errno(*REFUSALS):
                if step.permissions is not None:
                    await self._shift(step.ino, *reversed(step.permissions))
                    continue
                out = await self._lookup(step, step.temporary)
                waiting = out is not None and out.ino == step.built
                if not waiting and await self._fingerprint(step, step.name) == step.after:
                    await self._exchange(step, incoming=out is not None, outgoing=bool(step.built))

    # --- cleaning up

    async def _conclude(self, journal: bytes, phase: bytes, steps: list[Step]) -> str:
        """Remove the temporary files of a set of failback changes.

        Returns the reason if an old version could not be removed.
        """
        if phase == _SWAPPING:
            await self._undo(steps)
            phase = await self._advance(journal, phase, _UNDONE)
        reason = ""
        for step in _swaps(steps):
            try:
                await self._clear(step, complete=phase != _BUILDING)
            except FsError as error:
                if error.errno not in REFUSALS:
                    raise
                LOG.warning("failback_leftover", path=spelled(step.path), error=str(error))
                reason = _refusal(error)
                with suppress(FsError):
                    await self._rescue(step, copying.temporary_name(step.temporary))
        if phase != _INSTALLED:
            await self._files.unlink(self._journals, journal + b"." + phase)
        elif not reason:
            self._replaced.update(step.path for step in _swaps(steps))
            self._adjusted.update(step.path for step in steps)
        return reason

    async def _clear(self, step: Step, *, complete: bool) -> None:
        files, doomed = self._files, copying.temporary_name(step.temporary)
        await copying.remove(files, step.ino, doomed)
        fingerprint = await self._fingerprint(step, step.temporary)
        if fingerprint and complete and fingerprint not in (step.before, step.after):
            await self._rescue(step, step.temporary)
        elif (
            fingerprint
        ):  # under another name, so that a half-removed tree is not taken for new work
            await files.rename(step.ino, step.temporary, step.ino, doomed)
            await copying.remove(files, step.ino, doomed)

    async def _rescue(self, step: Step, temporary: bytes) -> None:
        """Rename a temporary failback file whose contents must not be lost to a visible name.

        That is its old name, or a variant of it.
        """
        name, number = step.name, 0
        while await self._lookup(step, name) is not None:
            number += 1
            name = step.name[:200] + b".before-failback-%d" % number
        await self._files.rename(step.ino, temporary, step.ino, name, RENAME_NOREPLACE)
        LOG.warning("failback_kept", path=spelled(parent_of(step.path) + b"/" + name))

    # --- helpers

    async def _record(self, journal: bytes, phase: bytes, steps: list[Step]) -> bytes:
        data = msgspec.msgpack.encode(steps)
        if (
            len(data) > copying.RECORD_BYTES_MAX
            and (await self._files.getattr(self._journals)).volume
        ):
            raise _Obstacle(f"its {len(steps):,} changes are too many to install together")
        await copying.write_record(self._files, self._journals, journal + b"." + phase, data)
        return phase

    async def _advance(self, journal: bytes, old: bytes, new: bytes) -> bytes:
        directory = self._journals
        await self._files.rename(directory, journal + b"." + old, directory, journal + b"." + new)
        return new

    async def _lookup(self, step: Step, name: bytes) -> Attr | None:
        return await self._entries.find(step.ino, name)

    async def _fingerprint(self, step: Step, name: bytes) -> bytes:
        return await self._live.fingerprint(await self._lookup(step, name))


async def _require_unprotected(
    base: Tree, path: bytes, old: Attr | None, target: Attr, *, in_place: bool
) -> None:
    """Refuse up front to replace files protected by chattr flags, retention or legal hold.

    A later refusal would also strand the temporary names.
    """
    if target.protection is not None and target.protection.flagged:
        raise _Obstacle(f"{spelled(path if in_place else parent_of(path))} is protected by chattr")
    if old is not None and not in_place:
        async for below, attr in base.walk(old, path):
            if attr.protection is not None:
                raise _Obstacle(f"{spelled(below)} is protected by chattr or Object Lock")


def _keeping_bucket_closed(live: Permissions, other: Permissions) -> Permissions:
    """Return another site's permissions for a directory, without what would open its bucket."""
    settings = bucket_settings.merged(bucket_settings.of(live.xattrs), other.xattrs)
    same_acl = live.xattrs.get(bucket_settings.ACL) == other.xattrs.get(bucket_settings.ACL)
    rights = other if same_acl else live
    return msgspec.structs.replace(rights, xattrs=bucket_settings.without(rights.xattrs) | settings)


def _swaps(steps: list[Step]) -> list[Step]:
    return [step for step in steps if step.permissions is None]


def _keeps_inode(change: Change, old: Attr, new: Attr) -> bool:
    """Return whether a change affects only permissions and can be made on the live inode."""
    if is_directory(old) and is_directory(new):
        return True
    if change.old is None or change.new is None:
        return False
    return same_data(change.old, change.new) and change.old.nlink == change.new.nlink == 1


def _changed(path: bytes) -> str:
    return f"{spelled(path)} was changed during the merge"


def _in_use(path: bytes) -> str:
    return f"a program holds a lock on {spelled(path)}"


def _refusal(error: FsError) -> str:
    return f"the file system refused the change: {error}"
