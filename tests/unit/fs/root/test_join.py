"""Real metadata nodes over mutual TLS: creation, joining, replication and renewal."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from cfs.cli.commands.up import free_port
from cfs.core.api import root
from cfs.core.api.cluster import NodeState, Profile
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.fs.membership import renewal
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.join import join
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.root.cluster import members
from cfs.net.system import SystemClock, SystemEntropy
from tests.unit.fs.root.processes import Process


def make_first(path: Path) -> None:
    plan = Plan(
        cluster="t",
        node="m1",
        host="127.0.0.1",
        port=free_port(),
        profile=Profile(2, 1),
        shard_count=2,
        placement_count=16,
    )
    create_cluster(path, plan, clock=SystemClock(), entropy=SystemEntropy())


@asynccontextmanager
async def first_node(tmp_path: Path) -> AsyncIterator[tuple[trio.Nursery, Process, Process]]:
    make_first(tmp_path / "m1")
    with trio.fail_after(150):
        async with trio.open_nursery() as nursery:
            first = Process(tmp_path / "m1", meta=True)
            await nursery.start(first.run)
            admin = Process(tmp_path / "m1" / "admin", meta=False)
            await nursery.start(admin.run)
            yield nursery, admin, first
            nursery.cancel_scope.cancel()


async def until(what: Any) -> None:
    while not what():  # noqa: ASYNC110
        await trio.sleep(0.05)


@pytest.mark.slow
def test_three_meta_nodes_and_storage_come_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "HANDOVER_PAUSE_S", 0.2)

    async def main() -> None:
        async with first_node(tmp_path) as (nursery, admin, first):
            metas: list[Process] = []
            for name in ("m2", "m3"):
                token = (await admin.admin("token_create", role="meta"))["token"]
                await join(token, tmp_path / name, name=name, host="127.0.0.1", port=free_port())
                metas.append(Process(tmp_path / name, meta=True))
                await nursery.start(metas[-1].run)
            for name in ("s1", "s2", "s3"):
                token = (await admin.admin("token_create", role="storage"))["token"]
                await join(
                    token,
                    tmp_path / name,
                    name=name,
                    host="127.0.0.1",
                    port=free_port(),
                    disks=(tmp_path / f"{name}-disk",),
                )
                await nursery.start(Process(tmp_path / name, meta=False).run)
            assert NodeDirectory(tmp_path / "s1").disks() == [tmp_path / "s1-disk"]

            view = metas[1].view
            await until(
                lambda: (
                    all(n.state == NodeState.IN for n in view.map.nodes)
                    and len(view.map.nodes) == 6
                )
            )
            await until(lambda: all(len(m) == 3 for m in view.map.placement))
            await until(lambda: all(len(g.voters) == 3 for g in view.map.groups))
            host = metas[1].host
            assert host is not None
            await until(lambda: set(host.groups) == {0, 1, 2})
            await until(lambda: all(g.config.voters == (1, 2, 3) for g in host.groups.values()))
            wanted = {g.group: g.voters[0] for g in view.map.groups}
            assert sorted(wanted.values()) == [1, 2, 3]
            await until(lambda: {n: g.leader for n, g in host.groups.items()} == wanted)

            status = await admin.leader.call("root.status", root.GetStatus(), timeout_s=10)
            assert {n.name for n in status.nodes if n.heartbeat} == {
                "m1",
                "m2",
                "m3",
                "s1",
                "s2",
                "s3",
            }
            await _lose_the_root_leader(admin, [first, *metas])

    trio.run(main)


async def _lose_the_root_leader(admin: Process, metas: list[Process]) -> None:
    """Stop the root Raft group's leader, and check that a successor takes over.

    The successor must mark it down and issue fresh sessions.
    """
    before = (await admin.leader.call("root.session", root.NewSession(client="a"))).session
    (lost,) = [p for p in metas if p.root_server is not None and p.root_server.replica.leads]
    others = [p for p in metas if p is not lost]
    lost.scope.cancel()
    after = (await admin.leader.call("root.session", root.NewSession(client="a"))).session
    assert after > before
    me = lost.member.node_id

    def state(process: Process) -> NodeState | None:
        node = process.view.node(me)
        return None if node is None else node.state

    for process in others:
        await until(lambda p=process: state(p) == NodeState.DOWN)
    status = await admin.leader.call("root.status", root.GetStatus(), timeout_s=10)
    assert any(f"node {lost.member.name} " in text for text in status.problems)


@pytest.mark.slow
def test_the_ca_is_rotated_while_the_cluster_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal, "POLL_S", 0.05)

    async def main() -> None:
        async with first_node(tmp_path) as (nursery, admin, _first):
            token = (await admin.admin("token_create", role="storage"))["token"]
            await join(token, tmp_path / "s1", name="s1", host="127.0.0.1", port=free_port())
            storage = Process(tmp_path / "s1", meta=False)
            await nursery.start(storage.run)
            before = storage.transport.identity
            for command in ("ca_rotate", "ca_switch", "ca_retire"):
                while True:
                    try:
                        version = (await admin.admin(command))["version"]
                        break
                    except Refused:
                        await trio.sleep(0.05)
            for process in (storage, admin):
                await until(lambda p=process: p.node_directory.membership().authority == version)
                await until(lambda p=process: p.transport.identity == p.node_directory.identity())
            after = storage.transport.identity
            assert after.ca_bundle.count(b"BEGIN") == 1
            assert after.ca_bundle not in before.ca_bundle
            # A new connection, which uses only the new CA.
            admin.pool.disconnect(1, "test")
            await trio.sleep(0.2)
            assert len((await admin.admin("node_list"))["nodes"]) == 2

    trio.run(main)


def test_joining_needs_a_good_token_and_an_empty_directory(tmp_path: Path) -> None:
    async def main() -> None:
        async with first_node(tmp_path) as (_nursery, admin, _first):
            token = (await admin.admin("token_create", role="client"))["token"]
            for wrong, error in ((token[:-9], Malformed), ("nonsense", Malformed)):
                with pytest.raises(error):
                    await join(wrong, tmp_path / "c", name="c")
            with pytest.raises(Refused):
                await join(token, tmp_path / "c", name="c", role="meta")
            member = await join(token, tmp_path / "c", name="c", role="client")
            assert (member.node_id, member.role) == (0, "client")
            with pytest.raises(Refused):
                await join(token, tmp_path / "c", name="c")
            with pytest.raises(Refused):  # used up
                await join(token, tmp_path / "d", name="d")
            client = Process(tmp_path / "c", meta=False)
            async with trio.open_nursery() as nursery:
                await nursery.start(client.run)
                reply = await client.leader.call("root.session", root.NewSession(client="c"))
                assert reply.session == 1
                with pytest.raises(Refused):
                    await client.admin("node_list")
                nursery.cancel_scope.cancel()

    trio.run(main)


def test_an_interrupted_enrolment_continues_with_its_key(tmp_path: Path) -> None:
    async def main() -> None:
        async with first_node(tmp_path) as (_nursery, admin, _first):
            token = (await admin.admin("token_create", role="client"))["token"]
            await join(token, tmp_path / "c", name="c")
            node_directory = NodeDirectory(tmp_path / "c")
            # As if the machine had died after the answer, before the identity was written.
            key = node_directory.identity().key
            (node_directory.identity_path / "member").unlink()
            node_directory.write_pending_key(key)
            await join(token, tmp_path / "c", name="c")
            assert node_directory.identity().subject.name == "c"
            assert node_directory.pending_key() is None

    trio.run(main)


def test_an_empty_directory_raises_not_found(tmp_path: Path) -> None:
    node_directory = NodeDirectory(tmp_path)
    with pytest.raises(NotFound):
        node_directory.membership()
    with pytest.raises(NotFound):
        node_directory.master_key()
    assert node_directory.load_map() is None
    assert node_directory.disks() == []
