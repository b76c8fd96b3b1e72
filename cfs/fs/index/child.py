"""One child process of the file index, which runs one task at a time and starts on demand."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from cfs.core.errors import Refused, from_wire
from cfs.fs.index import tasks

_T = TypeVar("_T")

IDLE_S = 120.0
"""How long an unused query process keeps its memory."""
WAITING_MAX = 32


class Child:
    """A handle to a `cfs.fs.index.worker` process."""

    def __init__(self, directory: Path, name: str) -> None:
        self._arguments = str(directory), name
        self._process: trio.Process | None = None
        self._lock = trio.Lock()
        self._used_at = 0.0

    @property
    def has_exited(self) -> bool:
        """Whether the process ended without being stopped."""
        return self._process is not None and self._process.poll() is not None

    async def call(self, task: tasks.Task, result: type[_T], *, timeout_s: float) -> _T:
        """Run a task and return its result. A timeout or cancellation kills the process.

        Raises the task's error, or Refused if the process dies or is too slow.
        """
        if self._lock.statistics().tasks_waiting >= WAITING_MAX:
            raise Refused(f"{WAITING_MAX} queries are waiting for the index; try again later")
        with trio.move_on_after(timeout_s):
            async with self._lock:
                if self.has_exited and isinstance(task, tasks.Read):  # queries need no state
                    await self.stop()
                reply = None
                try:
                    reply = await self._exchange(task)
                except (OSError, EOFError, trio.BrokenResourceError, trio.ClosedResourceError):
                    raise Refused(
                        "an index process ended unexpectedly, possibly for lack of memory; "
                        "see the root leader's log, and try again"
                    ) from None
                finally:
                    self._used_at = trio.current_time()
                    if reply is None:
                        await self.stop()
            if reply.error is not None:
                raise from_wire(reply.error)
            return msgspec.msgpack.decode(reply.value, type=result)
        raise Refused(
            f"the index did not answer within {timeout_s:g} s; narrow the query or raise --timeout"
        )

    async def stop_if_idle(self) -> None:
        """Stop the process if it has had no task for a while."""
        if not self._lock.locked() and trio.current_time() > self._used_at + IDLE_S:
            await self.stop()

    async def stop(self) -> None:
        """Kill the process and wait for it, even if cancelled."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            with trio.CancelScope(shield=True):
                assert process.stdio is not None
                await process.stdio.aclose()
                await process.wait()

    async def _exchange(self, task: tasks.Task) -> tasks.Reply:
        if self._process is None:
            self._process = await trio.lowlevel.open_process(
                [sys.executable, "-P", "-m", "cfs.fs.index.worker", *self._arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        pipe = self._process.stdio
        assert pipe is not None
        await pipe.send_all(tasks.frame(task))
        length = int.from_bytes(await _receive(pipe, tasks.LENGTH_BYTES), "big")
        return msgspec.msgpack.decode(await _receive(pipe, length), type=tasks.Reply)


async def _receive(pipe: trio.abc.ReceiveStream, length: int) -> bytearray:
    data = bytearray()
    while len(data) < length:
        if not (piece := await pipe.receive_some(length - len(data))):
            raise EOFError
        data += piece
    return data
