"""Decides when the copies of a mirror are made, read back and deleted, and when the node stops.

* A newer copy stops the node, and nothing is changed from then on.
* An unknown copy is never touched, and one of an earlier run stays while deletions are held.
* A copy that may be complete goes only when the mirror is not wanted, or when another has been read
  back and replayed *since the reason arose*. So a disk that is missing from a list keeps its copy
  until a listed disk has a better one.
* A copy is renewed when it is too large, too old or damaged, or the master key has changed. Its
  successor is filled beside it.
* A damaged source is repaired from a copy before it is copied again.

`Fill`, `Check` and `Repair` take time, and only one of them runs at once. Copies and disks are
named by their paths.
"""

from __future__ import annotations

from typing import NamedTuple, assert_never

import msgspec

from cfs.core.mirror.lineage import Verdict

RETRY_S = 60
"""The pause after a failure, of a data disk or of a repair."""
RENEW_S = 7 * 86_400
"""The age at which a copy is written again, which ends damage that no read has noticed."""
SLACK_BYTES = 64 << 20
"""A copy is renewed when it exceeds twice the size of the log and the state by this much."""
SLACK_PARTS = 64
"""The slack is at most this part of a disk, so that it leaves a small one's reserve alone."""


class Device(NamedTuple):
    """The hardware under a directory."""

    drives: frozenset[str]
    is_ssd: bool
    size_bytes: int


class Disk(NamedTuple):
    """A data disk that has been mounted at some time of this run."""

    path: str
    device: Device
    is_listed: bool
    is_usable: bool


class Live(NamedTuple):
    """A copy that receives the node's writes."""

    path: str
    disk: str
    size: int
    created_s: int
    is_complete: bool
    has_old_key: bool


class Stored(NamedTuple):
    """Any other copy."""

    path: str
    verdict: Verdict
    is_marked_current: bool
    is_of_this_run: bool = False


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """The event that describes the present situation."""

    now_s: int
    wanted: int
    used_bytes: int
    """The size of the log and the state."""
    disks: tuple[Disk, ...]
    live: tuple[Live, ...]
    """In the order of their creation."""
    stored: tuple[Stored, ...]
    is_busy: bool
    is_held: bool = False
    """Whether deletions wait for the operator, after a recovery."""


class Checked(msgspec.Struct, frozen=True):
    """The event that a live copy has been read back and replayed."""

    path: str
    is_intact: bool
    is_stale: bool = False
    """Whether its damage is a stale read of the node, which only a restore undoes."""


class SourceChecked(msgspec.Struct, frozen=True):
    """The event that the node's own log or state has proved damaged, or has been repaired."""

    is_intact: bool


class Stop(msgspec.Struct, frozen=True):
    """Stop the node, so that this copy is restored."""

    path: str
    is_newer: bool
    """Otherwise the source is beyond repair, and the copy has outgrown its limit."""


class Outdate(msgspec.Struct, frozen=True):
    """Mark a stored copy as outdated."""

    path: str


class Reject(msgspec.Struct, frozen=True):
    """Mark a stored copy as one that the operator has gone on without."""

    path: str


class Delete(msgspec.Struct, frozen=True):
    """Delete a stored copy."""

    path: str


class Retire(msgspec.Struct, frozen=True):
    """Stop writing a live copy, tell the others, and delete it."""

    path: str


class Fill(msgspec.Struct, frozen=True):
    """Make a new copy on each of these disks, and check it before it counts as complete."""

    disks: tuple[str, ...]


class Check(msgspec.Struct, frozen=True):
    """Read a live copy back, and replay it."""

    path: str


class Repair(msgspec.Struct, frozen=True):
    """Repair the node's log and state from a live copy."""

    path: str


Event = Observed | Checked | SourceChecked
Effect = Stop | Outdate | Reject | Delete | Retire | Fill | Check | Repair


class Machine:
    """The decisions for the mirror of one process, whose own files are on `own_drives`.

    A node that `is_rebuilt` has been emptied by the operator, and is updated by its peers.
    """

    def __init__(self, own_drives: frozenset[str], *, is_rebuilt: bool) -> None:
        self.damaged: set[str] = set()
        """The live copies that have failed a check."""
        self.stale: set[str] = set()
        """Those of them that have taken over a stale read."""
        self.is_source_damaged = False
        self._own_drives = own_drives
        self._is_rebuilt = is_rebuilt
        self._stop: Stop | None = None
        self._round = 0
        self._task_round = 0
        self._intact: dict[str, int] = {}
        """The round in which each live copy's last successful check began."""
        self._surplus: dict[str, int] = {}
        """The round since which each copy waits for its deletion."""
        self._repaired_s: int | None = None

    def step(self, event: Event) -> list[Effect]:
        """Return the effects of an event, to be carried out in order."""
        match event:
            case Observed():
                return self._observe(event)
            case Checked(path, is_intact=True):
                self._intact[path] = self._task_round
            case Checked(path, is_stale=is_stale):
                self._intact.pop(path, None)
                self.damaged.add(path)
                self.stale |= {path} if is_stale else set()
            case SourceChecked(is_intact):
                self.is_source_damaged = not is_intact
            case _:
                assert_never(event)
        return []

    def _observe(self, now: Observed) -> list[Effect]:
        newer = [copy.path for copy in now.stored if copy.verdict is Verdict.NEWER]
        if newer and not self._is_rebuilt:
            self._stop = self._stop or Stop(newer[0], is_newer=True)
        if self._stop:
            return [self._stop]
        self._round += 1
        self._forget_absent(now)
        older = [copy for copy in now.stored if copy.verdict is Verdict.OLDER]
        effects: list[Effect] = [Reject(path) for path in newer]
        effects += (Delete(copy.path) for copy in now.stored if copy.verdict is Verdict.PARTIAL)
        if not now.wanted:
            self.is_source_damaged = False
            effects += (Delete(copy.path) for copy in older if not _is_held(copy, now))
            effects += (Outdate(c.path) for c in older if _is_held(c, now) and c.is_marked_current)
            return [*effects, *(Retire(copy.path) for copy in now.live)]
        return effects + self._maintain(now, older)

    def _maintain(self, now: Observed, older: list[Stored]) -> list[Effect]:
        effects: list[Effect] = []
        listed = {disk.path for disk in now.disks if disk.is_listed}
        holders = {c.disk: c for c in now.live if c.is_complete and c.disk in listed}
        targets = self._targets(now, holders)
        unproven: list[Live] = []
        for copy in older:
            successors = list(holders.values())
            if not _is_held(copy, now) and self._is_replaced(copy.path, successors, unproven):
                effects.append(Delete(copy.path))
            elif copy.is_marked_current:
                effects.append(Outdate(copy.path))
        for live in now.live:
            holder = holders.get(live.disk)
            if not live.is_complete or holder is live:
                continue
            # The copy on a disk that has left the list also waits for the copies still to be made.
            successors = [holder] if holder else [] if targets else list(holders.values())
            if self._is_replaced(live.path, successors, unproven):
                effects.append(Retire(live.path))
        if not now.is_busy and (task := self._task(now, targets, unproven)):
            self._task_round = self._round
            effects.append(task)
        return effects

    def _forget_absent(self, now: Observed) -> None:
        live = {copy.path for copy in now.live}
        present = live | {copy.path for copy in now.stored}
        self.damaged &= live
        self.stale &= live
        self._intact = {path: at for path, at in self._intact.items() if path in live}
        self._surplus = {path: at for path, at in self._surplus.items() if path in present}

    def _is_replaced(self, path: str, successors: list[Live], unproven: list[Live]) -> bool:
        """Return whether a successor has passed a check in time; else add them to `unproven`."""
        since = self._surplus.setdefault(path, self._round)
        if any(self._intact.get(copy.path, 0) >= since for copy in successors):
            return True
        unproven += (copy for copy in successors if copy.path not in self.damaged)
        return False

    def _targets(self, now: Observed, holders: dict[str, Live]) -> list[str]:
        """Return the disks that need a new copy. Further disks are chosen SSDs first."""
        devices = {disk.path: disk.device for disk in now.disks}
        usable = [disk for disk in now.disks if disk.is_listed and disk.is_usable]
        targets = [
            disk.path
            for disk in usable
            if disk.path in holders and self._is_due(holders[disk.path], now)
        ]
        used, missing = self._own_drives, now.wanted
        for path in holders:  # they may have turned out to share a drive
            missing -= used.isdisjoint(devices[path].drives)
            used |= devices[path].drives
        for disk in sorted(usable, key=lambda disk: not disk.device.is_ssd):
            if missing > 0 and disk.path not in holders and used.isdisjoint(disk.device.drives):
                targets.append(disk.path)
                used |= disk.device.drives
                missing -= 1
        return targets

    def _is_due(self, copy: Live, now: Observed) -> bool:
        return (
            copy.size > _size_limit(copy, now)
            or copy.has_old_key
            or copy.path in self.damaged
            or abs(now.now_s - copy.created_s) > RENEW_S
        )

    def _task(self, now: Observed, targets: list[str], unproven: list[Live]) -> Effect | None:
        if self.is_source_damaged:
            sound = [c for c in now.live if c.is_complete and c.path not in self.damaged]
            if self._repaired_s is not None and abs(now.now_s - self._repaired_s) < RETRY_S:
                restorable = [*sound, *(c for c in now.live if c.path in self.stale)]
                if outgrown := [c for c in restorable if c.size > 2 * _size_limit(c, now)]:
                    self._stop = Stop(outgrown[0].path, is_newer=False)
                return self._stop
            self._repaired_s = now.now_s
            if sound:
                return Repair(sound[0].path)
        if targets:
            self._surplus |= {c.path: self._round for c in now.live if c.disk in targets}
            return Fill(tuple(targets))
        return Check(unproven[0].path) if unproven else None


def _is_held(copy: Stored, now: Observed) -> bool:
    return now.is_held and not copy.is_of_this_run


def _size_limit(copy: Live, now: Observed) -> int:
    device = next(disk.device for disk in now.disks if disk.path == copy.disk)
    return 2 * now.used_bytes + min(SLACK_BYTES, device.size_bytes // SLACK_PARTS)
