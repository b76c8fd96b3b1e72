"""Combines concurrent small writes into one upload, like a group commit.

Each upload costs a dedupe query, a segment with its fragments, and an index update, which is most
of the work for a tree of small files. A write starts immediately if few uploads are in flight.
Otherwise it waits for one to finish and joins all writes that arrived meanwhile in one *round*. No
write is delayed just to fill a round.

One of the writers runs the round for all. A cancelled writer's buffer may change as soon as it
returns, so its round is aborted first, and the other writers retry in the next round.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import trio

from cfs.core.api.meta import Extent
from cfs.core.errors import CfsError
from cfs.fs.data.source import Run

SMALL_BYTES_MAX = 512 << 10
"""Largest write, in bytes, that is combined with other writes into one upload.

Larger ones justify their own segment.
"""
ROUND_BYTES_MAX = 2 << 20
"""Maximum plaintext in one batch of writes: about one data segment."""
ROUNDS_MAX = 2
"""Maximum concurrent uploads of batched small writes.

One batch is prepared while the disks sync another.
"""

Write = Callable[[Sequence[Run]], Awaitable[list[list[Extent]]]]


@dataclass(slots=True, eq=False)
class _Writer:
    """One caller's data in a batched write and, later, its extents or error."""

    runs: Sequence[Run]
    size: int
    extents: list[list[Extent]] | None = None
    error: CfsError | None = None
    round: _Round | None = None
    leaving: bool = False
    wakeup: trio.Event = field(default_factory=trio.Event)

    @property
    def completed(self) -> bool:
        return self.extents is not None or self.error is not None


@dataclass(slots=True, eq=False)
class _Round:
    """A batch of writes that are uploaded together."""

    writers: list[_Writer]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    over: trio.Event = field(default_factory=trio.Event)


class WriteBatcher:
    """Batches the small writes of one chunk uploader."""

    def __init__(self, write: Write) -> None:
        """Create a batcher that combines small writes into one upload.

        The `write` callback stores a batch durably.

        Its error is raised to every writer in the batch.
        """
        self._write = write
        self._queue: list[_Writer] = []
        self._in_flight = 0

    async def write(self, runs: Sequence[Run], size: int) -> list[list[Extent]]:
        """Store byte ranges totalling `size` bytes; return each range's extents.

        After a return or cancellation the runs are no longer read. Raises as `Uploader.write`.
        """
        writer = _Writer(runs, size)
        self._queue.append(writer)
        try:
            await trio.lowlevel.checkpoint()  # lets writers of the same scheduler tick join
            while not writer.completed:
                if writer.round is None and self._in_flight < ROUNDS_MAX:
                    await self._run_round(self._next_round())
                else:
                    await writer.wakeup.wait()
        finally:
            await self._leave(writer)
        if writer.error is not None:
            failures, writer.error = [writer.error], None
            raise failures.pop()  # avoids a reference cycle; see `cfs.net.tasks`
        assert writer.extents is not None
        return writer.extents

    def _next_round(self) -> _Round:
        size = 0
        count = 0
        for writer in self._queue:
            size += writer.size
            if count and size > ROUND_BYTES_MAX:
                break
            count += 1
        batch = _Round(self._queue[:count])
        del self._queue[:count]
        for writer in batch.writers:
            writer.round = batch
        return batch

    async def _run_round(self, batch: _Round) -> None:
        self._in_flight += 1
        try:
            with batch.scope:
                lists = await self._write([run for w in batch.writers for run in w.runs])
                for writer in batch.writers:
                    writer.extents, lists = lists[: len(writer.runs)], lists[len(writer.runs) :]
        except CfsError as error:
            for writer in batch.writers:
                writer.error = error
        finally:
            self._in_flight -= 1
            batch.over.set()
            retrying = [w for w in batch.writers if not (w.completed or w.leaving)]
            for writer in retrying:
                writer.round = None
            self._queue[:0] = retrying
            for writer in (*batch.writers, *self._queue[:1]):
                writer.wakeup.set()
                writer.wakeup = trio.Event()

    async def _leave(self, writer: _Writer) -> None:
        """Remove a write from its batched upload, ensuring that its buffers are no longer read."""
        if writer.completed:
            writer.round = None  # the round refers to all its writers
            return
        if writer.round is None:
            self._queue.remove(writer)
        else:
            writer.leaving = True
            writer.round.scope.cancel()
            with trio.CancelScope(shield=True):
                await writer.round.over.wait()
        if self._queue:  # this writer may have been woken to run the next round
            self._queue[0].wakeup.set()
            self._queue[0].wakeup = trio.Event()
