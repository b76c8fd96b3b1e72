"""Chooses the copy of a mirror from which a process is restored, and says what it may lack.

A copy is chosen only after it has been read and replayed in full. `cfs.core.mirror.proof` decides
whether it is current. Only `settle` changes anything.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cfs.core.errors import Corrupt, NotFound, Refused
from cfs.core.mirror import lineage, proof
from cfs.core.mirror.lineage import Run, Verdict
from cfs.fs.meta.mirror import escrow, history
from cfs.fs.meta.mirror.copies import describe
from cfs.fs.meta.mirror.copy_format import (
    CURRENT,
    HEADER_BYTES,
    OUTDATED,
    REJECTED,
    Header,
    Reader,
    mark,
    node_of,
    notes_among,
)
from cfs.fs.meta.mirror.directory import DIRECTORY, MirrorDirectory
from cfs.fs.meta.mirror.ending import Empty, Locked, Readable, read_ending
from cfs.fs.meta.mirror.replay import Replay
from cfs.fs.recovery import mirror_redo
from cfs.fs.recovery.mirror_salvage import salvage

_ADD_DISKS = "add every data disk with --disk, or restore a backup with cfs admin restore"
_STALE = (
    "the node has read stale records from its disk, so its log is executed again on the true ones, "
    "with which some changes may conflict"
)


class Choice(NamedTuple):
    """A copy that can be restored."""

    copy: Readable
    replay: Replay
    doubts: list[str]
    """The reasons why it may lack acknowledged changes. It is current if there are none."""
    is_outdated: bool
    """Whether it is known to lack some."""
    master_key: bytes
    """The key that opens it: the saved one, or a later one from its `escrow`."""
    redo: list[mirror_redo.Redo]
    """The groups whose records must be rebuilt from its log."""


class Chooser:
    """The copies on some data disks. Raises NotFound, Refused, Newer, OSError.

    `lost_disks` are the former paths of the disks that the operator has given up.
    """

    def __init__(
        self,
        directories: Sequence[MirrorDirectory],
        master_key: bytes,
        *,
        lost_disks: Collection[Path],
        accept_loss: bool,
    ) -> None:
        self.warnings: list[str] = []
        self._directories = {directory.disk: directory for directory in directories}
        self._lost_disks = lost_disks
        self._accept_loss = accept_loss
        self._disk_ids: set[str] = set()
        self._copies: list[Readable] = []
        self._unreadable: list[proof.Unreadable] = []
        self._locked: dict[Path, Header] = {}
        self._damaged: list[Readable] = []
        self._salvaged: Replay | None = None
        self._redo: dict[Path, list[mirror_redo.Redo]] = {}
        self._keys = escrow.keys_from(master_key, self._directories.values())
        self._key_of: dict[Path, bytes] = {}
        for directory in self._directories.values():
            self._read_disk(directory)
        self._later = [path for path, header in self._locked.items() if self._is_later(header)]
        """The copies under another master key that may have later changes than all others."""
        for path in self._later:
            if not self._copies or (path.suffix != REJECTED and not accept_loss):
                otherwise = (
                    "; if this is that key, the node has since run with an earlier or wrong one: "
                    "give up the changes of that time with --accept-loss"
                )
                raise Refused(
                    f"this master key does not open {path}: use the key that was saved "
                    f"last, after any cfs key replace-master{otherwise * bool(self._copies)}"
                )
        if not self._copies:
            advice = f"if the cluster has other machines, run cfs node join; otherwise {_ADD_DISKS}"
            raise NotFound(self._text("these disks hold no metadata mirror", advice))

    @property
    def mirrored(self) -> set[int]:
        """The ids of the processes that have a complete copy."""
        return {copy.header.owner.node_id for copy in self._copies if copy.last.is_complete}

    def main_process(self, node_id: int | None) -> int:
        """Return the id of the node to restore. Raises Refused unless it is unambiguous."""
        owners = [copy.header.owner for copy in self._copies]
        if len({owner.cluster_id for owner in owners}) > 1:
            raise Refused("these disks belong to several clusters: name only the disks of one")
        nodes = sorted({owner.parent or owner.node_id for owner in owners})
        if node_id in nodes or (node_id is None and len(nodes) == 1):
            return node_id or nodes[0]
        raise Refused(
            f"these disks hold the mirrors of the nodes {', '.join(map(str, nodes))}: choose one "
            "of these numbers with --node"
        )

    def choose(self, node_id: int) -> Choice:
        """Return a process's best copy. Raises NotFound, or Refused for a loss not accepted."""
        own = self._of(node_id)
        copy, replay = self._best([each for each in own if each.last.is_complete], node_id)
        doubts = [f"{copy.path} has damage from its source: {replay.damage}"] * bool(replay.damage)
        if copy.path in self._redo:
            doubts = [_STALE]
        if rivals := self._earlier(copy, replay, Verdict.NEWER):
            # The node stopped for these, and could have gone on with the others without a restore.
            doubts.append(
                f"the node went back in time, and {copy.path} and {rivals[0].path} have "
                "different changes"
            )
            with suppress(NotFound):
                copy, replay = self._best([c for c in rivals if c.last.is_complete], node_id)
        strangers = self._earlier(copy, replay, Verdict.UNKNOWN)
        ids = {each.header.copy_id for each in strangers}
        # The node goes on without one copy when its disk fails, but seldom without all of them.
        if stranger := next((each for each in strangers if ids.issuperset(each.last.copies)), None):
            doubts.append(f"{stranger.path} may have changes that {copy.path} lacks")
        if rivals:
            own = [each for each in own if each.ending.run <= copy.ending.run]
        witnesses = [each.witness for each in own if each.path.suffix != REJECTED]
        if is_outdated := proof.is_outdated(copy.witness, witnesses):
            doubts.append(f"{copy.path} is outdated, because the node went on without it")
        if replay is self._salvaged:
            doubts.append(f"{copy.path} is damaged, and only the intact parts of copies are used")
            is_outdated |= copy not in own  # it is only the beginning of one
        if not copy.header.owner.parent:
            self._require_all_disks(replay.files.disks)
        doubts += self._signs_of_later_changes(node_id, replay)
        if not doubts:
            unreadable = [each for each in self._unreadable if _node_at(each.path) == node_id]
            lost = [str(path) for path in self._lost_disks]
            evidence = proof.Evidence(witnesses, unreadable, lost)
            doubts += proof.doubts(copy.witness, evidence)
        if doubts and not self._accept_loss:
            fact = f"{'; '.join(doubts)}; changes after {format_time(copy)} may be missing"
            advice = "add every data disk with --disk, or give those changes up with --accept-loss"
            raise Refused(self._text(fact, advice))
        key, redo = self._key_of[copy.path], self._redo.get(copy.path, [])
        return Choice(copy, replay, doubts, is_outdated or bool(rivals), key, redo)

    def settle(self, choice: Choice, master_key: bytes) -> None:
        """Mark a process's other copies, so that they are not resumed and do not stop the node.

        `master_key` is the one with which the node starts.
        """
        later_keys = self._keys[self._keys.index(master_key) + 1 :]
        chosen = choice.copy
        rivals = self._earlier(chosen, choice.replay, Verdict.NEWER)
        node_id = chosen.header.owner.node_id
        later = *self._later_of(node_id), *self._later_notes(node_id, choice.replay)
        marks = dict.fromkeys(later, REJECTED)
        for copy in self._of(node_id):
            is_behind = (chosen.ending.run, 0) <= copy.last.position < chosen.last.position
            is_cut = copy is chosen and bool(choice.replay.damage)  # its log may lose its tail
            is_later = copy.last.position > chosen.last.position or copy in rivals
            if is_later or is_cut or self._key_of[copy.path] in later_keys:
                marks[copy.path] = REJECTED
            elif copy.path.suffix == CURRENT and (is_behind or copy in self._damaged):
                marks[copy.path] = OUTDATED
        for path, suffix in marks.items():
            try:
                mark(self._directories[path.parents[1]], path.name, suffix)
            except OSError as error:
                self.warnings.append(f"{path} cannot be renamed: {describe(error)}")

    def _read_disk(self, directory: MirrorDirectory) -> None:
        if (disk := directory.identity()) is None:
            raise NotFound(f"{directory.disk} is no data disk: mount the disk there, or omit it")
        self._disk_ids.add(disk.disk_id)
        for name in (name for name in directory.names() if node_of(name) is not None):
            path, header = directory.disk / DIRECTORY / name, None
            try:
                if (file := Reader(directory, name)).size <= HEADER_BYTES:
                    continue
                header = Header.read(file)
                if header.owner.cluster_id.hex() == disk.cluster_id:
                    self._copies.append(self._read_ending(file, header))
            except Empty:
                continue
            except (Corrupt, OSError) as error:
                known = (header.copy_id, header.created_s) if header else (None, None)
                self._unreadable.append(proof.Unreadable(str(path), *known))
                if header and isinstance(error, Locked):
                    self._locked[path] = header
                self.warnings.append(f"{path} cannot be used: {describe(error)}")

    def _read_ending(self, file: Reader, header: Header) -> Readable:
        for key in self._keys[:-1]:
            with suppress(Locked):
                self._key_of[file.path] = key
                return read_ending(file, header, key)
        self._key_of[file.path] = self._keys[-1]
        return read_ending(file, header, self._keys[-1])

    def _is_later(self, locked: Header) -> bool:
        generations = [c.header.generation for c in self._copies if c.header.owner == locked.owner]
        if generations and locked.generation >= max(1, *generations):
            return True
        return all(locked.created_s > copy.last.time_s for copy in self._copies)

    def _later_of(self, node_id: int) -> list[Path]:
        return [path for path in self._later if node_of(path.name) == node_id]

    def _signs_of_later_changes(self, node_id: int, replay: Replay) -> Iterator[str]:
        if later := [path for path in self._later_of(node_id) if path.suffix != REJECTED]:
            yield f"{later[0]} needs another master key, and may have later changes"
        if notes := self._later_notes(node_id, replay):
            yield f"{notes[0]} shows that the node has gone on with other disks"

    def _later_notes(self, node_id: int, replay: Replay) -> list[Path]:
        """Return the notes of the moves that a copy's history does not have."""
        known = history.decode(replay.files.files.get(history.FILE_NAME))
        return [
            directory.disk / DIRECTORY / name
            for directory in self._directories.values()
            for name, number in notes_among(directory.names(), node_id).items()
            if history.is_later_move(number, known.runs, known.moves)
        ]

    def _of(self, node_id: int) -> list[Readable]:
        return [copy for copy in self._copies if copy.header.owner.node_id == node_id]

    def _best(self, copies: list[Readable], node_id: int) -> tuple[Readable, Replay]:
        """Return the best whole copy, unless the intact parts of a damaged one reach further."""
        best = self._best_whole(copies)
        for copy in sorted((c for c in copies if c in self._damaged), key=_rank, reverse=True):
            if best is None or _rank(copy)[:2] > _rank(best[0])[:2]:
                others = [other for other in self._of(node_id) if other is not copy]
                with suppress(Corrupt, OSError):
                    found = salvage(copy, others, self._open, self._key_of[copy.path])
                    if found and (best is None or _rank(found[0])[:2] > _rank(best[0])[:2]):
                        best, self._salvaged = found, found[1]
        if best is None:
            fact = f"these disks hold no complete mirror of node {node_id}"
            raise NotFound(self._text(fact, _ADD_DISKS))
        return best

    def _open(self, copy: Readable) -> Reader:
        return Reader(self._directories[copy.path.parents[1]], copy.path.name)

    def _best_whole(self, copies: list[Readable]) -> tuple[Readable, Replay] | None:
        """Return the latest copy that is or can be made intact, else the latest startable one."""
        startable: tuple[Readable, Replay] | None = None
        for copy in sorted(copies, key=_rank, reverse=True):
            try:
                replay = Replay.of(copy.cipher, self._open(copy), copy.end)
                for _ in replay.check():
                    pass
                if replay.is_startable and (redo := mirror_redo.plan(replay)):
                    self._redo[copy.path] = redo
                    return copy, replay
            except (Corrupt, OSError) as error:
                damage = describe(error)
            else:
                if not (damage := replay.damage):
                    return copy, replay
                if replay.is_startable and startable is None:
                    startable = copy, replay
            self._damaged.append(copy)
            self.warnings.append(f"{copy.path} cannot be used: {damage}")
        return startable

    def _earlier(self, copy: Readable, replay: Replay, verdict: Verdict) -> list[Readable]:
        """Return the copies of earlier runs that get a verdict from a copy's own history."""
        runs = history.decode(replay.files.files.get(history.FILE_NAME)).runs
        if not runs or runs[-1].number != copy.ending.run:
            runs = [Run(copy.ending.run, copy.ending.possible)]
        return [
            other
            for other in self._of(copy.header.owner.node_id)
            if other.ending.run < copy.ending.run and other.path.suffix != REJECTED
            if lineage.judge(other.ending, runs, is_outdated=other.path.suffix != CURRENT)
            is verdict
        ]

    def _require_all_disks(self, listed: dict[str, str]) -> None:
        """Raise Refused if a disk is missing, because it might hold a later copy."""
        missing = {Path(path) for disk_id, path in listed.items() if disk_id not in self._disk_ids}
        if paths := " and ".join(map(str, sorted(missing - set(self._lost_disks)))):
            raise Refused(
                f"the data disk that was at {paths} is missing: mount it and add it with --disk, "
                "or add --lost-disk with that path if it has failed"
            )
        for path in sorted(set(self._lost_disks) - missing):
            raise Refused(f"no data disk is missing that was at {path}: omit --lost-disk {path}")

    def _text(self, fact: str, advice: str) -> str:
        return f"{'; '.join([*self.warnings, fact])}: {advice}"


def format_time(copy: Readable) -> str:
    """Return the time of a copy's last write, for a message."""
    return datetime.fromtimestamp(copy.last.time_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _rank(copy: Readable) -> tuple[bool, tuple[int, int], bool]:
    return copy.path.suffix != REJECTED, copy.last.position, copy.witness.is_marked_current


def _node_at(path: str) -> int | None:
    return node_of(Path(path).name)
