"""The Raft log retained for lagging replicas returns exactly its entries, from any index."""

import pytest

from cfs.core.errors import Corrupt
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.meta.log.backlog import BATCH_BYTES, Backlog

ENTRIES = [LogEntry(i, i // 7, EntryKind.COMMAND, bytes([i]) * 40_000) for i in range(101, 161)]


def filled(directory):
    backlog = Backlog(directory)
    backlog.append(100 // 7, ENTRIES[:25])
    backlog.append(ENTRIES[24].term, ENTRIES[25:])
    return backlog


def test_any_index_gives_its_term_and_a_bounded_batch_of_the_following_entries():
    backlog = filled(MemoryDirectory())
    for index in range(100, 160):
        backlog.discard(index)
        ((term, entries),) = backlog.read(index, 1)
        assert term == index // 7
        assert entries
        assert list(entries) == ENTRIES[index - 100 :][: len(entries)]
        assert sum(len(entry.data) for entry in entries[:-1]) < BATCH_BYTES


def test_one_read_gives_consecutive_batches_up_to_a_size():
    backlog = filled(MemoryDirectory())
    assert len(backlog.read(103, 2 * BATCH_BYTES)) == 2
    batches = backlog.read(103, backlog.size)
    assert [entry for _, entries in batches for entry in entries] == ENTRIES[3:]
    assert all(term == (entries[0].index - 1) // 7 for term, entries in batches)


def test_the_file_is_unnamed_and_discarding_frees_space(tmp_path):
    directory = RealDirectory(tmp_path)
    backlog = filled(directory)
    assert directory.names() == []
    assert backlog._file.allocated() >= backlog.size >= 60 * 40_000
    backlog.discard(159)
    assert 0 < backlog.size < 2 * BATCH_BYTES
    assert backlog._file.allocated() < 3 * BATCH_BYTES
    backlog.close()
    directory.close()


def test_a_corrupt_batch_is_detected():
    backlog = filled(MemoryDirectory())
    backlog._file._content.now[5000] ^= 1
    with pytest.raises(Corrupt):
        backlog.read(100, 1)
