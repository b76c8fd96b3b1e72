"""Runs the file index on the root leader: starts it on demand, repairs it, and routes queries.

The index lasts until another node leads. Administrators' SQL has a process of its own, so that a
runaway statement delays neither updates nor the built-in reports.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import trio
from msgspec.structs import replace

from cfs.core.api.reports import (
    BUILDING,
    Changes,
    Consumers,
    GetChanges,
    IndexMode,
    IndexState,
    Rows,
)
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import CfsError, Corrupt, Refused
from cfs.fs.index import results, tasks
from cfs.fs.index.child import Child
from cfs.fs.index.feeder import PERIOD_S, Feeder, Fetch
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

_R = TypeVar("_R", Consumers, Rows)

UNUSED_S = 8 * 86_400
"""How long the index runs after the last query in mode `auto`: enough for a weekly report."""
WAIT_S = 10.0
"""How long a query waits for an update before it settles for an older version, if there is one."""
REBUILD_PAUSE_S = 300.0
"""The pause after a failed build, unless a query arrives."""


class _IndexWorker(Worker):
    """The worker that updates the index. Its state and progress are those of the feeder."""

    def __init__(self, feeder: Callable[[], Feeder | None]) -> None:
        super().__init__("index", has_problem=True)
        self._feeder = feeder

    def status(self, node: str) -> WorkerStatus:
        if (feeder := self._feeder()) is None:
            return super().status(node)
        return replace(
            super().status(node),
            state="ready" if feeder.manifest else "building",
            progress=f"{feeder.scanned_records + feeder.changed_records:,} records read",
        )


class Index:
    """The file index of one metadata node."""

    def __init__(
        self,
        *,
        directory: Path,
        fetch: Fetch,
        shard_count: Callable[[], int],
        mode: Callable[[], IndexMode],
    ) -> None:
        self.worker = _IndexWorker(lambda: self._feeder)
        self._directory = directory
        self._fetch = fetch
        self._shard_count = shard_count
        self._mode = mode
        self._feeder: Feeder | None = None
        self._reports, self._sql = Child(directory, "reports"), Child(directory, "sql")
        self._wake = trio.Event()
        self._next_update = trio.Event()
        """Set at the end of the first update that has not started yet."""
        self._failure = ""
        """Why the last update failed; cleared as soon as another one makes progress."""
        self._queried_at = -math.inf
        self._running = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the index until cancelled, and then delete it."""
        self._running = True
        task_status.started()
        self._wake.set()
        try:
            await run_periodically(
                self._step, 0, failure_event="index_update_failed", worker=self.worker
            )
        finally:
            self._running = False
            await self.discard()

    async def discard(self) -> None:
        """Stop the child processes and delete all files, even if cancelled."""
        feeder, self._feeder = self._feeder, None
        with trio.CancelScope(shield=True):
            for child in (self._reports, self._sql, *([feeder.writer] if feeder else [])):
                await child.stop()
            await trio.to_thread.run_sync(shutil.rmtree, self._directory, True)

    def state(self, node: str) -> IndexState:
        """Describe the index without starting it."""
        feeder = self._feeder
        manifest = feeder.manifest if feeder else None
        return IndexState(
            mode=self._mode(),
            node=node,
            error=self.worker.last_error,
            state="ready" if manifest else "building" if feeder else "stopped",
            age_s=_age_s(feeder) if feeder and manifest else None,
            disk_bytes=manifest.disk_bytes if manifest else 0,
            scanned_records=feeder.scanned_records if feeder else 0,
            changed_records=feeder.changed_records if feeder else 0,
        )

    async def refresh(self) -> None:
        """Start an update, and wait a limited time for it to finish."""
        if self._running:
            self._wake.set()
            with trio.move_on_after(WAIT_S):
                await self._next_update.wait()

    async def use(self) -> None:
        """Start the index if necessary, and try to index every change committed so far."""
        self._require_enabled()
        self._queried_at = trio.current_time()
        await self.refresh()

    async def query(self, query: tasks.Query, result: type[_R], *, timeout_s: float) -> _R:
        """Update the index and run a query. Raises as `read` does."""
        await self.use()
        return await self.read(query, result, timeout_s=timeout_s)

    async def read(self, query: tasks.Query, result: type[_R], *, timeout_s: float) -> _R:
        """Run a query on the latest version.

        Raises Refused, with a text that starts with `BUILDING` if a retry will succeed.
        """
        if not self._running:
            raise Refused(f"{BUILDING} on a new root leader")
        feeder = self._feeder
        if feeder is None or feeder.manifest is None:
            if self._failure:
                raise Refused(f"the index cannot be built: {self._failure}")
            count = feeder.scanned_records if feeder else 0
            raise Refused(f"{BUILDING} ({count:,} records so far, two per file)")
        manifest, age_s = feeder.manifest, _age_s(feeder)
        child = self._sql if isinstance(query, tasks.Sql) else self._reports
        feeder.in_use.append(manifest)
        try:
            reply = await child.call(tasks.Read(manifest, query), result, timeout_s=timeout_s)
        except CfsError as error:
            if not isinstance(error, Corrupt) and feeder is self._feeder:
                raise
            LOG.warning("index_lost", error=str(error))
            feeder.broken = True
            self._wake.set()
            raise Refused(f"{BUILDING} again") from error
        finally:
            feeder.in_use.remove(manifest)
        return replace(reply, age_s=age_s)

    async def page(self, result_id: str, page: int) -> Rows:
        """Return a further page of a query result. Raises NotFound."""
        return await trio.to_thread.run_sync(results.load, self._directory, result_id, page)

    def _require_enabled(self) -> None:
        if self._mode() == "off":
            raise Refused("the index is switched off; run cfs admin index --mode auto")

    async def _step(self) -> None:
        with trio.move_on_after(REBUILD_PAUSE_S if self._feeder is None else PERIOD_S):
            await self._wake.wait()
        self._wake = trio.Event()
        done, self._next_update = self._next_update, trio.Event()
        try:
            mode, in_use = self._mode(), trio.current_time() < self._queried_at + UNUSED_S
            if mode == "on" or (mode == "auto" and in_use):
                await self._update()
            elif self._feeder is not None:
                await self.discard()
        except (CfsError, OSError) as error:
            self._failure, self._wake = str(error), trio.Event()
            self._next_update.set()  # waiting queries get the error, and start no further attempt
            self._next_update = trio.Event()
            feeder = self._feeder
            if feeder is not None and feeder.broken:
                if feeder.manifest is not None:  # it worked before, so a rebuild should
                    self._failure = ""
                    self._wake.set()
                await self.discard()
            raise Refused(str(error)) from error
        finally:
            done.set()

    async def _update(self) -> None:
        feeder, directory = self._feeder, trio.Path(self._directory)
        if not feeder or feeder.broken or feeder.writer.has_exited or not await directory.exists():
            await self.discard()
            await directory.mkdir(mode=0o700)
            feeder = self._feeder = Feeder(self._directory, self._shard_count(), self._fetch_page)
        await trio.to_thread.run_sync(results.expire, self._directory)
        await self._reports.stop_if_idle()
        await self._sql.stop_if_idle()
        feeder.extend(self._shard_count())
        await feeder.update()

    async def _fetch_page(self, request: GetChanges) -> Changes:
        self._require_enabled()  # switching the index off interrupts a long scan
        page = await self._fetch(request)
        self._failure = ""
        return page


def _age_s(feeder: Feeder) -> float:
    return round(trio.current_time() - feeder.as_of, 3)
