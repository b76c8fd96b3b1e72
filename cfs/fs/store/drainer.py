"""Empties one disk onto the node's other disks, and removes it, while the node serves.

The root leader calls `store.drain_disk` until the disk is gone. Each call does one bounded step:

    mark       the disk takes no new fragments
    fragments  read or rebuild, in log order -> put on another disk -> read back -> delete
    entries    hand the dedupe entries to the other disks
    remove     take the empty disk out of service, record that in the disk list, and close it

A fragment is always on at least one disk, so a crash needs no recovery, and no search misses it
(`locator`). An original that has changed since it was read is kept, and copied again. The `sorter`
and the `balancer` use the same moves.

A fenced disk, such as a read-only one, can delete nothing. It is removed after one whole pass has
read a copy of each fragment back, provided that no other disk has failed during that pass. A
fragment that can be neither read nor rebuilt needs no copy if the cluster has deleted its segment.
After a restart, the node learns that again when the collector deletes the fragment as an orphan.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core.api.disks import DrainDisk, DrainedDisk
from cfs.core.api.methods import STORE_DRAIN_DISK
from cfs.core.errors import CfsError, Corrupt, NoSpace, NotFound, Refused, Unavailable
from cfs.core.ids import SegmentId
from cfs.core.place import stacking
from cfs.fs.store import duplicates
from cfs.fs.store.committer import Committer
from cfs.fs.store.dedupe.service import distribute
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Put, is_same
from cfs.fs.store.locator import delete_originals
from cfs.fs.store.peers import Peers
from cfs.fs.store.repairer import good_bytes
from cfs.fs.store.service import StorageService
from cfs.net.handlers import Context, Handler, handles
from cfs.net.tasks import run_until_error

STEP_BYTES_MAX = 32 << 20
STEP_FRAGMENTS_MAX = 256
STEP_SEGMENTS_MAX = 64
"""The segments whose dedupe entries move in one step."""
COPIES_AT_ONCE = 8
"""Concurrent copies share their syncs, and each holds a fragment of up to 4 MiB."""
ATTEMPTS = 3
"""How often one step copies a fragment that keeps changing."""

_Errors = dict[tuple[bytes, int], CfsError]


class Move(NamedTuple):
    """A fragment that leaves its disk."""

    segment: bytes
    number: int
    entry: FragmentEntry
    target: Committer | None = None
    """The disk that receives it; by default, one that would receive a new fragment."""


@dataclass(slots=True)
class _Pass:
    """The progress of copying a fenced disk."""

    source: Committer
    holders: set[Committer] = field(default_factory=set)
    """The disks that may have its copies."""
    after: bytes = b""
    copied: int = 0
    error: str = ""


class Drainer:
    """The handler of `store.drain_disk`."""

    def __init__(self, storage: StorageService, peers: Peers) -> None:
        self._storage, self._peers = storage, peers
        self._turn = trio.Lock()
        """A step that the leader has given up on may still run when it sends the next."""
        self.moving = trio.Lock()
        """Held from reading a copy back until its original is deleted; see `duplicates`."""
        self._pass: _Pass | None = None
        self.handlers: Mapping[str, Handler] = handles(STORE_DRAIN_DISK, self._handle)

    async def _handle(self, _context: Context, request: DrainDisk, _payload: object) -> DrainedDisk:
        async with self._turn:
            if request.stop:
                self._storage.mark_draining(None)
                self._pass = None
                return DrainedDisk()
            disks = {committer.disk.disk_id: committer for committer in self._storage.committers()}
            if (source := disks.pop(request.disk_id, None)) is None:
                await self._storage.remove_disk(request.disk_id)  # repeats an interrupted removal
                return DrainedDisk(removed=True)
            others = [committer for committer in disks.values() if committer.disk.is_sound]
            if source.disk.fenced and (source.disk.has_lost_index or source.disk.damaged):
                raise Refused(f"disk {source.disk.name} has failed: use cfs node replace-disk")
            if not others:
                raise Unavailable(f"no other disk can take the data of {source.disk.name}")
            self._storage.mark_draining(source)
            if source.disk.fenced:
                return await self._copy_fenced(source, others, request)
            if source.disk.counts().total.fragments:
                return await self._move_fragments(source, request.after, request.bytes_max)
            if await self._move_entries(source, others):
                return DrainedDisk()
            return DrainedDisk(removed=await self._remove(source, others[0]))

    async def _copy_fenced(
        self, source: Committer, others: list[Committer], request: DrainDisk
    ) -> DrainedDisk:
        """Copy the next fragments of a disk that deletes nothing, and remove it after the last."""
        progress = self._pass
        if progress is None or progress.source is not source or progress.holders - set(others):
            progress = self._pass = _Pass(source)
        progress.holders.update(others)
        step = await self._move_fragments(source, progress.after, request.bytes_max)
        progress.after, progress.error = step.after, progress.error or step.error
        progress.copied += step.moved
        removed = False
        if not step.after:
            self._pass = None
            is_kept = all(c.disk.is_sound and not c.is_hung for c in progress.holders)
            if is_kept and not progress.error:
                removed = await self._remove(source, others[0], is_copied=True)
        left = max(0, step.left - progress.copied)
        return replace(step, left=left, error=progress.error, removed=removed)

    async def _move_fragments(
        self, source: Committer, cursor: bytes, bytes_max: int
    ) -> DrainedDisk:
        disk, budget = source.disk, min(bytes_max, STEP_BYTES_MAX)
        moves: list[Move] = []
        after = b""
        for step in await source.call(disk.walk, cursor, STEP_FRAGMENTS_MAX):
            moves.append(Move(*step[1:]))
            after, budget = step[0], budget - step[3].length
            if budget <= 0:
                break
        moved, errors = await self.move(source, moves)
        require_room(source, errors)
        return DrainedDisk(
            moved=moved,
            left=disk.counts().total.stored,
            after=after,
            error=str(errors[0]) if errors else "",
        )

    async def move(self, source: Committer, moves: Sequence[Move]) -> tuple[int, list[CfsError]]:
        """Move fragments off a disk; return the bytes moved, and the errors of the rest."""
        moved, errors, is_fenced = 0, _Errors(), source.disk.fenced
        async with self.moving:
            for _ in range(ATTEMPTS):
                copied = await self._copy_all(source, moves, errors)
                changed: list[Move] = []
                if copied and not is_fenced:
                    await delete_originals(source, [move[:3] for move in copied])
                    changed = await source.call(_remaining, source.disk, copied)
                moved += _size(copied) - _size(changed)
                moves = changed + [m for m in moves if await self._is_unblocked(m, errors)]
        return max(0, moved), list(errors.values())

    async def make_room(self, segment: bytes) -> bool:
        """Drop a segment's duplicates, and return whether there were any. Raises CfsError."""
        async with self.moving:
            return await duplicates.make_room(self._storage, segment)

    async def _is_unblocked(self, move: Move, errors: _Errors) -> bool:
        """Try to free a device for a fragment that has found none."""
        error = errors.get(move[:2])
        is_blocked = error is not None and stacking.FITTING in error.detail
        return is_blocked and await duplicates.make_room(self._storage, move.segment)

    async def _copy_all(
        self, source: Committer, moves: Sequence[Move], errors: _Errors
    ) -> list[Move]:
        """Return the fragments that now have a verified copy, and record the errors of the rest."""
        copied: list[Move] = []

        async def copy(move: Move) -> None:
            errors.pop(move[:2], None)
            try:
                await self._copy(source, move)
            except CfsError as error:
                if isinstance(error, Corrupt | NotFound) and move.segment in source.undeleted:
                    return
                if await source.read(source.disk.find, *move[:2]):  # or else it was deleted
                    name = f"fragment {move.segment.hex()}.{move.number}"
                    kind = NoSpace if isinstance(error, NoSpace) else Unavailable
                    errors[move[:2]] = kind(f"{name}: {error}", **error.detail)
            else:
                copied.append(move)

        await run_until_error(copy, moves, at_once=COPIES_AT_ONCE)
        return copied

    async def _copy(self, source: Committer, move: Move) -> None:
        """Make sure that another disk has a verified copy of a fragment. Raises CfsError."""
        segment, index, entry, target = move
        if await self._has_copy(source, segment, index, entry):
            return
        async with source.elevator.turn(entry):
            payload = entry.stub or await good_bytes(source, segment, index, entry, self._peers)
        put = Put(
            segment=SegmentId(segment),
            index=index,
            data=entry.data,
            parity=entry.parity,
            segment_length=entry.segment_length,
            raw_bytes=entry.raw_bytes,
            sealed_bytes=entry.sealed_bytes,
            repair=True,
            payload=payload,
            replace=not source.disk.fenced,  # a repair would have left a wrong original there
            stub=bool(entry.stub),
        )
        with self._storage.claims.of(segment):
            stored = await self._storage.held(segment)
            if await source.read(source.disk.find, segment, index) != (index, entry):
                raise Unavailable("it has changed meanwhile")
            await self._storage.relocate(source, put, stored, target)
        if not await self._has_copy(source, segment, index, entry):
            raise Unavailable("its copy cannot be read back: check the other disks")

    async def _has_copy(
        self, source: Committer, segment: bytes, index: int, entry: FragmentEntry
    ) -> bool:
        """Read a fragment back from the other disks. A stub is no copy of a local fragment."""
        for committer in self._storage.committers():
            disk = committer.disk
            if committer is not source and disk.usable and disk.may_hold(segment):
                copy, damage = await committer.read(disk.damage_of, segment, index)
                if copy and not damage and copy.stub in (b"", entry.stub) and is_same(copy, entry):
                    return True
        return False

    async def _move_entries(self, source: Committer, others: list[Committer]) -> bool:
        """Move some dedupe entries, and return whether there were any."""
        dedupe = source.disk.dedupe
        if any(c.disk.checkpoint_due or c.disk.dedupe.is_crowded for c in (source, *others)):
            await trio.sleep(0.1)
            return True
        rows = await source.call(dedupe.entries, b"", STEP_SEGMENTS_MAX)
        distribute((ref for _, refs in rows for ref in refs), others)
        dedupe.forget_all([segment for segment, _ in rows])
        return bool(rows)

    async def _remove(self, source: Committer, heir: Committer, *, is_copied: bool = False) -> bool:
        """Remove a disk, unless a put that was admitted before the drain has arrived after all."""
        lost_ms = source.disk.counts().lost_ms
        if lost_ms > heir.disk.counts().lost_ms:  # the node reports the latest loss of any disk
            try:
                await heir.call(heir.disk.note_loss, lost_ms)
            except OSError as error:
                raise Unavailable(f"disk {heir.disk.name} failed: {error}") from error
        if source.queued_bytes or (source.disk.index.total.fragments and not is_copied):
            return False
        await self._storage.remove_disk(source.disk.disk_id)
        return True


def require_room(source: Committer, errors: Sequence[CfsError]) -> None:
    """Raise NoSpace if a fragment has stayed on its disk for lack of space."""
    if any(isinstance(error, NoSpace) for error in errors):
        raise NoSpace(f"the other disks have no room for the data of {source.disk.name}")


def _remaining(disk: Disk, moves: Sequence[Move]) -> list[Move]:
    """Return the fragments that a disk still has, with their present entries."""
    entries = ((move, disk.index.get(move.segment, move.number)) for move in moves)
    return [move._replace(entry=entry) for move, entry in entries if entry is not None]


def _size(moves: Sequence[Move]) -> int:
    return sum(move.entry.length for move in moves)
