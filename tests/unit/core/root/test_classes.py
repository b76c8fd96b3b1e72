"""Storage classes in the root group, and the bytes that they add to stored formats."""

import msgspec
import pytest
from blake3 import blake3
from msgspec.structs import astuple, replace

from cfs.core import levels
from cfs.core.api.cluster import DiskLabel, Profile, StorageClass
from cfs.core.errors import Malformed, Refused
from cfs.core.ids import CLASS_SHIFT, make_segment_id
from cfs.core.meta import commands as shard
from cfs.core.meta.change import initial_fields
from cfs.core.meta.records import Inode
from cfs.core.place import classes
from cfs.core.place.group import placement_group_of
from cfs.core.root import commands as c
from cfs.core.root import records
from cfs.core.root.map import read_map
from cfs.fs.membership import map_delta
from cfs.fs.recovery.newer_map import adopt_map
from tests.unit.core.root.test_moves import placed
from tests.unit.core.root.test_root_golden import GOLDEN, NODE

FAST = StorageClass(
    number=1, name="f", disks="ssd", profile=Profile(2, 1), descend_to="a", descend_after_s=9
)
LABELS = (DiskLabel(disk_id=b"D", disk_class="ssd", size=5),)
INODE = Inode(**initial_fields(3, mode=0o40755, uid=1, gid=2, parent=1), flags=0, hlc=4)
STORED = [
    (
        c.AddClass(placement_epoch=2, storage_class=FAST, lists=((1, 2, 3),)),
        "94a8616464636c617373029701a166a3737364920201a16109c29193010203",
    ),
    (
        c.SetClass(storage_class=replace(FAST, closed=True)),
        "92a8736574636c6173739701a166a3737364920201a16109c3",
    ),
    (c.DropClass(name="f"), "92a964726f70636c617373a166"),
    (c.LabelDisks(node_id=1, before=(), labels=LABELS), "94a66c6162656c7301909193c40144a373736405"),
    (
        replace(GOLDEN[0][0], classes=(FAST,), last_class=1),
        "9bc40143a16e000102920201c401700300919701a166a3737364920201a16109c201",
    ),
    (
        replace(NODE, labels=LABELS),
        "9b01a16da46d657461a16802a164a2696ecb3ff000000000000009009193c40144a373736405",
    ),
    (shard.AssignClass(ino=2, storage_class="f", own=True), "94ab61737369676e636c61737302a166c3"),
    (shard.InheritClass(inos=(2, 3), storage_class="f"), "93ac696e6865726974636c617373920203a166"),
    (
        replace(INODE, storage_class="f", assigned=True),
        "dc001bcd41ed0201020000000303030303010101c40000000400c400c4000000c0a166c3",
    ),
]


@pytest.mark.parametrize(("record", "golden"), STORED, ids=lambda x: type(x).__name__)
def test_the_stored_bytes_are_fixed_and_need_level_seven(record, golden):
    assert levels.pack(record).hex() == golden
    assert msgspec.msgpack.decode(bytes.fromhex(golden), type=type(record)) == record
    assert levels.needed(record) == 7


def test_the_group_of_a_segment_is_fixed_and_within_its_class():
    def groups(number):
        segments = (make_segment_id(7, number << CLASS_SHIFT | n) for n in range(3))
        return [placement_group_of(segment, 3 * 1024, (5, 2)) for segment in segments]

    assert groups(0) == [635, 768, 605], "the same as without classes"
    assert groups(5) == [1980, 2046, 1496]
    assert groups(2) == [2434, 2254, 2150]
    assert max(groups(9)) < 1024


def add(root, nodes, name, **fields):
    new = StorageClass(**{"number": 0, "disks": "", "profile": Profile(1, 1), **fields}, name=name)
    lists = tuple((nodes[n], nodes[(n + len(name)) % 4]) for n in range(4))
    epoch = records.get_counters(root.kv).placement_epoch
    return root.do(c.AddClass(placement_epoch=epoch, storage_class=new, lists=lists))


def remove(root, name):
    old = classes.by_name(read_map(root.kv), name)
    root.do(c.SetClass(storage_class=replace(old, closed=True)))
    root.do(c.DropClass(name=name))


def locations(root, *numbers):
    current = read_map(root.kv)
    segments = [make_segment_id(1, k << CLASS_SHIFT | n) for k in numbers for n in range(100)]
    return [current.placement[classes.group_of_segment(current, s)] for s in segments]


def test_no_segment_moves_when_classes_come_go_and_split():
    root, nodes = placed(4)
    default = locations(root, 0)
    assert [add(root, nodes, name) for name in ("a", "bb")] == [1, 2]
    before = locations(root, 0, 2)
    assert before[:100] == default
    root.do(c.SplitGroups(count=12))
    assert locations(root, 0, 2) == before
    remove(root, "a")
    assert locations(root, 0, 2) == before
    assert len(read_map(root.kv).placement) == 24


def test_a_restore_adopts_the_classes_of_a_newer_map():
    (root, nodes), (backup, _) = placed(4), placed(4)
    for each in (root, backup):
        add(each, nodes, "a")
        add(each, nodes, "bb")
    remove(root, "a")
    adopt_map(backup.kv, read_map(root.kv), 5)
    assert locations(backup, 0, 2) == locations(root, 0, 2)
    assert add(backup, nodes, "a") == 3, "a number is used once"


@pytest.mark.parametrize(
    ("name", "fields", "reason"),
    [
        ("default", {}, "exists already"),
        ("A b", {}, "cannot be the name"),
        ("b", {"disks": "nvme"}, "2 failure domains with nvme disks, and 0"),
        ("b", {"profile": Profile(8, 3)}, "needs 11 failure domains"),
        ("b", {"descend_to": "x", "descend_after_s": 1}, "no storage class x"),
        ("b", {"descend_to": "b", "descend_after_s": 1}, "in a circle"),
    ],
)
def test_an_unusable_class_is_refused(name, fields, reason):
    root, nodes = placed(4)
    with pytest.raises((Refused, Malformed), match=reason):
        add(root, nodes, name, **fields)


@pytest.mark.old_level
def test_the_digest_of_a_map_at_level_six_is_that_of_the_previous_release():
    current = replace(read_map(placed(4)[0].kv), level=6)
    nodes = [astuple(node)[:10] for node in current.nodes]
    tables = msgspec.msgpack.encode((nodes, current.placement, current.list_epochs))
    assert map_delta._digest(current) == blake3(tables).digest(16)


def test_no_class_is_created_once_all_numbers_are_used(monkeypatch):
    monkeypatch.setattr("cfs.core.root.classes.CLASS_NUMBER_MAX", 2)
    root, nodes = placed(4)
    assert [add(root, nodes, name) for name in ("a", "bb")] == [1, 2]
    remove(root, "a")
    before = read_map(root.kv)
    with pytest.raises(Refused, match="has used all 2 numbers"):
        add(root, nodes, "c")
    assert read_map(root.kv) == before
