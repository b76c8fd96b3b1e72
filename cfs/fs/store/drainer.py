"""Empties one disk onto the node's other disks, and removes it, while the node serves.

The root leader calls `store.drain_disk` until the disk is gone. Each call does one bounded step:

    mark       the disk takes no new fragments, and is listed before the others
    fragments  read or rebuild -> put on another disk -> read back -> delete the original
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
from cfs.core.ids import SegmentId, chunk_key
from cfs.fs.store.committer import Committer
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Delete, Put, is_same
from cfs.fs.store.peers import Peers
from cfs.fs.store.repairer import good_bytes
from cfs.fs.store.service import StorageService
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Threads
from cfs.net.tasks import run_all

STEP_BYTES_MAX = 32 << 20
STEP_FRAGMENTS_MAX = 256
STEP_SEGMENTS_MAX = 64
"""The segments whose dedupe entries move in one step, on the event loop."""
COPIES_AT_ONCE = 8
"""Concurrent copies share their syncs, and each holds a fragment of up to 4 MiB."""

_Row = tuple[bytes, int, FragmentEntry]


class Drainer:
    """The handler of `store.drain_disk`."""

    def __init__(self, storage: StorageService, peers: Peers, threads: Threads) -> None:
        self._storage, self._peers, self._threads = storage, peers, threads
        self._turn = trio.Lock()
        """A step that the leader has given up on may still run when it sends the next."""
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
        page = await self._threads.run(
            disk.after, request.after, request.after_index, STEP_FRAGMENTS_MAX
        )
        rows: list[_Row] = []
        for row in page:
            rows.append(row)
            if (budget := budget - row[2].length) <= 0:
                break
        moved, errors = await self.move(source, rows)
        after, after_index = rows[-1][:2] if rows else (b"", 0)
        return DrainedDisk(
            moved=moved,
            left=disk.counts().total.stored,
            after=after,
            after_index=after_index,
            error=errors[0] if errors else "",
        )

    async def move(self, source: Committer, rows: list[_Row]) -> tuple[int, list[str]]:
        """Move fragments off a marked disk; return the bytes moved and the errors of the rest.

        Raises NoSpace.
        """
        disk = source.disk
        copied: list[_Row] = []
        errors: list[str] = []

        async def copy(row: _Row) -> None:
            try:
                await self._copy(source, *row)
            except NoSpace:
                raise
            except CfsError as error:
                if disk.find(row[0], row[1]) is not None:  # otherwise it was deleted meanwhile
                    errors.append(f"fragment {row[0].hex()}.{row[1]}: {error}")
            else:
                copied.append(row)

        try:
            await run_all(copy, rows, at_once=COPIES_AT_ONCE)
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
        payload = entry.stub or await good_bytes(
            source.disk, segment, index, entry, peers=self._peers, threads=self._threads
        )
        if source.disk.find(segment, index) != (index, entry):
            raise Unavailable("it has changed meanwhile")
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
        await self._storage.destination(source, put, entry.span).submit(put)
        if not await self._has_copy(source, segment, index, entry):
            raise Unavailable("its copy cannot be read back: check the other disks")

    async def _has_copy(
        self, source: Committer, segment: bytes, index: int, entry: FragmentEntry
    ) -> bool:
        """Read a fragment back from the other disks. A stub is no copy of a local fragment."""
        for committer in self._storage.committers():
            disk = committer.disk
            if committer is not source and disk.usable and disk.find(segment, index):
                copy, damage = await self._threads.run(disk.damage_of, segment, index)
                if copy and not damage and copy.stub in (b"", entry.stub) and is_same(copy, entry):
                    return True
        return False

    async def _move_entries(self, source: Committer, others: list[Committer]) -> bool:
        """Move some dedupe entries, and return whether there were any."""
        index, targets = source.disk.index, [committer.disk for committer in others]
        if any(disk.checkpoint_due for disk in (source.disk, *targets)):
            await trio.sleep(0.1)
            return True
        rows = await self._threads.run(index.entries, b"", STEP_SEGMENTS_MAX)
        for segment, refs in rows:
            for ref in refs:
                key = chunk_key(ref.chunk_id, ref.key_version)
                if index.find(key) == ref and not any(disk.index.find(key) for disk in targets):
                    targets[ref.chunk_id[0] % len(targets)].index.publish((ref,))
            index.forget(segment)
        return bool(rows)

    async def _remove(self, source: Committer, heir: Committer) -> bool:
        """Remove a disk, unless a put that was admitted before the drain has arrived after all."""
        lost_ms = source.disk.counts().lost_ms
        if lost_ms > heir.disk.counts().lost_ms:  # the node reports the latest loss of any disk
            try:
                await self._threads.run(heir.disk.note_loss, lost_ms)
            except OSError as error:
                raise Unavailable(f"disk {heir.disk.name} failed: {error}") from error
        if source.queued_bytes or source.disk.index.total.fragments:
            return False
        await self._storage.remove_disk(source.disk.disk_id)
        return True
