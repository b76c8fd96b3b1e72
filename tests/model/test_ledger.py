"""Explores every history of two programs, one file, two losses and two kills.

The world knows what each program has done and been told, and the ledger does not tell it. After
each call it checks both halves of the invariant: a program that would build on a loss gets an
error, and a program gets no error without a loss that concerns it. A kill goes through the real
recovery log's records and the checkpoint's format.
"""

from __future__ import annotations

import errno
import os
import pickle
from collections import deque
from dataclasses import dataclass

import msgspec
import pytest

from cfs.core import ledger as module
from cfs.core.errors import FsError
from cfs.core.ledger import EARLIER, Entry, How, Ledger, Mode
from cfs.fs.client import recovery
from cfs.fs.client.handover import ClientState, fill_ledger
from cfs.fs.client.recovery_log import Event, Record

FILE = 7
EMPTY = ClientState(1, {}, (), (), (), 1, 1)
DATA = ("open", "write", "read", "fsync", "close", "remove", "store", "refuse", "kill")
LOCKS = ("open", "write", "read", "close", "remove", "lose_lock", "lose_name", "end", "kill")
OF_THE_CLIENT = {"store", "refuse", "kill"}


@dataclass
class Program:
    """The facts about one program. Its handle has its number."""

    is_open: bool = False
    has_dirty_data: bool = False
    has_closed_it: bool = False
    missed_a_loss: bool = False
    """Its file lost data while it was open, and no call has reported that."""
    opened_damaged: bool = False
    has_lost_a_copy: bool = False
    lacks_lock: bool = False
    lacks_name: bool = False


def frozen(value):
    if isinstance(value, dict):
        return frozenset((key, frozen(item)) for key, item in value.items())
    return frozenset(value) if isinstance(value, set) else value


class World:
    def __init__(self, losses: int, kills: int) -> None:
        self.losses, self.kills = losses, kills
        self.programs = {1: Program(), 2: Program()}
        self.is_damaged = self.is_rolled_back = False
        """Whether the file has lost data since its last fsync, and whether a kill did that."""
        self.checkpoint, self.log = EMPTY, []
        self.ledger = Ledger(self.put)

    def put(self, kind, subject, value=0, flags=0):
        self.log.append(Record(kind, subject, int(value), int(flags), b""))

    def key(self):
        """Identify the state, with the ledger that a kill would leave."""
        successor = Ledger()
        if self.kills:
            fill_ledger(successor, recovery.replay(self.checkpoint, self.log))
        fields = (*vars(self.ledger).values(), *vars(successor).values())
        tables = [table for table in fields if isinstance(table, dict | set)]
        facts = self.losses, self.kills, self.is_damaged, self.is_rolled_back
        programs = (tuple(vars(program).values()) for program in self.programs.values())
        return facts, *programs, *map(frozen, tables)

    def call(self, *checks, must_fail, may_fail=False):
        """Make a call, compare its outcome with the invariant, and return whether it succeeded."""
        try:
            for check, *arguments in checks:
                check(*arguments)
        except FsError:
            assert must_fail or may_fail, "an innocent program got an error"
            return False
        assert not must_fail, "a program builds on a loss"
        return True

    # --- calls

    def open(self, number, program):
        if not program.is_open:
            self.put(Event.OPENED, number, FILE, os.O_RDWR)
            self.ledger.opened(number, FILE, Mode.WRITE)
            program.is_open, program.opened_damaged = True, self.is_damaged

    def write(self, number, program):
        if program.is_open:
            checks = (self.ledger.check_write, number), (self.ledger.check_program, number)
            is_due = program.missed_a_loss or program.lacks_lock or program.lacks_name
            if self.call(*checks, must_fail=is_due):
                self.put(Event.DIRTY, FILE)
                program.has_dirty_data = True
            program.missed_a_loss = False

    def read(self, number, program):
        if program.is_open:
            is_due = program.lacks_lock or self.is_rolled_back
            self.call((self.ledger.check_read, number, FILE), must_fail=is_due)

    def fsync(self, number, program):
        if program.is_open:
            self.store()
            is_due = program.missed_a_loss or program.opened_damaged or self.is_damaged
            self.call((self.ledger.check_fsync, number, FILE), must_fail=is_due)
            program.missed_a_loss = program.opened_damaged = False
            self.is_damaged = self.is_rolled_back = False
            for other in self.programs.values():
                other.has_lost_a_copy = False

    def close(self, number, program):
        if not program.is_open:
            return
        for writer, other in self.programs.items():
            if other.has_dirty_data:
                self.ledger.left_dirty(FILE, writer)
                other.has_closed_it = True
        is_due = program.missed_a_loss and not program.lacks_lock
        self.call((self.ledger.check_close, number), must_fail=is_due, may_fail=program.lacks_lock)
        self.put(Event.CLOSED, number)
        self.ledger.closed(number)
        program.is_open = program.missed_a_loss = program.opened_damaged = False
        program.lacks_lock = False
        self.is_rolled_back &= any(other.is_open for other in self.programs.values())

    def remove(self, number, program):
        """Remove another file, which may be the original of this one."""
        checks = (self.ledger.check_removal, number), (self.ledger.check_program, number)
        is_stopped = program.lacks_lock or program.lacks_name
        self.call(*checks, must_fail=program.has_lost_a_copy or is_stopped)
        program.has_lost_a_copy = False

    def end(self, number, program):
        if not program.is_open and not program.has_dirty_data:
            self.ledger.ended(number)
            self.programs[number] = Program()
            self.checkpoint = self.recovered()  # the next daemon would find the end again
            stopped = [pair for pair in self.checkpoint.fenced_programs if pair[0] != number]
            copies = [pair for pair in self.checkpoint.closed_dirty if pair[1] != number]
            self.checkpoint, self.log = (
                msgspec.structs.replace(
                    self.checkpoint, fenced_programs=tuple(stopped), closed_dirty=tuple(copies)
                ),
                [],
            )

    # --- events

    def store(self):
        self.put(Event.CLEAN, FILE)
        self.ledger.clean(FILE)
        for program in self.programs.values():
            program.has_dirty_data = program.has_closed_it = False

    def lose_data(self, how):
        self.ledger.lost(FILE, EARLIER, how)
        self.is_damaged = True
        for program in self.programs.values():
            program.missed_a_loss |= program.is_open
            program.has_lost_a_copy |= program.has_closed_it
            self.is_rolled_back |= program.is_open and How.ROLLS_BACK in how
        self.store()

    def is_dirty(self):
        return any(program.has_dirty_data for program in self.programs.values())

    def refuse(self):
        if self.losses and self.is_dirty():
            self.losses -= 1
            self.lose_data(How.PLAIN)

    def lose_lock(self, number, program):
        if self.losses and program.is_open:
            self.losses -= 1
            self.ledger.fence(number)
            self.ledger.stop(number, number)
            program.lacks_lock = True

    def lose_name(self, number, program):
        if self.losses:
            self.losses -= 1
            self.ledger.stop(number)
            program.lacks_name = True

    def recovered(self):
        state = recovery.replay(self.checkpoint, self.log)
        return msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=ClientState)

    def kill(self):
        if not self.kills:
            return
        self.kills -= 1
        state = self.recovered()
        assert bool(state.unstored) == self.is_dirty()
        self.checkpoint, self.log, self.ledger = state, [], Ledger(self.put)
        fill_ledger(self.ledger, state)
        if state.unstored:
            self.lose_data(How.BLOCKS | How.ROLLS_BACK)


def explore(actions, losses, kills):
    """Visit every state, and return their number. An AssertionError names its history."""
    steps = [(a, n) for a in actions for n in ((0,) if a in OF_THE_CLIENT else (1, 2))]
    first = World(losses, kills)
    seen, waiting = {first.key()}, deque([(pickle.dumps(first), ())])
    while waiting:
        saved, history = waiting.popleft()
        for action, number in steps:
            world = pickle.loads(saved)
            try:
                getattr(world, action)(*((number, world.programs[number]) if number else ()))
            except AssertionError as error:
                raise AssertionError(f"{error}: {[*history, (action, number)]}") from None
            if (key := world.key()) not in seen:
                seen.add(key)
                waiting.append((pickle.dumps(world), (*history, (action, number))))
    return len(seen)


@pytest.mark.parametrize(
    ("actions", "losses", "kills"),
    [
        pytest.param(DATA, 0, 1, id="data"),
        pytest.param(DATA, 2, 2, id="much data", marks=pytest.mark.acceptance),
        pytest.param(LOCKS, 1, 0, id="locks"),
        pytest.param(LOCKS, 1, 2, id="locks and kills", marks=pytest.mark.acceptance),
    ],
)
def test_exactly_the_right_programs_hear_of_a_loss(actions, losses, kills):
    assert explore(actions, losses, kills) > 100


def without(entry):
    replay = Ledger.replay
    return lambda ledger, kind, *rest: kind is entry or replay(ledger, kind, *rest)


MISTAKES = {
    "a closed file is forgotten": (DATA, "left_dirty", lambda *_: None),
    "a stored file stays at risk": (DATA, "clean", lambda *_: None),
    "a read ignores a rollback": (DATA, "check_read", lambda *_: None),
    "a close reports nothing": (DATA, "check_close", lambda *_: None),
    "a kill forgets a loss": (DATA, "replay", without(Entry.LOST)),
    "a kill repeats a report": (DATA, "replay", without(Entry.SEEN)),
    "a kill forgets an fsync": (DATA, "replay", without(Entry.SYNCED)),
    "a kill repeats a refusal": (DATA, "replay", without(Entry.REMOVAL_REFUSED)),
    "a kill forgets a fence": (LOCKS, "replay", without(Entry.FENCED)),
    "a kill frees a program": (LOCKS, "replay", without(Entry.STOPPED)),
    "a new program inherits a stop": (LOCKS, "ended", lambda *_: None),
}


@pytest.mark.acceptance
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_exploration_finds_a_mistake(monkeypatch, mistake):
    actions, name, replacement = MISTAKES[mistake]
    monkeypatch.setattr(Ledger, name, replacement)
    with pytest.raises(AssertionError, match=r"innocent|builds on"):
        explore(actions, 1, 1)


def test_every_table_has_a_limit(monkeypatch):
    for name in ("INODES_MAX", "WRITERS_MAX", "COPIES_MAX"):
        monkeypatch.setattr(module, name, 10)
    ledger = Ledger()
    for ino in range(1, 500):
        ledger.opened(ino, ino, Mode.WRITE)
        for program in (1, ino):
            ledger.left_dirty(ino, program)
        ledger.lost(ino, EARLIER, How.BLOCKS | How.ROLLS_BACK)
        ledger.fence(ino, (ino,))
        ledger.stop(ino, ino)
        ledger.clean(ino)
        ledger.closed(ino)
    tables = [table for table in vars(ledger).values() if isinstance(table, dict | set)]
    assert max(map(len, (*tables, *ledger.lost_copies.values()))) == 10
    assert ledger.inode_count == 499
    with pytest.raises(FsError) as raised:
        ledger.check_removal(499)
    assert raised.value.errno == errno.EIO
