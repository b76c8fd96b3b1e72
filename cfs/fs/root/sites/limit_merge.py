"""Carries the old primary's quotas, volume limits and snapshot schedules over at failback.

`limit_changes` says which are safe. A limit that was raised is set before the files are merged,
because they may need it. All others are set afterwards, so that they cannot stop the merge.

The merge makes a new inode of a directory that the old primary has created or renamed, so such a
directory is found by its path. Every step compares the sites again, and can be repeated.
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Container
from typing import NamedTuple

import trio

from cfs.core.api import admin
from cfs.core.api.meta import Attr
from cfs.core.api.quota import TREE, UNLIMITED, VOLUME, Domain
from cfs.core.api.volumes import split_path
from cfs.core.errors import FsError, Malformed, NotFound, Refused, Unavailable, suppress_errno
from cfs.core.ids import ROOT_INO, Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.root import commands, volumes
from cfs.core.root.records import JobState
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.display.escaping import stored_path
from cfs.fs.root.namespace.schedule_binding import ScheduleBinding
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.differences import Tree, is_directory, lineage
from cfs.fs.root.sites.failover import Administer
from cfs.fs.root.sites.limit_changes import SCHEDULE, Limit, obstacle, read_limits
from cfs.fs.root.sites.merge_plan import NO_MERGE
from cfs.fs.root.sites.set_aside import UnmergedChange

JOB_POLL_S = 0.1
_NO_DIRECTORY = "the promoted site lacks that directory"


class Setter(NamedTuple):
    """Sets and removes limits at the promoted site."""

    administer: Administer
    jobs: Jobs
    schedules: ScheduleBinding

    async def set(self, limit: Limit) -> None:
        """Set a limit, and wait until it is enforced, because no job follows a failover."""
        kind, number = limit.subject.kind, limit.subject.id
        if kind == SCHEDULE:
            await self.schedules.change(
                commands.SetSchedule(
                    scope=number, path=limit.name, keep=limit.values, volume=limit.volume
                )
            )
        elif kind == VOLUME:
            changed = await self.administer(admin.VolumeSet(name=limit.name, **limit.values))
            await self._wait(changed.job)
        else:
            request = admin.QuotaSet(kind=kind, id=number, name=limit.name, **limit.values)
            await self._wait((await self.administer(request)).job)

    async def remove(self, limit: Limit) -> None:
        """Remove the quota or the schedule of a directory."""
        if limit.subject.kind == SCHEDULE:
            await self.set(limit._replace(values={}))
        else:
            request = admin.QuotaRemove(kind=TREE, id=limit.subject.id)
            await self._wait((await self.administer(request)).job)

    async def _wait(self, number: int) -> None:
        while number and (job := self.jobs.find(number)).state != JobState.DONE:
            if job.state != JobState.RUNNING:
                raise Refused(f"job {number} is {job.state}: {job.last_error}")
            await trio.sleep(JOB_POLL_S)


class _Step(NamedTuple):
    """A setting of the old primary that the promoted site lacks."""

    wanted: Limit
    """The setting with this site's subject, whose number is 0 if there is no such directory."""
    present: Limit | None
    """This site's setting, which may still be that of a directory that the merge has replaced."""
    reason: str
    """Why it is not carried over."""
    path: bytes = b""
    """The path of the directory, as administrators see it."""


class LimitMerge:
    """The limits of both sites during one failback."""

    def __init__(
        self,
        replica: RootReplica,
        setter: Setter,
        *,
        there: Files,
        here: Files,
        theirs: Reader,
        common: Reader | None,
        merge: bool,
    ) -> None:
        """`theirs` has the old primary's records, and `common` those at the promotion, if known."""
        self._replica = replica
        self._setter = setter
        self._there, self._here = there, here
        self._their_state, self._theirs = theirs, read_limits(theirs)
        self._common = read_limits(replica.state if common is None else common)
        self._is_common_known = common is not None
        self._veto = "" if merge else NO_MERGE
        if common is None:
            self._veto = "it is not known which site changed it"

    async def preview(self, added: Container[bytes]) -> tuple[list[str], list[UnmergedChange]]:
        """Describe what a merge that adds these directories carries over, and list the rest."""
        carried, listed = [], self._removals()
        trees = [each for each in self._ours().values() if each.subject.kind == TREE]
        async for wanted, present, reason, path in self._steps(added):
            is_new_tree = wanted.subject.kind == TREE and present is None and not reason
            if why := await self._nesting(wanted, path, trees) if is_new_tree else reason:
                listed.append(wanted.listed(why))
            else:
                carried.append(f"{wanted.label} is set to {wanted.text}")
        return carried, listed

    async def raise_limits(self) -> None:
        """Carry over the limits that allow more than before."""
        async for wanted, present, reason, _ in self._steps():
            is_raised = present and present.subject == wanted.subject and wanted.covers(present)
            if is_raised and not reason:
                await self._try(wanted, present)  # `carry_over` lists a refusal

    async def conflicts(self) -> list[UnmergedChange]:
        """List the changes that are not safe to carry over into the merged tree."""
        unsafe = [step.wanted.listed(step.reason) async for step in self._steps() if step.reason]
        return self._removals() + unsafe

    async def carry_over(self) -> list[UnmergedChange]:
        """Set the safe changes in the merged tree, and list those that the cluster refuses."""
        return [
            step.wanted.listed(f"it was refused ({error})")
            async for step in self._steps()
            if not step.reason and (error := await self._try(step.wanted, step.present))
        ]

    async def _try(self, wanted: Limit, present: Limit | None) -> str:
        try:
            await self._setter.set(wanted)
            if present is not None and present.subject != wanted.subject:
                await self._setter.remove(present)
        except (Refused, NotFound, Malformed, FsError) as error:
            return str(error)
        return ""

    def _ours(self) -> dict[Domain, Limit]:
        return read_limits(self._replica.state)

    def _removals(self) -> list[UnmergedChange]:
        ours, labels = self._ours(), {limit.label for limit in self._theirs.values()}
        return [
            limit.listed_as_removed()
            for subject, limit in self._common.items()
            if self._is_common_known and subject.kind != VOLUME and subject in ours
            if subject not in self._theirs and limit.label not in labels
        ]

    async def _steps(self, added: Container[bytes] = ()) -> AsyncIterator[_Step]:
        ours = self._ours()
        for subject, theirs in self._theirs.items():
            common, present = self._common.get(subject), ours.get(subject)
            if theirs.is_of_directory:
                step = await self._of_directory(theirs, ours, added)
            elif subject.kind == VOLUME:
                step = self._of_volume(theirs, present) if present else None
            elif common and common.values == theirs.values:
                continue
            else:
                step = _Step(theirs, present, self._veto or obstacle(common, theirs, present))
            if step is not None and not _is_done(step.wanted, step.present):
                yield step

    def _of_volume(self, theirs: Limit, present: Limit) -> _Step | None:
        wanted, common = theirs._replace(name=present.name), self._common.get(theirs.subject)
        if common is None:  # `volume_merge` has created it, with all limits but the quota
            unset = theirs.values | {"bytes": UNLIMITED, "inodes": UNLIMITED}
            return _Step(wanted, present, obstacle(theirs._replace(values=unset), theirs, present))
        if common.values == theirs.values:
            return None
        return _Step(wanted, present, self._veto or obstacle(common, theirs, present))

    async def _of_directory(
        self, theirs: Limit, ours: dict[Domain, Limit], added: Container[bytes]
    ) -> _Step | None:
        subject = theirs.subject
        common, same = self._common.get(subject), await _directory(self._here, subject.id)
        is_unchanged = common is not None and common.values == theirs.values
        if is_unchanged and (same or subject not in ours):
            return None
        if (original := await _directory(self._there, subject.id)) is None:
            return None
        volume, state = original.volume, self._replica.state
        root, prefix = _top(state, volume)
        # Both sites give out the same inode numbers after a failover.
        if same is not None and (same.btime_ns, same.volume) == (original.btime_ns, volume):
            ino, inside = same.ino, await _path(Tree(self._here, root), same, theirs.name)
        else:
            their_root, their_prefix = _top(self._their_state, volume)
            inside = await _path(Tree(self._there, their_root), original, theirs.name)
            found = await Tree(self._here, root).find(inside) if root else None
            ino = found.ino if found is not None and is_directory(found) else 0
            prefix = prefix or their_prefix
        target, path = Domain(subject.kind, ino), prefix + inside
        name = stored_path(os.fsdecode(inside if subject.kind == SCHEDULE else path)) or "/"
        wanted = theirs._replace(subject=target, name=name)
        former = ours.get(subject) if common else None
        if is_unchanged and former:  # only the inode is new
            wanted = wanted._replace(values=ours.get(target, former).values)
            is_moved = ino and name != former.name and not self._veto
            return _Step(wanted, former, "") if is_moved else None
        is_coming = path in added or (not root and prefix in added)
        present, common = ours.get(target, former), common or self._common.get(target)
        reason = obstacle(common, theirs, present) if ino or is_coming else _NO_DIRECTORY
        return _Step(wanted, former or present, self._veto or reason, path)

    async def _nesting(self, wanted: Limit, path: bytes, trees: list[Limit]) -> str:
        """Predict the refusal of a quota that would lie within, or contain, one of this site."""
        above = {os.fsdecode(each) for each in lineage(path)} | {"/"}
        for other in trees:
            is_related = other.name in above or other.name.startswith(f"{wanted.name.rstrip('/')}/")
            is_beside = split_path(other.name)[0] != split_path(wanted.name)[0]
            if is_related and not is_beside and await _directory(self._here, other.subject.id):
                return f"{other.name} has a quota, and tree quotas do not nest"
        return ""


def _is_done(wanted: Limit, present: Limit | None) -> bool:
    if present is None or not present.is_enforced:
        return False
    return (present.subject, present.values) == (wanted.subject, wanted.values)


def _top(state: Reader, number: int) -> tuple[int, bytes]:
    """Return the inode and the path of a volume's root; the inode is 0 if the site lacks it."""
    if not number:
        return ROOT_INO, b""
    volume = volumes.find(state, number)
    return (volume.root, volume.path.encode()) if volume else (0, b"")


async def _directory(files: Files, ino: int) -> Attr | None:
    """Return a directory unless it was deleted, or never existed at the client's site."""
    if shard_of(Ino(ino)) < files.client.router.shards():
        with suppress_errno(errno.ENOENT, errno.ESTALE):
            attr = await files.getattr(ino)
            return attr if is_directory(attr) and attr.nlink else None
    return None


async def _path(tree: Tree, directory: Attr, last_known: str) -> bytes:
    """Return the path of a directory in its volume, which is slow only after a rename."""
    path = os.fsencode(split_path(last_known)[1]).rstrip(b"/")
    if (found := await tree.find(path)) is not None and found.ino == directory.ino:
        return path
    path, entries = b"", EntryCopier(tree.files, None)
    while directory.ino != tree.root:
        if (name := await entries.name_in(directory.parent, directory.ino)) is None:
            raise Unavailable(f"{last_known} is being moved; try again")
        path, directory = b"/" + name + path, await tree.files.getattr(directory.parent)
    return path
