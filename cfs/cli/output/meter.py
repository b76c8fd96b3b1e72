"""Progress display for commands that do their work locally instead of in a cluster job."""

from __future__ import annotations

import time
from types import TracebackType
from typing import Self

from cfs.cli.commands.jobs import Bar, print_event
from cfs.core.api.admin import Job

EVERY_S = 0.5
_EVENT_FIELDS = (
    "id",
    "kind",
    "state",
    "done",
    "total",
    "unit",
    "findings",
    "message",
    "last_error",
    "speed",
    "eta_s",
)
"""The fields of the JSON progress events for work that the CLI process does itself."""


class Meter:
    """A context manager that counts completed work and periodically displays progress."""

    def __init__(self, kind: str, *, unit: str, total: int = 0, as_json: bool = False) -> None:
        """Create a progress meter; a `total` of 0 means that the total is unknown.

        A total is an estimate. Once the work exceeds it, the total is unknown until the end.
        """
        self._kind, self._unit, self._total = kind, unit, total
        self.done = 0
        """The units of work that the progress meter has counted as completed."""
        self._message = ""
        self._bar = None if as_json else Bar(stderr=True)
        self._began = self._shown = time.monotonic()

    def __enter__(self) -> Self:
        self._display("running")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._message = ""
        self._display("done" if error is None else "failed")
        if self._bar is not None:
            self._bar.stop()

    def advance(self, count: int, message: str = "") -> None:
        """Add `count` units of completed work; `message` describes the current step."""
        self.done += count
        self._message = message or self._message
        now = time.monotonic()
        if now - self._shown >= EVERY_S:
            self._shown = now
            self._display("running")

    def _display(self, state: str) -> None:
        speed = self.done / max(0.001, time.monotonic() - self._began)
        total = self._total
        if 0 < total < self.done:
            total = self.done if state == "done" else 0
        job = Job(
            id=0,
            kind=self._kind,
            state=state,
            done=self.done,
            total=total,
            unit=self._unit,
            speed=round(speed, 1),
            eta_s=round((total - self.done) / speed) if speed and total else None,
            rate=0,
            findings=0,
            message=self._message,
            last_error="",
            started_by="",
            started_ms=0,
            updated_ms=0,
            result={},
        )
        if self._bar is not None:
            self._bar(job)
        else:
            print_event(job, _EVENT_FIELDS)
