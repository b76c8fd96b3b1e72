"""Tests the order and the parallelism of a repair's reads, on disks in virtual time."""

import random
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api.disks import DrainDisk
from cfs.core.api.moving import Fetch
from cfs.core.errors import Unavailable
from cfs.fs.disk.latency import HUNG_S
from cfs.fs.store.elevator import WAIT_S
from cfs.fs.store.transfer import Transfers
from cfs.net.tasks import run_all

from .rig import Rig, make_put, segment_of
from .test_large_disks import Node, WatchedThreads

READ_S = 0.01
EACH = 12


class Head(WatchedThreads):
    """The threads of a disk that records its reads of fragments, and takes time for each."""

    def __init__(self):
        super().__init__()
        self.order, self.seconds = [], {}

    async def run(self, function, *args):
        if function.__name__ == "read":
            self.order.append(number := int.from_bytes(args[0]))
            await trio.sleep(self.seconds.get(number, READ_S))
        return await super().run(function, *args)


class Source(Node):
    """Node 1, whose disks hold their fragments in another order than that of the ids."""

    def __init__(self, disks, reader=2):
        super().__init__([Rig() for _ in range(disks)])
        numbers = random.Random(1).sample(range(1, 1000), EACH * disks)
        self.logs = [numbers[disk::disks] for disk in range(disks)]
        self.heads, self.took_s = [Head() for _ in range(disks)], {}
        self._reader = Transfers(
            node_id=reader,
            committers=self.service.committers,
            calls=SimpleNamespace(call=lambda _n, _m, request, **_: self.call("get", request)),
            **dict.fromkeys(("put", "threads", "cluster_map", "hold_epoch")),
        )

    def play(self, story):
        async def body():
            for disk, log in enumerate(self.logs):
                committer = self.committer(disk)
                committer.threads, committer.disk.read_now = self.heads[disk], lambda *_: None
                for number in log:
                    await committer.submit(make_put(number, b"x"))
            async with trio.open_nursery() as nursery:
                await story(nursery)

        self.run(body)

    async def repair(self, number):
        sizes = dict.fromkeys(("data", "parity", "segment_length", "raw_bytes", "sealed_bytes"), 1)
        fetch = Fetch(segment=segment_of(number), index=1, holders=((1, 0),), **sizes)
        began = trio.current_time()
        assert await self._reader._obtain(fetch) == b"x"
        self.took_s[number] = trio.current_time() - began


def is_one_sweep(order, log):
    first = log.index(order[0])
    return order == log[first:] + log[:first]


@pytest.mark.parametrize("reader", [1, 2], ids=["local", "remote"])
def test_all_disks_work_at_once_and_each_in_one_sweep(reader):
    source = Source(5, reader)
    source.play(lambda _: run_all(source.repair, sorted(n for log in source.logs for n in log)))
    assert all(map(is_one_sweep, (head.order for head in source.heads), source.logs))
    assert max(source.took_s.values()) == pytest.approx(EACH * READ_S)


def test_a_client_does_not_queue_behind_a_repair():
    source = Source(1)

    async def story(nursery):
        nursery.start_soon(run_all, source.repair, source.logs[0][1:])
        await trio.sleep(READ_S / 2)
        await source.get(source.logs[0][0])

    source.play(story)
    assert source.heads[0].order[1] == source.logs[0][0]


def test_a_stuck_read_delays_its_own_disk_briefly_and_no_other():
    source = Source(2)
    (stuck, *same), other = source.logs
    source.heads[0].seconds[stuck] = 10 * HUNG_S

    async def others():
        await trio.sleep(READ_S)
        await run_all(source.repair, same + other)

    async def story(nursery):
        nursery.start_soon(others)
        with pytest.raises(Unavailable, match="does not answer"):
            await source.repair(stuck)

    source.play(story)
    assert max(source.took_s[n] for n in same) == pytest.approx(WAIT_S + READ_S)
    assert max(source.took_s[n] for n in other) == pytest.approx(EACH * READ_S)


@pytest.mark.parametrize("reads", [0.5, 1])
def test_cancelled_reads_give_up_their_turns(reads):
    source = Source(1)

    async def story(_nursery):
        with trio.move_on_after(reads * READ_S):
            await run_all(source.repair, source.logs[0][1:])
        await source.repair(source.logs[0][0])

    source.play(story)
    assert source.took_s[source.logs[0][0]] == pytest.approx(READ_S)


def test_the_drain_of_a_disk_reads_it_in_one_sweep():
    source = Source(2)

    async def story(_nursery):
        request = DrainDisk(disk_id=source.committer(0).disk.disk_id, bytes_max=1 << 20)
        await source.drainer.handlers["store.drain_disk"](None, request, b"")

    source.play(story)
    assert is_one_sweep(source.heads[0].order, source.logs[0])
