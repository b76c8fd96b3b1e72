"""The storage node's RPC service: serves `store.*` over all its disks.

A fragment goes to the disk that already has it, or else to one chosen by a hash weighted by free
space, so that disks fill evenly and work in parallel. Only the disks of the segment's storage class
are considered, and none on a device that has another of its fragments (`separation`). A device
whose space is usable only if it gets a part of every segment comes first.

The node accepts a fragment if it is in the placement group, or if the put is a repair (a move
copies data before the map changes). A failed disk is fenced or left out and reported in the
warnings, while the others keep serving. A hung disk is left out like a missing one, and a slow one
takes new fragments only if no other can. Every caller is confined to its volumes (`confinement`).

The event loop reads no index (`locator`). A read of up to `INLINE_BYTES_MAX`, of a fragment found
recently, first tries the page cache (RWF_NOWAIT): 64 KiB take 14 us that way and 69 us
through a thread. Longer reads would block the event loop.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, NodeState, Role
from cfs.core.api.incarnations import ID_BYTES, DiskMark
from cfs.core.api.meta import Empty
from cfs.core.api.methods import (
    STORE_DELETE,
    STORE_GET,
    STORE_LIST,
    STORE_PUT,
    STORE_STAT,
)
from cfs.core.api.store import (
    DeleteSegments,
    DiskStat,
    FragmentInfo,
    GetFragment,
    ListFragments,
    ListFragmentsReply,
    PutFragment,
    StoreStat,
    Writer,
)
from cfs.core.errors import (
    CfsError,
    Corrupt,
    Malformed,
    NoSpace,
    NotFound,
    Refused,
    StaleEpoch,
    Unavailable,
)
from cfs.core.ids import (
    SEGMENT_ID_BYTES,
    SegmentId,
    class_of_segment,
    volume_of_segment,
)
from cfs.core.place import classes
from cfs.core.segment.record import PAYLOAD_BYTES_MAX, aligned, record_length
from cfs.fs.store.committer import Committer
from cfs.fs.store.confinement import Writers, check_tenant_put, reaches
from cfs.fs.store.dedupe.service import DedupeService
from cfs.fs.store.disk_list import DiskList
from cfs.fs.store.entry import FragmentEntry, recent_ns
from cfs.fs.store.jobs import Buffer, Delete, Put
from cfs.fs.store.layout import DiskHandle, DiskPath
from cfs.fs.store.locator import Located, held, locate, locate_now, on_each
from cfs.fs.store.opener import DiskOpener
from cfs.fs.store.record_image import RecordImage
from cfs.fs.store.separation import Claims, Place, Stack, binding, device_of, devices_of, refusal
from cfs.fs.store.single_copies import SingleCopies, is_single
from cfs.fs.store.stats import stat_of
from cfs.fs.store.tier.heat import SegmentQueue
from cfs.fs.store.volume_space import VolumeSpace
from cfs.net.handlers import Context, Handler, handles
from cfs.net.periodic import until_next_poll
from cfs.net.ports import Entropy, Threads, WallClock
from cfs.net.supervision import keep_running

INLINE_BYTES_MAX = 256 << 10
QUEUE_BYTES_MAX = 64 << 20
"""Limit on payload bytes queued for the disks; further puts must retry."""
DISK_QUEUE_BYTES = 8 << 20
"""The bytes that each disk may queue beyond that, so that a stalled one does not stop others."""
LIST_LIMIT_MAX = 10_000
POLL_S = 5.0
"""How often to check whether a missing disk has appeared."""
DRAINING_S = 60.0
"""How long a disk refuses new fragments after a step of its drain, whose job may have ended."""
BALANCING_S = 20.0
"""The longest pause between two steps of a balancing job that yields to clients, doubled."""
READERS_S = 1.0
"""How long a removed disk stays open for the lookups that are in flight."""
_Fragment = Buffer | RecordImage
_NS = 1_000_000_000
_CLIENTS = frozenset({Role.CLIENT, Role.GATEWAY, Role.READER, Role.ADMIN})


class StorageService:
    """The storage node service. Handlers raise Unavailable until `run` opens the disks."""

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: bytes,
        disks: Sequence[DiskHandle | DiskPath],
        threads: Threads,
        clock: WallClock,
        entropy: Entropy,
        cluster_map: Callable[[], ClusterMap | None],
        reserve_bytes: int | None = None,
        disk_list: DiskList | None = None,
        is_writer: Callable[[Writer], Awaitable[bool]] | None = None,
        disk_threads: Callable[[], Threads] | None = None,
        added_disks: Callable[[], Sequence[DiskPath]] = tuple,
    ) -> None:
        """Without `is_writer`, which asks the metadata nodes, no tenant can store a fragment.

        `disk_threads` creates the threads of one disk; without it, all disks share `threads`.
        """
        self._disk_threads = disk_threads or (lambda: threads)
        self.handlers = self._handlers()
        self._node_id = node_id
        self._added_disks = added_disks
        self._threads, self._clock, self._entropy = threads, clock, entropy
        self._cluster_map = cluster_map
        self._opener = DiskOpener(
            node_id=node_id,
            cluster_id=cluster_id,
            disks=disks,
            threads=threads,
            disk_threads=self._disk_threads,
            clock=clock,
            entropy=entropy,
            disk_list=disk_list,
            served=self._has_served,
            cluster_map=cluster_map,
            reserve_bytes=reserve_bytes,
        )
        self.sharing = self._opener.sharing
        self._committers: list[Committer] = []
        self._removed: tuple[DiskStat, ...] = ()
        """A disk that is reported until its drain ends, or it would count as missing."""
        self.claims = Claims()
        """To be entered before the lookup that a caller passes to `put_stub` or `relocate`."""
        self._single_copies = SingleCopies(clock)
        self._writers = Writers(is_writer or _is_no_writer)
        self.space = VolumeSpace(lambda: self._committers)
        self.handlers.update(DedupeService(self.committers, self.space).handlers)
        self._draining_until = math.inf
        self._balancing_until: float | None = None
        self.on_changed: Callable[[bytes], None] = lambda _segment: None
        """A callback for each segment that is written or deleted; set it before `run`."""
        self.on_written: Callable[[], None] = lambda: None
        """A callback for the same changes, which does not learn the segment."""
        self.until_recorded: Callable[[bytes], Awaitable[None]] | None = None
        """A wait that precedes each commit; see `Committer`. Set it before `run`."""
        self.on_removed: Callable[[], None] = lambda: None
        """A callback for closing the files of a disk that was removed."""
        self.on_stuck: Callable[[Sequence[str]], None] = lambda _names: None
        """A callback for the disks that keep `run` from returning, once all others are closed."""
        self.just_read = SegmentQueue()
        """The segments that clients have read since tiering last saved the times of reads."""
        self.client_calls = 0
        """A number that rises with the reads and writes of clients."""
        self.suspect: Callable[[bytes, int], object] = lambda *_: None
        """A callback for fragments that failed verification on a read."""
        self.make_room: Callable[[bytes], Awaitable[object]] | None = None
        """A callback that drops a segment's `duplicates`, which may bar a repair's only device."""
        self.may_replace: Callable[[Committer, bytes, int, str], Awaitable[None]] = _refuse
        """A callback that raises Refused unless another node may overwrite a local fragment.

        See `replacing`.
        """

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open the disks, serve until cancelled, then close them.

        A missing or foreign disk is reported and polled while the others serve. Raises Refused if
        no disk belongs to this node, and Unavailable if none can be opened.
        """
        async with trio.open_nursery() as nursery:
            try:
                await self._open_disks(nursery)
                self._opener.require_one()
                task_status.started()
                await keep_running(self._poll_disks, nursery)
            finally:
                committers, self._committers = self._committers, []
                for committer in committers:
                    committer.stop()
                hung = [committer.disk for committer in committers if committer.is_hung]
                with trio.CancelScope(shield=True):
                    if stuck := await self._opener.close(hung, nursery):
                        self.on_stuck(stuck)

    def committers(self) -> list[Committer]:
        """Return the group commit queues of the disks that answer.

        Raises Unavailable if there are none.
        """
        if not self._committers:
            raise Unavailable("the disks are not open")
        if answering := [c for c in self._committers if not c.is_hung]:
            return answering
        raise Unavailable("no disk of this node answers")

    def disks_for(self, segment: bytes) -> list[Committer]:
        """Return the usable disks of a segment's storage class, or all if those are too few."""
        usable = [c for c in self.committers() if c.disk.is_sound]
        cluster_map = self._cluster_map()
        if cluster_map is None or not (wanted := classes.of_segment(cluster_map, segment).disks):
            return usable
        node = cluster_map.node(self._node_id)
        own = [
            c
            for c in usable
            if classes.disk_class_of(node, c.disk.disk_id, c.disk.detected_class) == wanted
        ]
        needed = len(self._stack(segment).positions) or 1
        return own if len(devices_of(own)) >= needed else usable

    def stat(self) -> StoreStat:
        """Return the node's statistics, from memory."""
        stat = stat_of(self._committers, self._opener.failures)
        self._single_copies.report(stat.disks)
        return msgspec.structs.replace(
            stat,
            disks=self._removed + stat.disks,
            is_balancing=self._balancing_until is not None,
            disk_groups=tuple(sorted({tuple(sorted(g)) for g in self.sharing.groups.values()})),
        )

    def histories(self) -> list[list[DiskMark]]:
        """Return the marks of each open disk; see `Disk.marks`."""
        return [committer.disk.marks() for committer in self._committers]

    async def location(self, segment: bytes, index: int) -> tuple[str, int, int] | None:
        """Return the file, offset and length of a fragment's payload, or None if unavailable.

        If the fragment changes, `on_changed` is called after this has returned.
        """
        with suppress(CfsError):
            await locate(self.committers, segment, index)
            if (located := locate_now(self.committers, segment, index)) and not located.entry.stub:
                committer, _, entry = located
                if (path := committer.disk.log_path(entry.log_file)) is not None:
                    return path, entry.payload_at, entry.payload_length
        return None

    async def held(self, segment: bytes) -> list[Located]:
        """List a segment's fragments on the disks that accept changes. Raises Unavailable."""
        return await held(lambda: [c for c in self.committers() if c.disk.is_sound], segment)

    def note_read(self, segment: bytes) -> None:
        """Record that a client has read a local fragment, which keeps its segment on the disks."""
        self.just_read.add(segment)
        self.client_calls += 1

    async def put_stub(self, request: PutFragment, stub: bytes, stored: Sequence[Located]) -> None:
        """Store a stub from another node beside what is `held`; it is queued without yielding."""
        await self._put(None, request, stub, stored)

    def mark_draining(self, source: Committer | None) -> None:
        """Keep new fragments off one disk for `DRAINING_S`, or off none."""
        for committer in self._committers:
            committer.draining = committer is source
        self._removed = ()
        self._draining_until = trio.current_time() + DRAINING_S if source else math.inf

    def mark_balancing(self) -> None:
        """Report for `BALANCING_S` that moves between the disks are adding writable space."""
        self._balancing_until = trio.current_time() + BALANCING_S

    async def relocate(
        self, source: Committer, put: Put, stored: Sequence[Located], target: Committer | None
    ) -> None:
        """Store a fragment that leaves `source` on `target`, or else on any other disk.

        Raises NoSpace, Unavailable.
        """
        with self.claims.of(put.segment) as claimed:
            places = [p for p in (*_places(stored), *claimed) if p != (source, put.index)]
            others = (c for c in self.disks_for(put.segment) if c is not source)
            disks = [committer for committer in others if target in (None, committer)]
            committer = self._choose(put, places, disks, repair=False)
            claimed.append((committer, put.index))
            await self._submit(committer, put)

    async def remove_disk(self, disk_id: bytes) -> None:
        """Take an empty disk out of service without yielding, then close it permanently.

        Raises Unavailable if it is missing or hung.
        """
        if any(c.is_hung and c.disk.disk_id == disk_id for c in self._committers):
            raise Unavailable("the disk does not answer: check it, or cancel its drain")
        self._removed = tuple(disk for disk in self.stat().disks if disk.disk_id == disk_id)
        with trio.CancelScope(shield=True):
            await self._withdraw([c for c in self._committers if c.disk.disk_id == disk_id])
            await self._opener.remove(disk_id)
            self.on_removed()

    # --- handlers ------------------------------------------------------------------------------

    def _handlers(self) -> dict[str, Handler]:
        return {
            **handles(STORE_PUT, self._put),
            **handles(STORE_GET, self._get),
            **handles(STORE_DELETE, self._delete),
            **handles(STORE_LIST, self._list),
            **handles(STORE_STAT, lambda _context, _request, _payload: self.stat()),
        }

    def _put(
        self,
        context: Context | None,
        request: PutFragment,
        payload: _Fragment,
        stub_beside: Sequence[Located] | None = None,
    ) -> Coroutine[Any, Any, Empty]:
        if (
            len(request.segment) != SEGMENT_ID_BYTES
            or not 0 <= request.index < request.data + request.parity <= 255
            or request.data < 1
            or min(request.parity, request.raw_bytes, request.sealed_bytes) < 0
            or max(request.raw_bytes, request.sealed_bytes) >= 1 << 32
            or not 0 < len(payload) <= PAYLOAD_BYTES_MAX
            or not 0 < request.segment_length < 1 << 32
        ):
            raise Malformed("the fragment has invalid parameters")
        if not reaches(context, request.segment):
            raise Refused(f"segment {request.segment.hex()} is outside this member's volume")
        if context is not None and context.peer.scope.tenant:
            self._check_placement(SegmentId(request.segment), request.epoch)
            check_tenant_put(self._require_map(), request, len(payload))
            return self._put_in_volume(context, request, payload)
        if (
            context
            and is_client(context)
            and volume_of_segment(request.segment)
            and not request.repair
        ):
            return self._put_in_volume(context, request, payload)
        return self._queue(context, request, payload, stub_beside)

    async def _put_in_volume(
        self, context: Context, request: PutFragment, payload: _Fragment
    ) -> Empty:
        """Store a client's fragment within the limits of its volume."""
        if context.peer.scope.tenant:
            await self._writers.check(context, request.segment)
        span = aligned(record_length(len(payload)))
        async with self.space.reserved(volume_of_segment(request.segment), span):
            return await self._queue(context, request, payload)

    async def _queue(
        self,
        context: Context | None,
        request: PutFragment,
        payload: _Fragment,
        stub_beside: Sequence[Located] | None = None,
    ) -> Empty:
        segment = SegmentId(request.segment)
        requester = "" if context is None or not request.replace else context.peer.name
        if requester and context is not None and context.peer.role != Role.STORAGE:
            raise Refused("only a storage node may replace a fragment")
        if not request.repair or request.epoch:
            self._check_placement(segment, request.epoch)
        if request.epoch and not is_single(
            self._cluster_map(), request, disks := self.disks_for(segment)
        ):
            self._stack(segment).require_devices(request.data, request.data + request.parity, disks)
        image = None
        if isinstance(payload, RecordImage):
            image, payload = payload, payload.payload
        put = Put(
            segment=segment,
            index=request.index,
            data=request.data,
            parity=request.parity,
            segment_length=request.segment_length,
            raw_bytes=request.raw_bytes,
            sealed_bytes=request.sealed_bytes,
            repair=request.repair,
            payload=payload if isinstance(payload, bytes) else memoryview(payload),
            image=image,
            replace=request.replace,
            stub=stub_beside is not None,
        )
        with self.claims.of(segment) as claimed:
            stored = await self.held(segment) if stub_beside is None else stub_beside
            if self.make_room and request.repair and not put.stub and _has_duplicates(stored):
                await self.make_room(segment)
                stored = await self.held(segment)
            places = [*_places(stored), *claimed]
            disks = self.disks_for(segment)
            if is_alone := is_single(self._cluster_map(), request, disks):
                put.index = next((index for at, index in places if at in disks), put.index)
            committer = self._choose(put, places, disks, repair=request.repair)
            self._check_queue(committer, len(payload))
            claimed.append((committer, put.index))
            await self._stored(committer, put, request.epoch, requester)
        if is_alone:
            await self._single_copies.note(committer)
        return Empty()

    def _check_queue(self, committer: Committer, size: int) -> None:
        is_slow = bool(committer.latency.slow_ms)  # slow disks must not use up the others' queue
        queued = (c.queued_bytes for c in self._committers if bool(c.latency.slow_ms) == is_slow)
        has_share = committer.queued_bytes + size > DISK_QUEUE_BYTES
        if has_share and sum(queued) + size > QUEUE_BYTES_MAX:
            raise Unavailable("too many puts are queued for the disks: try again")

    def _get(self, context: Context | None, request: GetFragment, _payload: Buffer) -> Any:
        _check_segment(request.segment)
        if request.index > 255:
            raise Malformed(f"a segment has no fragment {request.index}")
        if not reaches(context, request.segment):
            self.committers()
            raise self._missing(request)
        if located := locate_now(self.committers, request.segment, request.index):
            return self._get_at(context, request, located)
        return self._locate_and_get(context, request)

    async def _locate_and_get(self, context: Context | None, request: GetFragment) -> Any:
        reply = self._get_at(context, request, await self._locate(request))
        return reply if isinstance(reply, tuple) else await reply

    def _get_at(self, context: Context | None, request: GetFragment, located: Located) -> Any:
        committer, index, entry = located
        entry.require_local()
        if request.sound and not committer.disk.vouches_for(entry):
            raise NotFound(f"fragment {request.segment.hex()}.{index} needs a repair")
        if is_client(context) and not request.background:
            self.note_read(request.segment)
        offset, length = request.offset, request.length
        if offset < 0 or length < 0 or offset + length > entry.payload_length:
            raise Malformed(f"a fragment of {entry.payload_length} bytes has no such range")
        length = length or entry.payload_length - offset
        if length <= INLINE_BYTES_MAX:
            data = committer.disk.read_now(entry, offset, length)
            if data is not None:
                return self._info(request.segment, index, entry), data
        if request.background and not is_client(context):
            return self._read_in_turn(located, request.segment, offset, length)
        return self._read(committer, request.segment, index, offset, length)

    async def _read_in_turn(
        self, located: Located, segment: bytes, offset: int, length: int
    ) -> tuple[FragmentInfo, Buffer]:
        async with located.committer.elevator.turn(located.entry):
            return await self._read(located.committer, segment, located.number, offset, length)

    async def _read(
        self, at: Committer, segment: bytes, index: int, offset: int, length: int
    ) -> tuple[FragmentInfo, Buffer]:
        try:
            entry, data = await at.read(at.disk.read, segment, index, offset, length)
        except Corrupt:
            self.suspect(segment, index)
            raise
        except NotFound:  # a drain may have moved it meanwhile
            at, _, _ = await self._locate(GetFragment(segment=segment, index=index))
            entry, data = await at.read(at.disk.read, segment, index, offset, length)
        return self._info(segment, index, entry), data

    async def _delete(self, _context: Context, request: DeleteSegments, _payload: Buffer) -> Empty:
        for segment in request.segments:
            _check_segment(segment)
        # Fragments left on a fenced disk are garbage, and are collected if it returns.
        usable = [c for c in self.committers() if not c.disk.fenced]
        for committer in self._committers:
            if committer.disk.fenced:
                committer.note_undeleted(request.segments)
        deletes = [Delete(segments=request.segments) for _ in usable]
        async with trio.open_nursery() as nursery:
            for committer, delete in zip(usable, deletes, strict=True):
                nursery.start_soon(_try_delete, committer, delete)
        for delete in deletes:
            if delete.error is not None:
                raise delete.error
        return Empty()

    async def _list(
        self, _context: Context, request: ListFragments, _payload: Buffer
    ) -> ListFragmentsReply:
        if request.after:
            _check_segment(request.after)
        limit = max(1, min(request.limit, LIST_LIMIT_MAX))
        recent = recent_ns(self._clock.time_ns(), request.age_min_s)
        rows: dict[tuple[bytes, int], FragmentEntry] = {}
        stops: list[tuple[bytes, int]] = []

        async def list_disk(count: int, committer: Committer) -> None:
            page = await committer.call(
                committer.disk.after, request.after, request.after_index, count, recent
            )
            rows.update({(segment, index): entry for segment, index, entry in page})
            if len(page) == count:
                stops.append(page[-1][:2])

        # Segments are spread over the disks, so twice its share of each is usually enough.
        share = min(limit, 2 * limit // len(self.committers()) + 4)
        await on_each(self.committers(), partial(list_disk, share))
        chosen = sorted(rows)[:limit]
        if stops and (len(chosen) < limit or chosen[-1] > min(stops)):
            await on_each(self.committers(), partial(list_disk, limit))
            chosen = sorted(rows)[:limit]
        # More may follow if a disk filled its page or the merged list was truncated.
        return ListFragmentsReply(
            fragments=tuple(self._info(s, i, rows[s, i]) for s, i in chosen),
            end=len(rows) < limit,
        )

    # --- private -------------------------------------------------------------------------------

    async def _poll_disks(self, nursery: trio.Nursery) -> None:
        while True:
            await until_next_poll(POLL_S)
            if trio.current_time() >= self._draining_until:
                self.mark_draining(None)
            if trio.current_time() >= (self._balancing_until or math.inf):
                self._balancing_until = None
            with suppress(CfsError, OSError):  # the configuration is being edited
                self._opener.extend(await self._threads.run(self._added_disks))
            await self._abandon_replaced(nursery)
            self._assign_devices()
            if self._opener.has_pending:
                await self._open_disks(nursery)
            await self._begin_openings(self._committers)  # after an upgrade

    async def _abandon_replaced(self, nursery: trio.Nursery) -> None:
        """Take the disks out of service that `cfs node replace-disk` has given up."""
        disks = []
        with suppress(CfsError, OSError):  # the disks serve without the list
            disks = await self._opener.given_up()
        if disks:
            committers = [c for c in self._committers if c.disk in disks]
            await self._withdraw(committers)
            for committer in committers:
                await committer.await_end()
            await self._opener.abandon(disks, nursery)
            self.on_removed()

    async def _withdraw(self, committers: Sequence[Committer]) -> None:
        """Stop using some disks without yielding, then wait for the lookups in flight."""
        for committer in committers:
            committer.stop()
        self._committers = [c for c in self._committers if c not in committers]
        await trio.sleep(READERS_S)

    def _assign_devices(self) -> None:
        working = (c.disk for c in self._committers if c.disk.is_sound and not c.is_hung)
        self._opener.assign_devices(set(working))

    async def _begin_openings(self, committers: Sequence[Committer]) -> None:
        cluster_map = self._cluster_map()
        if cluster_map is None or cluster_map.level < levels.INCARNATIONS:
            return
        for committer in committers:
            if (disk := committer.disk).usable and not disk.history.has_begun:
                with suppress(Unavailable):  # it hangs
                    await committer.call(disk.begin_opening, self._entropy.random_bytes(ID_BYTES))

    def _note_change(self, segment: bytes) -> None:
        self.on_changed(segment)
        self.on_written()

    async def _open_disks(self, nursery: trio.Nursery) -> None:
        """Open all available disks and start their committers."""
        disks = await self._opener.open(nursery)
        opened = [
            Committer(disk, self._disk_threads(), self._note_change, self.until_recorded)
            for disk in disks
        ]
        await self._begin_openings(opened)
        self._committers = sorted([*self._committers, *opened], key=lambda c: c.disk.disk_id)
        self._assign_devices()
        for committer in opened:
            self._opener.keep_open(committer.disk, until=committer.ended)
            nursery.start_soon(committer.serve)

    def _has_served(self) -> bool:
        """Return whether this storage node has finished joining, according to its cluster map.

        Such a node has been in service before.
        """
        cluster_map = self._cluster_map()
        node = None if cluster_map is None else cluster_map.node(self._node_id)
        return node is not None and node.state != NodeState.JOINING

    async def _stored(self, committer: Committer, put: Put, epoch: int, requester: str) -> None:
        """Store a fragment; `requester` names the node that asks to overwrite the existing one."""
        if requester:
            await self.may_replace(committer, put.segment, put.index, requester)
        if not put.repair or epoch:  # check again: a move may have fenced the group
            self._check_placement(put.segment, epoch)
        self.client_calls += not put.repair
        await self._submit(committer, put)

    async def _submit(self, committer: Committer, put: Put) -> None:
        """Store a fragment. In a stack its claim outlasts a cancellation, as the write does."""
        with trio.CancelScope(shield=len(self._stack(put.segment).positions) > 1):
            await committer.submit(put)
            working = (c for c in self._committers if c.disk.is_sound and not c.is_hung)
            beside = (c.disk.disk_id for c in working if device_of(c) == device_of(committer))
            self.sharing.note_write(committer.disk.disk_id, beside)

    def _stack(self, segment: bytes) -> Stack:
        return Stack(self._cluster_map(), self._node_id, segment)

    def _check_placement(self, segment: SegmentId, epoch: int) -> None:
        """Reject a fragment write that is misdirected or placed by an outdated cluster map.

        Raises StaleEpoch unless this node and the writer agree on the placement group.
        """
        cluster_map = self._require_map()
        placement = cluster_map.placement
        number = class_of_segment(segment)
        is_removed_or_new = number != classes.by_number(cluster_map, number).number and (
            number <= cluster_map.last_class or epoch > cluster_map.epoch
        )
        if placement and not (is_removed_or_new and cluster_map.level >= levels.CLASSES):
            group = classes.group_of_segment(cluster_map, segment)
            since = cluster_map.list_epochs[group] if cluster_map.list_epochs else 0
            if self._node_id in placement[group] and (epoch >= since or epoch == 0):
                return
        raise StaleEpoch(
            f"node {self._node_id} is not a member of the segment's placement group, or was not "
            f"at epoch {epoch}",
            epoch=cluster_map.epoch,
        )

    def _require_map(self) -> ClusterMap:
        cluster_map = self._cluster_map()
        if cluster_map is None:
            raise Unavailable("this node has no cluster map yet")
        return cluster_map

    def _choose(
        self, put: Put, places: Sequence[Place], disks: Sequence[Committer], *, repair: bool
    ) -> Committer:
        """Choose the disk that has the fragment, else one of `disks` with room. Raises NoSpace.

        `places` are the segment's fragments that this node has or is storing.
        """
        segment, span = put.segment, aligned(record_length(len(put.payload)))
        for committer, index in places:
            if index == put.index and committer.disk.is_sound and not committer.is_hung:
                return committer
        stack = self._stack(segment)
        barred = stack.barred(put.index, put.data, places) if places else set()
        first = binding(disks, len(stack.positions), span)
        beside = devices_of(committer for committer, _ in places)
        best: Committer | None = None
        best_score = True, True, True, math.inf
        for committer in disks:
            disk, device = committer.disk, device_of(committer)
            if device in barred:
                continue
            free = disk.space()[1] - committer.queued_bytes - span
            if repair:
                free += disk.reserve_bytes // 2
            if free < 0 or committer.draining:
                continue
            digest = blake2b(segment + disk.disk_id, digest_size=8).digest()
            chance = (int.from_bytes(digest, "big") + 1) / (1 << 64)
            is_slow = bool(committer.latency.slow_ms)
            score = device in beside, is_slow, device not in first, -math.log(chance) / (free + 1)
            if best is None or score < best_score:
                best, best_score = committer, score
        if best is None:
            raise refusal(barred, disks) if barred else self._no_disk_error()
        return best

    def _no_disk_error(self) -> CfsError:
        if not any(c.disk.is_sound for c in self._committers):
            return Unavailable("every disk of this node failed")
        if any(c.is_hung for c in self._committers):
            return Unavailable("a disk of this node does not answer, and the others are full")
        return NoSpace("no disk of this node has free space above its reserve")

    async def _locate(self, request: GetFragment) -> Located:
        if located := await locate(self.committers, request.segment, request.index):
            return located
        raise self._missing(request)

    def _missing(self, request: GetFragment) -> NotFound:
        return NotFound(
            f"fragment {request.segment.hex()}.{request.index} is not on node {self._node_id}"
        )

    def _info(self, segment: bytes, index: int, entry: FragmentEntry) -> FragmentInfo:
        return FragmentInfo(
            segment=segment,
            index=index,
            data=entry.data,
            parity=entry.parity,
            segment_length=entry.segment_length,
            length=entry.payload_length,
            age_s=max(0, self._clock.time_ns() - entry.written_ns) // _NS,
            tiered=bool(entry.stub),
        )


def is_client(context: Context | None) -> bool:
    """Return whether a request is on behalf of a user, unlike those of repair or replication."""
    return context is not None and context.peer.role in _CLIENTS


def _places(stored: Sequence[Located]) -> list[Place]:
    return [(committer, index) for committer, index, _ in stored]


def _has_duplicates(stored: Sequence[Located]) -> bool:
    return len({located.number for located in stored}) < len(stored)


async def _refuse(_committer: Committer, segment: bytes, index: int, _by: str) -> None:
    raise Refused(f"fragment {segment.hex()}.{index}: this node cannot authorise replacing it")


async def _is_no_writer(_writer: Writer) -> bool:
    return False


async def _try_delete(committer: Committer, delete: Delete) -> None:
    try:
        await committer.submit(delete)
    except CfsError as error:
        delete.error = error


def _check_segment(segment: bytes) -> None:
    if len(segment) != SEGMENT_ID_BYTES:
        raise Malformed(f"a segment id has {SEGMENT_ID_BYTES} bytes")
