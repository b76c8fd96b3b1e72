"""Tests the scrub of a node's disks in virtual time, with hard disks at a scale of 1:64."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.cluster import NodeState
from cfs.core.api.methods import STORE_VERIFY
from cfs.core.api.scrub import VerifyFragments
from cfs.core.api.store import StoreStat
from cfs.core.errors import Corrupt
from cfs.core.times import DAY_S
from cfs.fs.disk.memory import MemoryFile
from cfs.fs.root.storage.checks.lateness import late_scrubs
from cfs.fs.store import disk_scrubber, scrubber, verify
from cfs.fs.store.committer import Committer
from cfs.fs.store.disk_scrubber import FRESH_S, REPORTED_S, SAVE_S
from cfs.fs.store.scrubber import Scrubber
from tests.unit.fs.store.rig import Rig, delete, make_put, read, segment_of, store

SCALE = 64
BYTES_PER_S = 200e6 / SCALE
SEEK_S = 0.01
PAYLOAD = bytes(range(256)) * 63


@pytest.fixture(autouse=True)
def scaled(monkeypatch):
    for module, name in (
        (disk_scrubber, "STEP_BYTES_MIN"),
        (disk_scrubber, "STEP_BYTES_MAX"),
        (verify, "RUN_BYTES_MAX"),
        (verify, "GAP_BYTES_MAX"),
        (scrubber, "BYTES_PER_S_MIN"),
    ):
        monkeypatch.setattr(module, name, getattr(module, name) // SCALE)
    pread = MemoryFile.pread

    def timed(file, offset, length):
        if disk := HardDisk.current:
            disk.spent_s += SEEK_S + length / disk.bytes_per_s  # a seek for every read
            disk.bytes_read += length
        return pread(file, offset, length)

    monkeypatch.setattr(MemoryFile, "pread", timed)


class HardDisk:
    """A disk with fragments, and the threads whose calls take as long as their reads."""

    current = None

    def __init__(self, number, fragments):
        self.rig = Rig()
        self.numbers = range(1000 * number + 1, 1000 * number + 1 + fragments)
        self.disk = self.rig.open()
        self.disk.name = f"d{number}"
        for each in random.Random(number).sample(self.numbers, fragments):
            store(self.disk, make_put(each, PAYLOAD))
        self.bytes_per_s, self.bytes_read, self.spent_s = BYTES_PER_S, 0, 0.0
        self.hangs, self.free_at = False, 0.0

    async def run(self, function, *args):
        HardDisk.current, self.spent_s = self, 0.0
        try:
            return function(*args)
        finally:
            HardDisk.current = None
            self.free_at = max(self.free_at, trio.current_time()) + self.spent_s  # it has one head
            await trio.sleep_until(self.free_at + 1e9 * self.hangs)

    def damage(self, number):
        entry = self.disk.find(segment_of(number), 0)[1]
        self.rig.directory.flip(f"{entry.log_file:08d}.volume", entry.payload_at + 9)


class Node:
    node_id = 1

    def __init__(self, disks, fragments=64):
        self.disks = [HardDisk(number, fragments) for number in range(disks)]
        self.stored = sum(each.disk.counts().total.stored for each in self.disks)
        self.findings = []

    def time_ns(self):
        return Rig().now_ns + int((2 * FRESH_S + trio.current_time()) * 1e9)

    def name_of(self, _node):
        return "s1"

    async def rebuild(self, *_):
        return PAYLOAD

    @asynccontextmanager
    async def running(self, **options):
        committers = [Committer(each.disk, each) for each in self.disks]
        self.scrubber = Scrubber(
            committers=lambda: committers,
            peers=self,
            reporter=SimpleNamespace(add=self.findings.extend, run=trio.sleep_forever),
            threads=self.disks[0],
            clock=self,
            **options,
        )
        async with trio.open_nursery() as nursery:
            for task in (self.scrubber.run, *(committer.run for committer in committers)):
                nursery.start_soon(task)
            await trio.sleep(0.001)
            yield
            nursery.cancel_scope.cancel()

    def stat(self):
        return self.scrubber.with_counters(StoreStat())

    def problems(self):
        node = SimpleNamespace(node_id=1, name="s1", state=NodeState.IN)
        return late_scrubs(
            [node], {1: SimpleNamespace(heartbeat=SimpleNamespace(store=self.stat()))}
        )

    async def call(self, after, bytes_max=1 << 40, *, repair=True):
        request = VerifyFragments(after=after, bytes_max=bytes_max, repair=repair)
        return await self.scrubber.handlers[STORE_VERIFY](None, request, b"")

    async def scrub(self, after=b"", **options):
        """Run an on-demand scrub, and return the number of fragments that it has verified."""
        replies = [await self.call(after, **options)]
        while not replies[-1].end:
            replies.append(await self.call(replies[-1].last, **options))
        return sum(reply.fragments for reply in replies)

    async def passed(self):
        with trio.fail_after(DAY_S):
            while not self.stat().scrub_passes:  # noqa: ASYNC110 - a poll
                await trio.sleep(1)


def virtual(test):
    trio.run(test, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("is_busy", "least", "most"), [(False, 0.7, 1.0), (True, 0.15, 0.25)])
def test_twenty_disks_are_scrubbed_at_once_and_yield_to_clients(is_busy, least, most):
    node = Node(20)

    @virtual
    async def _():
        async with node.running(client_calls=lambda: is_busy and trio.current_time()):
            await node.passed()
            began = trio.current_time()
            assert await node.scrub() == 20 * 64
            assert least < node.stored / (trio.current_time() - began) / (20 * BYTES_PER_S) < most


def test_the_default_rate_finishes_a_pass_in_half_the_period():
    node = Node(20)
    period_s = 2 * node.stored / (20 * 33e6 / SCALE)  # 20 TB in 7 days are 33 MB a second

    @virtual
    async def _():
        async with node.running(period_days=period_s / DAY_S):
            await trio.sleep(period_s / 4)
            assert all(0.3 < each.bytes_read / (node.stored / 20) < 0.8 for each in node.disks)
            await trio.sleep(period_s / 4)
            assert node.stat().scrub_passes == 1
            assert not node.problems()


@pytest.mark.parametrize("rows", [1, 3, 1024])
def test_exactly_the_damaged_fragments_are_found_among_holes(monkeypatch, rows):
    monkeypatch.setattr(disk_scrubber, "STEP_ROWS_MAX", rows)
    monkeypatch.setattr(disk_scrubber, "PAGE", 2)
    monkeypatch.setattr(scrubber, "CALL_FINDINGS_MAX", 1)
    node = Node(2, fragments=100)

    @virtual
    async def _():
        async with node.running():
            await node.passed()
            delete(node.disks[0].disk, 2, 5, 6, 7, 8)
            for number in (1, 9, 64, 65, 100, 1050):
                node.disks[number // 1000].damage(number)
            assert await node.scrub() == 195
            found = sorted((int.from_bytes(f.segment), f.repaired) for f in node.findings)
            assert found == [(number, True) for number in (1, 9, 64, 65, 100, 1050)]
            assert node.stat().scrub_repaired == 6


def test_a_hung_disk_stops_neither_the_scrub_nor_the_repairs_of_another():
    node = Node(2)

    @virtual
    async def _():
        async with node.running():
            node.disks[0].hangs = True
            node.disks[1].damage(1064)
            node.scrubber.suspect(segment_of(1064), 0)
            await trio.sleep(1)
            assert [finding.repaired for finding in node.findings] == [True]
            await trio.sleep(600)
            assert node.disks[1].bytes_read >= node.stored / 2
            assert not node.stat().scrub_done_ms


def test_both_kinds_of_scrub_resume_after_a_restart():
    node = Node(2)

    @virtual
    async def _():
        async with node.running():
            await trio.sleep(SAVE_S + 10)
            first = await node.call(b"", node.stored // 4, repair=False)
            await trio.sleep(SAVE_S + 10)
            verified = node.stat().scrub_bytes
        assert first.last < segment_of(1), "an earlier release would start again"
        async with node.running():
            assert verified / 2 < node.stat().scrub_bytes < node.stored
            assert await node.scrub(first.last) == 128 - first.fragments < 128
            assert await node.scrub(segment_of(1010)) == 128, "the cursor of an earlier release"


def test_the_last_pass_of_an_earlier_release_counts_for_all_disks():
    node = Node(2)
    done_ms = Rig().now_ns // 10**6
    record = [0, b"", 0, 0, 7, done_ms, 3, 2]
    node.disks[0].disk.index.save_scrub_progress(msgspec.msgpack.encode(record))

    @virtual
    async def _():
        async with node.running():
            stat = node.stat()
            assert (stat.scrub_done_ms, stat.scrub_damaged, stat.scrub_repaired) == (done_ms, 3, 2)


@pytest.mark.parametrize("ending", ["scrub", "time"])
def test_the_warnings_about_failed_reads_end(ending):
    node = Node(2, fragments=4)
    disk = node.disks[1].disk

    @virtual
    async def _():
        async with node.running():
            await node.passed()
            node.disks[1].damage(1002)
            with pytest.raises(Corrupt):
                read(disk, 1002)
            disk.warnings["read"] = "a bad sector"
            await node.scrub(repair=False)
            assert node.stat().scrub.corrupt_reads == {"d1": 1}
            assert disk.current_warnings()
            node.scrubber.suspect(segment_of(1002), 0)
            await trio.sleep(1)
            assert not disk.current_warnings(), "it was repaired"
            assert node.stat().scrub.corrupt_reads
            if ending == "scrub":
                await node.scrub()
            else:
                await trio.sleep(REPORTED_S + 1)
            assert not node.stat().scrub.corrupt_reads


@pytest.mark.parametrize("cause", ["at its rate limit", "on d1"])
def test_a_period_that_cannot_be_kept_is_reported_until_the_advice_is_followed(monkeypatch, cause):
    monkeypatch.setattr(disk_scrubber, "SAMPLE_S_MAX", 100)
    node, options = Node(2), {"period_days": 120 / DAY_S}
    if cause == "on d1":
        node.disks[1].bytes_per_s = 5000
    else:
        options["bytes_per_s_max"] = 10_000

    @virtual
    async def _():
        async with node.running(**options):
            await trio.sleep(150)
            (problem,) = node.problems()
        assert "cannot scrub its data in 2 min, as a pass takes 3 min" in problem
        assert cause in problem
        assert "set scrub_days = 1 " in problem
        async with node.running(**{**options, "period_days": 1}):
            await trio.sleep(600)
            assert not node.problems()
