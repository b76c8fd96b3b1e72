"""A hung disk stays locked, and holds up neither the other disks nor its replacement."""

import gc
from contextlib import closing, suppress

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core.errors import Refused
from cfs.fs.disk.latency import HUNG_S
from cfs.fs.disk.real import RealDirectory
from cfs.fs.store.opener import CLOSE_S, OPEN_S
from cfs.fs.store.service import POLL_S

from .test_disk_list import Node1
from .test_service import fragment
from .test_slow_disks import DiskThreads

HANG_S = 1000


def run(path, test):
    """Call `test` with a node on the disks `a` and `b`; its `stopping` ends the node."""

    async def main():
        world = Node1(path)
        world.real, world.stuck, world.stopping = False, [], trio.CancelScope()
        service = world.running = world.node("a", "b")
        service._disk_threads, service.on_stuck = DiskThreads, world.stuck.extend

        async def serve(task_status):
            with world.stopping:
                await service.run(task_status=task_status)

        async with trio.open_nursery() as nursery:
            await nursery.start(serve)
            for number in range(1, 20):
                await service.handlers["store.put"](None, fragment(number), b"x")
            try:
                await test(world, max(service.committers(), key=lambda c: c.disk.name))
            finally:
                world.stopping.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def is_locked(path):
    with suppress(Refused), closing(RealDirectory(path)):
        return False
    return True


def replace_b(world):
    kept, old = world.disk_list().read()
    (world.path / "b").rename(world.path / "old")
    (world.path / "b").mkdir()
    world.disk_list().write([kept, replace(old, given_up=True)])


def files_in(path):
    return {file.name: file.stat().st_ino for file in path.iterdir()}


@pytest.mark.parametrize(("hung_s", "waits_s"), [(HUNG_S + 5, 0), (2, CLOSE_S)])
def test_a_stopping_node_unlocks_all_disks_but_the_hung_one(tmp_path, hung_s, waits_s):
    async def test(world, bad):
        bad.threads.hung_until = trio.current_time() + HANG_S
        await trio.sleep(hung_s)
        world.stopping.cancel()
        await trio.sleep(1)
        assert (is_locked(tmp_path / "a"), is_locked(tmp_path / "b")) == (False, True)
        await trio.sleep(waits_s)
        assert world.stuck == [str(tmp_path / "b")]
        await trio.sleep(HANG_S)
        assert not is_locked(tmp_path / "b")

    run(tmp_path, test)


def test_a_slow_disk_is_waited_for(tmp_path):
    async def test(world, slow):
        slow.threads.hung_until = trio.current_time() + CLOSE_S / 2
        await trio.sleep(2)
        world.stopping.cancel()
        await trio.sleep(2 * CLOSE_S)
        assert (world.stuck, is_locked(tmp_path / "b")) == ([], False)

    run(tmp_path, test)


def test_a_node_that_stops_while_it_waits_for_a_probe_unlocks_the_other_disks(tmp_path):
    class Threads:
        async def run(self, function, *args):
            with trio.CancelScope(shield=True):
                await trio.sleep(HANG_S * args[0].name.endswith("b"))
            return function(*args)

    async def main():
        world = Node1(tmp_path)
        world.real, service = False, world.node("a", "b")
        service._opener._disk_threads = Threads
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.run)
            await trio.sleep(OPEN_S / 2)
            assert is_locked(tmp_path / "a")
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(1)
            assert not is_locked(tmp_path / "a")

    (tmp_path / "a").mkdir()
    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("hung_s", [HUNG_S + 5, 0])
def test_a_replacement_is_used_and_the_old_disk_never_touches_its_files(tmp_path, hung_s):
    async def test(world, bad):
        bad.disk.dedupe.flush()
        bad.threads.hung_until = trio.current_time() + HANG_S
        await trio.sleep(hung_s)
        replace_b(world)
        await trio.sleep(2 * POLL_S + HUNG_S)
        stat = world.running.stat()
        assert (len(stat.usable_disks), stat.warnings, bool(stat.lost_ms)) == (2, (), True)
        assert bad.disk.disk_id not in stat.usable_disks
        assert is_locked(tmp_path / "old")
        files = files_in(tmp_path / "b/index")
        assert "fragments.db-wal" in files
        await trio.sleep(HANG_S)
        bad.disk.rebuild()  # as a thread might that wakes up with an I/O error
        bad.disk.close()
        gc.collect()
        assert files_in(tmp_path / "b/index") == files

    run(tmp_path, test)


def test_a_replaced_disk_that_answers_is_closed(tmp_path):
    async def test(world, _old):
        replace_b(world)
        await trio.sleep(2 * POLL_S)
        assert (len(world.running.stat().usable_disks), is_locked(tmp_path / "old")) == (2, False)

    run(tmp_path, test)
