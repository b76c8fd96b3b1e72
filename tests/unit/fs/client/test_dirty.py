"""Tests the dirty-data map against a plain array, with copied and zero-copy writes."""

from __future__ import annotations

import copy
import random

import pytest

from cfs.fs.client.buffers.dirty import RUN_BYTES_MAX, RUN_COST, Dirty
from cfs.fs.client.receive_buffer import SLAB_BYTES, ZERO_COPY_BYTES_MIN, ReceiveBuffer, SlabSlice
from tests.unit.seeds import seeds

SPAN = 3 << 20
END = 4 << 20


class Plain:
    """A reference model of a file's write-back buffer: a byte array and a dirty flag per byte."""

    def __init__(self) -> None:
        self.data = bytearray(END)
        self.marks = bytearray(END)

    def put(self, offset: int, data: bytes) -> None:
        self.data[offset : offset + len(data)] = data
        self.marks[offset : offset + len(data)] = b"\1" * len(data)

    def cut(self, offset: int, end: int) -> None:
        self.data[offset:end] = self.marks[offset:end] = bytes(end - offset)

    def __eq__(self, other: object) -> bool:
        assert isinstance(other, Plain)
        return self.data == other.data and self.marks == other.marks

    __hash__ = None  # type: ignore[assignment]


def content(dirty: Dirty) -> Plain:
    """Flatten a file's dirty byte ranges into arrays, checking their order and size counters."""
    actual = Plain()
    end = -1
    for start, run in dirty.runs():
        assert start >= end
        end = start + len(run)
        actual.put(start, bytes(run))
    assert dirty.size == actual.marks.count(1)
    assert dirty.end == max(end, 0)
    assert dirty.cost == dirty.size + RUN_COST * len(list(dirty.runs()))
    return actual


@pytest.mark.parametrize("seed", seeds(8))
def test_dirty_map_matches_a_plain_array(seed: int) -> None:
    rng = random.Random(seed)
    buffer = ReceiveBuffer(request_bytes=1 << 20, bytes_max=64 << 20)
    dirty, model = Dirty(), Plain()
    offset = 0
    for _ in range(60):
        size = rng.choice((1, 100, 5000, ZERO_COPY_BYTES_MIN, 200_000))
        offset = offset if offset < SPAN and rng.random() < 0.6 else rng.randrange(SPAN)
        data = rng.randbytes(size)
        match rng.randrange(9):
            case 8:
                dirty.punch(offset, size)
                model.put(offset, bytes(size))
                holes = Plain()
                for start, length, hole in dirty.spans():
                    if hole:
                        holes.put(start, bytes(length))
                assert holes.marks.count(1, offset, offset + size) == size
                assert dirty.holes == holes.marks.count(1)
            case 0:
                dirty.cut(offset, offset + size)
                model.cut(offset, offset + size)
            case 1:
                tail = dirty.split(offset)
                before, after = copy.deepcopy(model), copy.deepcopy(model)
                before.cut(offset, END)
                after.cut(0, offset)
                assert content(tail) == after
                assert content(dirty) == before
                newer = Dirty()
                newer.write(offset + 1, data)
                dirty.take_over(tail)
                dirty.take_over(newer)
                model.put(offset + 1, data)
            case _:
                buffer.free_area[:size] = data
                slab_slice = buffer.keep(size)
                if slab_slice is None:
                    dirty.write(offset, buffer.free_area[:size])
                else:
                    dirty.keep(offset, slab_slice)
                model.put(offset, data)
                offset += size
        buffer.free_area[:] = bytes(len(buffer.free_area))  # simulate the next request
    assert content(dirty) == model
    joined = Plain()
    for start, run in dirty.joined():
        joined.put(start, bytes(run))
    for start, length, hole in dirty.spans():
        if hole:
            assert not any(joined.marks[o] for o in (start, start + length - 1))
            joined.put(start, bytes(length))
    assert joined == model


def test_adjacent_slab_slices_merge_into_one_run() -> None:
    buffer = ReceiveBuffer(request_bytes=1 << 20, bytes_max=32 << 20)
    dirty = Dirty()
    for number in range(8):
        buffer.free_area[:1] = bytes([number])
        slab_slice = buffer.keep(1 << 20)
        assert slab_slice is not None
        dirty.keep(number << 20, slab_slice)
    assert [len(run) for _, run in dirty.runs()] == [SLAB_BYTES]
    offset, whole = dirty.take_first()
    assert (offset, len(whole), bool(dirty)) == (0, SLAB_BYTES, False)
    assert [whole.view[n << 20] for n in range(8)] == list(range(8))


def test_a_run_that_was_taken_never_grows() -> None:
    dirty = Dirty()
    dirty.write(0, b"old")
    _, slab_slice = dirty.take_first()
    taken = Dirty()
    taken.keep(0, slab_slice)
    taken.take_over(dirty)
    taken.write(3, b"new")
    assert bytes(slab_slice.view) == b"old"
    plain = Plain()
    plain.put(0, b"oldnew")
    assert content(taken) == plain
    assert RUN_BYTES_MAX > 6


def test_slabs_are_limited_reused_and_freed() -> None:
    buffer = ReceiveBuffer(request_bytes=1 << 20, bytes_max=2 * SLAB_BYTES)
    held: list[SlabSlice] = []
    while (slab_slice := buffer.keep(1 << 20)) is not None:
        held.append(slab_slice)
    assert len(held) == 15  # the rest is reserved for the next request
    assert buffer.keep(ZERO_COPY_BYTES_MIN - 1) is None
    first = id(held[0].slab.obj)
    del held[:8], slab_slice
    again = buffer.keep(1 << 20)
    assert again is not None
    assert id(buffer.free_area.obj) == first
    del held, again
    buffer.trim()
    assert id(buffer.free_area.obj) == first
    buffer.free_area[:2] = b"ok"
    slab_slice = buffer.keep(ZERO_COPY_BYTES_MIN)
    assert slab_slice is not None
    assert bytes(slab_slice.view[:2]) == b"ok"
