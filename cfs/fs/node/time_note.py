"""Lets a metadata node notice that the time has leaped while it was not running.

    time.json   in the node's directory: steady_ms, the steady time of `TrustedClock`

Later versions also have `format` and `check`; see `formats.read_json`. The file is only a hint:
older releases ignore it, and a node without it believes the majority of the clocks.
"""

from __future__ import annotations

import msgspec
import trio

from cfs.core.formats import UNREADABLE, Format, read_json
from cfs.core.levels import Newer
from cfs.fs.disk.whole import StateFile
from cfs.fs.membership.trusted_clock import STEP_MS_MAX, TrustedClock
from cfs.net.log import LOG
from cfs.net.periodic import until_due
from cfs.net.ports import Threads

_FORMAT = Format("a metadata node's last known time", "it is ignored")
FILE_NAME = "time.json"
POLL_S = 1.0


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    steady_ms: int


class TimeNote:
    """Stores the steady time of a clock, and restores it after a restart."""

    def __init__(self, file: StateFile, clock: TrustedClock, threads: Threads) -> None:
        self._file = file
        self._clock = clock
        self._threads = threads

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Restore the stored time before reporting the start, then keep the file current."""
        stored_ms = self._read()
        if stored_ms:
            self._clock.resume(stored_ms)
        task_status.started()
        while True:
            await until_due(POLL_S)
            steady_ms = self._clock.steady_ms()
            if self._clock.is_confirmed and abs(steady_ms - stored_ms) > STEP_MS_MAX // 2:
                stored_ms = steady_ms
                await self._write(steady_ms)

    def _read(self) -> int:
        try:
            data = self._file.read()
            return 0 if data is None else read_json(data, _Note, _FORMAT).steady_ms
        except (OSError, Newer, *UNREADABLE) as error:
            LOG.warning("time_not_restored", error=str(error))
            return 0

    async def _write(self, steady_ms: int) -> None:
        try:
            data = msgspec.json.encode(_Note(steady_ms=steady_ms))
            await self._threads.run(self._file.write, data)
        except OSError as error:
            LOG.warning("time_not_saved", error=str(error))
