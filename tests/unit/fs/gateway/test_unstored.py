"""Tests of the report on a client's uncommitted changes."""

import math
import os
import socket
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from cfs.cli.commands.umount import describe_unstored
from cfs.core.errors import DeadlineExceeded
from cfs.fs.gateway.unstored import UnstoredServer
from cfs.fs.gateway.unstored_query import GIVE_UP, REPORT, Unstored, query_unstored
from cfs.fs.gateway.upload_meter import COPIES_MAX, OVERHEAD_BYTES, RATE_MIN, Progress, SentBytes
from tests.unit.fs.client.world import World, run


async def query_in_thread(directory: Path, order: bytes = REPORT) -> Unstored | None:
    """Ask a mount daemon about its unflushed data from a thread, as the CLI does.

    The mock clock is stopped meanwhile.
    """
    clock = trio.lowlevel.current_clock()
    assert isinstance(clock, trio.testing.MockClock)
    clock.autojump_threshold = math.inf
    try:
        return await trio.to_thread.run_sync(query_unstored, directory, order)
    finally:
        clock.autojump_threshold = 0


def test_the_report_lists_dirty_files_and_bytes(tmp_path):
    async def scenario(world: World) -> None:
        files = await world.client("a")
        directory = await files.mkdir(1, "Größe".encode(), 0o755)
        opened = [
            (await files.create_file(directory.ino, name, 0o644, os.O_RDWR))[0]
            for name in (b"lat\xe9n", b"b")
        ]
        for fh in opened:
            await files.write(fh, 0, b"stored")
        await files.sync()
        assert (await files.walk("/Größe/b")).size == 6
        await files.readdir(await files.opendir(directory.ino), 0)
        world.lead(None)
        await files.write(opened[0], 0, bytes(5))
        await files.write(opened[1], 0, bytes(3000))
        given_up = trio.Event()

        async def probe() -> None:
            if world.shared.leader is None:
                raise DeadlineExceeded("no leader", refused=True)

        server = UnstoredServer(tmp_path, files.client, 1, probe=probe, give_up=given_up.set)
        await world.nursery.start(server.run)
        for order in (REPORT, GIVE_UP):
            report = await query_in_thread(tmp_path, order)
            assert report == Unstored(
                size=3005,
                files=("Größe/lat".encode() + b"\xe9n", "Größe/b".encode()),
                count=2,
                changes=report.changes,
                sent_bytes=report.sent_bytes,
                cause="no leader",
                refused=True,
            )
            assert given_up.is_set() is (order == GIVE_UP)
        text = describe_unstored(report, Path("/mnt"))
        assert text.startswith("2.935 KiB of 2 files (/mnt/Größe/lat\udce9n, /mnt/Größe/b)")
        world.lead(2)
        await files.sync()
        assert not await query_in_thread(tmp_path)

    run(scenario)


def test_an_unreachable_daemon_is_not_an_error(tmp_path):
    assert query_unstored(tmp_path) is None
    assert query_unstored(tmp_path / "missing") is None
    assert not msgspec.msgpack.decode(msgspec.msgpack.encode({}), type=Unstored)


def test_the_bytes_that_a_peer_has_received_are_counted_once():
    sent = SentBytes()
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as near, server.accept()[0] as far:
            before = sent.read()
            near.sendall(bytes(30_000))
            assert len(far.recv(30_000, socket.MSG_WAITALL)) == 30_000
            far.sendall(b"!")  # this carries the acknowledgement
            assert near.recv(1) == b"!"
            assert 30_000 <= sent.read() - before < 40_000
        assert 30_000 <= sent.read() - before < 40_000


@pytest.mark.parametrize("rate", [RATE_MIN // 4, 4 * RATE_MIN])
def test_an_upload_is_progress_until_it_has_been_repeated_too_often(rate):
    progress, size = Progress(), 100_000
    steps = [
        progress.advances(Unstored(size=size, count=1, sent_bytes=rate * second), second)
        for second in range(1000)
    ]
    allowed = (COPIES_MAX * size + OVERHEAD_BYTES) // rate if rate > RATE_MIN else 0
    assert steps == [False, *[True] * allowed, *[False] * (999 - allowed)]
    assert progress.advances(Unstored(size=size - 1, count=1, sent_bytes=rate * 999), 1000)
