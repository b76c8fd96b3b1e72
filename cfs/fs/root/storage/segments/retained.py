"""Keeps the chunks that the newest metadata backup needs after a background rewrite.

Compaction and re-encoding move chunks, and `relinker` finds those again by their ids. Rechunking
and re-encryption give unchanged data new ids, which a restored backup cannot follow. Their old
segments are therefore not collected until a later metadata backup is complete.

Each metadata backup begins a generation. What is replaced in a generation is kept until a backup
of a later one ends. Rechunking names its segments. Re-encryption replaces all of them, so it
suspends garbage collection instead. A cluster that has had no metadata backup keeps nothing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import msgspec
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.errors import CfsError, Unavailable
from cfs.core.formats import Format
from cfs.core.kv import Writer
from cfs.core.root import records
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments import kinds

SEGMENTS_MAX = 4096
"""The most segments that are kept by name: up to 16 GiB of data, and a table of 80 KiB."""
REMEDY = "run cfs admin backup again, or cfs admin forget-backup if you no longer take them"
_FORMAT = Format(
    "the segments kept for a metadata backup",
    "no space is freed",
    levels=(levels.CHECKED_BACKUPS,),
)


class Kept(msgspec.Struct, frozen=True, kw_only=True):
    """The segments that garbage collection must leave, with the generations that replaced them."""

    generation: int = 0
    wanted: bool = False
    """Whether a metadata backup has begun, and has not been forgotten since."""
    segments: dict[bytes, int] = {}
    everything: int = 0


KEPT = StoredTable("kept-segments", Kept, _FORMAT)
Replacing = Callable[[Collection[bytes] | None], AbstractAsyncContextManager[None]]
"""The type of `Retained.replacing`."""


class NoRoom(Unavailable):
    """A rewrite must wait, because the data that it replaces cannot be kept."""


class Retained:
    """Records metadata backups, and the segments that they need, on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault, is_full: Callable[[], bool]) -> None:
        self._stored = Stored(KEPT, replica, vault)
        self._is_full = is_full
        self._replacing = trio.Lock()
        self.table: Table = {
            admin.MetadataBackupBegin: self._begin,
            admin.MetadataBackupEnd: self._end,
            admin.MetadataBackupForget: self._forget,
        }

    def segments(self) -> Collection[bytes]:
        """Return the segments that must not be collected. Raises Corrupt, Newer."""
        return self._stored.get().segments.keys()

    def keeps_everything(self) -> bool:
        """Return whether garbage collection is suspended, as it also is in case of doubt."""
        try:
            return bool(self._stored.get().everything)
        except CfsError:
            return True

    @asynccontextmanager
    async def replacing(self, segments: Collection[bytes] | None) -> AsyncIterator[None]:
        """Keep these segments, or all, and let no backup begin during the block. Raises NoRoom."""

        def add(kept: Kept) -> Kept:
            if not kept.wanted:
                return kept
            if self._is_full():
                raise NoRoom(f"the disks cannot keep what the metadata backup needs: {REMEDY}")
            if segments is None:
                return replace(kept, everything=kept.generation)
            if len(kept.segments) >= SEGMENTS_MAX:
                raise NoRoom(f"{SEGMENTS_MAX} segments are kept for the metadata backup: {REMEDY}")
            return replace(kept, segments=kept.segments | dict.fromkeys(segments, kept.generation))

        async with self._replacing:
            if add(kept := self._stored.get()) != kept:
                await self._stored.update(add)
            yield

    def problems(self, *, reencoding: bool = False) -> tuple[Problem, ...]:
        """Report that space is not being freed, or that a re-encoding waits for that."""
        if self.keeps_everything():
            fact = "no space is freed, because the last metadata backup predates a re-encryption"
        elif len(self.segments()) >= SEGMENTS_MAX:
            fact = "overwritten data is not freed, because the last metadata backup needs it"
        elif reencoding and self.segments():
            fact = "re-encoding cannot end while old segments are kept for the last metadata backup"
        else:
            return ()
        return (Problem(kinds.BACKUP_KEEPS_SPACE, f"{fact}: {REMEDY}"),)

    async def _begin(self, _request: admin.MetadataBackupBegin, _by: str) -> admin.Generation:
        async with self._replacing:
            await self._stored.update(
                lambda kept: replace(kept, generation=kept.generation + 1, wanted=True)
            )
            return admin.Generation(generation=self._stored.get().generation)

    async def _end(self, request: admin.MetadataBackupEnd, _by: str) -> admin.Done:
        await self._stored.update(lambda kept: _completed(kept, request.generation))
        return admin.Done()

    async def _forget(self, _request: admin.MetadataBackupForget, _by: str) -> admin.Done:
        await self._stored.update(lambda kept: Kept(generation=kept.generation))
        return admin.Done()


def end_backup(state: Writer, vault: Vault) -> None:
    """Record in a root group that is being restored that its own backup was completed."""
    kept = KEPT.read(vault, state)
    if (after := _completed(kept, kept.generation)) != kept:
        records.put_secret(state, KEPT.name, vault.wrap_named(KEPT.name, KEPT.encode(after)))


def _completed(kept: Kept, generation: int) -> Kept:
    """Return what must still be kept once the backup of a generation is complete."""
    if generation > kept.generation:  # it began before a restore
        return kept
    segments = {name: since for name, since in kept.segments.items() if since >= generation}
    everything = kept.everything if kept.everything >= generation else 0
    return replace(kept, segments=segments, everything=everything)
