"""Tests a storage disk against a dict model, with random operations and power loss.

The model knows for each fragment which states are possible: one after an answer, two after a call
that failed or was cut off by a power loss. A reopened disk must show a possible one, which is then
the only one.

Most runs start below feature level 9, and convert the index on the way. All limits are tiny, so
that a dozen segments cross them.
"""

from __future__ import annotations

import errno
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.core.errors import CfsError, NoSpace
from cfs.core.levels import LARGE_DISKS, newest
from cfs.fs.store import engine, fragment_log, open_files, presence, reclaim, recovery, tidying
from cfs.fs.store import index as fragment_index
from cfs.fs.store.engine import Disk
from cfs.fs.store.jobs import Delete
from tests.unit.fs.store.rig import Rig, listing, make_put, read, segment_of

KEYS = 12
STEPS = 50
LIMITS = {
    (engine, "CONVERTED_MAX"): (1, 3, 1000),
    (engine, "PUNCHES_MAX"): (1, reclaim.PUNCHES_MAX),
    (fragment_index, "RECENT_MAX"): (1, 4096),
    (open_files, "OPEN_FILES_MAX"): (1, 256),
    (presence, "BLOCK_FRAGMENTS_MAX"): (2, 4, 8),
    (reclaim, "TOMBSTONES_MAX"): (1, 1000),
    (recovery, "PENDING_MAX"): (2, 20_000),
    (recovery, "_WINDOW_BYTES"): (8192, 1 << 20),
    (tidying, "SLACK_BYTES_MIN"): (0,),
    (tidying, "SPARE_FILES"): (-100,),
    (tidying, "SPARSE_DIVISOR"): (1, 2),
    (tidying, "STEP_BYTES"): (8192, 1 << 20),
    (tidying, "STEP_FRAGMENTS"): (1, 256),
    (fragment_log, "CACHE_BYTES"): (0, 1 << 20),
    (fragment_log, "_RUN_BYTES"): (4096, 4 << 20),
    (fragment_log, "MEASURED_FILES_MAX"): (1, 32),
}


class Model:
    """Runs seeded random operations on one disk and tracks its possible contents."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        level = self.chance.choice([LARGE_DISKS - 1, LARGE_DISKS - 1, newest()])
        self.rig = Rig(capacity=600_000, reserve=40_000, file_bytes=150_000, level=level)
        self.possible: dict[tuple[int, int], set[bytes | None]] = {}
        self.disk: Disk = self.rig.open()
        self.ghosts: dict[tuple[int, int], set[bytes]] = {}

    def step(self) -> None:
        """Run one random operation, possibly with an injected disk error or power loss."""
        chance = self.chance
        directory = self.rig.directory
        if chance.random() < 0.2:
            code = chance.choice([errno.EIO, errno.EIO, errno.ENOSPC])
            for_ever = chance.random() < 0.8
            directory.fail(chance.randrange(1, 14), code, for_ever=for_ever)
        action = chance.choices(
            [self.put, self.delete, self.checkpoint, self.rebuild, self.lose_power, self.upkeep],
            weights=[10, 5, 3, 0.5, 1, 5],
        )[0]
        action()
        if self.disk.fenced or (directory.calls and chance.random() < 0.05):
            self.lose_power()
        if not directory._fail_at:
            self.check()

    def put(self) -> None:
        puts = [
            make_put(
                number,
                self.payload(number),
                index=self.chance.randrange(2),
                repair=self.chance.random() < 0.3,
            )
            for number in self.chance.sample(range(KEYS), self.chance.randrange(1, 4))
        ]
        self.disk.commit(puts, ())
        for put in puts:
            key = (int.from_bytes(put.segment, "big"), put.index)
            if put.error is None:
                self.possible[key] = {put.payload}
            elif isinstance(put.error, NoSpace):
                # Cut off, but the cut is durable only with the next sync.
                self.ghosts.setdefault(key, set()).add(put.payload)
            else:
                self.possible.setdefault(key, {None}).add(put.payload)

    def delete(self) -> None:
        numbers = self.chance.sample(range(KEYS), self.chance.randrange(1, 4))
        job = Delete(segments=tuple(segment_of(n) for n in numbers))
        self.disk.commit((), (job,))
        for number in numbers:
            for index in (0, 1):
                if job.error is None:
                    self.possible[number, index] = {None}
                elif (number, index) in self.possible:
                    self.possible[number, index].add(None)

    def checkpoint(self) -> None:
        self.disk.checkpoint()

    def upkeep(self) -> None:
        """Convert the index a little, or compact while a put and a delete overtake the moves."""
        disk = self.disk
        if self.chance.random() < 0.5:
            self.rig.level = newest()
        if disk.needs_conversion(self.rig.level):
            for _ in range(self.chance.randrange(1, 5)):
                disk.convert(self.rig.level)
        elif disk.index.is_ordered:
            holes, compactor = tidying.HolePuncher(disk), tidying.Compactor(disk)
            for _ in range(100):
                holes.step()
            for _ in range(4):
                moves = compactor.next_moves() or []
                if self.chance.random() < 0.3:
                    self.chance.choice([self.put, self.delete])()
                disk.commit(moves, ())

    def rebuild(self) -> None:
        self.disk.rebuild()

    def lose_power(self) -> None:
        torn = self.chance.randrange(1 << 30) if self.chance.random() < 0.8 else None
        self.rig.crash(torn)
        if self.chance.random() < 0.2:
            self.rig.store.durable.clear()
            self.rig.store.crash()
        attempts = self.chance.randrange(0, 3)
        for _ in range(attempts):  # the power fails again while it recovers
            self.rig.directory.fail(self.chance.randrange(1, 40), errno.EIO, for_ever=True)
            try:
                self.disk = self.rig.open()
                self.disk.checkpoint()
            except OSError:
                pass
            self.rig.crash(self.chance.randrange(1 << 30))
        self.disk = self.rig.open()
        self.resolve()

    def resolve(self) -> None:
        seen = dict.fromkeys(listing(self.disk))
        for key in set(self.possible) | set(seen):
            actual = self.value(key) if key in seen else None
            allowed = self.possible.get(key, {None}) | self.ghosts.get(key, set())
            assert actual in allowed, key
            self.possible[key] = {actual}
        self.ghosts.clear()

    def check(self) -> None:
        """Check that acknowledged fragments read back, and that the counters match the index."""
        for key, states in self.possible.items():
            if len(states) == 1:
                (expected,) = states
                assert (
                    self.value(key) if self.disk.find(segment_of(key[0]), key[1]) else None
                ) == (expected), key
        rows = self.disk.after(b"", 0, 1 << 30)
        total = self.disk.counts().total
        assert total.fragments == len(rows)
        walked = [row[1:] for row in self.disk.walk(b"", 1 << 30)]
        in_log = sorted(rows, key=lambda row: (row[2].log_file, row[2].offset))
        assert walked == (in_log if self.disk.index.is_ordered else rows)
        assert all(self.disk.peek(*row[:2]) in (None, row[1:]) for row in rows)
        if self.disk.index.is_covered:
            held = {row[0] for row in rows}
            assert set(filter(self.disk.may_hold, map(segment_of, range(KEYS)))) == held
        assert self.rig.level >= LARGE_DISKS or not self.disk.index.keeps_order
        assert total.stored == sum(entry.length for _, _, entry in rows)
        assert total.raw == sum(entry.raw_bytes for _, index, entry in rows if index == 0)

    def finish(self) -> None:
        """Delete all fragments, and check that their space can be reused without a restart."""
        self.rig.directory.heal()
        if self.disk.fenced:
            self.lose_power()
        for number in range(KEYS):
            job = Delete(segments=(segment_of(number),))
            self.disk.commit((), (job,))
            assert job.error is None
        for _ in range(3):
            self.disk.checkpoint()
        assert listing(self.disk) == []
        self.possible = {(99, 0): {b"z" * 100_000}}
        put = make_put(99, b"z" * 100_000)
        self.disk.commit([put], ())
        assert put.error is None, "space came back without a restart"
        self.lose_power()

    def value(self, key: tuple[int, int]) -> bytes:
        return read(self.disk, *key)

    def payload(self, number: int) -> bytes:
        return random.Random(number).randbytes(1000 + number * 5003)


def drive(seed: int) -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            chance = random.Random(seed)
            for (module, name), values in LIMITS.items():
                patch.setattr(module, name, chance.choice(values))
            model = Model(seed)
            for _ in range(STEPS):
                model.step()
            model.finish()
    except (AssertionError, CfsError, OSError) as error:
        raise AssertionError(f"seed {seed}: {error!r}") from error


@settings(deadline=None, max_examples=100)
@given(seed=st.integers(0, 1 << 32))
def test_a_disk_keeps_its_promises(seed: int):
    drive(seed)


@pytest.mark.parametrize("seed", range(20))
def test_known_seeds(seed: int):
    drive(seed)
