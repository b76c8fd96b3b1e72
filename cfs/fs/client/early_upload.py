"""Uploads the data of a new file while it arrives, ahead of the operation that stores the file.

Nothing refers to the uploaded segments until then. If the file is never stored, they are collected
as orphans. All data stays in memory, so it can be uploaded again if they were collected too early.

The upload pipeline holds a share of a limit that all files have in common. So it runs only while
data keeps coming, and a slow sender delays no other file.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from cfs.core.api.meta import Attr, Extent
from cfs.core.meta.extents import end_of
from cfs.fs.client.buffers.stream import PAUSE_S
from cfs.fs.client.client import Client
from cfs.fs.data.source import Part, Run

START_BYTES = 8 << 20
"""The data that starts the pipeline before the end has arrived: one of its batches."""


class EarlyUpload:
    """The buffer and the extents of one file. It implements the uploader's `Feed`."""

    def __init__(self, client: Client, data: memoryview, directory: Attr) -> None:
        self.data = data
        self.directory = directory
        """The directory whose volume and storage class the segments have."""
        self.extents: list[Extent] = []
        self.offset = 0
        """The end of the durable data."""
        self._client = client
        self._arrived = 0
        self._fed = 0
        self._progress = trio.Event()

    def arrived(self, count: int) -> None:
        """Note that `count` more bytes are in the buffer."""
        self._arrived += count
        self._progress.set()

    async def run(self) -> None:
        """Return when all data has arrived and is durable. Raises NoSpace, EDQUOT."""
        uploads, size = self._client.uploads, len(self.data)
        name, volume = self.directory.storage_class, self.directory.volume
        while self.offset < size:
            while self._arrived < min(size, self._fed + START_BYTES):
                await self._wait()
            self._fed = self.offset
            if self._arrived < size:
                await uploads.stream(self, storage_class=name, volume=volume)
            else:
                rest = Run(self.offset, self.data[self.offset :])
                self.on_durable((await uploads.write([rest], storage_class=name, volume=volume))[0])

    async def _wait(self) -> None:
        self._progress = trio.Event()
        await self._progress.wait()

    # --- the feed

    @property
    def whole(self) -> bool:
        """Whether the pipeline has been given the end of the file."""
        return self._fed == len(self.data)

    async def next(self) -> Part | None:
        """Return the data that has arrived since the last call, or None at the end or a pause."""
        if self._fed == self._arrived and not self.whole:
            with trio.move_on_after(PAUSE_S):
                await self._wait()
        start, self._fed = self._fed, self._arrived
        return Part(self.data, start, self._fed) if start < self._fed else None

    def on_durable(self, extents: Sequence[Extent]) -> None:
        """Keep the next extents, and deduct their data from the free space."""
        self.extents += extents
        count = end_of(self.extents) - self.offset
        self.offset += count
        self._client.space.stored(count)
        self._client.volume_space.stored(self.directory.volume, count)
