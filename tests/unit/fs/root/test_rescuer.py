"""Tests the schedule of the rescuer, and the sources and places of its copies."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import NodeState, Profile, StorageClass
from cfs.core.errors import Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta.chunk_search import MISSING
from cfs.core.place.classes import group_of_segment
from cfs.core.root import commands, findings
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.uploader import Run
from cfs.fs.root.storage.checks.losses import loss_of
from cfs.fs.root.storage.segments.locator import Locator
from cfs.fs.root.storage.segments.relocator import DataPath
from cfs.fs.root.storage.segments.rescuer import POLL_S, RECHECK_S, RETRY_S, Rescuer
from tests.unit.fs.data.storage_twin import Cluster, noise, run


def rescuer_of(lost, data=None, classes=()):
    runtime = Mock()
    runtime.view.map.classes = classes
    rescuer = Rescuer(runtime, data or DataPath(Mock(), Mock(), Mock()))
    rescuer._lost = lambda: lost
    return rescuer


def test_a_rescue_is_repeated_soon_after_a_failure_and_rarely_after_a_success():
    rescuer, times = rescuer_of([b"segment"]), []

    async def rescue(_segment):
        times.append(trio.current_time())
        if len(times) == 1:
            raise Unavailable("no room")

    async def main():
        with trio.move_on_after(1.5 * RECHECK_S):
            await rescuer.run()

    rescuer.rescue = rescue
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    first, second, third = times
    assert RETRY_S <= second - first <= RETRY_S + 2 * POLL_S
    assert RECHECK_S <= third - second <= RECHECK_S + 2 * POLL_S


@pytest.mark.parametrize(("prefix", "name"), [(bytes(8), "cold"), (MISSING, "")])
def test_copies_stay_in_the_class_of_their_segment(prefix, name):
    uploader = Mock(pack=AsyncMock(return_value=[]))
    cold = StorageClass(name="cold", number=3, disks="hdd", profile=Profile(2, 1))
    rescuer = rescuer_of([], DataPath(Mock(), uploader, AsyncMock()), [cold])
    trio.run(rescuer.replace, 0, prefix + b"\3" + bytes(7), [Mock()])
    assert uploader.pack.await_args.kwargs["storage_class"] == name
    assert not uploader.pack.await_args.kwargs["accept"](Mock()), "a dedupe hit was not read"


class Scene:
    """One file at 2+1 on five nodes, and a rescuer that reads it."""

    def __init__(self):
        self.cluster = cluster = Cluster(5, Profile(2, 1))
        self.states = dict.fromkeys(cluster.nodes, NodeState.IN)
        runtime, uploader = Mock(), cluster.uploader(session=9)
        runtime.view.map = cluster.map
        runtime.view.node = lambda node: Mock(state=self.states[node])
        reader = Fragments(
            client=FragmentClient(cluster), nodes=uploader.nodes, refresh=None,
            counters=ReadCounters(),
        )  # fmt: skip
        self.rescuer = Rescuer(runtime, DataPath(reader, uploader, AsyncMock()))

    async def write(self, session=1):
        [extents] = await self.cluster.uploader(session=session).write([Run(0, noise(2_000_000))])
        first = extents[0]
        self.members = self.cluster.map.placement[group_of_segment(self.cluster.map, first.segment)]
        return SimpleNamespace(
            segment=first.segment, data=first.data, parity=first.parity,
            segment_length=first.segment_length, chunks=extents,
        )  # fmt: skip


@pytest.mark.parametrize("survivor", [0, 1])  # the first has the table
@pytest.mark.parametrize("second", [NodeState.OUT, NodeState.DOWN])
def test_only_fragments_on_nodes_that_are_out_are_given_up(survivor, second):
    async def main():
        scene = Scene()
        row = await scene.write()
        dead = [node for at, node in enumerate(scene.members[:3]) if at != survivor]
        for node, state in zip(dead, (NodeState.OUT, second), strict=True):
            scene.cluster.nodes[node].down, scene.states[node] = True, state
        if second == NodeState.DOWN:
            with pytest.raises(Unavailable):
                await scene.rescuer.readable(row)
            return
        half = -(-row.segment_length // 2)
        left = [c for c in row.chunks if c.at // half == (c.at + c.stored - 1) // half == survivor]
        assert left
        read = await scene.rescuer.readable(row)
        assert [c.chunk_id for c in read] == [c.chunk_id for c in left]

    run(main)


@pytest.mark.parametrize("is_intact", [True, False])
def test_another_copy_of_a_lost_chunk_is_used_if_it_can_be_read(is_intact):
    async def main():
        scene = Scene()
        row = await scene.write()
        assert not await scene.rescuer.other_copies(row.segment, row.chunks)
        for node in scene.cluster.nodes.values():
            node.fragments.clear()
        other = await scene.write(session=2)
        for node in scene.cluster.nodes.values():
            node.bad_blocks = dict.fromkeys(node.fragments, () if is_intact else range(1, 64))
        refs = await scene.rescuer.other_copies(row.segment, row.chunks)
        assert len(refs) == len(row.chunks) * is_intact
        assert all(ref.segment == other.segment for ref in refs)

    run(main)


@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_loss_is_searched_even_if_it_was_accepted(is_accepted):
    state, segment = MemoryStore(), bytes(16)
    findings.note(state, commands.NoteFindings(findings=(loss_of(segment, ""),), now_ms=1))
    if is_accepted:
        findings.accept(state, commands.AcceptLosses())
    locator = Locator(replica=Mock(state=state), view=Mock(), shards=Mock(), calls=Mock())
    assert locator.damaged() == {segment}
