"""Tests that the state of Raft replicas is compared periodically, even if leaders change."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import ShardPlacement
from cfs.core.api.scrub import Finding
from cfs.core.errors import Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, findings
from cfs.fs.root.storage.checks.comparer import DAY_S, Comparer
from cfs.fs.root.storage.checks.replicas import Comparison
from cfs.net.workers import Worker

GROUPS = tuple(ShardPlacement(group=n, voters=(1, 2, 3)) for n in range(9))
NODES = tuple(SimpleNamespace(node_id=n, name=f"m{n}") for n in (1, 2, 3))


class World:
    """A fake clock and cluster for testing the periodic comparison of metadata replicas.

    The replicas agree unless the test queues a verdict.
    """

    def __init__(self) -> None:
        self.compared: list[tuple[int, bool]] = []
        self.noted: list[Any] = []
        self.verdicts: list[Comparison | Exception] = []
        self.start_s = 1_700_000_000.0
        self.state = MemoryStore()

    def time_ns(self) -> int:
        return int((self.start_s + trio.current_time()) * 1e9)

    async def compare(self, group: Any, *, recount: bool, log: bool, repair: bool) -> Comparison:
        assert repair
        assert recount or not log
        self.compared.append((group.group, recount))
        answer = self.verdicts.pop() if self.verdicts else Comparison()
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def propose(self, command: Any) -> None:
        self.noted.append(command)
        findings.note(self.state, command)

    def leader(self, worker: Worker) -> Comparer:
        anything: Any = self
        view: Any = SimpleNamespace(map=SimpleNamespace(groups=GROUPS, nodes=NODES))
        return Comparer(
            replica=anything, view=view, replicas=anything, clock=anything, worker=worker, days=14
        )


async def lead(comparer: Comparer, seconds: float) -> None:
    with trio.move_on_after(seconds):
        await comparer.run()


def test_every_group_is_read_in_half_the_time_however_often_the_leader_changes() -> None:
    world = World()

    async def main() -> None:
        worker = Worker("replicas")
        for _ in range(14):
            await lead(world.leader(worker), DAY_S / 2)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert {group for group, recount in world.compared if recount} == set(range(9))
    hourly = sum(1 for group, _ in world.compared if group == 0)
    assert 7 * 24 - 14 <= hourly <= 7 * 24 + 14


def test_findings_are_recorded_and_errors_do_not_stop_the_worker() -> None:
    world = World()
    finding = Finding(kind="replica", key="replica m2 group 0", where="m2", detail="differs")
    world.verdicts = [Comparison(findings=[finding]), Unavailable("no replica responds")]
    worker = Worker("replicas")
    trio.run(lead, world.leader(worker), 4000.0, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [c.findings for c in world.noted] == [(finding,)]
    assert not worker.last_error


@pytest.mark.parametrize(("kind", "key"), [("replica", "replica m2 group 0"), ("log", "log m2")])
@pytest.mark.parametrize("outcome", ["intact", "damaged", "silent"])
def test_a_finding_ends_when_its_replica_was_read_and_is_intact(
    kind: str, key: str, outcome: str
) -> None:
    world = World()
    finding = Finding(kind=kind, key=key, where="m2", detail="damaged")
    findings.note(world.state, commands.NoteFindings(findings=(finding,), now_ms=1))
    found = [finding] * (outcome == "damaged")
    world.verdicts = [Comparison(findings=found, is_complete=outcome != "silent")]
    trio.run(world.leader(Worker("replicas")).poll, clock=trio.testing.MockClock())
    assert world.compared[0] == (0, True)
    (record,) = findings.read_findings(world.state)
    assert record.state == ("repaired" if outcome == "intact" else "open")
