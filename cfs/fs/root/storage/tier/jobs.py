"""The jobs behind `cfs tier evict`, `recall` and `remove`.

They have no cursor: after an interruption they start again, and skip what has already moved.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from cfs.core.api import tier
from cfs.core.api.methods import STORE_PROVE, STORE_TIER_DISOWN, STORE_TIER_FENCE
from cfs.core.api.scrub import Stripe, VerifyStripes
from cfs.core.api.tier import TierConfig, TierState
from cfs.core.errors import Malformed, Refused, Unavailable
from cfs.core.root import restore_hold
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.storage.tier.audit import Audit
from cfs.fs.root.storage.tier.moves import Moved, Moves
from cfs.fs.root.storage.tier.nodes import Located, StorageNodes
from cfs.fs.root.storage.tier.pins import PinBinding
from cfs.fs.root.storage.tier.settings import TierSettings, require_active, require_tier
from cfs.fs.root.storage.tier.trees import SegmentFilter, TreeWalk
from cfs.net.tasks import run_all

COLLECTOR_S = 2.0
"""The pause while a removal waits for the garbage collector to delete unreferenced stubs."""
_Spec = TypeVar("_Spec")


class _Tree(msgspec.Struct, forbid_unknown_fields=True):
    ino: int
    path: str


class _Removal(msgspec.Struct, forbid_unknown_fields=True):
    keep_objects: bool = False


class TierJobs:
    """Runs the tiering jobs; the caller registers `kinds`."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        settings: TierSettings,
        detector: Detector,
        shards: Shards,
        nodes: StorageNodes,
        moves: Moves,
        audit: Audit,
        collectable: Callable[[list[bytes]], Awaitable[list[bytes]]],
        free: Callable[[Iterable[bytes]], None],
        held: Callable[[], bool],
        pins: PinBinding,
    ) -> None:
        self._pins = pins
        self._replica = replica
        self._settings = settings
        self._detector = detector
        self._shards = shards
        self._nodes = nodes
        self._moves = moves
        self._audit = audit
        self._collectable = collectable
        self._free = free
        self._held = held

        def rate() -> int:
            return read_settings(replica.state).move_rate

        self.kinds = (
            JobKind(name=tier.EVICT_JOB, run=self._evict, rate=rate, check=self._check_tree),
            JobKind(name=tier.RECALL_JOB, run=self._recall, rate=rate, check=self._check_tree),
            JobKind(
                name=tier.REMOVE_JOB,
                run=self._remove,
                rate=rate,
                check=self._check_removal,
                key=lambda _spec: tier.REMOVE_JOB,
            ),
        )

    def _check_tree(self, spec: dict[str, Any]) -> None:
        _parse(spec, _Tree)
        require_active(self._settings.get())

    def _require_latest_state(self) -> None:
        """Keep the objects that only later metadata knows."""
        what = "the removal of the tier"
        restore_hold.require_released(self._replica.state, what)
        if self._replica.may_be_behind():
            raise Refused(restore_hold.doubt(what))

    def _check_removal(self, spec: dict[str, Any]) -> None:
        _parse(spec, _Removal)
        self._require_latest_state()
        require_tier(self._settings.get())
        profile = self._replica.cluster().profile
        needed = self._tiered_bytes() * profile.total // profile.data
        free = self._detector.free_bytes(self._nodes.serving())
        if free is not None and needed > free:
            raise Refused(
                f"recalling the tier needs {amount(needed)} of disk space, and {amount(free)} "
                "is free: add storage or delete data first"
            )

    async def _evict(self, job: Job, context: JobContext) -> dict[str, Any]:
        config = require_active(await self._pins.rebind(self._settings.get()))
        pinned = SegmentFilter(str(job.number).encode())
        moved, kept, began = Moved(), 0, trio.current_time()

        async def protect(segments: list[bytes]) -> None:
            pinned.add(segments)

        async def evict(segments: list[bytes]) -> None:
            nonlocal kept
            local = [s for s in await self._nodes.locate(segments) if s.local]
            # A segment that is younger than the walk of the pinned trees may belong to one.
            age_min_s = int(trio.current_time() - began) - 1 if config.pins else 0
            wanted = [s for s in local if s.segment not in pinned and s.age_s >= age_min_s]
            kept += len(local) - len(wanted)
            for batch in self._moves.batches(wanted):
                length = sum(located.length for located in batch)
                await context.pace(length)
                await self._moves.evict(config, batch, moved)
                context.advance(length)

        await TreeWalk(self._shards, protect).run(pin.ino for pin in config.pins)
        await TreeWalk(self._shards, evict).run([_parse(job.spec, _Tree).ino])
        _require_intact(moved)
        return {"bytes": context.done, "pinned_segments": kept}

    async def _recall(self, job: Job, context: JobContext) -> dict[str, Any]:
        moved = Moved()

        async def recall(segments: list[bytes]) -> None:
            await self._recall_segments(context, segments, moved)

        await TreeWalk(self._shards, recall).run([_parse(job.spec, _Tree).ino])
        _require_intact(moved)
        return {"bytes": context.done}

    async def _recall_segments(
        self, context: JobContext, segments: list[bytes], moved: Moved
    ) -> None:
        for batch in self._moves.batches(
            [s for s in await self._nodes.locate(segments) if s.stubs]
        ):
            length = sum(located.length for located in batch)
            await context.pace(length)
            await self._moves.recall(self._settings.get(), batch, moved)
            context.advance(length)

    async def _remove(self, job: Job, context: JobContext) -> dict[str, Any]:
        self._require_latest_state()
        config = await self._settings.change(_start_recalling)
        if config.state == TierState.NONE:
            return {"bytes": context.done}
        if self._held():
            raise Unavailable("waiting until the data of restored files has been located")
        context.message, context.total = "recalling", context.done + self._tiered_bytes()
        await self._recall_everything(config, context)
        config = await self._settings.change(partial(_start_purging, config.revision))
        if not _parse(job.spec, _Removal).keep_objects:
            context.message = "deleting objects"
            await self._purge(config)
        await self._settings.change(lambda _config: TierConfig())
        context.total = context.done
        return {"bytes": context.done}

    async def _recall_everything(self, config: TierConfig, context: JobContext) -> None:
        """Stop all nodes from storing stubs, and recall until a scan of all nodes finds none."""
        nodes = self._nodes.require_all()
        await self._nodes.call_all(STORE_TIER_FENCE, tier.AtRevision(revision=config.revision))
        moved, found = Moved(), True

        async def recall(page: list[Located]) -> None:
            nonlocal found
            if self._nodes.require_all() != nodes:
                raise Unavailable("the storage nodes have changed: starting again")
            found |= bool(page)
            garbage = set(await self._collectable([located.segment for located in page]))
            self._free(sorted(garbage))
            live = [located.segment for located in page if located.segment not in garbage]
            await self._recall_segments(context, live, moved)

        while found:
            moved, found = Moved(), False
            await self._nodes.scan(recall, stubs=True)
            _require_intact(moved)
            if found and not moved.segments:
                await trio.sleep(COLLECTOR_S)

    async def _purge(self, config: TierConfig) -> None:
        """Delete every object whose segment is garbage, or can be read from the disks alone."""
        cursor = ""
        while True:
            page = await self._audit.page(config, cursor)
            local = await self._intact_on_disks(page.sizes)
            others = [segment for segment in page.sizes if segment not in local]
            if needed := len(others) - len(await self._collectable(others)):
                raise Unavailable(
                    f"{needed} segments are in the bucket but not intact on the disks: bring back "
                    "any missing disks (cfs status), or cancel this job and use --keep-objects"
                )
            await self._audit.delete(config, tuple(page.sizes))
            if not (cursor := page.cursor):
                break
        await self._nodes.call_any(STORE_TIER_DISOWN, tier.AtRevision(revision=config.revision))

    async def _intact_on_disks(self, segments: Collection[bytes]) -> set[bytes]:
        """Read segments back from the disks, where they may have decayed since their recall."""
        intact: set[bytes] = set()

        async def verify(located: Located) -> None:
            stripe = Stripe(
                segment=located.segment,
                data=located.profile.data,
                parity=located.profile.parity,
                segment_length=located.length,
                holders=tuple(located.local),
            )
            request = VerifyStripes(stripes=(stripe,), repair=False)
            reply = await self._nodes.call_any(STORE_PROVE, request, [n for n, _ in located.local])
            is_lost = any(finding.kind == "stripe" for finding in reply.findings)
            if reply.bytes_read >= located.length and not is_lost:  # a silent node is no finding
                intact.add(located.segment)

        local = [located for located in await self._nodes.locate(segments) if not located.stubs]
        for batch in self._moves.batches(local):
            await run_all(verify, batch)
        return intact

    def _tiered_bytes(self) -> int:
        return sum(stat.segment_bytes for stat in self._nodes.stats().values())


def _start_recalling(config: TierConfig) -> TierConfig:
    active = config.state == TierState.ACTIVE
    return replace(config, state=TierState.RECALLING) if active else config


def _start_purging(fenced_revision: int, config: TierConfig) -> TierConfig:
    """Pass the point of no return, unless eviction may have resumed since the fence."""
    if config.revision != fenced_revision:
        raise Unavailable("the tier's configuration has changed: starting again")
    return replace(config, state=TierState.PURGING)


def _parse(spec: dict[str, Any], kind: type[_Spec]) -> _Spec:
    try:
        return msgspec.convert(spec, kind)
    except msgspec.ValidationError as error:
        raise Malformed(f"the tiering job has invalid arguments: {error}") from error


def _require_intact(moved: Moved) -> None:
    if moved.damaged:
        raise Refused(
            f"{moved.damaged} segments are lost or damaged, and all others have moved: run cfs "
            "admin scrub --deep, then restore or delete the files that it lists"
        )
