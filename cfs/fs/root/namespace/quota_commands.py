"""Administrative commands for quotas (`cfs.core.api.admin`)."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Empty
from cfs.core.api.methods import ROOT_QUOTA, ROOT_ROOM, ROOT_TRASH_ALLOWANCE
from cfs.core.api.quota import (
    NAMES,
    TREE,
    UNLIMITED,
    USER,
    VOLUME,
    Domain,
    GetQuota,
    GetQuotaReply,
    RequestQuota,
    RequestQuotaReply,
    SetTrashAllowance,
)
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError, FsError, Malformed, Refused, suppress_errno
from cfs.core.ids import ALL_VOLUMES, ROOT_INO, Ino, shard_of
from cfs.core.meta import totals
from cfs.core.meta.visibility import INO_END
from cfs.core.root import quotas, volumes
from cfs.core.root.quotas import ForgetQuota, QuotaPhase, QuotaRecord
from cfs.core.root.records import JobState
from cfs.fs.display.kept_space import by_session
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.namespace.quotas import Quotas, add_up
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.paths import CONCURRENCY, Paths
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context, Handler, handles
from cfs.net.retry import pages
from cfs.net.tasks import run_until_error

JOB_POLL_S = 0.1
TRIES = 3
"""The number of attempts to recount the quota usage of a shard that clients keep changing."""


class QuotaCommands:
    """Handles the quota commands on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        jobs: Jobs,
        paths: Paths,
        worker: Quotas,
        shards: AllShards,
    ) -> None:
        self._shards = shards
        self._replica = replica
        self._view = view
        self._jobs = jobs
        self._paths = paths
        self._worker = worker
        self.table: Table = {
            admin.QuotaSet: self._set_other,
            admin.QuotaRemove: self._remove,
            admin.QuotaList: self._list,
            admin.QuotaCheck: self._check,
        }
        self.handlers: Mapping[str, Handler] = {
            **handles(ROOT_ROOM, self._request_capacity),
            **handles(ROOT_QUOTA, self._quota_of),
            **handles(ROOT_TRASH_ALLOWANCE, self._set_allowance),
        }
        """The handlers of the quota RPCs that metadata shard leaders and clients call."""

    async def _set_other(self, request: admin.QuotaSet, by: str) -> admin.QuotaJob:
        if request.kind == VOLUME:
            raise Malformed("a volume's quota is one of its limits: use cfs volume set")
        return await self.set(request, by)

    async def set(self, request: admin.QuotaSet, by: str) -> admin.QuotaJob:
        """Set or change a quota, and return the job that starts to enforce a new one."""
        domain = _domain(request)
        limits = {
            "bytes_hard": request.bytes,
            "bytes_soft": request.bytes_soft,
            "inodes_hard": request.inodes,
            "inodes_soft": request.inodes_soft,
            "grace_s": request.grace_s,
        }
        given = {name: value for name, value in limits.items() if value is not None}
        record = quotas.find(self._replica.state, domain)
        if record is None:
            first = QuotaPhase.MARKING if domain.kind == TREE else QuotaPhase.LIMITING
            record = QuotaRecord(domain=domain, name=request.name, phase=first)
            if domain.kind == TREE:
                await self._check_not_nested(domain.id)
        if record.phase == QuotaPhase.CLEARING:
            raise Refused(f"the quota of {record.name} is being removed; see cfs admin jobs")
        if not given and record.version == 0:
            raise Malformed("a new quota needs a limit: give bytes, inodes, or a soft limit")
        if record.phase == QuotaPhase.ACTIVE and not quotas.limits_something(record):
            given["phase"] = QuotaPhase.LIMITING  # announce it to clients like a new quota
        record = await self._worker.put(record, **given)
        if record.phase == QuotaPhase.ACTIVE:
            await self._worker.renew(record)
            return admin.QuotaJob(job=0)
        return admin.QuotaJob(job=await self._job(domain, by))

    async def _remove(self, request: admin.QuotaRemove, by: str) -> admin.QuotaJob:
        domain = _domain(request)
        record = quotas.require(self._replica.state, domain)
        if record.phase != QuotaPhase.CLEARING:
            await self._begin_clearing(record)
        return admin.QuotaJob(job=await self._job(domain, by))

    async def _begin_clearing(self, record: QuotaRecord) -> None:
        if number := self._active_job(record.domain):
            await self._jobs.control(number, state="cancelled")
        await self._worker.put(record, phase=QuotaPhase.CLEARING)

    async def limit_tree(
        self, ino: int, path: str, size: int, inodes: int, *, is_unused: bool = False
    ) -> None:
        """Set a directory's hard limits, and return when they are enforced.

        If it `is_unused`, which is empty and unknown to other clients, no job is started and no
        writer pauses. An existing limit of inodes is not removed.
        """
        domain = Domain(TREE, ino)
        record = quotas.find(self._replica.state, domain)
        if is_unused and record is None:
            await self._check_not_nested(ino)
            new = QuotaRecord(domain=domain, name=path, phase=QuotaPhase.MARKING)
            record = await self._worker.put(new, bytes_hard=size, inodes_hard=inodes)
        if is_unused and record and record.bytes_hard == size and not self._active_job(domain):
            if record.phase != QuotaPhase.ACTIVE:
                await self._worker.enforce(record, is_unused=True)
            return
        limit = None if inodes == UNLIMITED else inodes
        request = admin.QuotaSet(kind=TREE, id=ino, name=path, bytes=size, inodes=limit)
        if number := (await self.set(request, "a provisioner")).job:
            await self._wait(number, path)

    async def forget_tree(self, ino: int) -> None:
        """Remove the quota, if any, of a tree that is being deleted, without walking the tree."""
        if (record := quotas.find(self._replica.state, Domain(TREE, ino))) is not None:
            await self._begin_clearing(record)
            await self._worker.lift(record.domain)
            await self._replica.propose(ForgetQuota(domain=record.domain))

    async def restore(self, former: int, directory: int, *, anywhere: bool) -> None:
        """Move the quota of a removed directory to the directory that a restore created.

        The quota is found by the former inode or, as it may have moved before, by the path. Unless
        it may go `anywhere`, it goes only to the path that it was set on. Returns once the quota is
        enforced. Does nothing if it was removed, or if another quota covers the directory.
        """
        domain, by = Domain(TREE, directory), "a restore"
        record = quotas.find(self._replica.state, domain)
        if record is None:
            if (await self._paths.attributes(directory)).project:
                return
            path = await self._paths.path_of(directory)
            old = await self._of_removed(
                lambda r: r.name == path or (anywhere and r.domain.id == former), first=former
            )
            if old is None:
                return
            await self._check_not_nested(directory)
            new = msgspec.structs.replace(old, domain=domain, name=path, version=0)
            record = await self._worker.put(new, phase=QuotaPhase.MARKING)
            await self._remove(admin.QuotaRemove(kind=TREE, id=old.domain.id), by)
        if record.phase in {QuotaPhase.MARKING, QuotaPhase.LIMITING}:
            await self._wait(await self._job(domain, by), record.name)

    async def _wait(self, number: int, name: str) -> None:
        while (job := self._jobs.find(number)).state == JobState.RUNNING:  # noqa: ASYNC110
            await trio.sleep(JOB_POLL_S)
        if job.state != JobState.DONE:
            raise Refused(f"job {number}, which sets the quota of {name}, is {job.state}")

    async def restore_above(self, directory: int) -> None:
        """Reapply a deleted directory's quota if it was recreated at or above a given directory."""
        if not (await self._paths.attributes(directory)).project:
            path = await self._paths.path_of(directory) + "/"
            old = await self._of_removed(lambda record: path.startswith(record.name + "/"))
            if old is not None:
                for _ in range(path.count("/") - old.name.count("/") - 1):
                    directory = (await self._paths.attributes(directory)).parent
                await self.restore(old.domain.id, directory, anywhere=False)

    async def _of_removed(
        self, matches: Callable[[QuotaRecord], bool], *, first: int = 0
    ) -> QuotaRecord | None:
        """Find a tree quota whose directory has been removed.

        That of the inode `first` is preferred, then the newest.
        """
        candidates = [
            r for r in quotas.read_all(self._replica.state) if quotas.is_tree(r) and matches(r)
        ]
        for record in sorted(candidates, key=lambda r: (r.domain.id != first, -r.version)):
            if record.phase == QuotaPhase.CLEARING:
                continue
            with suppress_errno(errno.ENOENT):
                if (await self._paths.attributes(record.domain.id)).nlink:
                    continue
            return record
        return None

    async def _job(self, domain: Domain, by: str) -> int:
        spec = {"kind": domain.kind, "id": domain.id}
        return self._active_job(domain) or await self._jobs.start("quota", spec, started_by=by)

    def _active_job(self, domain: Domain) -> int:
        spec = {"kind": domain.kind, "id": domain.id}
        return next((job.number for job in self._jobs.active("quota") if job.spec == spec), 0)

    async def _check_not_nested(self, top: int) -> None:
        """Raise Refused if a new directory quota would contain, or lie within, an existing one."""
        parents: dict[int, int] = {}
        for ino in await self._ancestors(top, parents):
            if above := quotas.find(self._replica.state, Domain(TREE, ino)):
                raise _nested(f"{above.name} above it")
        if not (await self._paths.attributes(top)).size:
            return

        async def check(other: QuotaRecord) -> None:
            try:
                theirs = await self._ancestors(other.domain.id, parents)
            except CfsError:
                return  # its directory was removed
            if top in theirs:
                raise _nested(f"{other.name} in it")

        trees = filter(quotas.is_tree, quotas.read_all(self._replica.state))
        await run_until_error(check, trees, at_once=CONCURRENCY)

    async def _ancestors(self, ino: int, parents: dict[int, int]) -> Collection[int]:
        """Return a directory and those above it; `parents` remembers the steps between calls."""
        ancestors = {ino}
        while ino != ROOT_INO:
            if ino not in parents:
                attr = await self._paths.attributes(ino)
                # A quota of the root does not cover the volumes.
                parents[ino] = 0 if attr.volume == ALL_VOLUMES else attr.parent
            ino = parents[ino]
            if ino in ancestors or not ino:
                break
            ancestors.add(ino)
        return ancestors

    async def _list(self, request: admin.QuotaList, _by: str) -> admin.Quotas:
        records = {r.domain: r for r in quotas.read_all(self._replica.state)}
        used = await self._worker.used(list(records)) if records else {}
        if request.everybody:
            used |= await self._all_usage()
            used.pop(Domain(VOLUME, ALL_VOLUMES), None)  # only the directory that holds the volumes
        trees = {d.id: records[d].name for d in used if d in records and d.kind == TREE}
        paths = await self._paths.paths_of(trees)
        names = {
            Domain(VOLUME, volume.number): volume.quota_name
            for volume in volumes.read_all(self._replica.state)
        }
        kept = await self._shards.kept_space() if used else []
        return admin.Quotas(
            quotas=tuple(
                msgspec.structs.replace(
                    _row(domain, used[domain], records.get(domain), paths, names.get(domain)),
                    silent_sessions=by_session(part for part in kept if domain in part.domains),
                )
                for domain in sorted(used, key=lambda d: (d.kind, d.id))
            )
        )

    async def _all_usage(self) -> dict[Domain, tuple[int, int, int]]:
        usage: dict[Domain, tuple[int, int, int]] = {}
        for shard in range(self._view.map.shard_count):
            add_up(usage, await self._counted(shard))
        return usage

    async def _counted(self, shard: int) -> list[totals.UsageRow]:
        listing = pages(
            lambda query: self._worker.query(shard, query, totals.UsageRows),
            totals.UsagePage(),
            lambda page: None if page.end else totals.UsagePage(after=page.rows[-1].domain),
        )
        return [row async for page in listing for row in page.rows]

    # --- checking

    async def _check(self, _request: admin.QuotaCheck, _by: str) -> admin.QuotaCounts:
        wrong: list[admin.Miscount] = []
        inodes = 0
        for shard in range(self._view.map.shard_count):
            miscounts, count = await self.check_shard(shard)
            wrong += miscounts
            inodes += count
        kept = by_session(await self._shards.kept_space())
        return admin.QuotaCounts(wrong=tuple(wrong), inodes=inodes, silent_sessions=kept)

    async def check_shard(self, shard: int) -> tuple[list[admin.Miscount], int]:
        """Recount a metadata shard's usage; return the wrong counters and the number of inodes.

        The count is repeated if clients change the shard meanwhile. After `TRIES` attempts the
        shard is reported as busy.
        """

        async def recount(after: int) -> totals.CountRows:
            return await self._worker.query(shard, totals.CountPage(after=after), totals.CountRows)

        for _ in range(TRIES):
            first = await self._worker.query(shard, totals.UsageOf(domains=()), totals.UsageRows)
            sums: dict[Domain, tuple[int, int]] = {}
            inodes, changes = 0, first.changes
            async for page in pages(recount, 0):
                for row in page.rows:
                    before = sums.get(row.domain, (0, 0))
                    sums[row.domain] = before[0] + row.bytes, before[1] + row.inodes
                    inodes += row.inodes if row.domain.kind in (USER, VOLUME) else 0
                changes = page.changes
            counted = {r.domain: (r.bytes, r.inodes) for r in await self._counted(shard)}
            last = await self._worker.query(shard, totals.UsageOf(domains=()), totals.UsageRows)
            if not last.changes == changes == first.changes:
                continue
            return [
                _difference(shard, d, counted.get(d, (0, 0)), sums.get(d, (0, 0)))
                for d in sorted({*counted, *sums}, key=lambda d: (d.kind, d.id))
                if counted.get(d, (0, 0)) != sums.get(d, (0, 0))
            ], inodes
        return [admin.Miscount(shard=shard, busy=True)], 0

    async def miscounted(self, shard: int) -> str | None:
        """Describe a shard's usage counter errors: "" if there are none, None if it is busy.

        Errors are expressed as differences, because those stay constant while clients write.
        """
        wrong, _ = await self.check_shard(shard)
        if any(row.busy for row in wrong):
            return None
        return "; ".join(_wrong_by(row) for row in wrong)

    # --- RPC handlers

    async def _request_capacity(
        self, _context: Context, request: RequestQuota, _payload: Any
    ) -> RequestQuotaReply:
        self._replica.require()
        return RequestQuotaReply(made=await self._worker.grant_capacity(request))

    async def _set_allowance(
        self, context: Context, request: SetTrashAllowance, _payload: Any
    ) -> Empty:
        levels.require(levels.TRASH_ALLOWANCE, self._replica.require().level, "a trash allowance")
        if context.peer.scope.covers(request.volume):
            await self._worker.set_allowance(
                request.volume, is_wanted=request.is_wanted, is_job=context.peer.role == Role.META
            )
        return Empty()

    async def _quota_of(self, context: Context, request: GetQuota, _payload: Any) -> GetQuotaReply:
        await self._replica.read()
        domain = Domain(TREE, request.tree) if request.tree else Domain(VOLUME, request.volume)
        if not await self._may_see(context.peer.scope, domain):
            return GetQuotaReply(bytes_max=UNLIMITED, inodes_max=UNLIMITED, bytes=0, inodes=0)
        record = quotas.find(self._replica.state, domain)
        if record is None or record.phase != QuotaPhase.ACTIVE:
            record = QuotaRecord(domain=domain, name="", phase=QuotaPhase.ACTIVE)  # no limits
        count, inodes, _ = (await self._worker.used([domain]))[domain]
        return GetQuotaReply(
            bytes_max=_reported_limit(record.bytes_hard, record.bytes_soft),
            inodes_max=_reported_limit(record.inodes_hard, record.inodes_soft),
            bytes=count,
            inodes=inodes,
        )

    async def _may_see(self, scope: Scope, domain: Domain) -> bool:
        """Return whether a member reaches a volume or a quota tree."""
        if domain.kind == VOLUME:
            return scope.covers(domain.id)
        if scope.volume == ALL_VOLUMES or not (scope.tenant or self._view.map.volume_epoch):
            return True
        if not 0 < domain.id < INO_END or shard_of(Ino(domain.id)) >= self._view.map.shard_count:
            return False
        try:
            return scope.covers((await self._paths.attributes(domain.id, committed=True)).volume)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return False


def _reported_limit(hard: int, soft: int) -> int:
    return hard if hard != UNLIMITED else soft


def _row(
    domain: Domain,
    used: tuple[int, int, int],
    record: QuotaRecord | None,
    paths: dict[int, str],
    name: str | None,
) -> admin.QuotaRow:
    row = admin.QuotaRow(
        kind=NAMES[domain.kind], id=domain.id, bytes=used[0], inodes=used[1], promised=used[2]
    )
    if record is None:
        return msgspec.structs.replace(row, name=name)
    name, gone = record.name, False
    if domain.kind == TREE:
        gone = not paths[domain.id].startswith("/")
        name = record.name if gone else paths[domain.id]
    return msgspec.structs.replace(
        row,
        name=name,
        gone=gone,
        state=record.phase.name.lower(),
        bytes_hard=record.bytes_hard,
        bytes_soft=record.bytes_soft,
        inodes_hard=record.inodes_hard,
        inodes_soft=record.inodes_soft,
        grace_s=record.grace_s,
        bytes_over_ms=record.bytes_over_ms,
        inodes_over_ms=record.inodes_over_ms,
    )


def _difference(
    shard: int, domain: Domain, counted: tuple[int, int], actual: tuple[int, int]
) -> admin.Miscount:
    return admin.Miscount(
        shard=shard, kind=NAMES[domain.kind], id=domain.id, counted=counted, found=actual
    )


def _wrong_by(row: admin.Miscount) -> str:
    assert row.counted is not None
    assert row.found is not None
    size, inodes = (c - f for c, f in zip(row.counted, row.found, strict=True))
    return f"the usage of {row.kind} {row.id} is off by {size:+} bytes and {inodes:+} inodes"


def _nested(which: str) -> Refused:
    return Refused(f"{which} has a quota, and tree quotas do not nest: remove that quota first")


def _domain(request: admin.QuotaSet | admin.QuotaRemove) -> Domain:
    if request.kind not in NAMES or request.id < 0:
        raise Malformed(
            "a quota applies to a tree (1), a user (2) or a group (3), identified by number"
        )
    return Domain(request.kind, request.id)
