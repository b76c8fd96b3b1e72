"""Rebuilds a Raft replica from its peers: its state is discarded and its vote is not trusted.

A voter that starts empty may have acknowledged entries and cast votes that it no longer knows. That
is exactly a *doubtful* replica (`core.raft.election`): it continues in a term after any that it can
have voted in, and its vote alone elects no leader until it has caught up. So a rebuild needs no
membership change, and the data is never less safe than with this replica gone.

A marker file in the node's directory makes this crash-safe: the groups listed there also start
empty after a restart.
"""

from __future__ import annotations

from typing import Protocol

import trio

from cfs.core.api.journal import JournalRecord
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.raft.message import Config, HardState, SnapshotMeta
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.log.wal import Replayed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.replicas.group import Group
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.state.group_record import meta_key
from cfs.fs.meta.state.snapshot import wipe
from cfs.fs.meta.state.state import State
from cfs.net.log import LOG

EMPTY = SnapshotMeta(index=0, term=0, config=Config())


class RebuildMarker(Protocol):
    """The interface that persists which of a node's Raft replicas are being rebuilt.

    `NodeDirectory` implements it.
    """

    def rebuilding(self) -> dict[int, int]:
        """Return the Raft groups being rebuilt, with their terms."""
        ...

    def write_rebuilding(self, terms: dict[int, int]) -> None:
        """Durably store the Raft groups being rebuilt, with their terms."""
        ...


def begin_empty(log: Wal, state: State, terms: dict[int, int]) -> None:
    """Empty these Raft replicas and mark them as having lost their logs.

    Call this before a `Host` is created. Blocks.
    """
    for group, term in terms.items():
        replayed = log.replayed.get(group, Replayed())
        hard = HardState(term=max(term, replayed.state.term), vote=0, commit=0)
        log.write(_records(group, hard))
        log.replayed[group] = _empty(hard, replayed.journals)
        if state.groups.pop(group, None) is not None:
            state.store.write([(meta_key(group), None)], sync=True)
        LOG.warning("replica_begins_empty", group=group, term=hard.term)


async def rebuild(host: Host, number: int, marker: RebuildMarker) -> None:
    """Durably discard a Raft replica's state, so that its leader sends a fresh copy.

    Raises NotFound, Refused if there are no peers, or Unavailable if it leads and no peer takes
    over.
    """
    group = host.groups.get(number)
    if group is None:
        raise NotFound(f"group {number} has no replica on node {host.node}")
    others = [v for v in group.config.voters if v != host.node]
    if not others and group.config.voters:
        raise Refused(f"group {number} has no other replica: this one cannot be rebuilt from it")
    if group.is_leader:
        await _hand_over(group, others)
    async with host.flush_lock:
        if host.groups.get(number) is not group or group.is_leader:
            raise Unavailable(f"group {number} changed meanwhile: try again")
        with trio.CancelScope(shield=True):
            await _replace(host, group, marker)


async def _hand_over(group: Group, others: list[int]) -> None:
    for peer in others:
        try:
            await group.transfer(peer)
        except Unavailable:
            continue
        return
    raise Unavailable(
        f"group {group.group}: no peer took over leadership, so this replica must stay"
    )


async def _replace(host: Host, group: Group, marker: RebuildMarker) -> None:
    number, hard = group.group, HardState(term=group.term, vote=0, commit=0)
    terms = await host.threads.run(marker.rebuilding)
    await host.threads.run(marker.write_rebuilding, {**terms, number: hard.term})
    group.paused = group.removed = True
    group.ready = False
    group.fail_all("this replica is being rebuilt from its peers")
    for record in _records(number, hard):
        await host.writer.write_through(record)
    slot = host.state.groups.pop(number).slot
    host.state.reserved.add(slot)
    store = host.state.store
    await host.threads.run(lambda: store.write([(meta_key(number), None)], sync=True))
    await restarting(host.state.create, number, Config())
    host.begin(number, _empty(hard, group.journals.by_serial()))
    await host.threads.run(marker.write_rebuilding, terms)
    await host.threads.run(wipe, store, slot)
    host.state.reserved.discard(slot)
    LOG.warning("replica_begins_empty", group=number, term=hard.term)


def _empty(hard: HardState, journals: dict[int, JournalRecord]) -> Replayed:
    """Return the replay result of a Raft log that was emptied for a rebuild."""
    return Replayed(state=hard, snapshot=EMPTY, doubtful=True, journals=journals)


def _records(group: int, hard: HardState) -> list[Record]:
    return [
        Record(Kind.RESET, group, EMPTY),
        Record(Kind.STATE, group, hard),
        Record(Kind.DOUBT, group, True),
    ]
