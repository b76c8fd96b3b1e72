"""Tests when Raft followers reuse the leader's result and when they execute a log entry."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from cfs.core.errors import Malformed
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.fs.meta.replicas.applier import (
    COMMAND_BYTES_MAX,
    EXPECTED_MAX,
    OWN_EVERY,
    Outcome,
    decode_outcome,
)
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.replicas.peers import OUTCOMES_MAX, Outbox
from tests.unit.fs.meta.host_cluster import Counter, running
from tests.unit.fs.meta.test_host import same_digests

ENTRIES = 8 * OWN_EVERY


class Counted(Counter):
    """A state machine that records which Raft log entries it executed."""

    def __init__(self, group: Group) -> None:
        self.ran: list[int] = []
        group.applier._commands = self

    def apply(self, kv: Any, index: int, command: bytes) -> Any:
        self.ran.append(index)
        return super().apply(kv, index, command)


def test_followers_execute_only_a_few_entries(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(tmp_path) as (cluster, _):
            leader = await cluster.leader()
            machines = {group: Counted(group) for group in cluster.live()}
            for number in range(ENTRIES):
                await leader.propose(b"k%d=%d" % (number % 50, number))
            await leader.propose(b"-k7")
            await same_digests(cluster)
            assert len(machines.pop(leader).ran) == ENTRIES + 1
            for machine in machines.values():
                own = [index for index in machine.ran if not index % OWN_EVERY]
                assert len(own) in {ENTRIES // OWN_EVERY, ENTRIES // OWN_EVERY + 1}
                assert len(machine.ran) < ENTRIES // 4  # the first ones may lack an outcome

    trio.run(main)


def test_an_outcome_counts_for_its_entry_and_state_only(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(tmp_path, count=1) as (cluster, _):
            group = await cluster.leader()
            machine = Counted(group)
            state, applier = group.state, group.applier

            def commit(outcome: Outcome) -> bytes | None:
                applier.expect(outcome)
                entry = LogEntry(state.applied + 1, group.term, EntryKind.COMMAND, b"a=worked out")
                applier.apply([entry], ())
                return state.get(b"a")

            def outcome(**other: Any) -> Outcome:
                fields = {"term": group.term, "before": state.digest, **other}
                return Outcome(
                    1, state.applied + 1, fields["term"], fields["before"], {b"a": b"taken"}
                )

            assert commit(outcome()) == b"taken"
            assert commit(outcome(term=group.term + 1)) == b"worked out"
            assert commit(outcome(before=bytes(16))) == b"worked out"
            assert len(machine.ran) == 2
            assert commit(outcome()) == b"taken"
            for index in range(3 * EXPECTED_MAX):
                applier.expect(Outcome(1, index, 1, b"", {}))
            assert len(applier._expected) == EXPECTED_MAX

    trio.run(main)


def test_outcomes_go_with_the_next_batch() -> None:
    sent: list[tuple[int, list[bytes], list[bytes]]] = []

    class Sender:
        def send(self, node: int, messages: list[bytes], outcomes: Any = ()) -> None:
            sent.append((node, messages, list(outcomes)))

    outbox = Outbox()
    for number in range(OUTCOMES_MAX + 3):
        outbox.add_outcome((2, 3), b"%d" % number)
    outbox.flush(Sender())  # type: ignore[arg-type]
    assert not sent
    outbox._messages = {2: [b"m"]}
    outbox.flush(Sender())  # type: ignore[arg-type]
    outbox._messages = {2: [b"n"]}
    outbox.flush(Sender())  # type: ignore[arg-type]
    latest = [b"%d" % number for number in range(3, OUTCOMES_MAX + 3)]
    assert sent == [(2, [b"m"], latest), (2, [b"n"], [])]


def test_garbage_is_refused() -> None:
    with pytest.raises(Malformed):
        decode_outcome(b"\x00")


def test_large_commands_are_executed_by_every_replica(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(tmp_path) as (cluster, _):
            leader = await cluster.leader()
            await leader.propose(b"first=1")
            machines = [Counted(group) for group in cluster.live()]
            for number in range(4):
                await leader.propose(b"k%d=" % number + bytes(COMMAND_BYTES_MAX))
            await same_digests(cluster)
            assert [len(machine.ran) for machine in machines] == [4, 4, 4]

    trio.run(main)
