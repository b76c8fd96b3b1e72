"""Streaming flush: uploads a large file while it is still being written.

A stream consumes contiguous dirty data as it arrives and commits the durable part in order. Each
commit is sent after the previous one is acknowledged, so a crash always leaves a prefix of the
written data. Uploading never waits for a commit.

The stream holds the file's `flush_lock` throughout. `flushing` is the consumed but uncommitted
data; on failure it becomes dirty again, beneath any newer writes. The stream ends when the writer
pauses or seeks, when another task waits for the lock, at offset `until`, or after
`STREAM_BYTES_MAX`. Without `until`, the data after the last stable chunk boundary stays dirty, so
that the next stream still cuts at content-defined boundaries.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Sequence

import trio

from cfs.core.api.meta import Extent
from cfs.core.errors import CfsError
from cfs.core.meta.extents import end_of
from cfs.fs.client.buffers.dirty import Dirty
from cfs.fs.client.buffers.file import File
from cfs.fs.client.ports import Uploads
from cfs.fs.data.source import Part
from cfs.net.tasks import open_tasks

STREAM_BYTES_MIN = 4 << 20
"""Minimum dirty bytes for uploading a file while it is being written.

Less (one or two segments) is uploaded in one step.
"""
STREAM_BYTES_MAX = 1 << 30
"""Maximum bytes in one streaming upload.

Chunk references are held until the end, about 5 MiB of them.
"""
PAUSE_S = 0.01
"""A streaming upload ends when the writer is idle for this long, so its data is not held up."""
COMMIT_BYTES = 16 << 20
COMMIT_S = 0.1
"""How long a streaming flush collects uploaded extents before committing them to the metadata.

It commits earlier once they reach `COMMIT_BYTES`.

With one log entry per segment, the metadata nodes used a seventh of a stream's CPU time.
"""

Commit = Callable[[list[Extent], Dirty], Awaitable[None]]
"""Callback that commits uploaded extents to a file's metadata and frees their dirty data."""


class Stream:
    """One flush that uploads a file's dirty data while the file is still being written.

    It implements the uploader's `Feed`.
    """

    def __init__(
        self, file: File, commit: Commit, charge: Callable[[int], None], until: int | None
    ) -> None:
        """Set up a flush that uploads a file while it is still being written.

        `charge` receives memory use changes as data is consumed.
        """
        assert file.flushing is None
        self.offset = file.dirty.start
        self.whole = until is not None
        self.taken = Dirty()
        """The file data that a streaming flush has passed to the uploader but not committed.

        This is the file's `flushing`.
        """
        self._file = file
        self._commit = commit
        self._charge = charge
        self._until = until
        self._end = self.offset
        self._wrote = trio.Event()
        self._uploaded: list[Extent] = []
        self._progress = trio.Event()
        self._ended = False
        self._errors: list[CfsError] = []
        """The error that ended a streaming upload.

        Popped when raised, to avoid a reference cycle.
        """

    async def run(self, uploads: Uploads, avoid: Sequence[bytes]) -> None:
        """Upload and commit a file's data as it is written, except an incomplete last chunk.

        Raises the first error.
        """
        async with open_tasks() as nursery:
            nursery.start_soon(self._commit_all, nursery.cancel_scope)
            try:
                # A finished upload may linger in a reference cycle and must not retain the data.
                await uploads.stream(
                    weakref.proxy(self),
                    avoid=avoid,
                    storage_class=self._file.storage_class,
                    volume=self._file.volume,
                )
            except CfsError as error:
                self._errors = self._errors or [error]
            self._ended = True
            self._progress.set()
        if self._errors:
            raise self._errors.pop()

    def wrote(self) -> None:
        """Notify the running flush that the file has more dirty data."""
        self._wrote.set()

    # --- the feed

    async def next(self) -> Part | None:
        """Return the next contiguous dirty byte range, or None to end the stream."""
        if self._errors:
            return None
        if not self._more():
            if self._until is not None or self._full():
                return None
            await self._wait_for_writer()
            if not self._more():
                return None
        dirty = self._file.dirty
        before = dirty.cost + self.taken.cost
        offset, slab_slice = dirty.take_first()
        self.taken.keep(offset, slab_slice)
        self._charge(dirty.cost + self.taken.cost - before)
        self._end = offset + len(slab_slice)
        return Part(slab_slice.slab, slab_slice.start, slab_slice.stop)

    def on_durable(self, extents: Sequence[Extent]) -> None:
        """Queue durable extents for the next commit."""
        self._uploaded += extents
        self._progress.set()

    async def _wait_for_writer(self) -> None:
        """Wait for a write or a pause. An intake reports its writes only when it ends."""
        self._wrote = trio.Event()
        while True:
            with trio.move_on_after(PAUSE_S):
                await self._wrote.wait()
            if self._wrote.is_set() or self._file.intake is None:
                return

    def _more(self) -> bool:
        dirty = self._file.dirty
        if not dirty or dirty.start != self._end or self._full():
            return False
        return self._until is None or self._end < self._until

    def _full(self) -> bool:
        if self._end - self.offset >= STREAM_BYTES_MAX:
            return True
        return self._until is None and self._file.flush_lock.wanted

    # --- commits

    def _is_worth_a_commit(self) -> bool:
        """Return whether a streaming flush has uploaded enough extents to justify a commit.

        They must reach `COMMIT_BYTES` or a third of the file's dirty data.

        Committing them may unblock the writer.
        """
        uploaded = end_of(self._uploaded) - self._uploaded[0].offset
        return uploaded >= min(COMMIT_BYTES, self._file.held // 3)

    async def _wait_for_progress(self) -> None:
        self._progress = trio.Event()
        await self._progress.wait()

    async def _commit_all(self, scope: trio.CancelScope) -> None:
        while self._uploaded or not self._ended:
            if not self._uploaded:
                await self._wait_for_progress()
                continue
            with trio.move_on_after(COMMIT_S):
                while not self._ended and not self._is_worth_a_commit():
                    await self._wait_for_progress()
            extents, self._uploaded = self._uploaded, []
            try:
                await self._commit(extents, self.taken)
            except CfsError as error:
                self._errors = [error]
                scope.cancel()
                return
