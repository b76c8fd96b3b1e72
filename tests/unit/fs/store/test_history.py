"""The history of a disk: its bytes, and which states of a disk count as gone back in time."""

import copy

import msgspec
import pytest

from cfs.core import levels
from cfs.core.api.incarnations import DiskMark, Incarnation, IncarnationReport, gone_back, left_open
from cfs.core.formats import check_of
from cfs.core.root import commands, records
from cfs.fs.store.history import FILE_NAME, OPENINGS_MAX
from tests.unit.core.root.test_moves import placed

from .rig import DISK_ID, Rig, make_put, store


def start(rig, opening, *segments):
    disk = rig.open()
    disk.begin_opening(opening)
    for number in segments:
        store(disk, make_put(number, b"x" * 5000))
    return disk


def report_of(disk, process=b"p"):
    *earlier, last = disk.marks()
    incarnation = Incarnation(process=process, address=("h", 1), disks=(last,))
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


def test_golden_bytes_of_a_closure_and_a_precaution():
    rig = Rig()
    start(rig, b"\x01").close()
    data = rig.directory.open(FILE_NAME).pread(0, 1000)
    assert data == b'{"format":1,"openings":[["",0],["01",1099511627776],["0100",1099511627776]]}'
    command = commands.MarkUnverified(node_ids=(3,), is_precaution=True)
    assert commands.encode(command) == b"\x01\x94\xaaunverified\x91\x03\xc3\x00"
    command = commands.MarkUnverified(node_ids=(3,), disks=2)
    assert commands.encode(command) == b"\x01\x94\xaaunverified\x91\x03\xc2\x02"


def test_only_a_closed_disk_is_known_to_be_current():
    rig = Rig()
    disk = start(rig, b"first", 1)
    known, running = report_of(disk).incarnation, copy.deepcopy(rig)
    store(disk, make_put(2, b"never reported"))
    assert not left_open(known, report_of(disk))
    disk.close()
    assert not left_open(known, report_of(start(copy.deepcopy(rig), b"second"), b"q"))
    torn = copy.deepcopy(running)  # a copy that read the log before the history
    torn.directory.write_whole(FILE_NAME, rig.directory.open(FILE_NAME).pread(0, 1000))
    for older in (running, torn):
        older.crash()
        report = report_of(start(older, b"second", 3, 4), b"q")
        assert not gone_back(known, report)
        assert left_open(known, report) == [DISK_ID]


def test_a_disk_that_returns_after_a_crash_is_not_known_to_be_current():
    rig = Rig()
    known = report_of(start(rig, b"first", 1)).incarnation  # kept while the disk was missing
    rig.crash()
    assert left_open(known, report_of(start(rig, b"second"))) == [DISK_ID]


def test_the_first_opening_of_a_running_disk_is_no_crash():
    disk = Rig().open()
    known = report_of(disk).incarnation
    disk.begin_opening(b"first")
    assert not left_open(known, report_of(disk))


def test_a_precaution_does_not_weaken_a_suspicion():
    root, ids = placed(3)

    def after(command):
        root.do(command)
        key = records.number_key(records.NODE_PREFIX, ids[0])
        record = records.get(root.kv, records.NodeRecord, key)
        return record.is_unconfirmed, record.is_suspected

    root.do(commands.SetLevel(level=levels.UNCLEAN_STOPS))
    crash = commands.MarkUnverified(node_ids=(ids[0],), is_precaution=True)
    assert after(crash) == after(crash) == (True, False)
    assert after(commands.MarkUnverified(node_ids=(ids[0],))) == after(crash) == (False, True)
    assert after(commands.SetDisks(node_id=ids[0], disks=(), verified=4)) == (False, False)
    assert after(crash) == (True, False)


@pytest.mark.parametrize(
    ("marks", "expected"),
    [((1,), 1), ((None, 1, None), 1), ((1, 2), 3), ((1, 0), 0), ((0, 1), 0)],
)
def test_the_suspected_disks_add_up_unless_all_are_suspected(marks, expected):
    root, (node_id, *_) = placed(3)
    root.do(commands.SetLevel(level=levels.UNCLEAN_STOPS))
    for disks in marks:
        mark = {"is_precaution": True} if disks is None else {"disks": disks}
        root.do(commands.MarkUnverified(node_ids=(node_id,), **mark))
    key = records.number_key(records.NODE_PREFIX, node_id)
    record = records.get(root.kv, records.NodeRecord, key)
    assert (record.is_suspected, record.suspected_disks) == (True, expected)


def test_crashes_and_unreported_starts_are_no_revert():
    rig = Rig(file_bytes=16 << 10)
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
