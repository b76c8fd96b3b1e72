"""Follows the data disks of a machine, and judges the copies on them that are not being written.

Every disk is looked at in every round, so a copy is judged as soon as its disk is mounted. A file
is read once, and again when its name or size changes, or the master key that it lacked.
A disk that leaves the list is watched until it has been seen without a copy, since one that was
given up for lost may turn up with a newer one. Nothing is written here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cfs.core.errors import CfsError, Unavailable
from cfs.core.mirror import lineage
from cfs.core.mirror.lineage import Run, Verdict
from cfs.core.mirror.machine import RETRY_S, Device, Disk
from cfs.fs.meta.mirror import escrow
from cfs.fs.meta.mirror.copies import Copies, Copy, DataDisk, describe
from cfs.fs.meta.mirror.copy_format import (
    CURRENT,
    HEADER_BYTES,
    REJECTED,
    Header,
    Owner,
    Reader,
    missing_name,
    node_of,
    notes_among,
)
from cfs.fs.meta.mirror.directory import COPY_FILES, DIRECTORY
from cfs.fs.meta.mirror.ending import Empty, Locked, Readable, read_ending
from cfs.fs.meta.mirror.history import History

DEVICES_S = 10
"""How often the drives under the disks are read again, as the operator may declare them."""
REMEMBERED_COPIES = 1000
"""How many of the copies that it has written a run recognizes without reading them."""


class MasterKey(NamedTuple):
    """The master key, and the time at which the node stored it."""

    key: bytes
    since_s: int
    is_wrong: bool = False
    """Whether it is known not to be the cluster's key."""


class Members(NamedTuple):
    """The ids of all metadata processes of the cluster, and of this node's shard processes."""

    known: Collection[int]
    children: Collection[int]


class Found(NamedTuple):
    """A file on a data disk. It is judged by its contents, or else has a `verdict` and a reason."""

    disk: DataDisk
    path: Path
    size: int
    readable: Readable | None = None
    verdict: Verdict = Verdict.UNKNOWN
    reason: str = "it may have changes that this node lacks"
    is_lasting: bool = True
    """Whether another read would give the same result."""
    is_foreign: bool = False
    """Whether it is known to be the copy of another process."""
    locked: Header | None = None
    """Its header, if it needs another master key."""


class Survey:
    """The data disks, and the stored copies on them that concern one process."""

    def __init__(
        self,
        owner: Owner,
        copies: Copies,
        open_disk: Callable[[Path, str], DataDisk],
        history: History,
    ) -> None:
        self.disks: dict[tuple[str, str], DataDisk] = {}
        """By id and path."""
        self.found: dict[Path, Found] = {}
        self.notes: dict[Path, tuple[DataDisk, int]] = {}
        """The disk and the number of each note that has replaced a copy."""
        self.escrows: dict[DataDisk, set[int]] = {}
        """The generations of the `escrow` files on each disk that could be searched."""
        self.emptied: set[DataDisk] = set()
        """The disks that have lost a copy since the last run, and do not say so yet."""
        self._key = MasterKey(b"", 0)
        self._history = history
        self._owner = owner
        self._copies = copies
        self._open_disk = open_disk
        self._listed: Collection[tuple[str, str]] = ()
        self._devices: dict[DataDisk, Device] = {}
        self._devices_s, self._reads_devices = 0, False
        self._absent: dict[DataDisk, str] = {}
        self._searched: set[DataDisk] = set()
        self._written: dict[str, Copy] = {}
        self._children: set[int] = set()

    def refresh(self, key: MasterKey, members: Members) -> None:
        """Look at all disks of the history, and update its holders and former disks."""
        history = self._history
        self._listed = sorted(history.disks.items(), key=lambda item: item[1])
        self._children.update(members.children)
        if key != self._key:
            self.found = {path: each for path, each in self.found.items() if not each.locked}
            self._key = key
        for disk_id, path in (*self._listed, *history.former.items()):
            if (disk_id, path) not in self.disks:
                self.disks[disk_id, path] = self._open_disk(Path(path), disk_id)
        found: list[Found] = []
        self.notes, self.escrows = {}, {}
        now_s = self._copies.now_s()
        self._reads_devices = abs(now_s - self._devices_s) >= DEVICES_S
        if self._reads_devices:
            self._devices_s = now_s
        filled = [copy for copy in self._copies.current if copy.is_filled]
        for name, disk in list(self.disks.items()):
            on_disk = self._search(disk, key, members)
            found += on_disk
            holds = on_disk or any(copy.disk is disk for copy in self._copies.current)
            if name not in self._listed and not holds:
                self._devices.pop(disk, None)
                self._searched.discard(disk)
                if self._absent.pop(disk, None) is None or name not in history.former.items():
                    self.disks.pop(name).close()
        self.found = {each.path: each for each in found}
        history.former = dict(name for name in history.former.items() if name in self.disks)
        holders = {disk.disk_id for disk in self._absent}.intersection(history.holders)
        holders.update(copy.disk.disk_id for copy in filled)
        holders.update(each.disk.disk_id for each in found if _may_pass_for_current(each))
        history.holders = tuple(sorted(holders))

    def remember(self, copy: Copy) -> None:
        """Note a copy that this run writes; again before it becomes complete."""
        if copy.is_filled:
            self._history.holders = tuple(sorted({*self._history.holders, copy.disk.disk_id}))
        self._written[copy.path.stem] = copy
        self.found.pop(copy.path, None)
        for stem in list(self._written)[:-REMEMBERED_COPIES]:
            del self._written[stem]

    def readable(self) -> list[tuple[DataDisk, Readable]]:
        """Return the readable copies of this process's earlier runs, the latest first."""
        copies = [(each.disk, each.readable) for each in self.found.values() if each.readable]
        return sorted(copies, key=lambda pair: pair[1].last.position, reverse=True)

    def verdict(
        self, found: Found, runs: Sequence[Run], applied: Callable[[], Mapping[int, int]]
    ) -> Verdict:
        """Judge a file. `applied` returns the node's present indexes."""
        if (header := found.locked) and found.path.suffix != REJECTED and not self._key.is_wrong:
            is_later = header.created_s > self._key.since_s
            own = self._history.generation
            return lineage.judge_locked(header.generation, own, is_created_later=is_later)
        if found.readable is None:
            return found.verdict
        if found.path.suffix == REJECTED:
            return lineage.judge_rejected(found.readable.ending, applied())
        return lineage.judge(found.readable.ending, runs, is_outdated=found.path.suffix != CURRENT)

    def states(self) -> Iterator[tuple[DataDisk, Disk]]:
        """Describe the disks that have been mounted in this run."""
        now_s = self._copies.now_s()
        for name, disk in self.disks.items():
            if disk.error and abs(now_s - disk.failed_s) >= RETRY_S:
                disk.error = ""
            if device := self._devices.get(disk):
                is_usable = not disk.error and disk not in self._absent
                yield disk, Disk(str(disk.path), device, name in self._listed, is_usable)

    def paths(self, *, also: Collection[DataDisk]) -> dict[str, str]:
        """Return the paths of the listed disks and of some others, by id."""
        return {disk.disk_id: str(disk.path) for disk in also} | dict(self._listed)

    def unseen(self) -> list[DataDisk]:
        """Return the listed disks whose copies this run has never been able to look for."""
        listed = (self.disks[name] for name in self._listed)
        return [disk for disk in listed if disk not in self._searched]

    def holders(self) -> list[DataDisk]:
        """Return the disks that may have a copy which is marked as current."""
        return [disk for disk in self.disks.values() if disk.disk_id in self._history.holders]

    def is_absent(self, disk: DataDisk) -> bool:
        """Return whether a disk is still of concern, but could not be searched this time."""
        return disk in self._absent

    def failures(self) -> list[str]:
        """Describe the listed disks that cannot take a copy now."""
        errors = (
            (d, self._absent.get(d, d.error)) for d in map(self.disks.__getitem__, self._listed)
        )
        return [f"{disk.path}: {error}" for disk, error in errors if error]

    def close(self) -> None:
        """End the disks' threads."""
        for disk in self.disks.values():
            disk.close()

    def _search(self, disk: DataDisk, key: MasterKey, members: Members) -> list[Found]:
        try:
            names = disk.run(partial(self._names, disk))
        except (CfsError, OSError) as error:
            self._absent[disk] = describe(error)
            return []
        if self._absent.pop(disk, None) is not None:
            disk.error = ""  # its absence explains the failure, so it needs no pause
        own = f"{self._owner.node_id}-"
        is_empty = not any(name.startswith(own) and COPY_FILES.fullmatch(name) for name in names)
        if is_empty and disk not in self._searched and disk.disk_id in self._history.holders:
            self.emptied.add(disk)
        self._searched.add(disk)
        self.escrows[disk] = escrow.generations_among(names, self._owner.node_id)
        for name, number in notes_among(names, self._owner.node_id).items():
            self.notes[disk.path / DIRECTORY / name] = disk, number
        live = {copy.path.stem for copy in self._copies.current}
        found = []
        if (missing := missing_name(self._owner.node_id)) in names:
            self.emptied.discard(disk)
            reason = "the copy in that directory has vanished, and may have had later changes"
            found.append(Found(disk, disk.path / DIRECTORY / missing, 0, reason=reason))
        for path in (disk.path / DIRECTORY / name for name in names):
            node = node_of(path.name)
            if node == self._owner.node_id:
                if path.stem not in live and (each := self._examine(disk, path, key)):
                    found.append(each)
            elif node is not None and node not in members.known and not self._owner.parent:
                verdict = Verdict.OLDER if node in self._children else Verdict.UNKNOWN
                reason = f"the cluster has no metadata node {node}"
                found.append(Found(disk, path, 0, verdict=verdict, reason=reason, is_foreign=True))
        return found

    def _names(self, disk: DataDisk) -> list[str]:
        disk.require_mounted()
        if disk not in self._devices or disk in self._absent or self._reads_devices:
            self._devices[disk] = disk.directory.device()
        return disk.directory.names()

    def _examine(self, disk: DataDisk, path: Path, key: MasterKey) -> Found | None:
        try:
            file = Reader(disk.directory, path.name, disk.run)
            known = self.found.get(path)
            if known is not None and known.is_lasting and known.size == file.size:
                return known
            return self._read(Found(disk, path, file.size), file, key)
        except FileNotFoundError:  # it has just been renamed or discarded
            return None
        except (CfsError, OSError) as error:
            return Found(disk, path, 0, reason=describe(error), is_lasting=False)

    def _read(self, found: Found, file: Reader, key: MasterKey) -> Found:
        if file.size <= HEADER_BYTES:
            return found._replace(verdict=Verdict.PARTIAL)
        if (copy := self._written.get(found.path.stem)) and file.size <= copy.written:
            return found._replace(verdict=Verdict.OLDER if copy.is_filled else Verdict.PARTIAL)
        try:
            header = Header.read(file)
            if header.owner != self._owner:
                reason = "it belongs to another cluster or node"
                return found._replace(reason=reason, is_foreign=True)
            return found._replace(readable=read_ending(file, header, key.key))
        except Empty:
            return found._replace(verdict=Verdict.PARTIAL)
        except Locked as error:
            return found._replace(locked=header, reason=str(error))
        except CfsError as error:
            if isinstance(error, Unavailable):  # the disk hangs
                raise
            return found._replace(reason=str(error))


def _may_pass_for_current(found: Found) -> bool:
    is_whole = found.readable.last.is_complete if found.readable else not found.is_foreign
    return is_whole and found.path.suffix == CURRENT and found.verdict is not Verdict.PARTIAL
