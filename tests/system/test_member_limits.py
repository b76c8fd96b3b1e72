"""One mount or program too many is refused quickly and by name, and running mounts continue."""

import contextlib
import os
import sys
import time

import cfs_engine
import pytest
import trio

from cfs.core.api.root import GetStatus, NewSession
from cfs.core.errors import Unavailable
from cfs.net.accounts import BOUNDS
from cfs.net.pool import LIMIT_WAIT_S
from tests.system.cluster import cfs, run
from tests.system.member import run_as
from tests.system.test_native_writes import remount

pytestmark = pytest.mark.acceptance

QUICK_S = 15
"""Generous for a loaded machine, but below the deadlines of all callers."""
ENGINE_CONNECTIONS, ENGINE_REQUEST_BYTES = 64, 26
"""One member's limit, and the size of a read request, in the engine's fragment server."""
PROGRAM = "import sys, cfs; cfs.connect(sys.argv[1]).close()"


async def occupy(member, nursery, name, count):
    """Open up to `count` connections to a node, as that many other processes would."""
    node = member.process.view.node(member.node(name))
    with contextlib.suppress(Unavailable):
        for _ in range(count):
            nursery.start_soon(
                (await member.process.pool._open(node.host, node.port, None, 10)).run
            )


def check_refused(start) -> None:
    began = time.monotonic()
    done = start()
    assert time.monotonic() - began < QUICK_S
    assert done.returncode
    message = " ".join(done.stderr.split())
    assert "128 connections to this node, the limit for one member: stop some" in message


def test_one_process_too_many_is_refused(cluster):
    directory, mount = cluster.join("crowded"), cluster.state.parent / "crowded-mount"
    mount.mkdir()
    starts = (
        lambda: cfs("status", "--dir", directory, check=False),
        lambda: cfs("mount", mount, "--dir", directory, check=False),
        lambda: run(sys.executable, "-c", PROGRAM, directory, check=False),
    )

    async def scenario(member):
        status = await member.root("root.status", GetStatus())
        view = member.process.view
        async with trio.open_nursery() as nursery:
            for full in ([view.root_leader], view.meta_nodes()):
                for node in full:
                    await occupy(member, nursery, status.map.node(node).name, BOUNDS.connections)
                for start in starts:
                    await trio.to_thread.run_sync(check_refused, start)
            nursery.cancel_scope.cancel()

    run_as(scenario, directory)
    assert not os.path.ismount(mount)
    cfs("status", "--dir", directory)


async def occupy_engine(member, nursery, name):
    """Use up the member's connections to a node's native engine, which closes any further one."""
    node = member.process.view.node(member.node(name))
    context = member.process.transport.identity.context(server=False)
    context.set_alpn_protocols([cfs_engine.FRAGMENTS_ALPN.decode()])

    async def is_served(stream):
        with contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(bytes(ENGINE_REQUEST_BYTES))
            return bool(await stream.receive_some())
        return False

    async def hold(task_status):
        async with await trio.open_tcp_stream(node.host, node.port) as connection:
            stream = trio.SSLStream(connection, context)
            task_status.started(served := await is_served(stream))
            while served:  # the engine closes an idle connection
                await trio.sleep(5)
                assert await is_served(stream)

    admitted = [await nursery.start(hold) for _ in range(ENGINE_CONNECTIONS + 1)]
    assert admitted == [True] * ENGINE_CONNECTIONS + [False]


@pytest.mark.parametrize("engine", ["on", "off"])
def test_the_last_admitted_mount_can_write_and_waits_at_the_limit(cluster, engine):
    name = f"busy-{engine}"
    directory = cluster.join(name)
    storage = [f"storage{n}" for n in (1, 2, 3)]

    def write(path):
        run("dd", "if=/dev/urandom", f"of={path}", "bs=1M", "count=1", "conv=fsync")

    async def scenario(member):
        async with trio.open_nursery() as others:
            for node in storage:
                await occupy(member, others, node, 2 * (BOUNDS.connections - 1))
                await occupy_engine(member, others, node)  # the engine then falls back to RPC
            async with trio.open_nursery() as writer, trio.open_nursery() as excess:
                for node in storage:
                    await occupy(member, excess, node, 2)
                writer.start_soon(trio.to_thread.run_sync, write, mount / name)
                await trio.sleep(2 * LIMIT_WAIT_S)
                assert writer.child_tasks
                excess.cancel_scope.cancel()
            others.cancel_scope.cancel()

    with cluster.mounted(cluster.state.parent / f"{name}-mount", name=name) as mount:
        remount(mount, CFS_ENGINE=engine)
        run_as(scenario, directory)
    assert len((cluster.mount / name).read_bytes()) == 1 << 20


def test_a_program_is_refused_while_others_use_up_the_new_sessions(cluster):
    directory = cluster.join("restless")

    async def request_sessions(member, exhausted):
        leader = member.process.view.root_leader
        while True:
            try:
                await member.call(leader, "root.session", NewSession(client="restless"))
            except Unavailable:
                exhausted.set()

    async def scenario(member):
        exhausted = trio.Event()
        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(request_sessions, member, exhausted)
            await exhausted.wait()
            for _ in range(8):  # the program may win one of the 17 sessions a second
                done = await trio.to_thread.run_sync(
                    lambda: run(
                        sys.executable, "-c", PROGRAM, directory, check=False, timeout=QUICK_S
                    )
                )
                if done.returncode:
                    break
            assert "new sessions too often: the limit is 1024 at once" in done.stderr
            nursery.cancel_scope.cancel()

    run_as(scenario, directory)
    run(sys.executable, "-c", PROGRAM, directory)
