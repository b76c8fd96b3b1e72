"""Garbage collection frees exactly the unreferenced segments, and resumes after any failure."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import meta as meta_api
from cfs.core.api import store
from cfs.core.api.cluster import NodeState
from cfs.core.api.garbage import FindOrphans, Orphans, contains
from cfs.core.api.methods import Internal, InternalReply
from cfs.core.api.scrub import DigestReply, ForgetEntries
from cfs.core.errors import CfsError, Corrupt, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import keys, queries, results
from cfs.core.root import commands, rounds
from cfs.core.root.records import Phase
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.checks.replicas import Replicas
from cfs.fs.root.storage.segments.collector import (
    GRACE_S,
    HURRY_S,
    PERIOD_S,
    SWEEP_EVERY,
    Collector,
)
from cfs.fs.root.storage.segments.orphan_search import OrphanSearch
from cfs.net.workers import Worker
from tests.unit.fs.root.test_service import Cluster


def segment(number: int) -> bytes:
    return number.to_bytes(16, "big")


class FakeShard:
    """A fake metadata shard that implements only what data garbage collection needs."""

    def __init__(self) -> None:
        self.live: set[bytes] = set()
        self.noted: set[bytes] = set()
        self.condemned: dict[bytes, int] = {}
        self.gone: set[bytes] = set()
        self.closed = 0
        self.down = False

    def apply(self, command: Any) -> Any:
        match command:
            case shard_commands.Condemn():
                if command.round <= self.closed:
                    return results.Condemned(live=(-1,) * len(command.segments))
                for s in command.segments:
                    self.condemned.setdefault(s, command.round)
                return results.Condemned(live=tuple(int(s in self.live) for s in command.segments))
            case shard_commands.Withdraw():
                self.condemned = {s: r for s, r in self.condemned.items() if r != command.round}
                self.closed = max(self.closed, command.round)
                return results.Done()
            case shard_commands.CountCondemned():
                count = sum(r == command.round for r in self.condemned.values())
                return results.CondemnedCount(count=count)
            case shard_commands.Collected():
                live = tuple(s for s in command.segments if s in self.live)
                self.gone |= set(command.segments) - set(live)
                self.noted -= self.gone
                self.condemned = {s: r for s, r in self.condemned.items() if s not in self.gone}
                return results.Gone(live=live)
        raise AssertionError(command)


class FakeShards:
    def __init__(self, count: int) -> None:
        self.shards = [FakeShard() for _ in range(count)]
        self.fail_command_after = -1
        self.before: Callable[[Any], None] = lambda _command: None

    async def call(self, group: int, method: str, request: Internal, *, timeout_s: float) -> Any:
        shard = self._shard(group)
        assert request.read
        kv = MemoryStore()
        for name in shard.noted:
            kv.put(keys.candidate(name), b"")
        for name in shard.live:
            kv.put(keys.reference(name, 1, 0), b"")
        return InternalReply(result=queries.answer(kv, request.command))

    async def command(self, group: int, command: Any, *, timeout_s: float) -> Any:
        await trio.lowlevel.checkpoint()
        self.before(command)
        if self.fail_command_after == 0:
            raise Unavailable("injected")
        self.fail_command_after -= 1
        return self._shard(group).apply(command)

    def _shard(self, group: int) -> FakeShard:
        shard = self.shards[group - 1]
        if shard.down:
            raise Unavailable("down")
        return shard


class Disks:
    """Fake storage nodes that track which fragments they hold, for garbage collection tests."""

    def __init__(self, cluster: Cluster, nodes: list[int]) -> None:
        self.held: dict[int, set[bytes]] = {n: set() for n in nodes}
        self.withheld: dict[int, set[bytes]] = {}
        self._cluster = cluster
        for node in nodes:
            self.up(node)

    def up(self, node: int) -> None:
        def delete(_c: Any, request: store.DeleteSegments, _p: Any) -> meta_api.Empty:
            self.held[node] -= set(request.segments)
            return meta_api.Empty()

        def listing(_c: Any, request: store.ListFragments, _p: Any) -> store.ListFragmentsReply:
            rows = [
                store.FragmentInfo(
                    segment=s, index=0, data=2, parity=1, segment_length=1, length=1, age_s=999
                )
                for s in sorted(self.held[node])
                if s > request.after
            ]
            return store.ListFragmentsReply(fragments=tuple(rows), end=True)

        def orphans(_c: Any, request: FindOrphans, _p: Any) -> Orphans:
            found = tuple(s for s in self.held[node] if not contains(request.referenced, s))
            return Orphans(segments=found, scanned=len(self.held[node]), resume=b"")

        def forget(_c: Any, request: ForgetEntries, _p: Any) -> meta_api.Empty:
            self.withheld.setdefault(node, set()).update(request.segments)
            return meta_api.Empty()

        self._cluster.calls.handlers[node] = {
            "store.delete": delete,
            "store.list": listing,
            "store.orphans": orphans,
            "store.forget": forget,
        }

    def fill(self, *segments: bytes) -> None:
        for held in self.held.values():
            held |= set(segments)

    def all(self) -> set[bytes]:
        return set().union(*self.held.values())


class Bench:
    def __init__(self, cluster: Cluster, nodes: list[int]) -> None:
        self.cluster = cluster
        self.shards = FakeShards(2)
        self.disks = Disks(cluster, nodes)
        self.worker = Worker("collector")
        self.nearly_full = False
        self.held = self.spares_orphans = False
        self.kept: set[bytes] = set()
        self.verified, self.verify_s, self.damage = 0, 0, ""
        self.collector = self.make()

    async def verify(self) -> None:
        self.verified += 1
        await trio.sleep(self.verify_s)
        if self.damage:
            raise Corrupt(self.damage)

    def make(self) -> Collector:
        """Create a fresh data garbage collector, as a newly elected cluster leader would."""
        c = self.cluster
        sweep = Sweep(view=c.view, shards=self.shards, calls=c.calls)
        self.orphans = OrphanSearch(
            view=c.view, shards=self.shards, calls=c.calls, worker=Worker("orphans")
        )
        return Collector(
            replica=c.replica,
            view=c.view,
            shards=self.shards,
            calls=c.calls,
            sweep=sweep,
            worker=self.worker,
            nearly_full=lambda: self.nearly_full,
            held=lambda: self.held,
            kept=lambda: self.kept,
            orphans=self.orphans,
            verify=self.verify,
            spares_orphans=lambda: self.spares_orphans,
        )

    def rounds(self) -> list[Any]:
        return rounds.read_rounds(self.cluster.replica.state)


def run(
    tmp_path: Path, scenario: Callable[[Bench], Awaitable[None]], level: int = levels.newest()
) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path / "m1", level=level)
        await cluster.make()
        nodes = [await cluster.add_storage(f"s{n}") for n in (1, 2, 3)]
        for number, node in enumerate(nodes, 1):
            await cluster.beat(node, f"s{number}")
        await cluster.settle()
        await scenario(Bench(cluster, nodes))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("resumed", [False, True])
def test_segments_that_a_metadata_backup_needs_stay(tmp_path: Path, *, resumed: bool) -> None:
    async def scenario(b: Bench) -> None:
        one, two = segment(1), segment(2)
        b.disks.fill(one, two)
        b.shards.shards[0].noted, b.kept = {one, two}, {one}
        if resumed:
            await b.cluster.replica.propose(commands.OpenRound(segments=(one, two)))
        b.collector.free([one])
        await b.collector.collect(sweep=True)
        assert b.disks.all() == {one}
        b.kept = set()
        await b.collector.collect(sweep=False)
        assert b.disks.all() == set()

    run(tmp_path, scenario)


def test_unreferenced_candidates_are_freed_and_other_segments_stay(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        one, two, three = segment(1), segment(2), segment(3)
        b.disks.fill(one, two, three)
        b.shards.shards[0].noted = {one, two}
        b.shards.shards[1].live = {two}  # deduplicated into another shard
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {two, three}
        assert all(s.gone == {one} for s in b.shards.shards)
        assert b.rounds() == []

    run(tmp_path, scenario)


def test_the_index_stops_offering_a_segment_before_its_round(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        one, two = segment(1), segment(2)
        b.disks.fill(one, two)
        b.shards.shards[0].noted = {one, two}
        seen = []
        began = trio.current_time()

        def check(command: Any) -> None:
            if isinstance(command, shard_commands.Condemn):
                assert trio.current_time() >= began + GRACE_S
                assert len(b.disks.withheld) == 3
                assert all(set(command.segments) <= held for held in b.disks.withheld.values())
                seen.append(command.round)

        b.shards.before = check
        b.shards.shards[1].live = {two}
        await b.collector.collect(sweep=False)
        assert seen
        assert b.disks.all() == {two}
        assert all(held == {one} for held in b.disks.withheld.values())

    run(tmp_path, scenario)


def test_collection_skips_its_delays_when_disks_are_nearly_full(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.nearly_full = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.collector.run)
            await trio.sleep(0.5)  # into the pause between two passes
            b.disks.fill(segment(1))
            b.shards.shards[0].noted = {segment(1)}
            await trio.sleep(HURRY_S + 0.5)
            assert not b.disks.all()
            nursery.cancel_scope.cancel()

    run(tmp_path, scenario)


def test_a_segment_referenced_during_the_grace_period_is_kept(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: b.collector.collect(sweep=False))
            await trio.sleep(GRACE_S / 2)
            b.shards.shards[1].live = {segment(1)}
        assert b.disks.all() == {segment(1)}
        assert b.rounds() == []
        assert all(not s.gone for s in b.shards.shards)

    run(tmp_path, scenario)


def test_nothing_is_collected_while_restored_data_is_being_relinked(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        names = {segment(n) for n in range(1, 5)}
        condemned, noted, orphan, named = sorted(names)
        b.disks.fill(*names)
        b.shards.shards[0].noted = {noted}
        open_round = commands.OpenRound(segments=(condemned,))
        number = await b.cluster.replica.propose(open_round)
        for shard in b.shards.shards:
            shard.apply(shard_commands.Condemn(round=number, segments=(condemned,)))
        b.held = True
        b.collector.free([named])
        await b.orphans.search()
        await b.collector.collect(sweep=True)
        assert b.disks.all() == names
        assert b.rounds() == []
        assert not any(shard.condemned for shard in b.shards.shards)
        b.shards.shards[1].live = {orphan}  # relinked
        b.held = False
        await b.orphans.search()
        await b.collector.collect(sweep=True)
        assert b.disks.all() == {orphan}

    run(tmp_path, scenario)


def test_garbage_is_freed_in_gaps_that_are_shorter_than_the_grace_period(tmp_path: Path) -> None:
    """A secondary site with long replication passes and a short period."""

    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.collector.run)
            for held, seconds in [(False, GRACE_S / 2), (True, 3 * GRACE_S)] * 10:
                b.held = held
                await trio.sleep(seconds)
            nursery.cancel_scope.cancel()
        assert b.disks.all() == set()

    run(tmp_path, scenario)


def test_orphans_on_storage_are_found(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2))
        b.shards.shards[1].live = {segment(1)}
        await b.orphans.search()
        await b.collector.collect(sweep=True)
        assert b.disks.all() == {segment(1)}

    run(tmp_path, scenario)


def test_nothing_is_freed_after_orphans_until_the_shards_prove_intact(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2))
        b.shards.shards[0].noted, b.damage = {segment(2)}, "a reference is missing"
        await b.orphans.search()
        for _ in range(2):
            with pytest.raises(Corrupt, match=b.damage):
                await b.collector.collect(sweep=False)
        assert (b.disks.all(), b.verified) == ({segment(1), segment(2)}, 1)
        b.shards.shards[0].live, b.damage = {segment(1)}, ""
        await trio.sleep(SWEEP_EVERY * PERIOD_S)
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {segment(1)}

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("voters", "answer", "error"),
    [
        ((1,), "", None),
        ((1,), "it lacks a record", "it lacks a record.*restore-meta"),
        ((1, 2), "it lacks a record", "rebuild-meta"),
        ((1,), None, "cannot be verified now"),
        ((1, 2, 3), None, None),
    ],
)
def test_the_groups_without_enough_replicas_are_verified(voters, answer, error) -> None:
    async def call(_node, _method, request, **_options):
        assert request.recount
        assert request.repair_log
        if answer is None:
            raise Unavailable("it is down")
        return DigestReply(digests={}, applied=1, term=1, damage=answer), b""

    groups = SimpleNamespace(groups=[SimpleNamespace(group=1, voters=voters)])
    view = SimpleNamespace(map=groups, node=lambda _id: SimpleNamespace(state=NodeState.IN))
    replicas = Replicas(view=view, calls=SimpleNamespace(call=call))
    with pytest.raises(CfsError, match=error) if error else nullcontext():
        trio.run(replicas.require_intact)


def test_orphans_can_be_spared_while_other_garbage_is_freed(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2))
        b.shards.shards[0].noted = {segment(2)}
        for b.spares_orphans, left in ((True, {segment(1)}), (False, set())):
            await b.orphans.search()
            await b.collector.collect(sweep=False)
            assert b.disks.all() == left

    run(tmp_path, scenario)


def test_only_orphans_cost_a_verification_and_that_leaves_time_for_other_work(tmp_path) -> None:
    async def scenario(b: Bench) -> None:
        b.verify_s = 100
        for number, is_noted, verified in ((1, True, 0), (2, False, 1), (3, False, 1)):
            b.disks.fill(segment(number))
            b.shards.shards[0].noted = {segment(number)} if is_noted else set()
            await b.orphans.search()
            await b.collector.collect(sweep=False)
            assert b.verified == verified
        assert b.disks.all() == {segment(3)}
        await trio.sleep(1000)
        await b.collector.collect(sweep=False)
        assert b.disks.all() == set()

    run(tmp_path, scenario)


def test_orphans_are_found_despite_a_constant_supply_of_garbage(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.collector.run)
            await trio.sleep(1)
            b.disks.fill(segment(1))
            for number in range(2, 2 + 2 * round(SWEEP_EVERY * PERIOD_S)):
                b.disks.fill(segment(number))
                b.shards.shards[0].noted.add(segment(number))
                await trio.sleep(1)
            assert segment(1) not in b.disks.all()
            nursery.cancel_scope.cancel()

    run(tmp_path, scenario)


def test_queued_segments_are_freed_in_the_next_pass_unless_referenced(
    tmp_path: Path,
) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2), segment(3))
        b.shards.shards[0].noted = {segment(1)}
        b.shards.shards[1].live = {segment(2)}
        b.collector.free([segment(1), segment(2)])
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {segment(2), segment(3)}
        assert b.rounds() == []

    run(tmp_path, scenario)


def test_a_reference_made_meanwhile_withdraws_the_round(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2))
        b.shards.shards[0].noted = {segment(1), segment(2)}

        def refer(command: Any) -> None:
            if isinstance(command, shard_commands.Condemn) and command.round == 1:
                b.shards.shards[1].live.add(segment(1))

        b.shards.before = refer
        await b.collector.collect(sweep=False)
        # Round 1 was withdrawn; round 2 collected its unreferenced segment.
        assert b.disks.all() == {segment(1)}
        assert b.shards.shards[1].closed == 1
        assert b.rounds() == []

    run(tmp_path, scenario)


def test_nothing_is_deleted_when_a_shard_does_not_confirm_the_round(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}

        def lose(command: Any) -> None:
            if isinstance(command, shard_commands.CountCondemned):
                b.shards.shards[1].condemned.clear()

        b.shards.before = lose
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {segment(1)}
        assert b.rounds() == []

    run(tmp_path, scenario)


def test_a_down_node_owes_the_deletion(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        c = b.cluster
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}
        del c.calls.handlers[4]
        await c.replica.propose(
            commands.SetStates(changes=(commands.StateChange(4, "in", "down", False),))
        )
        await b.collector.collect(sweep=False)
        assert b.disks.held[2] == b.disks.held[3] == set()
        assert b.disks.held[4] == {segment(1)}
        assert [(r.phase, r.pending) for r in b.rounds()] == [(Phase.OWED, (4,))]
        b.disks.up(4)
        await c.replica.propose(
            commands.SetStates(changes=(commands.StateChange(4, "down", "in"),))
        )
        assert c.view.node(4).state == NodeState.IN  # type: ignore[union-attr]
        await b.make().collect(sweep=False)
        assert b.disks.all() == set()
        assert b.rounds() == []

    run(tmp_path, scenario)


def test_a_silent_node_that_is_in_is_waited_for(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}
        del b.cluster.calls.handlers[4]
        with trio.move_on_after(GRACE_S + 5):
            await b.collector.collect(sweep=False)
        assert [(r.phase, r.pending) for r in b.rounds()] == [(Phase.DELETING, (4,))]
        b.disks.up(4)
        await b.make().collect(sweep=False)
        assert b.disks.all() == set()
        assert b.rounds() == []

    run(tmp_path, scenario)


@pytest.mark.parametrize("what", ["shard", "root"])
def test_every_interruption_is_resumed(tmp_path: Path, what: str) -> None:
    """Test that a new leader finishes a garbage collection that was interrupted at any step.

    Fail the nth step for every n; a new leader's garbage collector must finish the round.
    """

    async def scenario(b: Bench) -> None:
        for nth in range(1, 30):
            doomed, kept = segment(2 * nth), segment(2 * nth + 1)
            b.disks.fill(doomed, kept)
            b.shards.shards[0].noted |= {doomed, kept}
            b.shards.shards[1].live.add(kept)
            if what == "shard":
                b.shards.fail_command_after = nth - 1
            else:
                b.cluster.host.groups[0].fail_next = nth
            clean = False
            try:
                await b.collector.collect(sweep=False)
                clean = True
            except CfsError:
                pass
            assert kept in b.disks.all()
            b.shards.fail_command_after = -1
            b.cluster.host.groups[0].fail_next = 0
            b.collector = b.make()
            await b.collector.collect(sweep=False)
            assert doomed not in b.disks.all()
            assert kept in b.disks.all()
            assert b.rounds() == []
            assert not any(s.condemned.keys() - s.gone for s in b.shards.shards)
            if clean:
                return
        raise AssertionError("no run finished without a failure")

    run(tmp_path, scenario)


def test_the_worker_survives_failures(tmp_path: Path) -> None:
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1))
        b.shards.shards[0].noted = {segment(1)}
        b.shards.shards[1].down = True
        with trio.move_on_after(3):
            await b.collector.run()
        assert b.worker.last_error == "down"
        b.shards.shards[1].down = False
        with trio.move_on_after(GRACE_S + 3):
            await b.collector.run()
        assert b.worker.last_error == ""
        assert b.disks.all() == set()

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("level", "down"), [(levels.newest(), False), (levels.DISTRIBUTED_JOBS - 1, True)]
)
def test_one_pass_frees_a_backlog_unless_a_node_is_down(
    tmp_path: Path, level: int, *, down: bool
) -> None:
    async def scenario(b: Bench) -> None:
        garbage = {segment(n) for n in range(1, 5001)}
        b.disks.fill(*garbage)
        b.shards.shards[0].noted = set(garbage)
        if down:
            change = commands.StateChange(2, NodeState.IN, NodeState.DOWN, False)
            await b.cluster.replica.propose(commands.SetStates(changes=(change,)))
        freed = []
        for _ in range(4):
            await b.collector.collect(sweep=False)
            freed.append(len(garbage - b.disks.held[3]))
        assert freed == ([512, 1024, 1536, 2048] if down else [5000] * 4)
        assert trio.current_time() == (4 if down else 1) * GRACE_S

    run(tmp_path, scenario, level)


def test_a_down_node_neither_slows_nor_stops_collection(tmp_path, monkeypatch):
    monkeypatch.setattr("cfs.fs.root.storage.segments.collector.OWED_MAX", 1024)

    async def scenario(b: Bench) -> None:
        garbage = {segment(n) for n in range(1, 3001)}
        b.disks.fill(*garbage)
        b.shards.shards[0].noted = set(garbage)
        for old, new in ((NodeState.IN, NodeState.DOWN), (NodeState.DOWN, NodeState.IN)):
            change = commands.StateChange(2, old, new, False)
            await b.cluster.replica.propose(commands.SetStates(changes=(change,)))
            if new == NodeState.IN:
                await b.orphans.search()
            for _ in range(3):
                await b.collector.collect(sweep=new == NodeState.IN)
            assert not b.disks.held[3]
            assert len(b.rounds()) == (2 if new == NodeState.DOWN else 0)
        assert not b.disks.all()

    run(tmp_path, scenario)


@pytest.mark.parametrize("level", [levels.DISTRIBUTED_JOBS - 1, levels.newest()])
def test_the_feature_level_decides_how_orphans_are_found(tmp_path, level):
    async def scenario(b: Bench) -> None:
        for node in b.disks.held:
            unused = "store.list" if level >= levels.DISTRIBUTED_JOBS else "store.orphans"
            b.cluster.calls.handlers[node][unused] = lambda *_: pytest.fail("wrong method")
        b.shards.shards[1].live = {segment(1)}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.collector.run)
            for number in (2, 3):
                b.disks.fill(segment(1), segment(number))
                await trio.sleep((SWEEP_EVERY + 2) * PERIOD_S)
                assert b.disks.all() == {segment(1)}
            b.disks.fill(segment(4))
            b.collector.wake()
            await trio.sleep(GRACE_S + 2 * HURRY_S)
            assert b.disks.all() == {segment(1)}
            nursery.cancel_scope.cancel()

    run(tmp_path, scenario, level)


def test_reported_orphans_are_kept_while_collection_is_held_or_if_referenced_since(tmp_path):
    async def scenario(b: Bench) -> None:
        b.disks.fill(segment(1), segment(2))
        await b.orphans.search()
        b.held = True
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {segment(1), segment(2)}
        b.shards.shards[1].live, b.held = {segment(1)}, False
        await b.collector.collect(sweep=False)
        assert b.disks.all() == {segment(1)}

    run(tmp_path, scenario)


def test_a_segment_that_is_queued_again_during_its_round_is_collected_once(tmp_path):
    async def scenario(b: Bench) -> None:
        collected: list[bytes] = []
        b.collector._on_collected = collected.extend
        b.collector.free([segment(1)])
        b.shards.before = lambda _command: b.collector.free([segment(1)])
        for _ in range(2):
            await b.collector.collect(sweep=False)
        assert collected == [segment(1)]

    run(tmp_path, scenario)
