"""Stores one data segment: chooses its id, encoding and nodes, and handles node failures.

A segment is erasure-coded across all members of its placement group. If it is tiny, or no group
tried has all members live and with free space, it is stored as `m + 1` replicas on the first live
members. Either way it survives the loss of any `m` nodes once `send` returns. If a group names a
node several times, its fragments are on distinct devices, and the segment survives `m` disks.

A partly stored segment is left to the garbage collector and resent under a new id; ids (session,
sequence) are never reused. Ids are free, so several are tried until one maps to a suitable group.

With fewer than `m + 1` live failure domains the sender waits and refreshes the map until cancelled.
With enough live domains but too few with free space it raises NoSpace immediately.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate

import trio

from cfs.core.api.cluster import Profile, StorageClass
from cfs.core.api.moving import Encoding
from cfs.core.api.store import ChunkRef, PutFragment
from cfs.core.code import erasure
from cfs.core.data.encryption import frame_index
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import (
    CfsError,
    FsError,
    Malformed,
    NoSpace,
    Refused,
    StaleEpoch,
    Unavailable,
)
from cfs.core.ids import (
    CLASS_SHIFT,
    VOLUME_SHIFT,
    SegmentId,
    SessionId,
    class_of_segment,
    make_segment_id,
    volume_of_key,
)
from cfs.core.place import classes, stacking
from cfs.core.segment import container
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.native_writer import Destination, NativeWriter
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.waits import Waits
from cfs.net.log import LOG
from cfs.net.ports import Threads
from cfs.net.tasks import open_tasks

REPLICATE_BYTES_MAX = 64 << 10
"""Segments up to this size are replicated: one small write per node, no erasure coding."""
PUT_TIMEOUT_S = 5.0
"""How long a fragment write may be without progress; see `cfs.net.peer`."""
FAILURE_GRACE_S = 0.2
"""After one fragment write fails, how long the others may take to finish or fail."""
TRIALS = 32
"""Number of data segment ids tried to find a placement group whose members are all live."""
PUT_RETRY_S = 0.1
"""Delay before the single retry on an unavailable node, which may have been briefly busy."""
CUT_OFF_S = 15.0
"""How long a failed connection counts against a process; longer than the next attempt's timeout.

A transfer times out only for lack of progress, so an attempt that lasts longer is advancing.
"""
LOG_INTERVAL_S = 60.0
"""Interval between log warnings that writes are waiting for storage nodes."""
_FINAL = (Refused, Malformed, FsError)
_RETRY_S_MIN = 0.05
_RETRY_S_MAX = 1.0
_OFFLOAD_BYTES = 256 << 10
"""Encoding a data segment up to this size (about 70 us) is cheaper than using a thread."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The id, encoding and nodes of a new data segment."""

    segment: SegmentId
    profile: Profile
    nodes: tuple[int, ...]
    """The destination node of each fragment, by index."""
    epoch: int
    """Epoch of the cluster map that the placement was taken from."""


@dataclass(frozen=True, slots=True)
class Encoded:
    """A data segment encoded into fragments with one erasure-coding profile."""

    length: int
    rows: list[container.Row]
    fragments: list[erasure.Bytes]


@dataclass(slots=True)
class SendCounters:
    """Statistics of data segment writes."""

    segments: int = 0
    replicated: int = 0
    abandoned: int = 0
    sealed_bytes: int = 0
    native_bytes: int = 0
    """The part of `sealed_bytes` that the native engine stored alone."""


class Sender:
    """Writes segments durably to the storage nodes."""

    def __init__(
        self,
        *,
        client: FragmentClient,
        nodes: Nodes,
        threads: Threads,
        session: Callable[[], int],
        refresh: Callable[[], Awaitable[object]],
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._threads = threads
        self._session = session
        self._refresh = refresh
        self._sequences: dict[int, int] = {}
        """The last sequence number used, by its bits for the storage class and the volume."""
        self._next_log_at = 0.0
        self._sending: Counter[str] = Counter()
        """The number of segments in flight, by storage class."""
        self._unreached_at: dict[int, float] = {}
        """By storage class, the last failure of a connection since a segment was stored."""
        self.counters = SendCounters()
        self.waits = Waits()
        self.native: NativeWriter | None = None
        """If set, it has the first try at each large segment."""

    async def send(
        self, chunks: Sequence[EncryptedChunk], *, repair: bool = False, storage_class: str = ""
    ) -> list[ChunkRef]:
        """Store chunks of one volume durably as a segment, and return their references in order.

        Raises NoSpace, EDQUOT. A cancelled send leaves fragments that nothing refers to.
        """
        self._sending[storage_class] += 1
        try:
            with self.waits.waiting():
                return await self._send(chunks, storage_class, repair=repair)
        finally:
            self._sending[storage_class] -= 1

    def progress(self) -> dict[str, bool]:
        """Return the storage classes with data in flight; False if only this process is cut off."""
        return {name: not self._is_cut_off(name) for name in +self._sending}

    def _is_cut_off(self, storage_class: str) -> bool:
        """Return whether the map has enough nodes for a class, but they cannot be reached."""
        chosen = classes.by_name(self._nodes.map, storage_class)
        if trio.current_time() >= self._unreached_at.get(chosen.number, -math.inf) + CUT_OFF_S:
            return False
        _, serving = self._nodes.live_domains(chosen.number)
        return serving > chosen.profile.parity

    async def _send(
        self, chunks: Sequence[EncryptedChunk], storage_class: str, *, repair: bool
    ) -> list[ChunkRef]:
        blob_bytes = sum(len(chunk.blob) for chunk in chunks)
        length = container.built_length(len(chunks), blob_bytes)
        raw = sum(chunk.raw for chunk in chunks)
        encodings: dict[Profile, Encoded] = {}
        delay_s = _RETRY_S_MIN
        while True:
            plan = self.plan(length, storage_class, volume_of_key(chunks[0].key_version))
            if plan is None:
                if delay_s == _RETRY_S_MAX:
                    self._log_waiting(storage_class)
                await self.refresh_quietly()
                await trio.sleep(delay_s)
                delay_s = min(delay_s * 2, _RETRY_S_MAX)
                continue
            puts = _puts_of(plan, length, raw, blob_bytes, repair=repair)
            if self.native is not None and length > _OFFLOAD_BYTES:
                puts = await self.native.store(chunks, puts)
            if not puts:
                self.counters.native_bytes += blob_bytes
                break
            encoded = encodings.get(plan.profile)
            if encoded is None:
                if length <= _OFFLOAD_BYTES:
                    encoded = encode(chunks, plan.profile)
                else:
                    encoded = await self._threads.run(encode, chunks, plan.profile)
                encodings[plan.profile] = encoded
            if await self._store(plan, puts, encoded):
                break
        self._unreached_at.pop(class_of_segment(plan.segment), None)
        self.counters.segments += 1
        self.counters.sealed_bytes += blob_bytes
        self.counters.replicated += plan.profile.data == 1
        return refs_of(plan.segment, plan.profile, chunks)

    def plan(self, segment_length: int, storage_class: str = "", volume: int = 0) -> Plan | None:
        """Choose the id and storage nodes of a new data segment; None if the write must wait.

        Raises NoSpace.
        """
        nodes = self._nodes
        if not nodes.map.placement:
            return None
        chosen = classes.by_name(nodes.map, storage_class)
        for usable in (nodes.has_space, nodes.writable):
            if (plan := self._find(segment_length, chosen, volume, usable)) is not None:
                return plan
        copies = chosen.profile.parity + 1
        live, with_space = nodes.live_domains(chosen.number)
        if live >= copies and with_space < live:
            where = f" in the storage class {chosen.name}" if chosen.name else ""
            raise NoSpace(
                f"{with_space} of {live} live failure domains have free space{where}, but {copies} "
                "are needed; delete files or add storage"
            )
        return None

    def _find(
        self,
        segment_length: int,
        storage_class: StorageClass,
        volume: int,
        is_usable: Callable[[int, int], bool],
    ) -> Plan | None:
        """Choose a data segment id whose placement group has enough usable nodes."""
        nodes = self._nodes
        profile, number = storage_class.profile, storage_class.number
        copies = profile.parity + 1
        coded = profile.data > 1 and segment_length > REPLICATE_BYTES_MAX
        session = SessionId(self._session())
        fallback: tuple[int, Plan] | None = None
        prefix = number << CLASS_SHIFT | volume << VOLUME_SHIFT
        sequence = self._sequences.get(prefix, prefix)
        for trial in range(max(TRIALS, 4 * len(nodes.map.placement))):
            if trial >= TRIALS and fallback is not None:
                break
            sequence += 1
            segment = make_segment_id(session, sequence)
            members = nodes.members(segment)
            usable = tuple(node for node in members[: profile.total] if is_usable(node, number))
            usable = nodes.within_limits(usable, number)
            if coded and len(usable) == profile.total:
                self._sequences[prefix] = sequence
                return Plan(segment, profile, usable, nodes.map.epoch)
            if fallback is None and len(usable) >= copies:
                holders = stacking.distinct_first(usable)[:copies]
                plan = Plan(segment, Profile(1, profile.parity), holders, nodes.map.epoch)
                fallback = (sequence, plan)
                if not coded:
                    break
        if fallback is None:
            return None
        self._sequences[prefix], chosen = fallback
        return chosen

    async def _store(self, plan: Plan, puts: Sequence[Destination], encoded: Encoded) -> bool:
        """Write fragments by RPC; on failure, mark the failed nodes and return False."""
        failed: list[CfsError] = []

        async def put(node: int, header: PutFragment) -> None:
            fragment = encoded.fragments[header.index]
            try:
                try:
                    await self._client.put(node, header, fragment, timeout_s=PUT_TIMEOUT_S)
                except Unavailable as error:
                    if stacking.FITTING in error.detail:
                        raise
                    await trio.sleep(PUT_RETRY_S)
                    await self._client.put(node, header, fragment, timeout_s=PUT_TIMEOUT_S)
            except CfsError as error:
                failed.append(error)
                self._mark_node(node, plan, error)
                grace = trio.current_time() + FAILURE_GRACE_S
                scope = nursery.cancel_scope
                scope.deadline = min(scope.deadline, grace)

        async with open_tasks() as nursery:
            for node, header in puts:
                nursery.start_soon(put, node, header)
        if not failed:
            return True
        self.counters.abandoned += 1
        final = [error for error in failed if isinstance(error, _FINAL)][:1]
        is_stale = any(isinstance(error, StaleEpoch) for error in failed)
        failed.clear()  # the errors would keep the fragments alive; see `cfs.net.tasks`
        if final:
            raise final.pop()
        if is_stale:
            await self.refresh_quietly()
            await trio.sleep(_RETRY_S_MIN)
        return False

    def _mark_node(self, node: int, plan: Plan, error: CfsError) -> None:
        match error:
            case NoSpace() | Unavailable() if count := error.detail.get(stacking.FITTING):
                is_full = isinstance(error, NoSpace)
                self._nodes.narrow(node, class_of_segment(plan.segment), count, is_full=is_full)
            case NoSpace():
                self._nodes.full(node, class_of_segment(plan.segment))
            case StaleEpoch() | Refused() | Malformed() | FsError():
                pass
            case _:
                self._nodes.suspect(node)
                if "node" in error.detail or "peer" in error.detail:  # no reply of the node
                    self._unreached_at[class_of_segment(plan.segment)] = trio.current_time()

    def _log_waiting(self, storage_class: str) -> None:
        now = trio.current_time()
        if now >= self._next_log_at:
            self._next_log_at = now + LOG_INTERVAL_S
            chosen = classes.by_name(self._nodes.map, storage_class)
            live, _ = self._nodes.live_domains(chosen.number)
            needed = chosen.profile.parity + 1
            LOG.warning("writes_wait_for_storage", live_domains=live, needed=needed)

    async def refresh_quietly(self) -> None:
        """Try to refresh the cluster map, keeping the current one on failure."""
        try:
            with trio.move_on_after(_RETRY_S_MAX):
                await self._refresh()
        except CfsError:
            pass


def intended_encoding(cluster: classes.Cluster) -> Encoding:
    """Return the encoding that segments get while all nodes are up."""
    return Encoding(
        profile=cluster.profile,
        replicated_bytes_max=REPLICATE_BYTES_MAX,
        classes={c.number: c.profile for c in cluster.classes},
    )


def encode(chunks: Sequence[EncryptedChunk], profile: Profile) -> Encoded:
    """Build a data segment and split it into fragments."""
    segment, rows = container.build(chunks)
    return Encoded(len(segment), rows, erasure.encode(segment, profile))


def refs_of(segment: bytes, profile: Profile, chunks: Sequence[EncryptedChunk]) -> list[ChunkRef]:
    """Return the locations of the chunks in the segment that is built from them, in order."""
    first = container.built_length(len(chunks), 0)
    *starts, length = accumulate((len(chunk.blob) for chunk in chunks), initial=first)
    return [
        ChunkRef(
            chunk_id=chunk.chunk_id,
            segment=segment,
            data=profile.data,
            parity=profile.parity,
            segment_length=length,
            at=at,
            stored=len(chunk.blob),
            raw=chunk.raw,
            key_version=chunk.key_version,
            frames=frame_index(chunk.blob),
        )
        for chunk, at in zip(chunks, starts, strict=True)
    ]


def _puts_of(
    plan: Plan, length: int, raw: int, sealed: int, *, repair: bool
) -> Sequence[Destination]:
    requests = (
        PutFragment(
            segment=plan.segment,
            index=index,
            data=plan.profile.data,
            parity=plan.profile.parity,
            segment_length=length,
            raw_bytes=raw,
            sealed_bytes=sealed,
            repair=repair,
            epoch=plan.epoch,
        )
        for index in range(len(plan.nodes))
    )
    return list(zip(plan.nodes, requests, strict=True))
