"""Applies or discards changes that failback did not merge: `cfs site apply` and `discard`.

Applying never mixes the two sites' versions of an application. A known application directory
becomes exactly what the old primary had, and an SQLite database is replaced together with its
write-ahead log and journal. The live tree is kept as a snapshot first. Both commands are jobs, and
can be interrupted and run again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from cfs.core.api import admin
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta.access import check_successor
from cfs.core.root import sites, snapshots, volumes
from cfs.core.root.records import JobState
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SLOTS
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites import copying, s3_versions
from cfs.fs.root.sites.conflicts import Client
from cfs.fs.root.sites.differences import (
    Change,
    SpendBytes,
    Tree,
    changes,
    equal,
    is_directory,
    is_within,
    lineage,
    name_of,
    parent_of,
    spelled,
)
from cfs.fs.root.sites.install import Installer, Watched
from cfs.fs.root.sites.merge_plan import AREA
from cfs.fs.root.sites.set_aside import SETTING, KeptTree, SetAside, UnmergedChange, snapshot_names

KIND = "resolve"


class Resolving:
    """Runs the job that applies or discards unmerged failback changes, on the root Raft leader."""

    def __init__(
        self, *, replica: RootReplica, snapshots: Snapshots, jobs: Jobs, client: Client
    ) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._jobs = jobs
        self._client = client
        self.kind = JobKind(name=KIND, run=self.run, unit="entries", key=lambda _spec: KIND)
        self.table: Table = {admin.SiteResolve: self._begin}

    async def _begin(self, request: admin.SiteResolve, by: str) -> admin.JobId:
        """Validate a request to resolve failback conflicts before starting its job.

        A mistake is thus refused at once and leaves no failed job.
        """
        if not request.paths or (request.whole and not request.apply):
            raise Malformed("name at least one path; only cfs site apply takes --whole")
        if primary := sites.follows(self._replica.state):
            raise Refused(f"this site is read-only: run the command at the primary, {primary}")
        async with self._client() as files:
            selected = await self._selected(files, request)
        for path in request.paths:
            if not any(_matches(a.shown(e), path) for a, entries in selected for e in entries):
                raise NotFound(
                    f"nothing in {spelled(AREA)} is set aside at or below {path}: give a path as "
                    "cfs site conflicts prints it"
                )
        others = len({aside.mark for aside, _ in selected}) > 1
        for aside, entries in selected if request.apply else ():
            _check_applicable(aside, [aside.shown(e) for e in entries], request, others=others)
            _whole(aside, entries, request)
        for job in self._jobs.active(KIND):
            if job.state == JobState.FAILED:
                await self._jobs.control(job.number, state=JobState.CANCELLED)
        return admin.JobId(id=await self._jobs.start(KIND, admin.plain(request), started_by=by))

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Apply or discard each requested failback conflict that is still unresolved."""
        request = msgspec.convert(job.spec, admin.SiteResolve)
        before = f"before-apply-{job.number}"
        async with self._client() as files:
            selected, installers, slot = await self._selected(files, request), [], 0
            for aside, _ in selected:
                installers.append(
                    Installer(Tree(files, aside.root), await aside.directory(b"work"))
                )
                await installers[-1].recover()
            for (aside, entries), installer in zip(selected, installers, strict=True):
                done = entries
                if request.apply:
                    context.message = "applying"
                    source = await self._kept(files, aside)
                    slot = slot or await self._keep(before)
                    done = await apply(
                        aside,
                        entries,
                        _whole(aside, entries, request),
                        installer,
                        base=Tree.of_snapshot(files, slot, aside.root),
                        source=source,
                        pace=context.pace,
                    )
                since_ns = await aside.created_ns()
                await aside.close(done)
                await aside.tidy(snapshot_names(aside.mark, "").common)
                await aside.remove_if_empty()
                await aside.purge_work(since_ns, copies=request.apply)
                context.advance(len(done))
        if request.apply:
            return {"applied": context.done, "snapshot": before}
        return {"discarded": context.done}

    async def _selected(
        self, files: Files, request: admin.SiteResolve
    ) -> list[tuple[SetAside, list[UnmergedChange]]]:
        selected = []
        for aside in await SetAside.all(files, volumes.read_ready(self._replica.state)):
            entries = [
                entry
                for entry in await aside.entries()
                if any(_matches(aside.shown(entry), path) for path in request.paths)
            ]
            if entries:
                selected.append((aside, entries))
        return selected

    async def _kept(self, files: Files, aside: SetAside) -> KeptTree:
        existing = {snapshot.name: snapshot for snapshot in snapshots.ready(self._replica.state)}
        names = snapshot_names(aside.mark, "")
        kept, common = existing.get(names.old_primary), existing.get(names.common)
        tree = None if kept is None else Tree.of_snapshot(files, kept.epoch % SLOTS, aside.root)
        top = None if tree is None else await tree.find(aside.path + b"/tree")
        if top is None:
            raise Refused(
                f"the snapshot {names.old_primary} has been deleted: copy the files that you need "
                f"from {spelled(aside.prefix + aside.path)}/tree, then run cfs site discard"
            )
        return KeptTree(
            files,
            top.ino,
            None if common is None else Tree.of_snapshot(files, common.epoch % SLOTS, aside.root),
            names.common,
        )

    async def _keep(self, before: str) -> int:
        """Take a snapshot of the live tree, and return the id by which clients address it."""
        existing = {snapshot.name for snapshot in snapshots.ready(self._replica.state)}
        name, attempt = before, 1
        while name in existing:  # an interrupted run took it, and people may have written since
            attempt += 1
            name = f"{before}-{attempt}"
        taken = await self._snapshots.take(name, scope=ROOT_INO, path="/")
        return taken.epoch % SLOTS


async def apply(
    aside: SetAside,
    entries: Sequence[UnmergedChange],
    whole: Sequence[bytes],
    installer: Installer,
    *,
    base: Tree,
    source: KeptTree,
    pace: SpendBytes,
) -> list[UnmergedChange]:
    """Replace conflicting paths with the old primary's versions.

    The paths are those of `entries` and `whole`.

    `base` is a new snapshot of the live tree. Returns every entry that this settles, which may be
    more than were named. Raises Refused, with nothing changed, if a program is in the way.
    """
    entries = [entry for entry in entries if entry.change != SETTING]
    adjusted = {e.path for e in entries if e.change == "permissions" and e.application is None}
    named = {*whole, *(path for e in entries if e.path not in adjusted for path in e.group)}
    tops: set[bytes] = set()
    for path in sorted({await _top(base, source, path) for path in named | adjusted}):
        if not is_within(path, tops) and (path in named or not is_directory(await base.find(path))):
            tops.add(path)

    def relevant(path: bytes) -> bool:
        return path != AREA and not name_of(path).startswith(copying.TEMPORARY)

    wanted = [
        Change(path, await base.find(path), await source.find(path))
        for path in sorted(adjusted)
        if not is_within(path, tops)
    ]
    removed = {entry.path for entry in entries if entry.change == "removed"}
    differing = [change async for change in changes(base, source, sorted(tops), relevant)]
    unseen = await _unseen_versions(differing, removed, source)
    wanted += [
        change
        for change in differing
        if change.path not in unseen
        if not await equal(base, change.old, source, change.new, pace)
    ]
    await _check_parents(base, source, wanted)
    if wanted:
        watched = Watched(sorted(tops), relevant)
        if reason := await installer.install(wanted, base=base, source=source, watched=watched):
            raise Refused(
                f"the changes were not applied, because {reason}: stop the programs that use "
                "these files, then run cfs site apply again"
            )
        for change in wanted:
            await s3_versions.keep_replaced(change, base=base, source=source, live=installer.live)
    return [
        entry
        for entry in await aside.entries()
        if entry.change != SETTING and (entry.path in adjusted or is_within(entry.path, tops))
    ]


async def _unseen_versions(
    differing: Sequence[Change], removed: set[bytes], source: KeptTree
) -> set[bytes]:
    """Return the S3 versions that the old primary lacks but did not delete, with their history."""
    unseen: set[bytes] = set()
    for path, _, new in differing:
        is_missing = new is None and s3_versions.is_history(path)
        if is_missing and not (is_within(path, removed) and await source.was_common(path)):
            unseen.update(filter(s3_versions.is_history, lineage(path)))
    return unseen & {change.path for change in differing if change.new is None}


async def _check_parents(base: Tree, source: Tree, wanted: Sequence[Change]) -> None:
    """Refuse to put private files below a directory that another user has made here."""
    above = {p for change in wanted if change.new for p in lineage(parent_of(change.path))}
    for path in sorted(above):
        former, present = await source.find(path), await base.find(path)
        if former is not None and present is not None and is_directory(present):
            check_successor(spelled(path), former, present)


async def _top(base: Tree, source: Tree, path: bytes) -> bytes:
    """Return the root of the subtree to restore to resolve a failback conflict at a path.

    That is the path, or its highest missing ancestor.
    """
    if await source.find(path) is not None:
        for prefix in lineage(path):
            if not is_directory(await base.find(prefix)):
                return prefix
    return path


def _matches(entry: UnmergedChange, path: str) -> bool:
    """Return whether a failback conflict is at or below a path; `/` matches settings too."""
    if path == "/":
        return True
    prefix = path.rstrip("/") + "/"
    return (spelled(entry.path) + "/").startswith(prefix) or spelled(entry.beside) == path


def _whole(
    aside: SetAside, entries: Sequence[UnmergedChange], request: admin.SiteResolve
) -> list[bytes]:
    """Return the directories of one volume that a request replaces whole. Raises Refused."""
    shown = [aside.shown(entry) for entry in entries]
    paths = [p for p in request.paths if request.whole and any(_matches(e, p) for e in shown)]
    return [_parsed(path, shown)[len(aside.prefix) :] for path in paths]


def _parsed(path: str, entries: Sequence[UnmergedChange]) -> bytes:
    """Return the raw bytes of a typed directory path by matching it to failback conflict paths."""
    for entry in entries:
        for prefix in (b"", *lineage(entry.path)):
            if spelled(prefix).rstrip("/") == path.rstrip("/"):
                return prefix
    raise Refused(f"--whole needs a path in the live tree that has changes set aside, not {path}")


def _check_applicable(
    aside: SetAside, entries: Sequence[UnmergedChange], request: admin.SiteResolve, *, others: bool
) -> None:
    if others:
        raise Refused(
            "these paths were set aside by more than one failback: name the files below "
            f"{spelled(aside.prefix + aside.path)} that cfs site conflicts prints, or discard the "
            "older ones"
        )
    named = {path.rstrip("/") for path in request.paths}
    for entry in entries:
        if entry.change == SETTING and (spelled(entry.path) in named or len(entries) == 1):
            raise Refused(f"{spelled(entry.path)} is a setting, not a file: {entry.reason}")
        application = entry.application
        if application is not None and not any(
            spelled(prefix).rstrip("/") in named for prefix in (b"", *lineage(application))
        ):
            raise Refused(
                f"{spelled(entry.path)} belongs to the application directory "
                f"{spelled(application)}, which can only be replaced whole: name that directory, "
                f"or copy {spelled(entry.beside)} yourself"
            )
