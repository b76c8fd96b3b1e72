"""Returns the primary role to the site that was lost: the job `merge`, and `cfs failback`.

The old primary keeps the changes that it accepted after the last common snapshot. The promoted site
reads them as a client, merges them or sets them aside (`merging`, `settings`), and makes the old
primary its secondary. Once that has caught up, it becomes the primary again. A job that is started
at the old primary asks the promoted site to do all this. The job `merge-plan` only reports.

An interrupted job starts again from the top: the roles of both sites show which steps are done.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec
import trio

from cfs.core.api import admin
from cfs.core.api.site import FollowAgain, GetSite, GiveBack, GivenBack, Site, TakeBack
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import CfsError, NotFound, Refused, Unavailable
from cfs.core.root import snapshots
from cfs.core.root.machine import read_secret
from cfs.core.root.records import JobState
from cfs.core.root.sites import SECRET_FOLLOWS, SiteRecord, SiteRole
from cfs.fs.client.numbers import SLOTS
from cfs.fs.root.commands.admin import Table
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.jobs.runner import Jobs
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.sites.conflicts import KEPT_BYTES_MAX, Client, Conflicts, bounded
from cfs.fs.root.sites.differences import spelled
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.merge_plan import Options, Plan
from cfs.fs.root.sites.merging import Keeper, Merging, worth_listing
from cfs.fs.root.sites.set_aside import SETTING, SetAside, mark_of, snapshot_names
from cfs.fs.root.sites.settings import Outcome, Settings
from cfs.fs.root.sites.standing import Standing
from cfs.fs.root.snapshots import Snapshots
from cfs.net.handlers import Context, Handler
from cfs.net.tasks import open_tasks

KIND = "merge"
PLAN_KIND = "merge-plan"
"""A kind of its own, so that no leader of an older release takes a dry run for a failback."""
LOOK_S = 1.0
TAKE_S = 120.0
REACH_S = 6.0
"""Longer than the other site needs for a new leader."""


class Spec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The spec of both jobs."""

    ask: bool = False
    """The other site does the work."""
    no_merge: bool = False
    independent: tuple[str, ...] = ()

    @property
    def options(self) -> Options:
        """The same choices, for `merge_plan`."""
        paths = frozenset(path.rstrip("/").encode() for path in self.independent)
        return Options(merge=not self.no_merge, independent=paths)


class Failback:
    """The jobs, for the root leader."""

    def __init__(
        self, *, replica: RootReplica, connect: Connect, snapshots: Snapshots, jobs: Jobs,
        client: Client, standing: Standing, conflicts: Conflicts, settings: Settings,
        take_keys: Callable[[Link], Awaitable[object]],
    ) -> None:  # fmt: skip
        """For `take_keys`, see `Follower.take_volume_keys`."""
        self._replica = replica
        self._connect = connect
        self._snapshots = snapshots
        self._jobs = jobs
        self._standing = standing
        self._client = client
        self._conflicts = conflicts
        self._settings = settings
        self._take_keys = take_keys
        self.kind = JobKind(
            name=KIND, run=self.run, unit="entries", key=lambda _spec: KIND, check=self._check
        )
        self.plan_kind = JobKind(
            name=PLAN_KIND, run=self.plan, unit="entries", key=lambda _spec: PLAN_KIND,
            check=self._check,
        )  # fmt: skip
        self.table: Table = {admin.SiteFailback: self._begin}
        self.handlers: dict[str, Handler] = {"site.give": self._give}

    # --- asked for

    def _check(self, _spec: dict[str, Any]) -> None:
        """Raise Refused where nothing is to be given back."""
        name, known = self._replica.cluster().name, self._standing.known
        if known is None:
            raise Refused(f"{name} has no other site, so there is nothing to bring back")
        try:
            first = not read_secret(self._replica.state, SECRET_FOLLOWS)
        except NotFound:  # this cluster was not made to follow another one
            first = True
        writes = known.role == SiteRole.WRITES
        if first == writes and not known.common and known.role != SiteRole.ASIDE:
            writer, other = (name, known.peer) if writes else (known.peer, name)
            raise Refused(
                f"nothing is to be brought back: {writer} writes, as at first, and {other} "
                f"follows; cfs failover {other} changes that"
            )

    async def _begin(self, request: admin.SiteFailback, by: str) -> admin.JobId:
        spec = Spec(no_merge=request.no_merge, independent=request.independent)
        return admin.JobId(id=await self._start(by, spec, request.rate, dry_run=request.dry_run))

    async def _start(self, by: str, spec: Spec, rate: int | None, *, dry_run: bool) -> int:
        """Start the job, or resume the unfinished one with its own options; return its number."""
        known, kind = self._standing.known, PLAN_KIND if dry_run else KIND
        writes = known is not None and known.role == SiteRole.WRITES
        for path in spec.independent:
            if not path.startswith("/") or path == "/" or {".", ".."} & set(path.split("/")):
                raise Refused(
                    f"--independent {path}: give a directory below the root of the file system, "
                    "such as /projects"
                )
        for job in self._jobs.active(kind):
            begun = msgspec.convert(job.spec, Spec)
            other = spec.options not in (Options(), begun.options)
            # A job that asks the other site is obsolete once this site is the primary.
            if dry_run or (writes and begun.ask) or (other and job.state == JobState.FAILED):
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
        self._check({})
        there = await self._reach(known)
        aside = known is not None and known.role == SiteRole.ASIDE
        if not writes and not there.safe_failback and (aside or dry_run):
            raise Refused(
                f"{there.name} runs an older release, whose failback can overwrite its own "
                f"changes and has no dry run: upgrade {there.name} first"
            )
        spec = msgspec.structs.replace(spec, ask=not writes)
        return await self._jobs.start(kind, msgspec.to_builtins(spec), started_by=by, rate=rate)

    async def _reach(self, known: SiteRecord | None) -> Site:
        """Raise Refused when the other site does not answer: a job would only wait for it."""
        try:
            async with self._connect() as link:
                there: Site = await link.ask("site.state", GetSite(), timeout_s=REACH_S)
        except CfsError as error:
            peer = known.peer if known is not None else "the other site"
            raise Refused(
                f"{peer} cannot be asked from here ({error}): run this again when both sites are "
                "up and reach each other"
            ) from error
        return there

    async def _give(self, context: Context, request: GiveBack, _payload: Any) -> GivenBack:
        """Do for the other site what an administrator asked for there."""
        await self._replica.read()
        spec = Spec(no_merge=request.no_merge, independent=request.independent)
        number = request.job or await self._start(
            context.peer.name, spec, request.rate or None, dry_run=request.dry_run
        )
        job = self._jobs.find(number)
        return GivenBack(
            job=job.number, state=job.state, message=job.message, error=job.last_error,
            plan=job.result if request.dry_run else {},
        )  # fmt: skip

    # --- carried out

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Merge, make the other site the secondary, and then hand the primary role to it."""
        spec, name = msgspec.convert(job.spec, Spec), self._replica.cluster().name
        async with self._connect() as link:
            if spec.ask:
                given = GivenBack(job=0, state=JobState.RUNNING)
                while (known := self._standing.known) and known.role != SiteRole.WRITES:
                    if known.role == SiteRole.ASIDE:
                        context.cursor = mark_of(name, known.term).encode()
                    given = await self._ask(link, job, given.job, context)
                    await trio.sleep(LOOK_S)
                return await self._result(name, link.map.name, context)
            there: Site = await link.ask("site.state", GetSite())
            known = self._standing.known
            if known is not None and known.role == SiteRole.WRITES:
                there = await self._prepare(link, there, known, spec, context)
            if there.role != SiteRole.WRITES:  # else the answer to this was lost
                context.message = f"{there.name} takes its role back"
                conflicts = tuple(self._conflicts.known())
                await link.ask("site.take", TakeBack(conflicts=conflicts), timeout_s=TAKE_S)
        return await self._result(there.name, name, context)

    async def plan(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Report what a failback would do now, and change nothing."""
        spec = msgspec.convert(job.spec, Spec)
        async with self._connect() as link:
            if spec.ask:
                given = await self._ask(link, job, 0, context)
                while given.state != JobState.DONE:
                    await trio.sleep(LOOK_S)
                    given = await self._ask(link, job, given.job, context)
                return given.plan
            there: Site = await link.ask("site.state", GetSite())
            known = self._standing.known
            _require_stopped(there)
            if known is None or there.role != SiteRole.ASIDE:
                return _report(there.name, Plan(spec.options), None)
            settings = await self._reconcile(link, there, known, merge=not spec.no_merge)
            async with self._merging(link, there, known, context) as merging:
                plan = await merging.plan(spec.options)
        return _report(there.name, plan, settings)

    async def _ask(self, link: Link, job: Job, number: int, context: JobContext) -> GivenBack:
        """Ask about the other site's job `number`, or have it start one. Raises Refused."""
        spec = msgspec.convert(job.spec, Spec)
        request = GiveBack(
            job=number, dry_run=job.kind == PLAN_KIND, no_merge=spec.no_merge,
            independent=spec.independent, rate=job.rate,
        )  # fmt: skip
        given: GivenBack = await link.ask("site.give", request)
        if given.state in (JobState.FAILED, JobState.CANCELLED):
            raise Refused(f"{link.map.name} did not end it: {given.error or given.state}")
        context.message = f"{link.map.name}: {given.message}"
        return given

    async def _prepare(
        self, link: Link, there: Site, known: SiteRecord, spec: Spec, context: JobContext
    ) -> Site:
        """Merge what the other site kept, and wait until it has everything that is here."""
        _require_stopped(there)
        if known.common:
            context.cursor = mark_of(there.name, known.term).encode()
        if there.role == SiteRole.ASIDE:
            await self._merge(link, there, known, spec, context)
            await self._take_keys(link)  # made there after the last common moment
            await link.ask("site.follow", FollowAgain(term=known.term))
        known = self._standing.known or known
        if known.common:  # its snapshot stays until an administrator deletes it
            async with self._client() as files:
                await SetAside(files, mark_of(there.name, known.term)).remove_if_empty()
            await self._standing.change(known, msgspec.structs.replace(known, common=0))
        context.message = f"waiting until {there.name} has everything"
        there = await link.ask("site.state", GetSite())
        while not there.moment:
            await trio.sleep(LOOK_S)
            there = await link.ask("site.state", GetSite())
        return there

    async def _merge(
        self, link: Link, there: Site, known: SiteRecord, spec: Spec, context: JobContext
    ) -> None:
        mark = mark_of(there.name, known.term)
        keeper = Keeper(snapshot_names(mark, self._replica.cluster().name), self._slot, self._take)
        reconcile = partial(self._reconcile, link, there, known)
        settings = await reconcile(merge=not spec.no_merge)
        await reconcile(merge=False, commit=True)  # revocations do not wait for the files
        async with self._merging(link, there, known, context) as merging:
            await merging.run(spec.options, keeper, settings.listed)
        await self._conflicts.keep(bounded(await self._conflicts.of_failback(mark)))
        await reconcile(merge=not spec.no_merge, commit=True)

    @asynccontextmanager
    async def _merging(
        self, link: Link, there: Site, known: SiteRecord, context: JobContext
    ) -> AsyncIterator[Merging]:
        def note(message: str) -> None:
            context.message = message

        async with self._client() as here, open_tasks() as nursery:
            yield Merging(
                there=await link.client(nursery), here=here, slot=self._common(known).epoch % SLOTS,
                mark=mark_of(there.name, known.term), note=note, pace=context.pace,
                took=context.advance,
            )  # fmt: skip
            nursery.cancel_scope.cancel()

    async def _reconcile(
        self, link: Link, there: Site, known: SiteRecord, *, merge: bool, commit: bool = False
    ) -> Outcome:
        return await self._settings.reconcile(
            link, there, term=known.term, promoted_ms=self._common(known).created_ms, merge=merge,
            commit=commit,
        )  # fmt: skip

    def _common(self, known: SiteRecord) -> Snapshot:
        for one in snapshots.ready(self._replica.state):
            if one.epoch == known.common:
                return one
        raise Refused("the last common moment is not kept here: copy by hand what is wanted")

    def _slot(self, name: str) -> int:
        kept = snapshots.ready(self._replica.state)
        return next((one.epoch % SLOTS for one in kept if one.name == name), 0)

    async def _take(self, name: str, top: int) -> int:
        return (await self._snapshots.take(name, scope=top, path="/")).epoch % SLOTS

    async def _result(self, primary: str, promoted: str, context: JobContext) -> dict[str, Any]:
        mark = context.cursor.decode()  # empty if there was nothing to merge
        found = await self._conflicts.of_failback(mark) if mark else []
        return {
            "site": primary,
            "conflicts": [(spelled(one.path), spelled(one.beside)) for one in bounded(found)],
            "conflict_count": len(found),
            "snapshots": list(snapshot_names(mark, promoted)) if mark else [],
        }


def _require_stopped(there: Site) -> None:
    if there.role == SiteRole.WRITES:
        raise Unavailable(f"{there.name} has not heard yet that this site writes")


def _report(site: str, plan: Plan, settings: Outcome | None) -> dict[str, Any]:
    """Describe a plan as the result of a job: all counts, and as many changes as fit."""
    aside = [(one.path, SETTING, one.reason) for one in settings.listed] if settings else []
    merged: list[tuple[bytes, str, str]] = []
    for unit in plan.units:
        (aside if unit.reason else merged).extend(
            (one.path, one.kind, unit.reason) for one in worth_listing(unit.changes)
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
        "site": site, "merge_count": len(merged), "conflict_count": len(aside), "changes": rows,
        "settings": settings.carried if settings else [],
    }  # fmt: skip
