"""Sends, receives and installs Raft snapshots between hosts.

Out: flush, open an LMDB read view, send pieces one after another, then the entries committed
meanwhile (`catch_up`), and tell the machine how it ended. At most one stream per group and peer,
`OUTGOING_MAX` per node. In: pieces of one stream in order, one stream per group, the newest; any
other piece is refused and the sender starts over. The last piece is answered once the group shows
the snapshot, durably. The replaced state is wiped in the background: that takes longer than a
sender waits.

Installing pauses the group, so nothing is stepped between `accepts_snapshot` and
`SnapshotRestored`. The order on disk is LMDB first, then the log's restart: a crash between them
leaves a state ahead of its log, which the host recognises when it opens.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.api.methods import SnapshotChunk
from cfs.core.errors import CfsError, Malformed, NoSpace, Unavailable
from cfs.core.raft import message as raft
from cfs.fs.kv.prefetch import rehearse
from cfs.fs.meta.state.group_record import encode_group, meta_key
from cfs.fs.meta.state.snapshot import Incoming, Outgoing, wipe
from cfs.fs.meta.state.state import GroupState
from cfs.net.tasks import try_start

if TYPE_CHECKING:
    from cfs.fs.meta.replicas.group import Group
    from cfs.fs.meta.replicas.host import Host

OUTGOING_MAX = 2
"""The maximum number of Raft snapshots that a node sends at the same time.

Each holds an LMDB view and one piece in memory.
"""


class _Stream:
    """The progress of receiving one Raft snapshot."""

    def __init__(self, incoming: Incoming, key: tuple[int, int, int]) -> None:
        self.incoming = incoming
        self.key = key
        self.next_sequence = 0
        self.busy = False


class Transfers:
    """A metadata node's incoming and outgoing Raft snapshot transfers."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._sending: set[tuple[int, int]] = set()
        self._streams: dict[int, _Stream] = {}
        self._limit: trio.CapacityLimiter | None = None

    async def send(self, group: Group, peer: int) -> None:
        """Bring a lagging peer up to the leader's in-memory log, and report the result to Raft."""
        key = (group.group, peer)
        if key in self._sending:
            return
        if self._limit is None:
            self._limit = trio.CapacityLimiter(OUTGOING_MAX)
        self._sending.add(key)
        catch_up = self._host.catch_up
        ok = False
        try:
            if needs_snapshot := not catch_up.covers(group, peer):
                catch_up.release(group, peer)
                try:
                    async with self._limit:
                        await self._stream(group, peer)
                except CfsError:
                    if not catch_up.covers(group, peer):  # else only the last answer is missing
                        raise
            await catch_up.send(group, peer, throttle=needs_snapshot)
            ok = True
        except CfsError:
            catch_up.release(group, peer)  # the machine asks again
        finally:
            self._sending.discard(key)
            if not group.removed and not self._host.stopped:
                group.enqueue(raft.SnapshotSent(peer=peer, ok=ok))

    async def receive(self, group: Group, chunk: SnapshotChunk, payload: Any) -> None:
        """Receive one piece of a Raft snapshot.

        Raises Unavailable if it does not continue a stream.
        """
        await rehearse(self._host.state.free_slot)
        stream = self._streams.get(group.group)
        key = (chunk.term, chunk.index, chunk.sender)
        if chunk.sequence == 0:
            if stream is not None and not stream.busy:
                self._forget(group.group, stream)
                self._release_later(stream.incoming.slot)
            elif stream is not None:
                raise Unavailable(f"group {group.group}: another snapshot is being received")
            stream = await self._begin(group, chunk, key)
            if stream is None:
                return
        if stream is None or stream.key != key or stream.next_sequence != chunk.sequence:
            raise Unavailable(f"group {group.group}: no such snapshot stream, start over")
        if stream.busy:
            raise Unavailable(f"group {group.group}: a piece is still being stored, start over")
        stream.busy = True
        try:
            await self._host.threads.run(stream.incoming.take, payload)
            stream.next_sequence += 1
            if chunk.last:
                await self._install(group, chunk, stream.incoming)
        except BaseException:
            self._forget(group.group, stream)
            with trio.CancelScope(shield=True):
                await self._release(stream.incoming.slot)
            raise
        finally:
            stream.busy = False
        if chunk.last:
            self._forget(group.group, stream)

    def close(self) -> None:
        """Abort incoming Raft snapshots; their partial data is wiped at the next start."""
        self._streams.clear()

    # --- private

    async def _stream(self, group: Group, peer: int) -> None:
        host = self._host
        async with host.flush_lock:  # nothing is flushed, hence compacted, beyond the view
            await host.flush_locked()
            if group.removed or not group.is_leader:
                raise Unavailable(f"group {group.group}: no longer the leader")
            out = await host.threads.run(
                lambda: Outgoing(host.state.store, group.group, for_replica=True)
            )
            host.catch_up.retain(group, peer, out.meta.index)
        try:
            sequence = 0
            piece = await host.threads.run(out.next_piece)
            while True:
                following = await host.threads.run(out.next_piece) if piece else b""
                if group.removed or not group.is_leader:
                    raise Unavailable(f"group {group.group}: no longer the leader")
                chunk = SnapshotChunk(
                    group=group.group,
                    term=group.term,
                    index=out.meta.index,
                    sequence=sequence,
                    last=not following,
                    sender=host.node,
                    header=out.header if sequence == 0 else b"",
                )
                await host.sender.send_snapshot(peer, chunk, piece)
                if not following:
                    return
                piece = following
                sequence += 1
        finally:
            out.close()

    async def _begin(
        self, group: Group, chunk: SnapshotChunk, key: tuple[int, int, int]
    ) -> _Stream | None:
        """Start receiving a Raft snapshot; return None if this replica does not need it."""
        state = self._host.state
        if chunk.term < group.term:
            raise Unavailable(f"group {group.group}: term {chunk.term} is over")
        slot = state.free_slot()
        incoming = Incoming(state.store, slot, chunk.header)
        if incoming.meta.index != chunk.index:
            raise Malformed("snapshot header and piece name different indexes")
        if not group.machine.accepts_snapshot(incoming.meta):
            if chunk.last:
                return None
            raise Unavailable(f"group {group.group}: this snapshot brings nothing new")
        state.reserved.add(slot)
        stream = self._streams[group.group] = _Stream(incoming, key)
        return stream

    async def _install(self, group: Group, chunk: SnapshotChunk, incoming: Incoming) -> None:
        host = self._host
        record = incoming.record()
        await rehearse(GroupState, host.state, group.group, record)  # it reads what `replace` does
        async with host.flush_lock:
            if group.removed or chunk.term < group.term:
                raise Unavailable(f"group {group.group}: term {chunk.term} is over")
            group.paused = True
            restored: raft.Event | None = None
            try:
                if not group.machine.accepts_snapshot(incoming.meta):
                    raise Unavailable(f"group {group.group}: this snapshot brings nothing new")
                with trio.CancelScope(shield=True):
                    await host.flush_locked()
                    change = [(meta_key(group.group), encode_group(record))]
                    await host.threads.run(lambda: host.state.store.write(change, sync=True))
                old_slot = group.state.slot
                group.state.replace(record)
                host.state.reserved.add(old_slot)
                host.state.reserved.discard(record.slot)
                host.reset_log(group, incoming.meta)
                restored = raft.SnapshotRestored(
                    meta=incoming.meta, sender=chunk.sender, term=chunk.term
                )
            finally:
                group.resume(restored)
        self._release_later(old_slot)

    def _forget(self, group: int, stream: _Stream) -> None:
        if self._streams.get(group) is stream:
            del self._streams[group]

    def _release_later(self, slot: int) -> None:
        async def release() -> None:
            try:
                with suppress(NoSpace):  # the slot stays reserved, and the next start wipes it
                    await self._release(slot)
            except (CfsError, OSError) as error:
                self._host.fail(error)

        try_start(self._host.nursery, release)

    async def _release(self, slot: int) -> None:
        """Wipe an LMDB key range (slot) that no replica uses, and make it available again."""
        state = self._host.state
        if any(group.slot == slot for group in state.groups.values()):
            return
        await self._host.threads.run(wipe, state.store, slot)
        state.reserved.discard(slot)
