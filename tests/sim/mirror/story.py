"""A story: a pair of faults during an activity of the operator, and then the documented recovery.

While the acknowledged state is intact anywhere, CFS keeps it, and the recovery returns it:

* Between two faults, the data disks lose no acknowledged change that one of their copies had.
* After the recovery the node has every change that was intact. If a system disk that went back in
  time has started a second history, the node has one of them, and the operator has been told.
* A restore that needs no `--accept-loss` has every acknowledged change, unless a disk of the mirror
  had been given up, or the feature level is too low to record those disks.
* The operator saves a new master key only where the feature level needs that for a restore.
* A node whose own disk has not failed never stops, and in the end the mirror is whole and small.
"""

import itertools
from contextlib import contextmanager
from unittest import mock

from cfs.core import levels
from cfs.core.errors import CfsError, Corrupt, NotFound, Refused
from cfs.core.mirror.machine import RENEW_S, RETRY_S
from cfs.fs.meta.log.wal import LogFailed
from cfs.fs.meta.mirror import copies, driver, replay, sources
from cfs.fs.meta.mirror.driver import MustRestore
from tests.sim.mirror import oracle
from tests.sim.mirror.machine import SLOT, TALLY, Machine, PowerCut

STATE_FAULTS = ("flip_state", "drop_record", "stale_record")
SYSTEM_FAULTS = ("remove_directory", "revert_system", "flip_log", *STATE_FAULTS)
DATA_FAULTS = ("unmount", "mount_late", "flip_copy", "revert_disk", "kill_disk", "fill_disk")
FAULTS = (*SYSTEM_FAULTS, *DATA_FAULTS, "lose_list", "cut_power")
ACTIVITIES = ("idle", "renew", "replace_key", "drain", "restore")


class Story:
    """One run. `run` raises AssertionError for a violation."""

    def __init__(self, seed, faults=None, activity=None, level=None):
        level = level or (levels.MIRROR_RUNS - 1 if seed % 4 == 0 else levels.newest())
        self.machine = Machine(seed, "abcd"[: 2 + seed % 3], level)
        self.random = self.machine.random
        self.faults = faults or self.random.choices(FAULTS, k=2)
        self.activity = activity or self.random.choice(ACTIVITIES)
        self.trace = [f"level {level}, {len(self.machine.disks)} data disks"]
        self._given_up = set()
        """The changes that a restore may lack without saying so."""
        self._is_told = self._is_torn = False
        self._flipped = set()

    def run(self):
        machine = self.machine
        machine.work(3)
        machine.tend()
        self._live(6)
        self._snapshot = machine.snapshot()
        self._images = {name: disk.image() for name, disk in machine.disks.items()}
        self._live(self.random.choice((2, 20)))
        steps = [*self.faults, self.activity]
        steps.insert(self.random.choice((0, 0, 1, 2)), steps.pop())
        for step in steps:
            self._note(step)
            getattr(self, f"_{step}")()
            self._live(self.random.choice((0, 1, 4, 12, 40)))
        self._recover(loses_system=self.random.random() < 0.4)

    # --- ordinary life

    def _live(self, steps):
        machine = self.machine
        with self._keeping():
            for _ in range(steps):
                machine.now_s += self.random.choice((0, 1, 1, RETRY_S))
                with self._running():
                    if machine.mirror is None:
                        machine.start()
                    self._step(self.random.random())

    def _step(self, draw):
        machine = self.machine
        if draw < 0.3:
            machine.write()
        elif draw < 0.45:
            machine.flush()
        elif draw < 0.5:
            machine.restart()
        elif draw < 0.6:
            machine.tend()
        else:
            for _ in range(self.random.choice((1, 5, 50))):
                machine.mirror.tend(machine.need)

    @contextmanager
    def _running(self):
        try:
            yield
        except PowerCut:
            self._note("the power is cut")
            self._is_torn = True
            self.machine.stop(self.random.randrange)
        except (MustRestore, Corrupt, LogFailed) as error:
            self._note(f"the node stops: {error}")
            assert set(self.faults) & set(SYSTEM_FAULTS), "an innocent node has stopped"
            self._is_told |= isinstance(error, MustRestore)
            self.machine.stop()

    @contextmanager
    def _keeping(self):
        before = self._acknowledged(oracle.on_data_disks(self.machine))
        # A damaged last frame passes for a torn one only until the running node appends the next.
        for copy in self.machine.mirror._copies.current if self.machine.mirror else ():
            if (place := (copy.disk.disk_id, copy.path.name)) in self._flipped:
                before.pop(place, None)
        yield
        after = oracle.on_data_disks(self.machine).values()
        for place, changes in before.items():
            if not place[1].endswith(".rejected"):
                assert any(changes <= set(other) for other in after), f"{place} was given up"

    def _acknowledged(self, held):
        known = {change for change, _ in self.machine.acknowledged}
        return {place: known.intersection(changes) for place, changes in held.items()}

    def _note(self, text):
        if self.trace[-1] != text:
            self.trace.append(text)

    # --- activities

    def _idle(self):
        pass

    def _renew(self):
        self.machine.now_s += RENEW_S + 1

    def _replace_key(self):
        machine = self.machine
        if machine.mirror and not machine.is_removed and not machine.mirror.must_wait:
            with self._running():
                machine.replace_key(saves=machine.level < levels.KEY_ESCROW)

    def _drain(self):
        if self.machine.listed:
            del self.machine.listed[self.random.choice(sorted(self.machine.listed))]

    def _restore(self):
        with self._running():
            self._replace_system()
        self._live(self.random.choice((0, 3)))
        self.machine.list_all()

    # --- faults

    def _remove_directory(self):
        cut_at, self.machine.cut_at = self.machine.cut_at, 0
        self.machine.remove_directory()
        self.machine.cut_at = cut_at

    def _lose_list(self):
        self.machine.listed = self.random.choice((None, {}))

    def _revert_system(self):
        self.machine.revert(self._snapshot)

    def _flip_log(self):
        self._flip(self.machine.system)

    def _flip_state(self):
        self.machine.store.flipped.update(self._some_key())

    def _drop_record(self):
        for key in self._some_key():
            self.machine.store.delete(key)

    def _stale_record(self):
        self.machine.store.put(SLOT + TALLY, self._snapshot.pairs[SLOT + TALLY])

    def _some_key(self):
        keys = [key for key in self.machine.store.contents() if key[2:3] == b"c"]
        return self.random.sample(keys, min(1, len(keys)))

    def _flip_copy(self):
        self._flipped.add(self._flip(self._disk()))

    def _flip(self, disk):
        if files := [(name, len(data)) for name, data in disk.contents().items() if data]:
            name, size = self.random.choice(files)
            span = self.random.choice((size, size, min(size, 60)))
            disk.flip(name, size - 1 - self.random.randrange(span), 1 << self.random.randrange(8))
            return disk.name, name
        return None

    def _unmount(self):
        self._disk().is_mounted = False

    def _mount_late(self):
        self.machine.stop()
        late = sorted(self.machine.disks)[: self.random.choice((2, 4))]
        for name in late:
            self.machine.disks[name].is_mounted = False

    def _revert_disk(self):
        disk, before = self._disk(), oracle.on_data_disks(self.machine)
        disk.revert(self._images[disk.name])
        after = oracle.on_data_disks(self.machine)
        # No other disk can tell that the only one with a change has forgotten it.
        self._given_up |= set().union(*before.values()) - set().union(*after.values())

    def _kill_disk(self):
        self._disk().vanish()

    def _fill_disk(self):
        disk = self._disk()
        disk.capacity = sum(map(len, disk.contents().values())) + self.random.randrange(9000)

    def _cut_power(self):
        self.machine.cut_at = self.random.randrange(1, self.random.choice((30, 400)))

    def _disk(self):
        disks = list(self.machine.disks.values())
        return self.random.choice([disk for disk in disks if disk.contents()] or disks)

    # --- the recovery

    def _recover(self, *, loses_system):
        machine = self.machine
        self._note(f"the recovery begins{', without the system disk' * loses_system}")
        machine.cut_at = 0
        self._mount_all()
        if loses_system:
            machine.stop()
            machine.remove_directory()
        held = oracle.on_data_disks(machine)
        held = {place: held[place] for place in held if not place[1].endswith(".rejected")}
        if (own := oracle.on_system_disk(machine)) is not None:
            held["system"] = own
        intact = list(self._acknowledged(held).values())
        best = [changes for changes in intact if not any(changes < other for other in intact)]
        if not self._settle() and not (self._replace_system() and self._settle()):
            assert not best, "the recovery has failed"
            return
        result = set(oracle.on_system_disk(machine))
        if any(changes != best[0] for changes in best):
            assert self._is_told or machine.problems(), "a history was dropped silently"
        elif best and not best[0] <= result:
            assert any(" is kept" in text for text in machine.problems()), "changes are lost"
            assert any(best[0] <= set(c) for c in oracle.on_data_disks(machine).values())
        self._check_mirror()

    def _mount_all(self):
        for disk in self.machine.disks.values():
            disk.is_mounted, disk.capacity = True, 1 << 40

    def _settle(self):
        """Run the node with all disks; return whether it runs and has intact files."""
        machine = self.machine
        machine.list_all()
        with self._keeping(), self._stopping():
            if machine.mirror is None:
                machine.start()
            for _ in range(3):
                machine.tend()
                machine.scrub()
                machine.now_s += RETRY_S
            machine.restart()
            machine.tend()
        return machine.mirror is not None and oracle.on_system_disk(machine) is not None

    @contextmanager
    def _stopping(self):
        if self.machine.is_removed:
            self.faults = [*self.faults, "remove_directory"]
        with self._running():
            yield

    def _replace_system(self):
        """Follow the manual, and return whether there was a mirror to restore."""
        machine = self.machine
        machine.stop()
        self._mount_all()
        for accept_loss in (False, True):
            for key in reversed(machine.saved_keys):
                if choice := self._try_restore(key, accept_loss=accept_loss):
                    self._note(f"restored from {choice.copy.path}: {choice.doubts}")
                    self._check_restored(choice)
                    return True
        return False

    def _try_restore(self, key, *, accept_loss):
        machine, lost = self.machine, []
        disks = [name for name, disk in machine.disks.items() if not disk.is_missing]
        for _ in range(2 if disks else 0):
            try:
                return machine.restore(disks, lost=lost, accept_loss=accept_loss, key=key)
            except (Refused, NotFound) as error:
                self._note(f"the restore says: {error}")
                missing = str(error).partition("that was at")[2].partition("is missing")[0]
                lost = [name for name in machine.disks if f"/srv/{name} " in missing]
        return None

    def _check_restored(self, choice):
        machine = self.machine
        result = set(oracle.on_system_disk(machine) or ())
        missing = {change for change, is_due in machine.acknowledged if is_due} - result
        if not choice.doubts and not (self._is_told and "revert_system" in self.faults):
            assert missing <= self._given_up, "a copy that lacks changes was called current"
        self._given_up |= missing
        self._is_told |= bool(choice.doubts)
        if choice.replay.damage:
            self.faults = [*self.faults, "drop_record"]

    def _check_mirror(self):
        machine = self.machine
        working = [disk for disk in machine.disks.values() if not disk.is_missing]
        assert len(machine.mirror.complete) >= min(2, len(working)), "the mirror is not whole"
        kept = sum(" is kept" in text for text in machine.problems())
        stored = sum(len(disk.contents()) for disk in working)
        assert stored == len(machine.mirror.complete) + kept, "a copy is neither used nor reported"
        is_judged = machine.level >= levels.MIRROR_RUNS and self.activity != "replace_key"
        if is_judged and not self._is_torn and not self._is_told:
            assert not kept or {"flip_copy", "flip_log"} & set(self.faults), "an old copy is kept"


def failure(seed, **options):
    """Run a story, and return its trace and violation; None if it has none."""
    story = Story(seed, **options)
    try:
        story.run()
    except (AssertionError, CfsError, OSError) as error:
        return "\n".join([f"seed {seed}", *story.trace, repr(error)])
    return None


@contextmanager
def tiny_pieces():
    """Make the mirror pause often, so that faults meet it in the middle of its tasks."""
    with (
        mock.patch.object(driver, "advance", _advance),
        mock.patch.object(sources, "PIECE_BYTES", 300),
        mock.patch.object(replay, "KEYS_MAX", 40),
        mock.patch.object(copies, "LOG"),
        mock.patch.object(driver, "LOG"),
    ):
        yield


def _advance(task):
    return len(list(itertools.islice(task, 3))) == 3
