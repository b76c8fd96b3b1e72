"""Tests that the cached cluster map never regresses, refreshes when stale and is saved to disk."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.errors import Unavailable
from cfs.core.levels import Newer
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.view import ClusterView
from tests.unit.fs.root.fakes import FakeCalls


def _map(epoch: int, *, revoked: tuple[int, ...] = ()) -> ClusterMap:
    nodes = tuple(
        Node(
            node_id=n,
            name=f"m{n}",
            role=Role.META,
            host="h",
            port=n,
            domain=f"d{n}",
            state=NodeState.IN,
        )
        for n in (1, 2, 3)
    )
    return ClusterMap(
        epoch=epoch,
        level=levels.newest(),
        cluster_id=b"c",
        name="t",
        site=0,
        shard_count=1,
        profile=Profile(2, 1),
        key_version=1,
        nodes=nodes,
        groups=(ShardPlacement(group=0, voters=(2,)),),
        placement=(),
        revoked=revoked,
    )


def _serve(calls: FakeCalls, node: int, newest: list[ClusterMap]) -> None:
    def answer(_context: Any, request: root.GetMap, _payload: Any) -> root.GetMapReply:
        cluster_map = newest[0] if newest[0].epoch > request.have_epoch else None
        return root.GetMapReply(map=cluster_map, root_leader=2)

    calls.handlers[node] = {"root.map": answer}


def test_offers_only_go_forward() -> None:
    view = ClusterView(_map(5))
    seen: list[int] = []
    view.watch(lambda m: seen.append(m.epoch))
    assert not view.offer(_map(5))
    assert not view.offer(_map(4))
    assert not view.offer(msgspec.structs.replace(_map(9), cluster_id=b"other"))
    assert view.offer(_map(6, revoked=(7,)), leader=3)
    assert (view.epoch, seen, view.root_leader) == (6, [6], 3)
    assert view.refused(7)
    assert view.resolve(3) == ("h", 3)
    assert view.resolve(9) is None
    assert view.name_of(1) == "m1"
    assert view.meta_nodes() == [2, 1, 3]


def test_refresh_tries_nodes_until_one_responds() -> None:
    async def main() -> None:
        view, calls, newest = ClusterView(_map(1)), FakeCalls(), [_map(4)]
        with pytest.raises(Unavailable):
            await view.refresh()
        view.attach(calls)
        with pytest.raises(Unavailable):
            await view.refresh()
        _serve(calls, 3, newest)
        await view.refresh()
        assert view.epoch == 4
        # Ten concurrent calls share one request.
        calls.log.clear()
        newest[0] = _map(5)
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(view.refresh)
        assert view.epoch == 5
        assert len(calls.log) <= 3

    trio.run(main)


def test_a_short_command_stores_a_newer_map(tmp_path: Path) -> None:
    async def main() -> None:
        node_directory = NodeDirectory(tmp_path)
        calls = FakeCalls()
        view = ClusterView(_map(1), save=node_directory.save_map)
        view.attach(calls)
        await view.settle()
        assert node_directory.load_map() is None
        view.on_epoch(2)
        await view.settle()  # no node responds
        _serve(calls, 1, [_map(2)])
        await view.settle()
        assert node_directory.load_map() == _map(2)

    trio.run(main)


def test_a_newer_epoch_is_fetched_and_kept(tmp_path: Path) -> None:
    async def main() -> None:
        node_directory = NodeDirectory(tmp_path)
        calls, newest = FakeCalls(), [_map(1)]
        view = ClusterView(_map(1), save=node_directory.save_map)
        view.attach(calls)
        async with trio.open_nursery() as nursery:
            await nursery.start(view.run)
            view.on_epoch(3)
            await trio.sleep(0.5)  # no node responds yet
            assert view.epoch == 1
            newest[0] = _map(3)
            _serve(calls, 1, newest)
            await trio.sleep(3)
            assert view.epoch == 3
            kept = node_directory.load_map()
            assert kept == _map(3)
            call_count = len(calls.log)
            view.on_epoch(3)
            await trio.sleep(10)
            assert len(calls.log) == call_count
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.old_level
def test_a_node_directory_follows_the_feature_level_and_keeps_its_identity(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    membership = Membership(node_id=3, name="m3", role="meta", cluster_id=b"c", host="h", port=3)
    node_directory, member = NodeDirectory(tmp_path), tmp_path / "identity" / "member"
    member.parent.mkdir()
    member.write_bytes(first := b"\x01" + msgspec.msgpack.encode(membership))
    for level in (1, 2, 2, 3):
        monkeypatch.setitem(levels.TABLE, level, "")
        node_directory.save_map(msgspec.structs.replace(_map(level), level=level))
        assert (member.read_bytes() == first) == (level == 1)
        assert member.read_bytes()[0] == level
        assert node_directory.membership() == membership
    monkeypatch.setattr(levels, "TABLE", {1: "", 2: ""})
    with pytest.raises(Newer, match=f"the cluster of {tmp_path} is at level 3"):
        node_directory.membership()
    member.write_bytes(b"\x43" + member.read_bytes()[1:])  # a flipped bit
    assert node_directory.membership() == membership


def test_hold_waits_for_the_epoch_and_stores_the_map_on_disk(tmp_path: Path) -> None:
    """A node can wait for a cluster map epoch, and has stored that map on disk on return.

    A storage node acknowledges a fence after `hold`, so the fence survives a restart.
    """
    node_directory = NodeDirectory(tmp_path)

    async def main() -> None:
        calls, newest = FakeCalls(), [_map(4)]
        view = ClusterView(_map(1), save=node_directory.save_map)
        view.attach(calls)
        _serve(calls, 2, newest)

        async def apply_later() -> None:
            await trio.sleep(0.25)
            newest[0] = _map(7)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(apply_later)
            await view.hold(7)
            kept = node_directory.load_map()
            assert kept is not None
            assert kept.epoch == 7
        with pytest.raises(Unavailable, match="epoch 8"):
            await view.hold(8)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
