"""The name and trash indexes match the records that they index, whenever they are built."""

from __future__ import annotations

import random
import stat

import msgspec
import pytest

from cfs.core import levels
from cfs.core.api.meta import Create, Rmdir, Unlink
from cfs.core.kv import prefix_end
from cfs.core.meta import (
    index_check,
    keys,
    link_notes,
    name_index,
    read,
    secondary,
    trash,
    trash_index,
)
from cfs.core.meta.commands import EmptyTrash, IndexNames, IndexTrash, Reclaim, Reindex, SetTrash
from tests.model.shard_world import DIR, World
from tests.unit.core.meta.test_trash import MachineWithTrash, make

WEIGHTS = {"create": 8, "unlink": 4, "rmdir": 2, "link": 3, "rename": 8}


def records(kv, prefix):
    return list(kv.scan(prefix, prefix_end(prefix)))


def names(world, ino, first=b"", *, quoted=False):
    slots = name_index.page(world.kvs[0], ino, first, 100, quoted=quoted)
    return None if slots is None else [slot.name for slot in slots]


def mismatches(kv):
    for prefix in index_check.NAMES + index_check.TRASH:
        after = None
        while after != b"":
            page = index_check.page(kv, index_check.IndexPage(prefix=prefix, after=after or b""))
            yield from page.keys
            after = page.after


@pytest.mark.parametrize("seed", range(3))
def test_any_wrong_index_record_is_found_and_repaired(seed, monkeypatch):
    monkeypatch.setattr(index_check, "RECORDS_MAX", 3)
    machine, rng = MachineWithTrash(seed, dirs=3), random.Random(seed)
    world, kv = machine.world, machine.kv
    world.one(0, SetTrash(keep_s=3600))
    machine.run(150, WEIGHTS)
    last = make(world, 1, b"last", DIR | 0o755)
    make(world, last, b"\xff")
    for command in (IndexNames(ino=1), IndexNames(ino=last, quoted=True), IndexTrash()):
        world.one(0, command)
    correct = records(kv, b"E") + records(kv, b"Y")
    entries = [(key, value) for key, value in correct if len(key) > 9]
    for key, value in entries:
        other = rng.choice([v for _, v in entries if v != value])
        elsewhere = key[:1] + keys.u64(1 << 40) + key[9:]
        for damage in ((key, None), (key, other), (key + b"~", value), (elsewhere, value)):
            kv.write([damage], sync=False)
            world.one(0, Reindex(keys=tuple(mismatches(kv))))
            assert records(kv, b"E") + records(kv, b"Y") == correct
    world.one(0, Reindex(keys=tuple(key for key, _ in kv.scan(b"\0", b"\xff"))))
    assert records(kv, b"E") + records(kv, b"Y") == correct


@pytest.mark.parametrize("seed", range(3))
def test_indexes_that_are_built_amid_changes_are_exact(seed, monkeypatch):
    monkeypatch.setattr(name_index, "BATCH_RECORDS", 2)
    monkeypatch.setattr(trash_index, "BATCH_RECORDS", 2)
    machine = MachineWithTrash(seed, dirs=3)
    world, kv = machine.world, machine.kv
    world.one(0, SetTrash(keep_s=3600))
    machine.run(150, WEIGHTS)
    for step in range(30):
        world.one(0, IndexNames(ino=1))
        world.one(0, IndexTrash())
        machine.run(4, WEIGHTS)
        assert not list(mismatches(kv))
        if step % 10 == 0:
            oldest = next(trash.listing(kv, b"", 1)).ino
            world.one(0, EmptyTrash(inos=(oldest,)))
            world.one(0, Reclaim(ino=oldest))
    entries, _ = read.listing(kv, 1, 0, 1000, plain=True)
    entries = sorted(entries, key=lambda e: e.name + b"/" * stat.S_ISDIR(e.kind))
    slots = name_index.page(kv, 1, b"", 1000, quoted=False)
    assert [(s.name, s.ino) for s in slots] == [(e.name, e.ino) for e in entries] != []
    rows = list(trash.listing(kv, b"", 1000))
    assert trash_index.is_complete(kv)
    assert len(records(kv, b"Y")) - 1 == len(rows) > 0
    for row in rows:
        assert row.ino in trash_index.find(kv, row.parent, keys.name_hash(row.name), (0, 0), 1000)


@pytest.mark.parametrize(
    ("quoted", "ordered", "odd"),
    [(False, [b"a.b", b"a", b"a0"], b"\xff"), (True, [b"=a.", b"=a%2F", b"=a0"], b"+piece")],
)
def test_a_name_index_serves_only_an_order_that_it_knows(quoted, ordered, odd):
    world = World()
    top = make(world, 1, b"top", DIR | 0o755)
    for name in ordered:
        make(world, top, name, DIR | 0o755)
    assert names(world, top, quoted=quoted) is None
    world.one(0, IndexNames(ino=top, quoted=quoted))
    assert names(world, top, quoted=quoted) == ordered
    assert names(world, top, quoted=not quoted) is None
    make(world, top, odd)
    assert names(world, top, quoted=quoted) is None
    world.op(Unlink(parent=top, name=odd))
    assert names(world, top, b"a/", quoted=quoted) == ordered[1:]
    for name in ordered:
        world.op(Rmdir(parent=top, name=name))
    world.op(Rmdir(parent=1, name=b"top"))
    world.one(0, Reclaim(ino=top))
    assert records(world.kvs[0], b"E") == []


def test_a_link_note_is_found_by_its_former_directory_and_by_its_file():
    world = World()
    world.one(0, SetTrash(keep_s=3600))
    world.one(0, IndexTrash())
    create = Create(
        parent=1,
        name=b"note",
        mode=link_notes.MODE,
        uid=0,
        gid=0,
        rdev=link_notes.MARK,
        target=link_notes.RemovedLink(70, 80, 0, b"link").target(),
    )
    note = world.op(create)[0].ino
    world.op(Unlink(parent=1, name=b"note"))
    found = [trash_index.find(world.kvs[0], owner, None, (0, 0), 9) for owner in (1, 70, 80)]
    assert found == [[], [note], [note]]
    assert not list(mismatches(world.kvs[0]))
    world.one(0, EmptyTrash(inos=(note,)))
    assert len(records(world.kvs[0], b"Y")) == 1


def test_golden_bytes_of_the_indexes():
    world = World()
    make(world, 1, b"f")
    commands = IndexNames(ino=1), IndexTrash()
    for command in commands:
        assert levels.needed(command) == 5
        world.one(0, command)
    assert msgspec.msgpack.encode(commands) == b"\x92\x93\xabindex_names\1\xc2\x91\xabindex_trash"
    assert levels.needed(Reindex(keys=())) == 5
    assert msgspec.msgpack.encode(Reindex(keys=(b"Y",))) == b"\x92\xa7reindex\x91\xc4\1Y"
    complete = b"\1\0\0\0\0\x93\xc3\xc4\0\xc2"
    assert records(world.kvs[0], b"E") == [
        (b"E\0\0\0\0\0\0\0\1", complete),
        (b"E\0\0\0\0\0\0\0\1\1f", b"\1\0\0\0\0\x94\0\xc4\1f\2\xcd\x80\0"),
    ]
    assert records(world.kvs[0], b"Y") == [(b"Y", complete)]
    assert keys.trash_index(1, 2, 3) == b"Y\0\0\0\0\0\0\0\1\0\0\0\0\0\0\0\2\0\0\0\0\0\0\0\3"
    assert set(b"EY") <= secondary.SHARED
