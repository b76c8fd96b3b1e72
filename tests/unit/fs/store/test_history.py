"""The history of a disk: its bytes, and which states of a disk count as gone back in time."""

import copy

import msgspec
import pytest

from cfs.core.api.incarnations import DiskMark, Incarnation, IncarnationReport, gone_back
from cfs.core.formats import check_of
from cfs.core.root import commands, records
from cfs.fs.store.history import FILE_NAME, OPENINGS_MAX

from .rig import DISK_ID, Rig, make_put, store


def start(rig, opening, *segments):
    disk = rig.open()
    disk.begin_opening(opening)
    for number in segments:
        store(disk, make_put(number, b"x" * 5000))
    return disk


def report_of(disk):
    *earlier, last = disk.marks()
    incarnation = Incarnation(process=b"p", address=("h", 1), disks=(last,))
    return IncarnationReport(incarnation=incarnation, number=1, earlier=tuple(earlier))


def test_golden_bytes():
    rig = Rig()
    start(rig, b"\x01")
    data = rig.directory.open(FILE_NAME).pread(0, 1000)
    assert data == b'{"format":1,"openings":[["",0],["01",1099511627776]]}'
    mark = DiskMark(disk_id=b"d", opening=b"o", position=5)
    known = Incarnation(process=b"p", address=("h", 1), disks=(mark,))
    packed = "93c4017092a168019193c40164c4016f05"
    assert records.encode(known).hex() == "01" + packed
    command = commands.encode(commands.NoteIncarnations(nodes=((3, known),)))
    assert command == b"\x01\x92\xacincarnations\x91\x92\x03" + bytes.fromhex(packed)


def test_crashes_and_unreported_starts_are_no_revert():
    rig = Rig(volume=16 << 10)
    known = report_of(start(rig, b"first", 1, 2, 3)).incarnation
    for number in range(OPENINGS_MAX - 1):
        rig.crash(number)
        assert not gone_back(known, report_of(start(rig, b"%d" % number, 10 + number)))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_revert_is_seen_although_the_disk_has_written_past_the_known_position(restarts):
    rig = Rig()
    disk = start(rig, b"first", 1)
    snapshot = copy.deepcopy(rig)
    if restarts:
        rig.crash()
        disk = start(rig, b"second")
    store(disk, make_put(2, b"lost"))
    known = report_of(disk).incarnation
    reverted = report_of(start(snapshot, b"third", 3, 4, 5))
    assert reverted.incarnation.disks[0].position > known.disks[0].position
    assert gone_back(known, reverted) == [DISK_ID]


@pytest.mark.parametrize("later", [False, True])
def test_an_unreadable_or_later_history_causes_a_comparison(later):
    rig = Rig()
    known = report_of(start(rig, b"first", 1)).incarnation
    content = {"format": 2, "openings": [[b"first".hex(), 0]]}
    data = msgspec.json.encode({**content, "check": check_of(content)}) if later else b"{"
    rig.directory.write_whole(FILE_NAME, data)
    rig.crash()
    assert gone_back(known, report_of(start(rig, b"second"))) == [DISK_ID]
