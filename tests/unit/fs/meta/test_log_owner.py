"""Tests that a metadata node starts only with its own log, unless it is being rebuilt."""

from __future__ import annotations

import random

import pytest

from cfs.core.errors import Refused
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.meta.log.log_owner import FILE_NAME, require_own_log, require_own_state

CLUSTER = b"c" * 16


class Memory:
    """A test double for both a node's small state file and its source of random bytes."""

    def __init__(self) -> None:
        self.data: bytes | None = None
        self.chance = random.Random(1)

    def read(self) -> bytes | None:
        return self.data

    def write(self, data: bytes) -> None:
        self.data = data

    def random_bytes(self, count: int) -> bytes:
        return self.chance.randbytes(count)


def take(
    directory: MemoryDirectory,
    note: Memory,
    *,
    node: int = 1,
    must_be: bool = False,
    rebuilt: bool = False,
) -> None:
    require_own_log(
        directory,
        note,
        owner=(CLUSTER, node),
        entropy=note,
        must_be=must_be,
        rebuilt=rebuilt,
        advice="do this",
    )


def log(*, segment: bool = True) -> MemoryDirectory:
    directory = MemoryDirectory()
    if segment:
        directory.write_whole("wal-0000000000000001", b"records")
    return directory


def test_a_node_accepts_its_own_log_and_refuses_an_empty_directory():
    note, own = Memory(), log(segment=False)
    take(own, note)
    take(own, note, must_be=True)
    for empty in (log(segment=False), MemoryDirectory()):
        with pytest.raises(Refused, match=r"is empty.*do this"):
            take(empty, note)
        assert empty.names() == []
    take(own, note)


def test_an_empty_log_is_accepted_for_a_rebuild():
    note, first, second = Memory(), log(), log(segment=False)
    take(first, note)
    take(second, note, rebuilt=True)
    take(second, note)
    with pytest.raises(Refused, match=r"an earlier log"):
        take(first, note)


def test_a_log_of_an_earlier_release_is_adopted_and_then_required():
    with pytest.raises(Refused, match=r"is empty"):
        take(log(segment=False), Memory(), must_be=True)
    note, own = Memory(), log()
    take(own, note, must_be=True)
    assert FILE_NAME in own.names()
    with pytest.raises(Refused, match=r"is empty"):
        take(log(segment=False), note)


def test_logs_and_states_of_other_nodes_are_refused():
    note, own = Memory(), log()
    take(own, note)
    with pytest.raises(Refused, match=r"log of node 1 of cluster 6363.*this is node 2"):
        take(own, Memory(), node=2, rebuilt=True)
    inside = Memory()
    require_own_state(inside, owner=(CLUSTER, 1), name="/state")
    require_own_state(inside, owner=(CLUSTER, 1), name="/state")
    with pytest.raises(Refused, match=r"/state holds the state of node 1 .*this is node 2"):
        require_own_state(inside, owner=(CLUSTER, 2), name="/state")
