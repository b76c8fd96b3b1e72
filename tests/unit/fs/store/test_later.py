"""Tests that a disk written by a newer release is reported and left untouched."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest
import trio

from cfs.core.errors import Refused, cause_of
from cfs.core.levels import Newer
from cfs.core.segment import record
from cfs.fs.store import index
from cfs.fs.store.engine import Disk

from .rig import Rig, listing, make_put, read, store
from .test_disk_list import Node1

LOG_FILE = "00000001.volume"


def noise(seed: int) -> bytes:
    return random.Random(seed).randbytes(70_000)


def log_file(rig: Rig) -> bytes:
    file = rig.directory.open(LOG_FILE)
    return file.pread(0, file.size())


def filled(patch: pytest.MonkeyPatch) -> Rig:
    """Return a test disk with five fragments, the third in a newer on-disk format (version 2)."""
    rig = Rig()
    disk = rig.open()
    for number in range(1, 6):
        patch.setattr(record, "RECORD_VERSION", 2 if number == 3 else 1)
        store(disk, make_put(number, noise(number)))
        if number == 1:
            disk.checkpoint()
    return rig


def whole(disk: Disk) -> bool:
    return listing(disk) == [(n, 0) for n in range(1, 6)] and all(
        read(disk, n) == noise(n) for n in range(1, 6)
    )


@pytest.mark.parametrize("index_lost", [False, True])
def test_a_later_record_keeps_its_disk_out_of_use_and_is_not_lost(
    monkeypatch: pytest.MonkeyPatch, *, index_lost: bool
) -> None:
    rig = filled(monkeypatch)
    rig.crash()
    if index_lost:
        rig.store.durable.clear()
        rig.store.crash()
    before = log_file(rig)
    for _ in range(2):
        with pytest.raises(
            Newer, match=r"fragment's record has format version 2.*install the release"
        ):
            rig.open()
        assert log_file(rig) == before
    monkeypatch.setattr(record, "RECORD_VERSION", 2)
    decode = record.decode_header

    def both(buffer: bytes, place: bytes) -> record.Record | None:
        try:
            return decode(buffer, place)
        except Newer:
            with pytest.MonkeyPatch.context() as old:
                old.setattr(record, "RECORD_VERSION", 1)
                return decode(buffer, place)

    monkeypatch.setattr("cfs.fs.store.scan.decode_header", both)
    disk = rig.open()
    assert whole(disk)
    assert disk.counts().lost == 0
    assert bool(disk.counts().lost_ms) == index_lost, "a rebuild cannot rule out a loss"


def test_a_flipped_version_is_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = filled(monkeypatch)
    monkeypatch.setattr(record, "RECORD_VERSION", 1)
    rig.crash()
    at = log_file(rig).index(b"CFSr\x02")
    rig.directory.flip(LOG_FILE, at + 4)
    disk = rig.open()
    assert [number for number, _ in listing(disk)] == [1, 2, 4, 5]
    assert disk.counts().lost == 1


def test_a_scrub_and_a_rebuild_leave_a_later_record_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig()
    running = rig.open()
    monkeypatch.setattr(record, "RECORD_VERSION", 2)
    store(running, make_put(1, noise(1)))
    monkeypatch.setattr(record, "RECORD_VERSION", 1)
    before = log_file(rig)
    assert running.damage_of(make_put(1, b"").segment, 0)[1] == ""
    running.rebuild()
    assert log_file(rig) == before
    assert not running.usable
    [warning] = [text for text in running.current_warnings() if "accepts no changes" in text]
    assert "install the release" in warning
    assert "replace" not in warning


def test_an_index_of_a_later_version_is_not_rebuilt() -> None:
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, noise(1)))
    disk.close()
    rig.store.write([(index._FORMAT_KEY, b"\x04")], sync=True)
    kept = dict(rig.store.durable)
    with pytest.raises(Newer, match="fragment index has format version 4"):
        rig.open()
    assert rig.store.durable == kept


def test_the_other_disks_of_a_node_serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = Node1(tmp_path)
    with monkeypatch.context() as later:
        later.setattr(record, "RECORD_VERSION", 2)
        assert world.serve("a") == []
    shutil.rmtree(tmp_path / "a" / "index")
    [warning] = world.serve("a", "b")
    assert warning.startswith(
        f"disk {tmp_path}/a is not used: a fragment's record has format version 2"
    )
    assert {Path(disk.path).name for disk in world.disk_list().read() or ()} == {"a", "b"}
    service = world.node("a")
    with pytest.raises(BaseExceptionGroup) as caught:
        trio.run(service.run)
    assert type(cause_of(caught.value)) is Refused
