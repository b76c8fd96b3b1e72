"""Failback: merges the old primary site's unreplicated changes, then makes it primary again.

This is the job `merge`, and `cfs failback`.

The old primary keeps the changes that it accepted after the last common snapshot. The promoted site
reads them as a client, merges them or sets them aside (`merging`, `settings`), and makes the old
primary its secondary. Once that has caught up, it becomes the primary again. A job that is started
at the old primary asks the promoted site to do all this. The job `merge-plan` only reports.

Both jobs make the same checks before the first change (`_examine`). An old primary that has gone
back, or with which no common snapshot exists, is not trusted: its differences need not be changes,
so its files are only set aside and its settings only listed.

An interrupted job starts again from the top: the roles of both sites show which steps are done.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import trio

from cfs.core.api import admin
from cfs.core.api.methods import SITE_FOLLOW, SITE_GIVE, SITE_STATE, SITE_TAKE
from cfs.core.api.site import (
    BecomeSecondary,
    FailbackProgress,
    GetSite,
    RequestFailback,
    ResumePrimary,
    Site,
)
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import CfsError, FsError, NotFound, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.root import restore_hold, restore_review, sites, snapshots, volumes
from cfs.core.root.machine import read_secret
from cfs.core.root.records import JobState
from cfs.core.root.sites import SECRET_FOLLOWS, SiteRecord, SiteRole
from cfs.fs.client.numbers import SLOTS
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.sites.class_merge import ClassMerge
from cfs.fs.root.sites.conflicts import KEPT_BYTES_MAX, Client, Conflicts, bounded
from cfs.fs.root.sites.differences import is_directory, spelled
from cfs.fs.root.sites.failover import Administer
from cfs.fs.root.sites.follower import stalemate
from cfs.fs.root.sites.limit_merge import LimitMerge, Setter
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.merge_plan import AREA, Options, Plan
from cfs.fs.root.sites.merging import Merging, SnapshotAccess, worth_listing
from cfs.fs.root.sites.set_aside import SETTING, SetAside, mark_of, snapshot_names
from cfs.fs.root.sites.settings import Outcome, SettingsMerge
from cfs.fs.root.sites.state import SiteState
from cfs.fs.root.sites.volume_merge import VolumeMerge
from cfs.net.handlers import Context, Handler, handles
from cfs.net.tasks import open_tasks

KIND = "merge"
PLAN_KIND = "merge-plan"
"""The name of the background job type for a failback dry run.

It is separate so that an older leader cannot run it as a failback.
"""
POLL_S = 1.0
TAKE_S = 120.0
PEER_TIMEOUT_S = 6.0
"""Timeout for reaching the other site; longer than a leader election there."""


class Spec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of a failback or of its dry run."""

    ask: bool = False
    """Whether the failback job delegates the work to the other site."""
    no_merge: bool = False
    independent: tuple[str, ...] = ()

    @property
    def options(self) -> Options:
        """The operator's failback options in the form that the merge planner takes."""
        paths = frozenset(path.rstrip("/").encode() for path in self.independent)
        return Options(merge=not self.no_merge, independent=paths)


class _Merges(NamedTuple):
    """The parts of one failback that need clients of both sites."""

    trees: list[Merging]
    """The merge of the default volume, followed by those of the others."""
    limits: LimitMerge
    aside: SetAside


class Failback:
    """Runs the failback job and its dry run on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        connect: Connect,
        snapshots: Snapshots,
        jobs: Jobs,
        client: Client,
        site_state: SiteState,
        conflicts: Conflicts,
        settings: SettingsMerge,
        take_keys: Callable[[Link], Awaitable[object]],
        administer: Administer,
        shards: Shards,
        meet: Callable[[Link, Site], Awaitable[None]],
    ) -> None:
        """Set up the job that returns the primary role to the original site after a failover.

        `take_keys` copies the other site's missing volume keys.

        See `Follower.take_volume_keys`. `meet` is `Overruling.meet`.
        """
        self._replica = replica
        self._connect = connect
        self._snapshots = snapshots
        self._jobs = jobs
        self._site_state = site_state
        self._client = client
        self._conflicts = conflicts
        self._settings = settings
        self._take_keys = take_keys
        self._administer = administer
        self._shards = shards
        self._meet = meet
        self.kind = JobKind(
            name=KIND, run=self.run, unit="entries", key=lambda _spec: KIND, check=self._check
        )
        self.plan_kind = JobKind(
            name=PLAN_KIND,
            run=self.plan,
            unit="entries",
            key=lambda _spec: PLAN_KIND,
            check=self._check,
        )
        self.table: Table = {admin.SiteFailback: self._begin}
        self.handlers: dict[str, Handler] = handles(SITE_GIVE, self._handle_remote_request)

    # --- requests

    def _check(self, _spec: dict[str, Any]) -> None:
        """Raise Refused if there is nothing to fail back."""
        name, site = self._replica.cluster().name, self._site_state.record
        if site is None:
            raise Refused(f"{name} has no other site, so there is nothing to fail back")
        try:
            first = not read_secret(self._replica.state, SECRET_FOLLOWS)
        except NotFound:  # this cluster was not created as a secondary
            first = True
        is_primary = site.role == SiteRole.WRITES
        peer = self._site_state.observed.peer
        has_diverged = SiteRole.ASIDE in (site.role, peer.role if peer and is_primary else None)
        if first == is_primary and not site.common and not has_diverged:
            primary, other = (name, site.peer) if is_primary else (site.peer, name)
            raise Refused(
                f"there is nothing to fail back: {primary} is the original primary and "
                f"{other} is its secondary; to swap the roles, run cfs failover {other}"
            )

    async def _check_with_fresh_state(self, site: SiteRecord | None) -> None:
        """Like `_check`, but ask the other site whether either has gone back."""
        if site is not None and site.role != SiteRole.WRITES:
            advice = ""
            with suppress(Refused):
                advice = stalemate(await self._reach(site), site, self._replica.cluster().name)
            if advice:
                raise Refused(advice)
        try:
            self._check({})
        except Refused:
            if site is not None and site.role == SiteRole.WRITES:
                with suppress(Refused):
                    self._site_state.observed.peer = await self._reach(site)
            self._check({})

    async def _begin(self, request: admin.SiteFailback, by: str) -> admin.JobId:
        spec = Spec(no_merge=request.no_merge, independent=request.independent)
        return admin.JobId(id=await self._start(by, spec, request.rate, dry_run=request.dry_run))

    async def _start(self, by: str, spec: Spec, rate: int | None, *, dry_run: bool) -> int:
        """Start a failback job, or resume an unfinished one as configured; return its number."""
        site, kind = self._site_state.record, PLAN_KIND if dry_run else KIND
        is_primary = site is not None and site.role == SiteRole.WRITES
        for path in spec.independent:
            if not path.startswith("/") or path == "/" or {".", ".."} & set(path.split("/")):
                raise Refused(
                    f"--independent {path}: give a directory below the root of the file system, "
                    "such as /projects"
                )
        for job in self._jobs.active(PLAN_KIND):
            if job.state == JobState.FAILED and not dry_run:  # it would remain a problem
                await self._jobs.control(job.number, state=JobState.CANCELLED)
        for job in self._jobs.active(kind):
            begun = msgspec.convert(job.spec, Spec)
            other = spec.options not in (Options(), begun.options)
            # A job that asks the other site is obsolete once this site is the primary.
            if dry_run or (is_primary and begun.ask) or (other and job.state == JobState.FAILED):
                await self._jobs.control(job.number, state=JobState.CANCELLED)
                continue
            if other:
                raise Refused(
                    f"job {job.number} at {self._replica.cluster().name} is a failback with other "
                    f"options: wait for it, or end it with cfs admin job cancel {job.number}"
                )
            if job.state != JobState.RUNNING or rate is not None:
                await self._jobs.control(job.number, state=JobState.RUNNING, rate=rate)
            return job.number
        await self._check_with_fresh_state(site)
        remote = await self._reach(site)
        diverged = site is not None and site.role == SiteRole.ASIDE
        if not is_primary and not remote.safe_failback and (diverged or dry_run):
            raise Refused(
                f"{remote.name} runs an older release, whose failback can overwrite its own "
                f"changes and has no dry run: upgrade {remote.name} first"
            )
        spec = msgspec.structs.replace(spec, ask=not is_primary)
        return await self._jobs.start(kind, msgspec.to_builtins(spec), started_by=by, rate=rate)

    async def _reach(self, site: SiteRecord | None) -> Site:
        """Return the other site's state. Raises Refused if it is unreachable."""
        try:
            async with self._connect() as link:
                remote: Site = await link.call(SITE_STATE, GetSite(), timeout_s=PEER_TIMEOUT_S)
        except CfsError as error:
            peer = site.peer if site is not None else "the other site"
            raise Refused(
                f"{peer} is unreachable ({error}): run this again when both sites are "
                "up and connected"
            ) from error
        return remote

    async def _handle_remote_request(
        self, context: Context, request: RequestFailback, _payload: Any
    ) -> FailbackProgress:
        """Start or report on a failback that an administrator requested at the other site."""
        await self._replica.read()
        spec = Spec(no_merge=request.no_merge, independent=request.independent)
        number = request.job or await self._start(
            context.peer.name, spec, request.rate or None, dry_run=request.dry_run
        )
        job = self._jobs.find(number)
        return FailbackProgress(
            job=job.number,
            state=job.state,
            message=job.message,
            error=job.last_error,
            plan=job.result if request.dry_run else {},
        )

    # --- execution

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Merge the old primary's changes, resync it as secondary, then make it primary again."""
        spec, name = msgspec.convert(job.spec, Spec), self._replica.cluster().name
        async with self._connect() as link:
            if spec.ask:
                reply = FailbackProgress(job=0, state=JobState.RUNNING)
                while (site := self._site_state.record) and site.role != SiteRole.WRITES:
                    if site.role == SiteRole.ASIDE:
                        context.cursor = mark_of(name, site.term).encode()
                    reply = await self._poll_remote(link, job, reply.job, context)
                    await trio.sleep(POLL_S)
                held = restore_hold.is_held(self._replica.state)
                return await self._result(name, link.map.name, context) | {"held": held}
            remote: Site = await link.call(SITE_STATE, GetSite())
            site = self._site_state.record
            if site is not None and site.role == SiteRole.WRITES:
                remote = await self._prepare(link, remote, site, spec, context)
            if remote.role != SiteRole.WRITES:  # otherwise this is a retry after a lost reply
                context.message = f"promoting {remote.name} to primary"
                conflicts = tuple(self._conflicts.known())
                await link.call(SITE_TAKE, ResumePrimary(conflicts=conflicts), timeout_s=TAKE_S)
        # The old primary has caught up, so only a hold makes it report a rollback.
        return await self._result(remote.name, name, context) | {"held": remote.rolled_back}

    async def plan(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Report what a failback would do now, and change nothing."""
        spec = msgspec.convert(job.spec, Spec)
        async with self._connect() as link:
            if spec.ask:
                reply = await self._poll_remote(link, job, 0, context)
                while reply.state != JobState.DONE:
                    await trio.sleep(POLL_S)
                    reply = await self._poll_remote(link, job, reply.job, context)
                return reply.plan
            remote: Site = await link.call(SITE_STATE, GetSite())
            site = self._site_state.record
            self._require_ready(remote)
            if site is None or remote.role != SiteRole.ASIDE:
                return _report(remote.name, {}, None)
            options, both = await self._examine(link, remote, site, spec, dry_run=True)
            settings = await self._reconcile(link, remote, site, options)
            settings.carried.extend(f"the volume {v.name} is added" for v in both.new())
            async with self._merging(link, remote, site, options, context, both) as parts:
                trees, limits, _ = parts
                plans = {each.prefix: await each.plan(options) for each in trees}
                previews = [await each.preview_classes(plans[each.prefix]) for each in trees]
                added = _added_directories(plans) | {v.path.encode() for v in both.new()}
                for carried, listed in (*previews, await limits.preview(added)):
                    settings.carried.extend(carried)
                    settings.listed.extend(listed)
        return _report(remote.name, plans, settings)

    async def _poll_remote(
        self, link: Link, job: Job, number: int, context: JobContext
    ) -> FailbackProgress:
        """Start a failback job at the remote site, or poll the one that is running there.

        `number` is that job, or 0 to start one. Raises Refused.
        """
        spec = msgspec.convert(job.spec, Spec)
        request = RequestFailback(
            job=number,
            dry_run=job.kind == PLAN_KIND,
            no_merge=spec.no_merge,
            independent=spec.independent,
            rate=job.rate,
        )
        reply: FailbackProgress = await link.call(SITE_GIVE, request)
        if reply.state in (JobState.FAILED, JobState.CANCELLED):
            raise Refused(
                f"the job at {link.map.name} did not finish: {reply.error or reply.state}"
            )
        context.message = f"{link.map.name}: {reply.message}"
        return reply

    async def _prepare(
        self, link: Link, remote: Site, site: SiteRecord, spec: Spec, context: JobContext
    ) -> Site:
        """Merge the old primary's changes, and wait until it has caught up with this site."""
        self._require_ready(remote)
        if site.common or remote.role == SiteRole.ASIDE:
            context.cursor = mark_of(remote.name, site.term).encode()
        if remote.role == SiteRole.ASIDE:
            await self._merge(link, remote, site, spec, context)
            await self._take_keys(link)  # keys created there after the sites diverged
            await link.call(SITE_FOLLOW, BecomeSecondary(term=site.term))
        site = self._site_state.record or site
        if context.cursor:
            async with self._client() as files:
                mark = mark_of(remote.name, site.term)
                await _remove_if_empty(SetAside(files, mark))
                for aside in await SetAside.all(files, volumes.read_ready(self._replica.state)):
                    if aside.prefix and aside.mark == mark:
                        with suppress(FsError):  # a tenant has protected it
                            await _remove_if_empty(aside)
        if site.common:  # its snapshot stays until an administrator deletes it
            await self._site_state.change(site, msgspec.structs.replace(site, common=0))
        remote = await link.call(SITE_STATE, GetSite())
        while not remote.moment:
            reason = "it is full" if remote.full else remote.trouble
            waiting = f"waiting for {remote.name} to catch up"
            context.message = f"{waiting}: {reason}" if reason else waiting
            await trio.sleep(POLL_S)
            remote = await link.call(SITE_STATE, GetSite())
        return remote

    def _require_ready(self, remote: Site) -> None:
        if remote.role == SiteRole.WRITES:
            raise Unavailable(f"{remote.name} has not learned of the failover yet")
        what = f"a failback from {self._replica.cluster().name}"
        restore_hold.require_released(self._replica.state, what)
        if self._replica.may_be_behind():
            raise Refused(restore_hold.doubt(what))

    async def _examine(
        self, link: Link, remote: Site, site: SiteRecord, spec: Spec, *, dry_run: bool = False
    ) -> tuple[Options, VolumeMerge]:
        """Decide how far the old primary is trusted. May start a review, and raises Refused."""
        both = await VolumeMerge.fetch(link, remote, self._replica, self._administer)
        obstacle = merge_obstacle(remote, site)
        if not obstacle and not self._common(site):
            obstacle = (
                f"no snapshot of the last state in common with {remote.name} exists, so its "
                "changes can only be set aside: run cfs failback --no-merge"
            )
        if clash := await self._clash(link, site, both):
            name = self._replica.cluster().name
            raise Refused(
                f"{remote.name} cannot become a secondary, because {clash} at {name}: copy the "
                f"files that you need from its mounts, run cfs site forget {remote.name} "
                f"--accept-loss at {name}, and create {remote.name} again"
            )
        if obstacle and not spec.no_merge:
            raise Refused(obstacle)
        _check_independent(spec.options, both.paths())
        if obstacle:
            if not dry_run:  # a review suspends the bucket policies
                await self._meet(link, remote)
            self._require_reviewed(remote)
        return replace(spec.options, trusted=not obstacle), both

    async def _clash(self, link: Link, site: SiteRecord, both: VolumeMerge) -> str:
        """Describe a volume number or a key version that the sites have both given out."""
        if reused := both.reused(self._settings.common(site.term), site.moment):
            return f"its volume {reused[0].name} has the number of another volume"
        if versions := await self._settings.differing_keys(link):
            return f"its volume key {versions[0]} differs from the one"
        return ""

    def _require_reviewed(self, remote: Site) -> None:
        """Keep rights that await their review from moving to a site that would not ask for it."""
        kinds = restore_review.KIND, restore_review.POLICIES
        reviews = [job for kind in kinds for job in self._jobs.active(kind)]
        if any(job.spec["count"] for job in reviews):
            raise Refused(
                f"{remote.name} cannot tell which rights it had withdrawn before the failover: "
                f"first finish {restore_review.COMMAND} at {self._replica.cluster().name}"
            )
        if reviews:
            raise Unavailable("the rights that need a review are still being listed")

    async def _merge(
        self, link: Link, remote: Site, site: SiteRecord, spec: Spec, context: JobContext
    ) -> None:
        options, both = await self._examine(link, remote, site, spec)
        mark = mark_of(remote.name, site.term)
        snapshot_access = SnapshotAccess(
            snapshot_names(mark, self._replica.cluster().name), self._slot, self._take
        )
        if not self._base_slot(site, mark):  # the present state stands in for the common one
            await self._take(snapshot_access.names.common, ROOT_INO)
        if both.new():
            await self._take_keys(link)
            await both.carry_over()
        reconcile = partial(self._reconcile, link, remote, site)
        settings = await reconcile(options)
        # Revocations do not wait for the files.
        await reconcile(replace(options, merge=False), commit=True)
        async with self._merging(link, remote, site, options, context, both) as parts:
            trees, limits, aside = parts
            await limits.raise_limits()
            await trees[0].run(options, snapshot_access, settings.listed, trees[1:])
            await aside.extend_index(await limits.conflicts())
            await aside.extend_index(await limits.carry_over())
        conflicts = await self._conflicts.of_failback(mark)
        await self._conflicts.keep(bounded([c for c in conflicts if c.beside.startswith(AREA)]))
        await reconcile(options, commit=True, only_s3=True)
        await self._settings.resume_policies()

    @asynccontextmanager
    async def _merging(
        self,
        link: Link,
        remote: Site,
        site: SiteRecord,
        options: Options,
        context: JobContext,
        both: VolumeMerge,
    ) -> AsyncIterator[_Merges]:
        mark = mark_of(remote.name, site.term)

        def note(message: str) -> None:
            context.message = message

        async with self._client() as here, open_tasks() as nursery:
            there = await link.client(nursery)
            merging = partial(
                Merging,
                there=there,
                classes=ClassMerge(self._replica, self._shards, there, link.map),
                here=here,
                slot=self._base_slot(site, mark),
                mark=mark,
                note=note,
                pace=context.pace,
                took=context.advance,
            )
            has_baseline = remote.safe_failback and options.trusted
            limits = LimitMerge(
                self._replica,
                Setter(self._administer, self._jobs, self._snapshots.binding),
                there=there,
                here=here,
                theirs=both.theirs,
                common=self._settings.common(site.term) if has_baseline else None,
                merge=options.merge,
            )
            trees = [merging(pair=pair) for pair in (None, *both.pairs())]
            yield _Merges(trees, limits, SetAside(here, mark))
            nursery.cancel_scope.cancel()

    async def _reconcile(
        self,
        link: Link,
        remote: Site,
        site: SiteRecord,
        options: Options,
        *,
        commit: bool = False,
        only_s3: bool = False,
    ) -> Outcome:
        common = self._common(site)
        if common is None or not options.trusted:
            return await self._settings.compare(link, remote, term=site.term, commit=commit)
        return await self._settings.reconcile(
            link,
            remote,
            term=site.term,
            promoted_ms=common.created_ms,
            merge=options.merge,
            commit=commit,
            only_s3=only_s3,
        )

    def _common(self, site: SiteRecord) -> Snapshot | None:
        kept = snapshots.ready(self._replica.state)
        return next((snapshot for snapshot in kept if snapshot.epoch == site.common), None)

    def _base_slot(self, site: SiteRecord, mark: str) -> int:
        """Return the slot of the common snapshot or of its substitute; 0 if neither exists."""
        common = self._common(site)
        return common.epoch % SLOTS if common else self._slot(snapshot_names(mark, "").common)

    def _slot(self, name: str) -> int:
        kept = snapshots.ready(self._replica.state)
        return next((snapshot.epoch % SLOTS for snapshot in kept if snapshot.name == name), 0)

    async def _take(self, name: str, top: int) -> int:
        return (await self._snapshots.take(name, scope=top, path="/")).epoch % SLOTS

    async def _result(self, primary: str, promoted: str, context: JobContext) -> dict[str, Any]:
        mark = context.cursor.decode()  # empty if there was nothing to merge
        conflicts = await self._conflicts.of_failback(mark) if mark else []
        return {
            "site": primary,
            "conflicts": [
                (spelled(conflict.path), spelled(conflict.beside))
                for conflict in bounded(conflicts)
            ],
            "conflict_count": len(conflicts),
            "snapshots": list(snapshot_names(mark, promoted)) if mark else [],
        }


async def _remove_if_empty(aside: SetAside) -> None:
    since_ns = await aside.created_ns()
    await aside.remove_if_empty()
    await aside.purge_work(since_ns)


def merge_obstacle(remote: Site, site: SiteRecord) -> str:
    """Return the refusal of a merge if the old primary may lack files that no user has deleted."""
    is_behind = sites.is_lost_point(
        site.moment, moment=remote.moment, issued=remote.issued, recorded=bool(site.recorded_term)
    )
    if remote.may_be_behind and (is_behind or not remote.issued):
        return restore_hold.doubt(f"a merge of the changes of {remote.name}")
    if remote.rolled_back or is_behind:
        return (
            f"the metadata of {remote.name} was restored, so a merge would delete the files "
            "that are newer than its backup: run cfs failback --no-merge"
        )
    return ""


def _check_independent(options: Options, volume_paths: Sequence[str]) -> None:
    """Raise Refused for a directory in a volume that is not merged."""
    roots = (b"", *(path.encode() for path in volume_paths))
    known = {root + path for root in roots for path in options.within(root).independent}
    for path in sorted(options.independent - known):
        raise Refused(f"--independent {spelled(path)}: no such volume is at both sites")


def _added_directories(plans: Mapping[bytes, Plan]) -> set[bytes]:
    units = ((root, unit) for root, plan in plans.items() for unit in plan.units if not unit.reason)
    return {
        root + one.path for root, unit in units for one in unit.changes if is_directory(one.new)
    }


def _report(site: str, plans: Mapping[bytes, Plan], settings: Outcome | None) -> dict[str, Any]:
    """Format a failback plan as a job result: all counts, and as many changes as fit."""
    aside = [(item.path, SETTING, item.reason) for item in settings.listed] if settings else []
    merged: list[tuple[bytes, str, str]] = []
    for root, plan in plans.items():
        for unit in plan.units:
            (aside if unit.reason else merged).extend(
                (root + item.path, item.kind, unit.reason) for item in worth_listing(unit.changes)
            )
    rows, size = [], 0
    for path, change, reason in (*aside, *merged):
        action = "set aside" if reason else "merge"
        row = {"path": spelled(path), "change": change, "action": action, "reason": reason}
        size += len(msgspec.msgpack.encode(row))
        if size > KEPT_BYTES_MAX:
            break
        rows.append(row)
    return {
        "site": site,
        "merge_count": len(merged),
        "conflict_count": len(aside),
        "changes": rows,
        "settings": settings.carried if settings else [],
    }
