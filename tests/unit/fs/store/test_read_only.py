"""A read-only disk serves its fragments, also after a restart, and leaves once they are safe."""

from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from cfs.core.api.disks import DrainedDisk
from cfs.core.api.store import DeleteSegments
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.fs.root.storage.disk_drain import DiskDrains
from cfs.fs.store import committer, recovery
from cfs.fs.store.jobs import Delete
from tests.system.namespaces import UNSHARE_MOUNTS

from .rig import Rig, delete, listing, make_put, read, segment_of, store
from .test_drainer import NUMBERS, in_memory, run
from .test_service import World

LOG_FILE = "00000001.volume"
ON_TMPFS = """
import pathlib, shutil, subprocess, sys
from tests.unit.fs.store.rig import listing, make_put, read, store
from tests.unit.fs.store.test_large_disks import open_real
top = pathlib.Path(sys.argv[1])
subprocess.run(["mount", "-t", "tmpfs", "disk", top], check=True)
disk = open_real(top / "closed", 9)
store(disk, make_put(1, b"indexed"))
disk.checkpoint()
store(disk, make_put(2, b"only in the log"))
shutil.copytree(top / "closed", top / "crashed")
shutil.copytree(top / "closed", top / "no index", ignore=shutil.ignore_patterns("index"))
disk.close()
(top / "crashed/.cfs-tmp-unfinished").touch()
subprocess.run(["mount", "-o", "remount,ro", top], check=True)
for name in ("closed", "crashed", "no index"):
    disk = open_real(top / name, 9)
    assert disk.fenced and listing(disk) == [(1, 0), (2, 0)], name
    assert (read(disk, 1), read(disk, 2)) == (b"indexed", b"only in the log")
    assert ("Sqlite" in type(disk.index.pairs._store).__name__) == (name != "no index")
    disk.close()
"""


def read_only_after_a_crash():
    rig = Rig()
    disk = rig.open()
    store(disk, *(make_put(number, bytes([number]) * 9) for number in (1, 2)))
    disk.checkpoint()
    store(disk, make_put(3, b"late"))
    delete(disk, 1)
    rig.crash()
    rig.directory.read_only, rig.store.error = True, OSError("read-only")
    return rig


def test_it_opens_fenced_with_the_changes_since_its_last_checkpoint():
    disk = read_only_after_a_crash().open()
    assert (listing(disk), read(disk, 3)) == ([(2, 0), (3, 0)], b"late")
    assert (disk.usable, disk.index.lost_ms) == (False, 0)
    assert "read-only" in disk.current_warnings()[0]
    disk.close()


def test_it_is_not_opened_if_its_index_would_take_too_much_memory(monkeypatch):
    monkeypatch.setattr(recovery, "READ_ONLY_PENDING_MAX", 1)
    with pytest.raises(OSError, match="its index has to be rebuilt"):
        read_only_after_a_crash().open()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_it_opens_on_a_real_file_system(tmp_path):
    command = [*UNSHARE_MOUNTS, sys.executable, "-c", ON_TMPFS, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr


def test_a_drain_copies_everything_from_a_disk_that_turns_out_to_be_read_only():
    async def main():
        rigs = [Rig(), Rig()]
        async with in_memory(World(), rigs) as node:
            await node.fill()
            rigs[0].directory.read_only = True
            with pytest.raises(Unavailable, match="Read-only"):
                await node.step()
            await node.drain()
            await node.assert_whole()
            assert node.source not in node.service.committers()

    run(main)


def test_it_stays_while_one_fragment_has_no_copy():
    async def main():
        rigs = [Rig(), Rig()]
        async with in_memory(World(), rigs) as node:
            await node.fill()
            node.source.disk.fenced, node.peers.up = True, False
            rigs[0].directory.flip(LOG_FILE, node.held()[0][2].payload_at)
            assert not any([(await node.step()).removed for _ in NUMBERS])
            node.peers.up = True
            await node.drain()
            await node.assert_whole()

    run(main)


def test_the_pass_starts_again_if_a_disk_with_some_of_the_copies_fails():
    async def main():
        async with in_memory(World(), [Rig(), Rig(), Rig()]) as node:
            store(node.source.disk, *(make_put(n, bytes([n]) * 5000) for n in NUMBERS))
            node.source.disk.fenced = True
            for _ in range(8):
                await node.step()
            failing = next(c for c in node.service.committers() if c is not node.source)
            assert failing.disk.index.total.fragments
            await failing.submit(Delete(segments=tuple(map(segment_of, NUMBERS))))
            failing.disk.fenced = True
            await node.drain()
            await node.assert_whole()

    run(main)


def test_a_failed_disk_without_an_index_does_not_pass_for_an_empty_one():
    async def main():
        async with in_memory(World(), [Rig(), Rig()]) as node:
            await node.fill()
            node.source.disk.fenced = True
            node.source.disk._give_up_index()
            with pytest.raises(Refused, match="replace-disk"):
                await node.step()

    run(main)


@pytest.mark.parametrize("deleted", ["before", "during", "not at all", "too long ago"])
def test_an_unreadable_fragment_holds_up_the_drain_unless_it_was_deleted(monkeypatch, deleted):
    monkeypatch.setattr(committer, "UNDELETED_MAX", 1)

    async def not_found(*_):
        raise NotFound("0 of the 2 fragments needed are good")

    async def main():
        rigs = [Rig(), Rig()]
        async with in_memory(World(), rigs) as node:
            await node.fill()
            node.source.disk.fenced = True
            node.peers.rebuild, node.peers.forget_entries = not_found, AsyncMock()
            (bad, _, entry), (other, _, _), *_ = node.held()
            rigs[0].directory.flip(LOG_FILE, entry.payload_at)
            if deleted == "during":
                assert not any([(await node.step()).removed for _ in NUMBERS])
            segments = {"not at all": (other,), "too long ago": (bad, other)}.get(deleted, (bad,))
            await node.call("delete", DeleteSegments(segments=segments, round_number=1))
            if other in segments:
                assert not any([(await node.step()).removed for _ in NUMBERS])
            else:
                await node.drain()
                await node.assert_whole([n for n in NUMBERS if segment_of(n) != bad])

    run(main)


@pytest.mark.parametrize(("usable", "done"), [((), 0), ((b"d",), 7)])
def test_a_pass_that_has_to_be_repeated_is_no_progress(usable, done):
    async def step(_node, _request):
        return DrainedDisk(moved=7, error="unreadable")

    drains = DiskDrains(Mock(), lambda _node: Mock(usable_disks=usable), Mock())
    drains._node, drains._call, drains._review = Mock(), step, AsyncMock()
    context = Mock(done=0, rate=0)
    context.advance = lambda count: setattr(context, "done", context.done + count)
    job = SimpleNamespace(spec={"node": "s1", "disk": "/d", "disk_id": b"d".hex()})
    with pytest.raises(Unavailable, match="cannot be moved yet"):
        trio.run(drains._run, job, context)
    assert context.done == done
