"""Uploads ahead of the operation that stores a file, and the memory that they share."""

import random

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.errors import NoSpace
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands
from cfs.fs.client import buffer_pool, early_upload, whole_files
from cfs.fs.client.buffer_pool import UNIT_BYTES, BufferPool
from tests.unit.fs.client.test_compounds import get
from tests.unit.fs.client.test_quotas import limit
from tests.unit.fs.client.world import run

DATA = random.Random(1).randbytes(900_000)
STEP = 50_000
NEW = meta.Create(parent=ROOT_INO, name=b"", mode=0, uid=0, gid=0)


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(early_upload, "START_BYTES", 3 * STEP)


async def receive(files, upload, pause_s=lambda: 0):
    async with files.whole_files.uploading(upload):
        for at in range(0, len(DATA), STEP):
            upload.data[at : at + STEP] = DATA[at : at + STEP]
            await files.whole_files.received(upload, STEP)
            await trio.sleep(pause_s())


async def store(files, upload, parent=ROOT_INO):
    ino = await files.whole_files.new_number(parent)
    op = meta.Store(parent=parent, name=b"f", ino=ino, mode=0o644, uid=0, gid=0)
    return await files.whole_files.store(op, upload)


@pytest.mark.parametrize("seed", range(4))
def test_data_is_uploaded_once_at_any_pace_of_its_sender(seed):
    async def scenario(world):
        files, rng = await world.client("gateway"), random.Random(seed)
        upload = await files.whole_files.begin(len(DATA), NEW)
        await receive(files, upload, lambda: rng.choice((0, 0, 0.001, 0.005, 3)))
        await store(files, upload)
        assert world.data.sent_bytes() == len(DATA)
        assert await get(await world.client("other"), ROOT_INO, b"f") == DATA

    run(scenario)


def test_a_stalled_sender_keeps_no_upload_running():
    async def scenario(world):
        files, running = await world.client("gateway"), []
        upload, stream = await files.whole_files.begin(len(DATA), NEW), world.data.stream

        async def counted(feed, **more):
            running.append(feed)
            await stream(feed, **more)
            running.pop()

        world.data.stream = counted
        with trio.move_on_after(60):
            async with files.whole_files.uploading(upload):
                await files.whole_files.received(upload, 4 * STEP)
                await trio.sleep_forever()
        assert upload.offset > 0
        assert not running

    run(scenario)


def test_data_that_was_collected_meanwhile_is_uploaded_again():
    async def scenario(world):
        files = await world.client("gateway")
        upload = await files.whole_files.begin(len(DATA), NEW)
        await receive(files, upload)
        lost = upload.extents[3]
        batch = commands.Batch(1, (commands.Condemn(round=1, segments=(lost.segment,)),))
        await world.groups[1].propose(commands.encode_batch(batch))
        del world.data.chunks[lost.chunk_id]
        await store(files, upload)
        assert await get(await world.client("other"), ROOT_INO, b"f") == DATA

    run(scenario)


def test_a_file_that_ends_up_in_another_storage_class_is_uploaded_for_that():
    async def scenario(world):
        files = await world.client("gateway")
        upload = await files.whole_files.begin(len(DATA), NEW)
        upload.directory = replace(upload.directory, storage_class="cold")
        await receive(files, upload)
        await store(files, upload)
        assert world.data.sent_bytes() == 2 * len(DATA)

    run(scenario)


def test_a_failed_upload_stops_its_sender():
    async def scenario(world):
        files = await world.client("gateway")
        upload = await files.whole_files.begin(len(DATA), NEW)
        world.data.fail = [NoSpace("full")]
        with pytest.raises(NoSpace):
            await receive(files, upload, lambda: 1)
        assert bytes(upload.data[-STEP:]) != DATA[-STEP:]

    run(scenario)


def test_a_file_is_written_instead_if_it_is_too_large_or_memory_is_short():
    async def scenario(world):
        whole = (await world.client("gateway")).whole_files
        assert await whole.begin(whole_files.FILE_BYTES_MAX + 1, NEW) is None
        count = whole_files.BUFFER_BYTES_MAX // whole_files.FILE_BYTES_MAX
        held = [await whole.begin(whole_files.FILE_BYTES_MAX, NEW) for _ in range(count)]
        assert all(held)
        assert await whole.begin(len(DATA), NEW) is None
        held.pop()
        assert await whole.begin(len(DATA), NEW) is not None
        frugal = (await world.client("frugal", dirty=UNIT_BYTES)).whole_files
        assert await frugal.begin(2 * UNIT_BYTES + 1, NEW) is None

    run(scenario)


def test_a_file_under_a_quota_is_written_instead():
    async def scenario(world):
        await limit(world, 1 << 30)
        whole = (await world.client("gateway")).whole_files
        assert await whole.begin(len(DATA), NEW) is None
        assert await whole.begin(len(DATA), replace(NEW, uid=7)) is not None

    run(scenario)


def test_a_buffer_is_reused_only_when_no_view_of_it_is_left():
    pool = BufferPool(2 * UNIT_BYTES, lambda: None)
    first = pool.take(10)
    first[:] = b"0123456789"
    part = first[2:4]
    del first
    second = pool.take(UNIT_BYTES)
    assert (bytes(second[:10]), pool.take(1)) == (bytes(10), None)
    del part
    assert bytes(pool.take(10)) == b"0123456789"
    assert pool.take(UNIT_BYTES + 1) is None
    del second
    assert len(pool.take(UNIT_BYTES + 1)) == UNIT_BYTES + 1
    assert pool.size == 2 * UNIT_BYTES


def test_idle_buffers_are_unmapped_and_then_no_task_is_left():
    async def main():
        async with trio.open_nursery() as nursery:
            pool = BufferPool(8 * UNIT_BYTES, lambda: nursery)
            held = [pool.take(1), pool.take(1)]
            held.pop()
            await trio.sleep(2.5 * buffer_pool.IDLE_S)
            assert pool.size == UNIT_BYTES
            held.pop()
        assert pool.size == 0

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
