"""Tests that the inode numbers for programs are reversible, and distinct when shortened."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cfs.core.ids import SHARD_COUNT_MAX, make_ino, serial_start
from cfs.fs.client.numbers import SLOTS, identity, inode_of, reported, snapshot_ino

SERIALS = st.integers(1, 1 << 20) | st.integers(1, (1 << 38) - 1)


@given(st.integers(0, SHARD_COUNT_MAX - 1), SERIALS, st.integers(0, 2 * SLOTS - 1), st.booleans())
def test_every_reported_number_leads_back_to_its_inode(shard, serial, slot, renumber):
    ino = make_ino(0, shard, serial)
    assert reported(ino, renumber=renumber) < 1 << 53
    for number in (ino, snapshot_ino(slot, ino)):
        shown = reported(number, renumber=renumber)
        assert inode_of(shown) == inode_of(number) == number
        assert identity(shown) == (shard, serial)


@given(st.integers(0, 127), st.integers(1, (1 << 32) - 1), st.integers(0, SLOTS - 1), st.booleans())
def test_numbers_in_snapshots_fit_into_53_bits(shard, count, slot, staggered):
    ino = make_ino(0, shard, count + (serial_start(shard) if staggered else 0))
    shown = reported(snapshot_ino(slot, ino))
    assert shown < 1 << 53
    assert inode_of(shown) == snapshot_ino(slot, ino)


@pytest.mark.parametrize("shards", [1, 3, 16, 128])
def test_old_and_new_files_and_their_snapshots_differ_in_32_bits(shards):
    inos = [
        make_ino(0, shard, serial)
        for shard, count in itertools.product(range(shards), range(1, 30))
        for serial in {count, serial_start(shard) + count}
    ]
    numbers = inos + [snapshot_ino(slot, ino) for slot in range(6) for ino in inos]
    assert len({reported(number, renumber=True) % (1 << 32) for number in numbers}) == len(numbers)


def test_live_files_keep_their_numbers_by_default():
    inos = [make_ino(0, shard, 5) for shard in range(64)]
    assert [reported(ino) for ino in inos] == inos


def test_golden_numbers():
    assert [serial_start(shard) >> 28 for shard in range(5)] == [0, 8, 4, 12, 2]
    assert reported(make_ino(0, 65, 5)) == 0x8100_0000_0005
    assert reported(make_ino(0, 1, 5), renumber=True) == 0x8080_7FFF_FFFB
    assert reported(snapshot_ino(1, make_ino(0, 0, 5))) == 0x4002_3C6E_F367
