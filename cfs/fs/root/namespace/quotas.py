"""The root Raft leader's worker that divides quotas among shards and monitors soft limits.

A limit takes effect while every shard is frozen, as for a snapshot. At that point no client has
dirty data, and a client that starts writing again learns of the limit with its lease. From then on
each shard has a *cap*, which it enforces locally. A shard that needs more asks this worker
(`grant_capacity`), which moves caps between shards. Caps are lowered before any is raised, so
their sum never exceeds the limit. In-flight commands of an earlier root leader are rejected by
their term.

Clients keep each shard's list of limited domains until its version changes, so every new limit is
announced with a higher version than all before it. A limit on a directory that no client uses yet
needs no freeze.

A recovery can raise a volume's limits for a while (`allowances`). The record is marked first, so
that a later leader lowers the caps again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec
import trio

from cfs.core.api.methods import META_INTERNAL, Internal, ReplyT
from cfs.core.api.quota import UNLIMITED, VOLUME, Domain, QuotaNeed, RequestQuota
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import Ino, ShardId, group_of, shard_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries, totals
from cfs.core.meta.quota_commands import Cap
from cfs.core.meta.results import Capped, CappedRow
from cfs.core.root import quotas, sites
from cfs.core.root.quotas import PutQuota, QuotaPhase, QuotaRecord
from cfs.core.root.records import get_counters
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.namespace import allowances
from cfs.fs.root.namespace.allowances import ALLOWANCE_S, Allowance
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.tasks import run_all
from cfs.net.workers import Worker

POLL_S = 1.0
CALL_TIMEOUT_S = 8.0
SHARDS_AT_ONCE = 64
FREEZE_ID_BASE = 1 << 40
"""The lowest id for an operation that pauses writes in all metadata shards to change a quota.

It is above every snapshot epoch, so they never collide.
"""

WhileFrozen = Callable[[int, Callable[[], Awaitable[None]]], Awaitable[None]]


class Quotas:
    """Divides quota limits into per-shard caps and monitors soft limits."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        shards: Shards,
        clock: WallClock,
        while_frozen: WhileFrozen,
        worker: Worker,
    ) -> None:
        self._replica = replica
        self._view = view
        self._shards = shards
        self._clock = clock
        self._hold_still = while_frozen
        self._worker = worker
        self._sharing = trio.Lock()
        self._announcing = trio.Lock()
        self._enforced: dict[Domain, tuple[int, int]] = {}
        self._allowances: dict[Domain, Allowance] = {}
        self.overdrawn: dict[int, float] = {}
        """The volumes that accept no data, and the time at which this leader found each."""
        self._counting = trio.Lock()
        self._idle_at = -1
        """The log index at which no quota needed watching. Each volume may have a quota."""

    def excluded(self) -> trio.Lock:
        """Return the lock under which shares are moved between shards."""
        return self._sharing

    # --- records

    async def put(self, record: QuotaRecord, **changes: Any) -> QuotaRecord:
        """Update a quota record, or create it if `version` is 0; return the stored record."""
        record = msgspec.structs.replace(record, **changes)
        await self._replica.propose(PutQuota(record=record, was=record.version))
        return quotas.require(self._replica.state, record.domain)

    # --- enforcement

    async def prepare(self, domain: Domain) -> None:
        """End the queue journals of all shards, before marks can make them refuse a queued link."""
        try:
            await self._set(domain, [Cap(domain=domain)] * self._count)
        except Refused as error:
            raise Unavailable(str(error)) from error

    async def enforce(self, record: QuotaRecord, *, is_unused: bool = False) -> QuotaRecord:
        """Start enforcing a quota's limits in all metadata shards.

        A tree must be marked, unless it `is_unused`: an empty directory in which no client works
        yet. Raises Retryable.
        """
        if is_unused:
            top = record.domain.id
            mark = shard_commands.MarkTree(ino=top, project=top, was=0, hash58=0, slot=-1)
            await self._shards.command(group_of(shard_of(Ino(top))), mark, timeout_s=CALL_TIMEOUT_S)
        async with self._announcing:
            record = await self.put(record, phase=QuotaPhase.LIMITING)  # which raises the version
            await self._announce(record, freeze=not is_unused)
        return await self.put(record, phase=QuotaPhase.ACTIVE)

    async def _announce(self, record: QuotaRecord, *, freeze: bool) -> None:
        version = get_counters(self._replica.state).quota_version
        epoch = FREEZE_ID_BASE + version if freeze else 0
        limits = self._limits(record)

        async def set_caps() -> None:
            async with self._sharing:
                rows = await self._set(record.domain, [Cap(domain=record.domain)] * self._count)
                caps = _caps(record.domain, limits, rows)
                await self._set(record.domain, caps, version=version, epoch=epoch)

        try:
            await (self._hold_still(epoch, set_caps) if freeze else set_caps())
        except Refused as error:
            raise Unavailable(str(error)) from error

    async def lift(self, domain: Domain) -> None:
        """Remove the quota limits of a tree, user or group from all metadata shards."""
        async with self._announcing, self._sharing:
            self._enforced.pop(domain, None)
            version = get_counters(self._replica.state).quota_version
            cap = Cap(domain=domain, bytes=UNLIMITED, inodes=UNLIMITED)
            await self._set(domain, [cap] * self._count, version=version)

    async def grant_capacity(self, request: RequestQuota) -> bool:
        """Increase a metadata shard's share of a quota; True if it got all that it requested."""
        granted = True
        for want in request.wants:
            async with self._sharing:
                record = quotas.find(self._replica.state, want.domain)
                if record is None or record.phase in {QuotaPhase.MARKING, QuotaPhase.CLEARING}:
                    continue
                if record.phase == QuotaPhase.LIMITING:
                    raise Unavailable(f"the quota of {record.name} is being set")
                if not await self._fits(record, want):
                    # decided without a log entry, since a refused client may retry often
                    granted = False
                    continue
                rows = await self._share(record, request.shard, want)
                granted = granted and _suffices(rows[request.shard], want)
        return granted

    async def _fits(self, record: QuotaRecord, want: QuotaNeed) -> bool:
        taken = inodes = 0
        query = totals.UsageOf(domains=(record.domain,))
        for answer in await self._query_all(query, totals.UsageRows):
            taken += answer.rows[0].bytes + answer.rows[0].held
            inodes += answer.rows[0].inodes
        limits = self._limits(record)
        return (limits[0] == UNLIMITED or not want.bytes or taken + want.bytes <= limits[0]) and (
            limits[1] == UNLIMITED or not want.inodes or inodes + want.inodes <= limits[1]
        )

    async def renew(self, record: QuotaRecord) -> None:
        """Redistribute a quota among the metadata shards, for example after its limits change."""
        async with self._sharing:
            await self._share(record, -1, None)

    async def _share(
        self, record: QuotaRecord, shard: int, want: QuotaNeed | None
    ) -> Sequence[CappedRow]:
        domain = record.domain
        limits = self._limits(record)
        keep = [Cap(domain=domain)] * self._count
        rows = await self._set(domain, keep)
        wanted = _caps(domain, limits, rows, shard, want)
        lowered = [
            Cap(
                domain=domain,
                bytes=_lower(row.cap_bytes, cap.bytes),
                inodes=_lower(row.cap_inodes, cap.inodes),
            )
            for row, cap in zip(rows, wanted, strict=True)
        ]
        rows = await self._set(domain, lowered, known=rows)
        by_bytes = quotas.raised(limits[0], [r.cap_bytes for r in rows], [c.bytes for c in wanted])
        by_inodes = quotas.raised(
            limits[1], [r.cap_inodes for r in rows], [c.inodes for c in wanted]
        )
        caps = [
            Cap(domain=domain, bytes=b, inodes=i) for b, i in zip(by_bytes, by_inodes, strict=True)
        ]
        rows = await self._set(domain, caps, known=rows)
        # set last, so that a partial failure is redistributed again
        self._enforced[domain] = limits
        return rows

    def _limits(self, record: QuotaRecord) -> tuple[int, int]:
        """Return the bytes and inodes that the caps of all shards may add up to."""
        limits = quotas.limits(record, self._now_ms())
        allowance = self._allowances.get(record.domain)
        return limits if allowance is None else allowance.raised(limits)

    # --- the allowance for the trash

    async def set_allowance(self, volume: int, *, is_wanted: bool, is_job: bool) -> None:
        """Begin or end a volume's allowance; the caps follow before this returns."""
        domain = Domain(VOLUME, volume)
        if self._active(domain) is None or sites.follows(self._replica.state):
            return
        trash = await self._trash_usage(volume) if is_wanted else []
        size, inodes, held = (await self.used([domain]))[domain]
        async with self._sharing:
            if (record := self._active(domain)) is None:
                return
            if is_wanted:
                if not record.has_overdraft:
                    record = await self.put(record, has_overdraft=True)
                amounts = (
                    allowances.for_job(trash)
                    if is_job
                    else allowances.for_mount(trash, record, (size + held, inodes))
                )
                self._allowances[domain] = Allowance(amounts, trio.current_time() + ALLOWANCE_S)
            else:
                self._allowances.pop(domain, None)
            self._enforced.pop(domain, None)  # so that the worker repeats a failure
            await self._share(record, -1, None)

    def _active(self, domain: Domain) -> QuotaRecord | None:
        record = quotas.find(self._replica.state, domain)
        return record if record is not None and record.phase == QuotaPhase.ACTIVE else None

    async def _trash_usage(self, volume: int) -> list[totals.TrashUsage]:
        pages: list[totals.TrashUsage] = []

        async def count(shard: int) -> None:
            after = b""
            while True:
                query = totals.TrashPage(volume=volume, after=after)
                pages.append(page := await self.query(shard, query, totals.TrashUsage))
                if not (after := page.after):
                    return

        async with self._counting:
            await self._for_all_shards(count)
        return pages

    async def _end_overdraft(self, record: QuotaRecord) -> None:
        """Unmark a volume whose caps and bytes are within its quota again."""
        domain = record.domain
        async with self._sharing:
            if domain not in self._allowances and domain in self._enforced:
                size, _, held = (await self.used([domain]))[domain]
                if not 0 <= record.bytes_hard < size + held:
                    await self.put(record, has_overdraft=False)

    # --- usage

    async def used(self, domains: Sequence[Domain]) -> dict[Domain, tuple[int, int, int]]:
        """Return the bytes, inodes and reserved bytes that each tree, user or group uses."""
        usage = dict.fromkeys(domains, (0, 0, 0))
        query = totals.UsageOf(domains=tuple(domains))
        for answer in await self._query_all(query, totals.UsageRows):
            add_up(usage, answer.rows)
        return usage

    # --- the worker

    async def run(self) -> None:
        """Monitor soft limits and allowances until cancelled."""
        self._enforced.clear()
        self._allowances.clear()
        self._idle_at = -1
        try:
            await run_periodically(
                self._check,
                POLL_S,
                rests=lambda: self._idle_at == self._replica.require().applied,
                worker=self._worker,
                failure_event="quotas_failed",
            )
        finally:
            self.overdrawn = {}

    async def _check(self) -> None:
        applied, now = self._replica.require().applied, trio.current_time()
        if applied == self._idle_at:
            return
        self._allowances = {d: one for d, one in self._allowances.items() if one.until > now}
        active = [r for r in quotas.read_all(self._replica.state) if r.phase == QuotaPhase.ACTIVE]
        self._worker.state = "watching" if active else "idle"
        watched = [r for r in active if r.has_overdraft or max(r.bytes_soft, r.inodes_soft) >= 0]
        if not watched:
            self._idle_at, self.overdrawn = applied, {}
            return
        used = await self.used([r.domain for r in watched])
        over = (r.domain.id for r in watched if allowances.is_overdrawn(r, used[r.domain][0]))
        self.overdrawn = {volume: self.overdrawn.get(volume, now) for volume in over}
        now_ms = self._now_ms()
        for record in watched:
            after = quotas.noted(record, used[record.domain][:2], now_ms)
            if after != record:
                after = await self.put(after)
                LOG.info("quota_soft", of=record.name, over=bool(after.bytes_over_ms))
            if self._limits(after) != self._enforced.get(record.domain):
                await self.renew(after)
            if after.has_overdraft and not 0 <= after.bytes_hard < used[record.domain][0]:
                await self._end_overdraft(after)

    # --- shard calls

    @property
    def _count(self) -> int:
        return self._view.map.shard_count

    async def _set(
        self,
        domain: Domain,
        caps: Sequence[Cap],
        *,
        version: int = 0,
        epoch: int = 0,
        known: Sequence[CappedRow] = (),
    ) -> Sequence[CappedRow]:
        """Set every shard's share of one quota; return each shard's resulting usage and limits.

        Shards whose `known` caps are already correct are skipped.
        """
        rows = {n: row for n, row in enumerate(known) if _as_wanted(row, caps[n])}
        base = get_counters(self._replica.state).quota_base
        term = base + self._replica.require().term

        async def call_shard(shard: int) -> None:
            if shard in rows:
                return
            command = shard_commands.SetCaps(
                term=term, caps=(caps[shard],), version=version, epoch=epoch
            )
            group = group_of(ShardId(shard))
            try:
                result = await self._shards.command(group, command, timeout_s=CALL_TIMEOUT_S)
            except Refused as error:
                await self._raise_term(error, term - base)
                raise
            assert isinstance(result, Capped)
            assert result.rows[0].domain == domain
            rows[shard] = result.rows[0]

        await run_all(call_shard, range(len(caps)), at_once=SHARDS_AT_ONCE)
        return [rows[shard] for shard in range(len(caps))]

    async def _raise_term(self, error: Refused, term: int) -> None:
        """Raise the fencing token of quota commands above any that shards restored from a backup.

        A successful proposal proves that no later leader exists.
        """
        later = error.detail.get("quota_term")
        if later is not None:
            await self._replica.propose(quotas.RaiseTerm(base=later + 1 - term))
            raise Unavailable("the shards had seen a later leader term; try again") from error

    async def _query_all(self, query: queries.Query, kind: type[Any]) -> list[Any]:
        answers: dict[int, Any] = {}

        async def call_shard(shard: int) -> None:
            answers[shard] = await self.query(shard, query, kind)

        await self._for_all_shards(call_shard)
        return [answers[shard] for shard in sorted(answers)]

    async def query(self, shard: int, query: queries.Query, kind: type[ReplyT]) -> ReplyT:
        """Run a read-only query on a metadata shard and decode the reply."""
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
        return msgspec.msgpack.decode(reply.result, type=kind)

    async def _for_all_shards(self, call: Callable[[int], Awaitable[None]]) -> None:
        await run_all(call, range(self._count), at_once=SHARDS_AT_ONCE)

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def add_up(usage: dict[Domain, tuple[int, int, int]], rows: Sequence[totals.UsageRow]) -> None:
    """Add one shard's bytes, inodes and reserved bytes to each tree, user or group's totals."""
    for row in rows:
        count, inodes, held = usage.get(row.domain, (0, 0, 0))
        usage[row.domain] = count + row.bytes, inodes + row.inodes, held + row.held


def _caps(
    domain: Domain,
    limits: tuple[int, int],
    rows: Sequence[CappedRow],
    shard: int = -1,
    want: QuotaNeed | None = None,
) -> list[Cap]:
    need = (0, 0) if want is None else (want.bytes, want.inodes)
    by_bytes = quotas.share(limits[0], [r.bytes + r.held for r in rows], shard, need[0])
    by_inodes = quotas.share(limits[1], [r.inodes + r.promised for r in rows], shard, need[1])
    return [Cap(domain=domain, bytes=b, inodes=i) for b, i in zip(by_bytes, by_inodes, strict=True)]


def _as_wanted(row: CappedRow, cap: Cap) -> bool:
    return (row.cap_bytes, row.cap_inodes) == (cap.bytes, cap.inodes)


def _lower(before: int, wanted: int) -> int:
    """Return the lower of two quota limits, treating UNLIMITED as the highest."""
    if UNLIMITED in {before, wanted}:
        return wanted if before == UNLIMITED else before
    return min(before, wanted)


def _suffices(row: CappedRow, want: QuotaNeed) -> bool:
    bytes_left = row.cap_bytes - row.bytes - row.held
    inodes_left = row.cap_inodes - row.inodes - row.promised
    return (row.cap_bytes == UNLIMITED or bytes_left >= want.bytes) and (
        row.cap_inodes == UNLIMITED or inodes_left >= want.inodes
    )
