"""A hung `storage.index_dir` counts as a failing one, and a slow one is left alone."""

import os
import threading
import time
from contextlib import closing

import pytest
import trio

from cfs.core.errors import Unavailable
from cfs.fs.kv.sqlite_store import SqliteStore
from cfs.fs.store import index_files, watchdog
from cfs.fs.store.engine import Disk
from cfs.fs.store.index_files import IndexFiles
from cfs.fs.store.layout import lock_disk, path_of

from .rig import DISK_ID, Rig, delete, make_put, segment_of, store
from .test_dedupe import look_up, ref
from .test_hung_disks import is_locked
from .test_service import World, fragment

HUNG_S = 0.5
TIMEOUT_S = 10


class Ssd:
    """A directory whose stores take `delay_s` for a call, and hang in the calls named `hangs`."""

    def __init__(self, path, monkeypatch):
        self.path, self.delay_s, self.hangs = path, 0.0, ()
        self.answers = threading.Event()
        path.mkdir()
        for name in ("_prepare", "_query", "write", "bytes_used", "close"):
            monkeypatch.setattr(SqliteStore, name, self._delayed(getattr(SqliteStore, name)))

    def _delayed(self, method):
        def delayed(store, *args, **options):
            if store._file.parent == self.path:
                time.sleep(self.delay_s)
                if method.__name__ in self.hangs and not self.answers.wait(TIMEOUT_S):
                    self.answers.set()
                    pytest.fail("the test has waited for the hung device")
            return method(store, *args, **options)

        return delayed


@pytest.fixture
def ssd(tmp_path, monkeypatch):
    monkeypatch.setattr(watchdog, "HUNG_S", HUNG_S)
    ssd = Ssd(tmp_path / "ssd", monkeypatch)
    yield ssd
    ssd.answers.set()


@pytest.fixture
def open_disk(tmp_path, ssd):
    with closing((handle := lock_disk(tmp_path / "a", index_dir=ssd.path)).directory):
        yield lambda level=9: Disk(
            name="a",
            disk_id=DISK_ID,
            directory=handle.directory,
            open_store=handle.open_store,
            open_dedupe=handle.open_dedupe,
            files=handle.files,
            clock=Rig(),
            level=level,
            reserve_bytes=0,
        )


def flush_until_it_works(dedupe):
    deadline = time.monotonic() + TIMEOUT_S
    while dedupe.dirty:
        assert time.monotonic() < deadline
        time.sleep(0.01)
        dedupe.flush()


@pytest.mark.parametrize("call", ["_prepare", "_query", "write", "bytes_used"])
def test_a_disk_goes_on_without_its_hung_index_which_then_offers_nothing_stale(
    open_disk, ssd, call
):
    disk = open_disk()
    store(disk, make_put(1, b"old"))
    disk.dedupe.publish([ref(number, number) for number in (1, 2, 3)])
    disk.close()
    disk = open_disk()
    if call != "_prepare":
        disk.dedupe.flush()
    ssd.hangs = (call,)
    delete(disk, 1)
    disk.dedupe.flush()
    assert disk.current_warnings() == [
        f"disk a: its dedupe index fails: {ssd.path} does not answer"
    ]
    disk.dedupe.forget_all([segment_of(2)])
    disk.dedupe.publish([ref(4, 4)])
    disk.dedupe.flush()
    disk.dedupe.preload(segment_of(1))
    assert disk.dedupe.entries(b"", 9) == []
    assert look_up(disk.dedupe, *(ref(number, 0) for number in (1, 2, 3, 4))) == [None] * 4
    store(disk, make_put(5, b"new"))
    for chore in (disk.measure, disk.checkpoint, disk.rebuild):
        chore()
    assert disk.find(segment_of(1), 0) is None
    assert disk.read(segment_of(5), 0, 0, 3)[1] == b"new"
    assert not ssd.answers.is_set()
    ssd.answers.set()
    flush_until_it_works(disk.dedupe)
    assert look_up(disk.dedupe, ref(1, 1), ref(2, 2), ref(3, 3)) == [None, None, ref(3, 3)]
    assert disk.dedupe.bytes_used()
    disk.close()


def test_a_hung_index_fails_the_conversion_which_loses_no_entry(open_disk, ssd):
    disk = open_disk(level=8)
    disk.dedupe.publish([ref(1, 1)])
    disk.dedupe.flush()
    ssd.hangs = ("write",)
    with pytest.raises(Unavailable, match="does not answer"):
        disk.convert(9)
    disk.checkpoint()
    ssd.answers.set()
    flush_until_it_works(disk.dedupe)
    while disk.needs_conversion(9):
        disk.convert(9)
    assert look_up(disk.dedupe, ref(1, 1)) == [ref(1, 1)]
    disk.close()


@pytest.mark.parametrize("call", ["write", "close", "none"])
def test_a_stopping_node_unlocks_its_disk_and_names_a_hung_index(tmp_path, ssd, call):
    world, stuck = World(real=True), []
    node = world.service(path_of(tmp_path / "a", ssd.path))
    node.on_stuck = stuck.extend

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            [committer] = node.committers()
            await committer.call(committer.disk.dedupe.flush)
            ssd.hangs = (call,)
            committer.disk.dedupe.publish([ref(1, 1)])
            await node.handlers["store.put"](None, fragment(1), b"x")
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert not ssd.answers.is_set()
    assert stuck == ([] if call == "none" else [str(ssd.path)])
    assert not is_locked(tmp_path / "a")


def test_a_slow_index_is_waited_for(open_disk, ssd):
    disk, refs = open_disk(), [ref(number, 1) for number in range(15)]
    disk.dedupe.publish(refs)
    disk.dedupe.flush()
    ssd.delay_s = HUNG_S / 15  # a hit takes two reads, so the lookup lasts twice `HUNG_S`
    assert look_up(disk.dedupe, *refs) == refs
    assert not disk.current_warnings()
    disk.close()


def test_a_slow_move_of_the_index_is_waited_for(tmp_path, ssd, monkeypatch):
    def send_slowly(*args, sendfile=os.sendfile):
        time.sleep(HUNG_S / 8)
        return sendfile(*args)

    with closing(IndexFiles(tmp_path).open_dedupe(DISK_ID, False)) as own:
        own.write([(b"chunk", b"entry")], sync=True)
    monkeypatch.setattr(index_files, "_COPY_BYTES", (tmp_path / "dedupe.db").stat().st_size // 16)
    monkeypatch.setattr(os, "sendfile", send_slowly)
    files = IndexFiles(tmp_path, ssd.path)
    with closing(files.watchdog.run(lambda: files.open_dedupe(DISK_ID, False))) as moved:
        assert moved.get(b"chunk") == b"entry"
