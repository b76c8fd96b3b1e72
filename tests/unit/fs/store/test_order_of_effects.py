"""The order in which a disk writes, syncs and frees, and the jobs that must change nothing."""

import errno
from unittest import mock

import pytest
from msgspec.structs import replace

from cfs.core.errors import NoSpace, Refused, Unavailable
from cfs.fs.disk.memory import MemoryFile
from cfs.fs.store import engine
from cfs.fs.store.jobs import Delete, relocation_of
from tests.unit.fs.store.rig import Rig, delete, listing, make_put, read, segment_of, store
from tests.unit.fs.store.test_stubs import FRAGMENT, SEGMENT, STUB, held, swap, with_fragment


def effects(disk):
    """Return a list that receives the disk's appends, syncs and removals from now on."""
    done = []

    def note(target, name, describe=None):
        function = getattr(target, name)

        def noting(*arguments):
            result = function(*arguments)
            done.append(describe(*arguments) if describe else name)
            return result

        setattr(target, name, noting)

    note(disk.log, "append", lambda records: records[0][0].kind.name.lower())
    note(disk.dedupe, "forget_all")
    note(disk.index, "commit")
    for name in ("sync", "punch", "remove", "sync_names", "release"):
        note(disk.log, name)
    return done


def entry(disk):
    return disk.find(SEGMENT, 0)[1]


def move(disk):
    return relocation_of(SEGMENT, 0, entry(disk), held(disk))


def no_space(*_):
    raise OSError(errno.ENOSPC, "full")


EXCHANGE = "sync release tombstone sync punch"
WRITES = {
    "new": (FRAGMENT, lambda _: make_put(2, b"new"), "fragment sync release"),
    "repeated": (FRAGMENT, lambda _: make_put(1, FRAGMENT), "release"),
    "needless repair": (FRAGMENT, lambda _: make_put(1, FRAGMENT, repair=True), "release"),
    "replacement": (
        FRAGMENT,
        lambda _: replace(make_put(1, b"right"), replace=True),
        f"fragment {EXCHANGE}",
    ),
    "eviction": (FRAGMENT, lambda disk: swap(disk, STUB), f"stub {EXCHANGE}"),
    "recall": (STUB, lambda disk: swap(disk, FRAGMENT), f"fragment {EXCHANGE}"),
    "repeated on a stub": (STUB, lambda _: make_put(1, FRAGMENT), "release"),
    "move": (FRAGMENT, move, f"fragment {EXCHANGE}"),
    "stub repair": (STUB, lambda d: replace(swap(d, STUB), replace=True), f"stub {EXCHANGE}"),
    "late stub repair": (FRAGMENT, lambda d: replace(swap(d, STUB), replace=True), "release"),
}


def test_a_record_is_deleted_only_after_its_successor_is_durable():
    for name, (stored, job, expected) in WRITES.items():
        _, disk = with_fragment()
        store(disk, swap(disk, stored))
        done = effects(disk)
        store(disk, job(disk))
        assert done == expected.split(), name
        assert disk.synced >= entry(disk).log_file << 40 | entry(disk).offset + entry(disk).span


def test_a_file_is_removed_after_its_tombstones_holes_and_the_index_are_durable():
    rig, disk = with_fragment(file_bytes=len(FRAGMENT))
    done, free = effects(disk), disk.space()[1]
    delete(disk, 1)
    assert done == ["sync", "tombstone", "sync", "release", "forget_all", "punch"]
    assert disk.space()[1] > free
    done.clear()
    disk.checkpoint()
    assert done == ["sync", "commit", "remove", "sync_names"]
    assert 1 not in disk.index.log_files
    rig.crash()
    rig.open_store(fresh=True)
    assert listing(rig.open()) == []


def test_a_full_disk_frees_the_blocks_durably_before_it_logs_their_deletion():
    rig, disk = with_fragment()
    done, rig.directory.capacity = effects(disk), 0
    with pytest.raises(NoSpace):
        delete(disk, 1)
    assert (done, listing(disk)) == (["punch", "sync"], [(1, 0)])


def test_a_swap_that_does_not_fit_deletes_nothing():
    _, disk = with_fragment()
    append, done = disk.log.append, effects(disk)
    disk.log.append = mock.Mock(
        side_effect=[OSError(errno.ENOSPC, "full"), mock.DEFAULT], wraps=append
    )
    with pytest.raises(NoSpace):
        store(disk, swap(disk, STUB))
    assert (done, held(disk)) == (["release"], FRAGMENT)


def test_a_move_or_its_deletion_leaves_a_fragment_alone_that_has_changed():
    _, disk = with_fragment()
    before, late = entry(disk), move(disk)
    store(disk, move(disk))
    current = entry(disk)
    store(disk, late)
    store(disk, relocation_of(SEGMENT, 0, current, bytes(len(FRAGMENT))))
    done = effects(disk)
    disk.commit((), [Delete(segments=(), moved=((SEGMENT, 0, before),))])
    assert (entry(disk), "tombstone" in done) == (current, False)
    disk.commit((), [Delete(segments=(), moved=((SEGMENT, 0, current),))])
    assert listing(disk) == []


def test_a_deletion_of_single_fragments_spares_the_others():
    _, disk = with_fragment()
    store(disk, make_put(1, b"other", index=1))
    disk.commit((), [Delete(segments=(), fragments=((SEGMENT, 0), (segment_of(9), 0)))])
    assert listing(disk) == [(1, 1)]


def test_a_replacement_in_the_group_of_a_deletion_is_stored():
    _, disk = with_fragment()
    put = replace(make_put(1, b"new"), replace=True)
    disk.commit([put], [Delete(segments=(SEGMENT,))])
    assert (put.error, read(disk, 1)) == (None, b"new")


@pytest.mark.parametrize("rolls", [False, True])
def test_a_group_whose_sync_fails_is_cut_off_and_keeps_its_own_errors(rolls):
    rig, disk = with_fragment(file_bytes=len(FRAGMENT) * (1 if rolls else 9))
    end, jobs = disk.log.end, [make_put(2, b"new"), make_put(1, b"differs")]
    rig.directory.fail_sync()
    disk.commit(jobs, ())
    assert [type(job.error) for job in jobs] == [Unavailable, Refused]
    assert disk.log.size(disk.log.active) == (0 if rolls else end)


def test_a_disk_that_cannot_undo_an_append_is_fenced():
    rig, disk = with_fragment()
    rig.directory.capacity = 0
    with mock.patch.object(MemoryFile, "truncate", no_space), pytest.raises(Unavailable):
        delete(disk, 1)
    assert disk.fenced
    assert read(disk, 1) == FRAGMENT


def test_a_disk_that_cannot_cut_off_a_refused_group_is_fenced():
    _, disk = with_fragment()
    disk.log.append = no_space
    with mock.patch.object(MemoryFile, "truncate", no_space), pytest.raises(NoSpace):
        delete(disk, 1)
    assert disk.fenced


def test_a_fenced_disk_stores_no_index():
    rig, disk = with_fragment()
    rig.directory.fail_sync()
    disk.commit([make_put(2, b"new")], ())
    done = effects(disk)
    disk.checkpoint()
    assert done == []


def test_a_disk_takes_no_writes_while_its_index_is_far_behind(monkeypatch):
    _, disk = with_fragment()
    monkeypatch.setattr(engine, "PENDING_MAX", 0)
    with pytest.raises(Unavailable, match="index"):
        store(disk, make_put(2, b"new"))


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_no_file_is_removed_until_all_holes_are_punched(code, monkeypatch):
    monkeypatch.setattr(engine, "PUNCHES_MAX", 1)
    _, disk = with_fragment(file_bytes=len(FRAGMENT))
    for number in range(2, 6):
        store(disk, make_put(number, FRAGMENT))
    with mock.patch.object(MemoryFile, "punch", no_space):
        delete(disk, *range(1, 6))
    done = effects(disk)
    with mock.patch.object(MemoryFile, "punch", side_effect=OSError(code, "injected")):
        disk.checkpoint()
    assert (disk.fenced, "remove" in done) == (code == errno.EIO, False)
    done.clear()
    disk.checkpoint()
    assert done.count("remove") == (0 if disk.fenced else 5)


def test_a_damaged_index_is_not_committed():
    disk = Rig().open()
    store(disk, make_put(1, b"data"))
    delete(disk, 1)
    disk.index.pairs.damage("a page is out of date")
    with mock.patch.object(disk.index, "commit") as commit:
        disk.checkpoint()
    assert (disk.damaged, commit.called) == (True, False)
