"""Empties one disk onto the node's other disks, and removes it, while the node serves.

The root leader calls `store.drain_disk` until the disk is gone. Each call does one bounded step:

    mark       the disk takes no new fragments, and is listed before the others
    fragments  read or rebuild, in log order -> put on another disk -> read back -> delete
    entries    hand the dedupe entries to the other disks
    remove     take the empty disk out of service, record that in the ledger, and close it

A fragment is always on at least one disk, so a crash needs no recovery. A listing reads the
draining disk first, and so cannot miss a fragment that moves meanwhile. An original that has
changed since it was read is kept, and copied again in the next pass.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from cfs.core.api.disks import DrainDisk, DrainedDisk
from cfs.core.api.methods import STORE_DRAIN_DISK
from cfs.core.errors import CfsError, NoSpace, Refused, Unavailable
from cfs.core.ids import SegmentId
from cfs.fs.store.committer import Committer
from cfs.fs.store.dedupe.service import distribute
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Delete, Put, is_same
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

_Row = tuple[bytes, int, FragmentEntry]


class Drainer:
    """The handler of `store.drain_disk`."""

    def __init__(self, storage: StorageService, peers: Peers) -> None:
        self._storage, self._peers = storage, peers
        self._turn = trio.Lock()
        """A step that the leader has given up on may still run when it sends the next."""
        self.moving = trio.Lock()
        """Held from reading a copy back until its original is deleted; see `duplicates`."""
        self.handlers: Mapping[str, Handler] = handles(STORE_DRAIN_DISK, self._handle)

    async def _handle(self, _context: Context, request: DrainDisk, _payload: object) -> DrainedDisk:
        async with self._turn:
            if request.stop:
                self._storage.mark_draining(None)
                return DrainedDisk()
            disks = {committer.disk.disk_id: committer for committer in self._storage.committers()}
            if (source := disks.pop(request.disk_id, None)) is None:
                await self._storage.remove_disk(request.disk_id)  # repeats an interrupted removal
                return DrainedDisk(removed=True)
            others = [committer for committer in disks.values() if committer.disk.usable]
            if source.disk.fenced:
                raise Refused(f"disk {source.disk.name} has failed: use cfs node replace-disk")
            if not others:
                raise Unavailable(f"no other disk can take the data of {source.disk.name}")
            self._storage.mark_draining(source)
            if source.disk.counts().total.fragments:
                return await self._move_fragments(source, request)
            if await self._move_entries(source, others):
                return DrainedDisk()
            return DrainedDisk(removed=await self._remove(source, others[0]))

    async def _move_fragments(self, source: Committer, request: DrainDisk) -> DrainedDisk:
        disk, budget = source.disk, min(request.bytes_max, STEP_BYTES_MAX)
        rows: list[_Row] = []
        after = b""
        for step in await source.call(disk.walk, request.after, STEP_FRAGMENTS_MAX):
            rows.append(step[1:])
            after, budget = step[0], budget - step[3].length
            if budget <= 0:
                break
        moved, errors = await self.move(source, rows)
        return DrainedDisk(
            moved=moved,
            left=disk.counts().total.stored,
            after=after,
            error=errors[0] if errors else "",
        )

    async def move(self, source: Committer, rows: list[_Row]) -> tuple[int, list[str]]:
        """Move fragments off a marked disk; return the bytes moved and the errors of the rest.

        Raises NoSpace.
        """
        async with self.moving:
            return await self._move(source, rows)

    async def _move(self, source: Committer, rows: list[_Row]) -> tuple[int, list[str]]:
        disk = source.disk
        copied: list[_Row] = []
        errors: list[str] = []

        async def copy(row: _Row) -> None:
            try:
                await self._copy(source, *row)
            except NoSpace:
                raise
            except CfsError as error:
                if await source.read(disk.find, *row[:2]):  # otherwise it was deleted meanwhile
                    errors.append(f"fragment {row[0].hex()}.{row[1]}: {error}")
            else:
                copied.append(row)

        try:
            await run_until_error(copy, rows, at_once=COPIES_AT_ONCE)
        except NoSpace as error:
            raise NoSpace(f"the other disks have no room for the data of {disk.name}") from error
        await source.submit(Delete(segments=(), moved=tuple(copied)))
        return sum(entry.length for _, _, entry in copied), errors

    async def _copy(
        self, source: Committer, segment: bytes, index: int, entry: FragmentEntry
    ) -> None:
        """Make sure that another disk has a verified copy of a fragment. Raises CfsError."""
        if await self._has_copy(source, segment, index, entry):
            return
        async with source.elevator.turn(entry):
            payload = entry.stub or await good_bytes(
                source.disk, segment, index, entry, peers=self._peers, threads=source.threads
            )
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
            replace=True,
            stub=bool(entry.stub),
        )
        with self._storage.claims.of(segment):
            stored = await self._storage.held(segment)
            if await source.read(source.disk.find, segment, index) != (index, entry):
                raise Unavailable("it has changed meanwhile")
            await self._storage.relocate(source, put, entry.span, stored)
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

    async def _remove(self, source: Committer, heir: Committer) -> bool:
        """Remove a disk, unless a put that was admitted before the drain has arrived after all."""
        lost_ms = source.disk.counts().lost_ms
        if lost_ms > heir.disk.counts().lost_ms:  # the node reports the latest loss of any disk
            try:
                await heir.call(heir.disk.note_loss, lost_ms)
            except OSError as error:
                raise Unavailable(f"disk {heir.disk.name} failed: {error}") from error
        if source.queued_bytes or source.disk.index.total.fragments:
            return False
        await self._storage.remove_disk(source.disk.disk_id)
        return True
