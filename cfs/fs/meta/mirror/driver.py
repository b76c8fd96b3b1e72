"""Carries out the decisions of `cfs.core.mirror.machine` for the mirror of one process.

* A start first completes the node's log from a copy that has more of it. It then resumes the copies
  that equal the node's state, before anything is acknowledged, so a restart opens no gap.
* A new copy is read back and replayed before any of its frames says that it is complete.
* A disk's last copy leaves a note behind, which stops a node that has gone back to before then.
* While a newer copy cannot be ruled out, the node serves, but no file data may be deleted.
* While it has no copy, and a restore would take its last ones for current, changes must wait.
* A new master key is in escrow beside each copy before it is used, and until it has been saved.

All methods block, and one thread at a time calls them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar, assert_never

import lmdb

from cfs.core import levels
from cfs.core.errors import CfsError, Corrupt, Refused, Unavailable
from cfs.core.kv import ViewableStore
from cfs.core.mirror import machine, proof
from cfs.core.mirror.lineage import NO_LOG, Mark, Run, Tail, Verdict
from cfs.fs.disk.port import Directory
from cfs.fs.disk.whole import StateFile
from cfs.fs.display.escaping import quoted
from cfs.fs.membership.directory import NEXT_KEY, SAVED_KEY
from cfs.fs.meta.mirror import escrow
from cfs.fs.meta.mirror.copies import Copies, Copy, DataDisk, describe
from cfs.fs.meta.mirror.copy_format import (
    CURRENT,
    OUTDATED,
    REJECTED,
    Header,
    NodeFiles,
    Owner,
    Reader,
    create_empty,
    mark,
    missing_name,
    node_of,
    note_name,
    notes_among,
    replace_with_note,
)
from cfs.fs.meta.mirror.ending import Readable, applied_of, groups_after
from cfs.fs.meta.mirror.history import History, digest_of, is_later_move
from cfs.fs.meta.mirror.replay import Replay
from cfs.fs.meta.mirror.sources import MirroredLog, MirroredStore, Reverted
from cfs.fs.meta.mirror.survey import MasterKey, Members, Survey
from cfs.fs.meta.state.snapshot import check_digest
from cfs.net.log import LOG
from cfs.net.ports import Entropy, WallClock

STEP_S = 0.5
"""How long one call works on a long task, so that it does not delay a shutdown."""
VERIFIED_BYTES_MAX = 128 << 20
"""The largest state that a start compares with its digests, which takes a few seconds."""
_ERRORS = (CfsError, OSError, lmdb.Error)
_T = TypeVar("_T")


class MustRestore(Refused):
    """The error that stops a node whose mirror is better than its own files."""


class Home(Protocol):
    """The directory of a mirrored process, and its machine."""

    path: Path
    drives: frozenset[str]
    history: StateFile

    def list_disks(self) -> Mapping[str, str] | None:
        """Return the paths of the data disks by id; None if they are unknown."""
        ...

    def open_disk(self, path: Path, disk_id: str) -> DataDisk:
        """Return a data disk, without touching it."""
        ...

    def members(self) -> Members:
        """Return the metadata processes of the cluster map."""
        ...

    def master_key(self) -> MasterKey:
        """Return the master key; the last intact one if its file is damaged."""
        ...

    def files(self) -> dict[str, bytes] | None:
        """Return the last intact contents of the small files; None if they never were intact."""
        ...

    def damage(self) -> list[str]:
        """Describe the faults that the last calls of the other methods have met."""
        ...


class Need(NamedTuple):
    """The number of copies to keep, and the size of the log and the state."""

    wanted: int
    used_bytes: int
    level: int
    """The cluster's feature level."""
    has_peer: bool = False
    """Whether another metadata node has all changes too."""
    is_held: bool = False
    """Whether deletions wait for the operator, after a recovery."""


class Mirror:
    """The mirror of one metadata process. Call `open_log`, then `resume`, then `tend` regularly.

    A node that `is_rebuilt` has been emptied by the operator, so it may be behind its copies.
    """

    def __init__(
        self,
        home: Home,
        owner: Owner,
        *,
        log: Directory,
        store: ViewableStore,
        clock: WallClock,
        entropy: Entropy,
        is_rebuilt: bool = False,
    ) -> None:
        self._copies = Copies(clock, entropy)
        self.log = MirroredLog(log, self._copies)
        self.store = MirroredStore(store, self._copies)
        self._home = home
        self._owner = owner
        self._entropy = entropy
        self._machine = machine.Machine(home.drives, is_rebuilt=is_rebuilt)
        self._history = History(home.history)
        self._survey = Survey(owner, self._copies, home.open_disk, self._history)
        self._is_needed = False
        """Whether only the mirror protects the node's changes."""
        self._is_trusted = False
        """Whether a restore would take two copies that the node has left behind for current."""
        self._files: NodeFiles | None = None
        self._task: Iterator[None] | None = None
        self._kept: list[Path] = []
        self._suspects: set[DataDisk] = set()
        """The disks that had a copy which may be newer, when they were last searched."""
        self._doubt = ""
        self.has_unseen_disk = False
        """Whether a listed disk has not been searched for a newer copy since the start."""
        self.may_have_gone_back = False
        """Whether a lone node has started with an earlier state that its disks did not confirm."""
        self.has_lost_changes = False
        """Whether the node stops for a newer copy, whose changes no other node has."""
        self.filled_count = 0
        """The number of copies that this run has completed."""
        self._last_note: int | None = None
        """The number of the notes which say that the mirror has ended in this run."""
        self._has_left_note = False
        self._escrowed: dict[Copy, dict[int, bytes]] = {}
        """The contents of the escrow files that were last stored beside each copy."""
        self._has_met_copy = False
        """Whether a disk has shown a copy of an earlier run, and so where that run has ended."""
        self._source_damage = ""
        self._copy_damage: dict[Copy, str] = {}

    @property
    def complete(self) -> list[Path]:
        """The disks that hold a complete, current copy without known damage. Never blocks."""
        return sorted({copy.disk.path for copy in self._sound()})

    @property
    def may_be_behind(self) -> bool:
        """Whether a restore may need file data that the node takes for garbage. Never blocks."""
        return bool(self._doubt) or self.must_wait or self._has_stale_records

    @property
    def must_wait(self) -> bool:
        """Whether a change must not be acknowledged, as a restore would miss it. Never blocks."""
        if not self._is_trusted or any(copy.is_complete for copy in self._copies.current):
            return False
        return len(self._history.holders) >= proof.QUORUM

    def open_log(
        self,
        open_log: Callable[[Directory], _T],
        must_verify: Callable[[int], bool] = lambda _: False,
    ) -> _T:
        """Open the log, after restoring what its disk has lost or damaged. Raises Corrupt.

        Of a large state, only the groups that `must_verify` selects are verified.
        """
        self._look()
        groups, runs = self.store.groups(), self._history.runs
        sources = [
            (disk, copy)
            for disk, copy in self._current(groups)
            if self.log.end != NO_LOG and (not runs or runs[-1].number == copy.ending.run)
        ]
        if sources:
            self._verify_state(groups, sources, must_verify)
        if any(not self.log.holds(copy.log_writes) for _, copy in sources):
            self._restore_log(sources)
        try:
            return open_log(self.log)
        except Corrupt:
            if not self._restore_log(sources):
                raise
        return open_log(self.log)

    def resume(self, need: Need) -> None:
        """Continue the copies that match the node's state. Raises MustRestore.

        Call this after the state has been reconciled with the log.
        """
        if need.wanted:
            self._look()
            self._note_key(need)
        groups = self.store.groups()
        earlier = [copy.ending.run for _, copy in self._survey.readable()]
        self._continue_after([*earlier, *(run.number for run in self._history.runs)])
        self._history.begin(Run(self._copies.run, Mark(applied_of(groups), self.log.recovered_end)))
        if need.wanted and Verdict.NEWER not in self._verdicts(need).values():
            self._save_history(need)
            self._resume(groups, need)
        self._step(need, is_busy=True)
        if self._is_needed and groups and self._history.disks:
            self.may_have_gone_back = self.has_unseen_disk or not self._copies.current

    def tend(self, need: Need) -> bool:
        """Take one step, and return whether another should follow at once. Raises MustRestore."""
        self._look()
        self._require_own_state()
        self._follow_key(need)
        self._step(need, is_busy=self._task is not None)
        self.send_files(need)
        if self._task is None:
            return False
        task, self._task = self._task, None
        if advance(task):
            self._task = task
        return True

    def send_files(self, need: Need) -> None:
        """Make the present small files durable in the copies."""
        contents = self._home.files()
        self._follow_key(need)  # `master.next` leaves only the copies that have the new key
        if contents is not None and need.level >= levels.KEY_ESCROW:
            self._keep_escrow(contents, need)
        if contents is not None and self._copies.current:
            holders = {copy.disk for copy in self._copies.current}
            files = NodeFiles(contents | self._history.as_files(), self._survey.paths(also=holders))
            if files != self._files:
                self._copies.wait(self._copies.send(files))
                self._files = files

    def problems(self, need: Need) -> list[str]:
        """Describe what endangers the metadata or needs the operator."""
        problems = [
            f"{quoted(path)} is kept, because {self._survey.found[path].reason}: restore it with "
            f"cfs node restore-meta, or give it up with cfs node discard-mirror {quoted(path)}"
            for path in self._kept
        ]
        if self._doubt:
            problems.append(f"no space is freed, because {self._doubt}")
        failed = self._survey.failures()
        if failed and self.must_wait:
            problems.append(
                f"files cannot be changed, because the mirror has no disk ({'; '.join(failed)}): "
                "mount or replace those disks; settings and keys wait too"
            )
        if not need.wanted or not self._survey.disks:
            return problems
        if failed and not self.must_wait and not self._copies.current:
            problems.append(
                "the metadata is on one disk only, because no data disk can hold its mirror "
                f"({'; '.join(failed)}): free space on those disks, mount them, or add a disk"
            )
        if self._machine.is_source_damaged:
            problems.append(self._source_text())
        escrows = set(self._history.escrow).union(*self._survey.escrows.values())
        if any(generation < self._history.generation for generation in escrows):
            home = quoted(self._home.path)
            problems.append(
                "an earlier master key still opens the mirror, because the new one may not have "
                f"been saved: copy {quoted(self._home.path / 'master.key')} off this machine, and "
                f"run cfs key confirm --dir {home} --master-key COPY"
            )
        return [*problems, *self._home.damage()]

    def scrub(self) -> Iterator[None]:
        """Read every complete copy back, pausing often. `tend` then renews the damaged ones."""
        self._escrowed = {}
        for copy in self._sound():
            yield from self._check(copy)

    def damaged_copies(self) -> list[str]:
        """Describe the copies that have failed a check, and have not been replaced yet."""
        self._copy_damage = {
            c: d for c, d in self._copy_damage.items() if c in self._copies.current
        }
        return [f"{copy.path} is damaged: {damage}" for copy, damage in self._copy_damage.items()]

    def repair(self) -> Iterator[None]:
        """Repair the log and the state from a copy, pausing often. Raises Corrupt if that fails."""
        for copy in self._sound():
            if (yield from self._repair(copy)):
                return
        raise Corrupt("no copy of the mirror can repair it")

    def close(self) -> None:
        """End the disks' threads. Nothing may be written afterwards."""
        self._survey.close()

    # --- the start

    def _current(self, groups: Mapping[bytes, bytes]) -> list[tuple[DataDisk, Readable]]:
        """Return the complete copies with the node's state that it has not gone on without."""
        copies = self._survey.readable()
        witnesses = [copy.witness for _, copy in copies if copy.path.suffix != REJECTED]
        return [
            (disk, copy)
            for disk, copy in copies
            if copy.last.is_complete and copy.matches(groups)
            if not proof.is_outdated(copy.witness, witnesses)
        ]

    def _verify_state(
        self,
        groups: Mapping[bytes, bytes],
        sources: list[tuple[DataDisk, Readable]],
        must_verify: Callable[[int], bool],
    ) -> None:
        """Repair stale records before any change rests on them. Raises Corrupt if that fails."""
        try:
            for group in applied_of(groups):
                if self.store.bytes_used() <= VERIFIED_BYTES_MAX or must_verify(group):
                    check_digest(self.store, group)
        except Corrupt:
            for disk, copy in sources:
                if groups_after(copy.last_write) != groups:  # its last write is still to be undone
                    continue
                with suppress(*_ERRORS):
                    file = Reader(disk.directory, copy.path.name, disk.run)
                    _finish((replay := Replay.of(copy.cipher, file, copy.end)).check())
                    if not replay.damage:
                        _finish(self.store.repair(replay, set()))
                        LOG.warning("metadata_repaired_from_mirror", copy=str(copy.path))
                        return
            raise

    def _restore_log(self, sources: list[tuple[DataDisk, Readable]]) -> bool:
        for disk, copy in sources:
            try:
                file = Reader(disk.directory, copy.path.name, disk.run)
                replay = Replay.of(copy.cipher, file, copy.end)
                _finish(replay.check())
                if not replay.damage and not self.log.contradicts(replay.segments):
                    _finish(self.log.repair(replay, is_open=False))
                    LOG.warning("log_restored_from_mirror", copy=str(copy.path))
                    return True
            except (CfsError, OSError) as error:
                LOG.warning("log_not_restored", copy=str(copy.path), error=describe(error))
        return False

    def _continue_after(self, runs: list[int]) -> bool:
        """Raise this run's number above others, as a restore needs; return whether it rose."""
        if is_behind := any(run >= self._copies.run for run in runs):
            # The gap keeps the number apart from those that a lost history has chosen.
            self._copies.continue_after(max(runs) + int.from_bytes(self._entropy.random_bytes(2)))
        return is_behind

    def _resume(self, groups: Mapping[bytes, bytes], need: Need) -> None:
        key = self._home.master_key()
        resumed: dict[Copy, Readable] = {}
        for disk, found in sorted(self._current(groups), key=lambda pair: pair[1].header.created_s):
            if found.ending.tail is Tail.UNREADABLE or not self.log.holds(found.log_writes):
                continue
            copy = Copy(disk, found.header, key.key)
            try:
                disk.run(partial(_truncate, disk, copy.path, found.end))
            except (CfsError, OSError) as error:
                disk.fail(error)
                continue
            copy.size, copy.written, copy.state_at = found.end, found.end, found.last.state_at
            copy.is_filled = copy.is_complete = True
            copy.has_old_key = found.header.created_s < key.since_s <= self._copies.now_s()
            self._survey.remember(copy)
            self._copies.add(copy)
            resumed[copy] = found
        if resumed:
            self._has_met_copy = True
            self.send_files(need)
            self.store.resend(
                sorted({k for f in resumed.values() for k, _ in f.last_write.changes})
            )
            start = min(found.ending.possible.log for found in resumed.values())
            _finish(self.log.fill(tuple(resumed), start))

    # --- each round

    def _look(self) -> None:
        if (listed := self._home.list_disks()) is not None:
            self._history.note_disks(listed)
        self._survey.refresh(self._home.master_key(), self._home.members())

    def _save_history(self, need: Need) -> None:
        if need.level >= levels.MIRROR_RUNS and (need.wanted or len(self._history.runs) > 1):
            with suppress(OSError):  # a node with a full disk still needs its mirror
                self._history.save(need.level)

    def _verdicts(self, need: Need) -> dict[Path, Verdict]:
        runs, moves = self._history.runs, self._history.moves
        return {
            path: self._survey.verdict(found, runs, self._applied)
            for path, found in self._survey.found.items()
        } | {
            path: Verdict.NEWER
            for path, (_, number) in self._survey.notes.items()
            if number and (need.level < levels.MIRROR_HOLDERS or is_later_move(number, runs, moves))
        }

    def _applied(self) -> dict[int, int]:
        return applied_of(self.store.groups())

    def _sound(self) -> list[Copy]:
        return [c for c in self._copies.current if c.is_complete and c not in self._copy_damage]

    @property
    def _has_stale_records(self) -> bool:
        """Whether the node and its copies have changes that rest on a stale read."""
        return self._machine.is_source_damaged and bool(self._machine.stale)

    def _require_own_state(self) -> None:
        """Stop a node whose state has gone back, before it serves or deletes much on that basis."""
        if self._sound():
            try:
                self.store.require_not_reverted()
            except Reverted as error:
                self._source_damage = str(error)
                raise MustRestore(self._source_text()) from error

    def _note_key(self, need: Need) -> tuple[bytes, int]:
        """Return the master key and its generation."""
        key = self._home.master_key()
        if need.level >= levels.KEY_GENERATIONS and not key.is_wrong:
            opened = (copy.header.generation for _, copy in self._survey.readable())
            self._history.note_key(key.key, opened)
        return key.key, self._history.generation

    def _follow_key(self, need: Need) -> None:
        """Let the new master key open the copies at once, since their renewal may take long."""
        key, generation = self._note_key(need)
        for copy in self._copies.current:
            if (copy.master_key, copy.header.generation) != (key, generation):
                self._maintain(copy, partial(copy.rewrap, key, generation, self._entropy))

    def _maintain(self, copy: Copy, call: Callable[[], None]) -> None:
        """Make a call on a copy's disk, and go on without the copy if it fails."""
        try:
            copy.disk.run(call)
        except (CfsError, OSError) as error:
            self._copies.abandon(copy, error)
            self._copies.wait(self._copies.send(None))

    def _keep_escrow(self, contents: Mapping[str, bytes], need: Need) -> None:
        """Put the next master key in escrow beside each copy, and release the saved keys."""
        history, key, node_id = self._history, self._home.master_key(), self._owner.node_id
        if key.is_wrong:
            return
        generation, next_key = history.generation, contents.get(NEXT_KEY, key.key)
        held = escrow.unwrap(key.key, history.escrow.get(generation, b""))
        if need.wanted and next_key not in (key.key, held):
            wrapped = escrow.wrap(key.key, next_key, self._entropy)
            history.escrow = {**history.escrow, generation: wrapped}
        saved = generation if contents.get(SAVED_KEY) == digest_of(key.key).encode() else 0
        history.escrow = {at: wrapped for at, wrapped in history.escrow.items() if at >= saved}
        used = {copy.disk for copy in self._copies.current}
        used.update(found.disk for found in self._survey.found.values())
        for disk, generations in self._survey.escrows.items():
            is_left = not need.wanted and disk not in used
            for at in [at for at in generations if at < saved or is_left]:
                _change(disk, partial(escrow.erase, disk.directory, escrow.name_of(node_id, at)))
        for copy in self._copies.current:
            is_whole = self._survey.escrows.get(copy.disk, set()).issuperset(history.escrow)
            if not is_whole or self._escrowed.get(copy) != history.escrow:
                self._maintain(copy, partial(_store_escrow, copy.disk, node_id, history.escrow))
        self._escrowed = dict.fromkeys(self._copies.current, history.escrow)
        self._save_history(need)

    def _step(self, need: Need, *, is_busy: bool) -> None:
        verdicts, disks = self._verdicts(need), dict(self._survey.states())
        live = {str(copy.path): copy for copy in self._copies.current}
        earlier = {copy.path for _, copy in self._survey.readable()}
        observed = machine.Observed(
            now_s=self._copies.now_s(),
            wanted=need.wanted,
            used_bytes=need.used_bytes,
            disks=tuple(disks.values()),
            live=tuple(map(_describe_live, live.values())),
            stored=tuple(
                machine.Stored(str(p), v, p.suffix == CURRENT, p not in earlier)
                for p, v in verdicts.items()
            ),
            is_busy=is_busy,
            is_held=need.is_held,
        )
        self._is_needed = bool(need.wanted) and not need.has_peer
        self._kept = [path for path, verdict in verdicts.items() if verdict is Verdict.UNKNOWN]
        self._follow_suspects(verdicts)
        self._has_met_copy |= any(copy.last.is_complete for _, copy in self._survey.readable())
        self._mark_emptied()
        self.has_unseen_disk = bool(need.wanted and self._survey.unseen())
        self._doubt = self._find_doubt(need)
        listed = {state.path: disk for disk, state in disks.items() if state.is_listed}
        for effect in (effects := self._machine.step(observed)):
            self._apply(effect, live, listed, need)
        if effects and not need.wanted:  # to see which copies the mirror leaves behind
            self._look()
            self._doubt = self._find_doubt(need)
        self._keep_notes(need, listed.values())
        is_untold = need.level >= levels.MIRROR_HOLDERS and not self._has_left_note
        self._is_trusted = not need.has_peer and (bool(need.wanted) or is_untold)
        if self._continue_after([copy.ending.run for _, copy in self._survey.readable()]):
            self._history.renumber(self._copies.run)
        self._save_history(need)

    def _keep_notes(self, need: Need, disks: Iterable[DataDisk]) -> None:
        """Remove needless notes, or leave some if the mirror ends but its copies cannot be told."""
        survey, history = self._survey, self._history
        if need.wanted or len(history.holders) < proof.QUORUM:
            self._has_left_note = False
            for path, (disk, _) in survey.notes.items():
                if not need.wanted or any(copy.disk is disk for copy in self._sound()):
                    _change(disk, partial(disk.directory.remove, path.name))
        elif need.level >= levels.MIRROR_HOLDERS:
            told = {disk for disk, number in survey.notes.values() if number == self._last_note}
            for disk in (d for d in disks if not (d in told or d.error or survey.is_absent(d))):
                with suppress(OSError):  # the node must know its own note first
                    self._last_note = self._last_note or history.add_move(self._copies.now_s())
                    history.save(need.level)
                    name = note_name(self._owner.node_id, self._last_note)
                    if _change(disk, partial(_create_empty, disk, name)):
                        self._has_left_note = True
                        for path in (p for p, (d, _) in survey.notes.items() if d is disk):
                            _change(disk, partial(disk.directory.remove, path.name))

    def _mark_emptied(self) -> None:
        """Leave a lasting sign where copies have vanished, unless another has shown their end."""
        if self._has_met_copy or not self._is_needed or self._owner.parent:
            self._survey.emptied.clear()
        for disk in self._survey.emptied:
            self._suspects.add(disk)
            _change(disk, partial(_create_empty, disk, missing_name(self._owner.node_id)))

    def _follow_suspects(self, verdicts: Mapping[Path, Verdict]) -> None:
        self._suspects = set(filter(self._survey.is_absent, self._suspects)) | {
            found.disk
            for path, found in self._survey.found.items()
            if verdicts[path] in (Verdict.NEWER, Verdict.UNKNOWN)
            if path.suffix != REJECTED and not found.is_foreign
        }

    def _find_doubt(self, need: Need) -> str:
        """Return the reason why the node may have gone back in time unnoticed, and the remedy.

        A lost history had as many copies as are wanted, so fewer unseen disks cannot hide them all,
        unless no other disk can hold a copy, or the others' copies have gone too.
        """
        if not need.wanted and need.has_peer:
            return ""
        unseen = self._survey.unseen() if need.wanted else []
        if len(unseen) < need.wanted and self._sound() and self._has_met_copy:
            unseen = []
        if away := {*unseen, *filter(self._survey.is_absent, self._suspects)}:
            paths = " and ".join(sorted(quoted(disk.path) for disk in away))
            return (
                f"{paths} may have later metadata than this node: mount each such disk, or run "
                "cfs node replace-disk if it has failed"
            )
        if self._suspects:
            return "a kept copy may have later metadata than this node"
        if not need.wanted and (left := self._survey.holders()):
            paths = " and ".join(sorted(quoted(disk.path) for disk in left))
            return (
                f"the mirror is off, but {paths} may still have a copy: mount each such disk for "
                "writing, or run cfs node replace-disk if it has failed"
            )
        return ""

    def _apply(
        self, effect: machine.Effect, live: dict[str, Copy], disks: dict[str, DataDisk], need: Need
    ) -> None:
        match effect:
            case machine.Stop():
                self.has_lost_changes = effect.is_newer and not need.has_peer
                raise MustRestore(self._stop_text(effect, need))
            case machine.Outdate(path) | machine.Reject(path):
                disk = (self._survey.found.get(Path(path)) or self._survey.notes[Path(path)])[0]
                suffix = OUTDATED if isinstance(effect, machine.Outdate) else REJECTED
                _change(disk, partial(mark, disk.directory, Path(path).name, suffix))
            case machine.Delete(path):
                self._delete(self._survey.found[Path(path)].disk, Path(path), need)
            case machine.Retire(path):
                self._copies.remove(copy := live[path])
                self._copies.wait(self._copies.send(None))
                self._delete(copy.disk, copy.path.with_suffix(OUTDATED), need)
            case machine.Fill(paths):
                self._task = self._fill([disks[path] for path in paths], need)
            case machine.Check(path):
                self._task = self._prove(live[path])
            case machine.Repair(path):
                self._task = self._repair(live[path])
            case _:
                assert_never(effect)

    def _delete(self, disk: DataDisk, path: Path, need: Need) -> None:
        """Delete a copy. On a disk without another, the main process turns it into a note."""
        is_main = node_of(path.name) == self._owner.node_id and not self._owner.parent
        is_last = not any(copy.disk is disk for copy in self._sound())
        if is_main and is_last and need.wanted and need.level >= levels.MIRROR_HOLDERS:
            name = note_name(self._owner.node_id, self._history.add_move(self._copies.now_s()))
            try:
                self._history.save(need.level)
            except OSError:  # the node would not know its own note, so the copy stays for now
                return
            self.send_files(need)
            _change(disk, partial(_replace_with_note, disk, path, name, self._owner.node_id))
        else:
            _change(disk, partial(_remove, disk, path))

    # --- tasks

    def _fill(self, disks: list[DataDisk], need: Need) -> Iterator[None]:
        if self._home.master_key().is_wrong or self._home.files() is None:
            raise Unavailable("; ".join(self._home.damage()))
        targets = tuple(filter(None, (self._create(disk, need) for disk in disks)))
        self._files = None
        try:
            self.send_files(need)
            for source in (self.store, self.log):
                for _ in source.fill(targets):
                    if not any(copy in self._copies.current for copy in targets):
                        return
                    yield
            self.store.resend((), targets)
            for copy in targets:
                if (yield from self._prove(copy)):
                    copy.is_filled = True
                    self.filled_count += 1
                    self._survey.remember(copy)
                    self._copies.wait(self._copies.send(None))
                    self._machine.step(machine.SourceChecked(is_intact=True))
                    LOG.info("mirror_copy_complete", disk=str(copy.disk.path), bytes=copy.size)
        except _ERRORS as error:
            self._blame_source(describe(error))
        finally:
            for copy in targets:
                if not copy.is_filled:
                    self._copies.remove(copy)

    def _create(self, disk: DataDisk, need: Need) -> Copy | None:
        key, generation = self._note_key(need)
        header = Header.new(self._owner, key, self._copies.now_s(), self._entropy)
        copy = Copy(disk, header._replace(generation=generation), key)
        self._survey.remember(copy)
        try:
            disk.run(copy.create)
        except (CfsError, OSError) as error:
            disk.fail(error)
            return None
        self._copies.add(copy)
        return copy

    def _prove(self, copy: Copy) -> Generator[None, None, bool]:
        if is_intact := (yield from self._check(copy)) is not None:
            self._machine.step(machine.Checked(str(copy.path), is_intact=True))
        return is_intact

    def _check(self, copy: Copy) -> Generator[None, None, Replay | None]:
        """Read a copy back, report any damage, and return its contents if they are intact."""
        log_end = self.log.end
        self._copies.wait(self._copies.send(None))
        end, is_stale = copy.size, False
        try:
            file = Reader(copy.disk.directory, copy.path.name, copy.disk.run)
            replay = Replay.of(copy.cipher, file, end)
            for _ in replay.check():
                if copy not in self._copies.current:
                    return None
                yield
        except (CfsError, OSError) as error:
            damage = describe(error)
            if not copy.is_filled:
                self._copies.abandon(copy, error)
        else:
            is_short = replay.log_end < min(log_end, self.log.end)
            if not (damage := replay.damage or "the end of the log is missing" * is_short):
                return replay
            is_stale = bool(replay.stale) and replay.is_startable
            if not copy.is_filled:
                self._blame_source(damage)
        if copy.is_filled and copy in self._copies.current:
            LOG.error("mirror_copy_damaged", copy=str(copy.path), error=damage)
            self._copy_damage[copy] = damage
            self._machine.step(machine.Checked(str(copy.path), is_intact=False, is_stale=is_stale))
        return None

    def _repair(self, copy: Copy) -> Generator[None, None, bool]:
        with self.store.watching() as changed:
            if (replay := (yield from self._check(copy))) is None:
                return False
            try:
                yield from self.log.repair(replay, is_open=True)
                yield from self.store.repair(replay, changed)
            except _ERRORS as error:
                self._blame_source(describe(error))
                return False
        LOG.warning("metadata_repaired_from_mirror", copy=str(copy.path))
        self._machine.step(machine.SourceChecked(is_intact=True))
        return True

    def _blame_source(self, damage: str) -> None:
        LOG.error("mirror_source_damaged", directory=str(self._home.path), error=damage)
        self._source_damage = damage
        self._machine.step(machine.SourceChecked(is_intact=False))

    # --- messages

    @property
    def _restore_steps(self) -> str:
        directory = quoted(self._home.path.parents[1] if self._owner.parent else self._home.path)
        return f"stop all nodes here, move {directory} away and run cfs node restore-meta"

    def _source_text(self) -> str:
        action = (
            self._restore_steps
            if self._sound() or self._machine.stale
            else "take a metadata backup if that still works, and check the disk"
        )
        action += "; until then no space is freed" * self._has_stale_records
        return f"the metadata in {self._home.path} is damaged ({self._source_damage}): {action}"

    def _stop_text(self, stop: machine.Stop, need: Need) -> str:
        if not stop.is_newer:
            return self._source_text()
        newer = [path for path, verdict in self._verdicts(need).items() if verdict is Verdict.NEWER]
        found = self._survey.found.get(Path(stop.path))
        how = " with the master key that was saved last" * bool(found and found.locked)
        how += " with all data disks, also those that were added later" * (found is None)
        return (
            f"the metadata mirror in {Path(stop.path).parent} has later changes than "
            f"this node: {self._restore_steps}{how}; to give those changes up, run cfs node "
            f"discard-mirror {' '.join(map(quoted, newer))}"
        )


def advance(task: Iterator[None]) -> bool:
    """Run a task for up to `STEP_S`, and return whether it is unfinished."""
    deadline = time.monotonic() + STEP_S
    return any(time.monotonic() >= deadline for _ in task)


def _finish(task: Iterator[None]) -> None:
    for _ in task:
        pass


def _describe_live(copy: Copy) -> machine.Live:
    return machine.Live(
        path=str(copy.path),
        disk=str(copy.disk.path),
        size=copy.size,
        created_s=copy.header.created_s,
        is_complete=copy.is_complete,
        has_old_key=copy.has_old_key,
    )


def _change(disk: DataDisk, call: Callable[[], None]) -> bool:
    """Create, rename or remove a file, and return whether that has worked."""
    try:
        disk.run(call)
    except FileNotFoundError:
        return False
    except (CfsError, OSError) as error:
        disk.fail(error)
        return False
    return True


def _store_escrow(disk: DataDisk, node_id: int, files: Mapping[int, bytes]) -> None:
    for generation, contents in files.items():
        disk.require_mounted()
        escrow.store(disk.directory, escrow.name_of(node_id, generation), contents)


def _remove(disk: DataDisk, path: Path) -> None:
    disk.directory.remove(path.name)
    LOG.info("mirror_copy_deleted", copy=str(path))


def _create_empty(disk: DataDisk, name: str) -> None:
    disk.require_mounted()
    create_empty(disk.directory, name)


def _replace_with_note(disk: DataDisk, path: Path, name: str, node_id: int) -> None:
    """Replace a copy that still exists with a note, and remove the earlier notes."""
    disk.require_mounted()
    if path.name not in (names := disk.directory.names()):
        return
    replace_with_note(disk.directory, path.name, name)
    for note in notes_among(names, node_id):
        disk.directory.remove(note)
    LOG.info("mirror_copy_deleted", copy=str(path))


def _truncate(disk: DataDisk, path: Path, size: int) -> None:
    with closing(disk.directory.open(path.name)) as file:
        file.truncate(size)
