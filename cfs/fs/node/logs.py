"""Configures structlog: one line per event, with a `noun_verb` name and fields.

To standard error for systemd and terminals, or to a file that rotates by size. A thread does
the writing, so a disk or a journal that hangs does not stop the event loop.
"""

from __future__ import annotations

import contextlib
import logging
import logging.handlers
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from cfs.fs.node.configuration import LogSection
from cfs.net.log import LOG, logfmt

WAIT_S = 0.01
"""How long a caller waits for an idle log, so that a kill right afterwards finds the line."""
BATCH_S = 0.1
"""How long the line of a request waits for others. A kill loses these lines."""
WRITE_BYTES = 16 << 10
"""The size at which a batch ends, which bounds the excess of a file over its size for rotation."""
FLUSH_S = 2.0
QUEUE_BYTES_MAX = 4 << 20


class Background(logging.Handler):
    """Passes lines to another handler in a thread, which runs while there are any.

    Lines that exceed the queue are dropped, and a line says how many.
    """

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self._target = target
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._changing = threading.RLock()  # the garbage collector may log while it is held
        self._queue: deque[str] = deque()
        self._queued_bytes = self._dropped = 0
        self._is_fast, self._has_thread = True, False
        self._due = threading.Event()
        self._written = threading.Event()
        """Set while no line that was due is left."""
        self._written.set()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record as due. A critical one is flushed, because the process is ending."""
        was_idle = self._written.is_set()
        self.add(self.format(record), is_due=True)
        if record.levelno >= logging.CRITICAL:
            self.flush()
        elif was_idle and self._is_fast:
            self._written.wait(WAIT_S)

    def add(self, line: str, *, is_due: bool = False) -> None:
        """Queue a line. Unless it is due, it waits up to `BATCH_S` for others."""
        with self._changing:
            if self._queue and self._queued_bytes + len(line) > QUEUE_BYTES_MAX:
                self._dropped += 1
                return
            self._queue.append(line)
            self._queued_bytes += len(line)
            if is_due:
                self._hurry()
            if self._has_thread:
                return
            self._has_thread = True
        try:
            threading.Thread(target=self._write, name="log", daemon=True).start()
        except RuntimeError:  # the process has run out of threads, or is exiting
            self._write(waits=False)

    def flush(self) -> None:
        """Wait for the queued lines to be written, for a limited time."""
        with self._changing:
            if self._has_thread:
                self._hurry()
        self._written.wait(FLUSH_S)

    def _hurry(self) -> None:
        self._written.clear()
        self._due.set()

    def _write(self, *, waits: bool = True) -> None:
        while True:
            if waits and self._queued_bytes < WRITE_BYTES:
                self._due.wait(BATCH_S)
            with self._changing:
                if not (lines := self._take()):
                    self._has_thread = False
                    self._settle()
                    return
            began = time.monotonic()
            self._target.handle(logging.makeLogRecord({"msg": "\n".join(lines)}))
            self._is_fast = time.monotonic() - began < WAIT_S
            self._settle()

    def _take(self) -> list[str]:
        lines, size = [], 0
        while self._queue and size < WRITE_BYTES:
            lines.append(self._queue.popleft())
            size += len(lines[-1])
        self._queued_bytes -= size
        if self._dropped and not lines:
            lines.append(logfmt("warning", "log_lines_dropped", {"count": self._dropped}))
            self._dropped = 0
        return lines

    def _settle(self) -> None:
        with self._changing:
            if not self._queue and not self._dropped:
                self._due.clear()
                self._written.set()


def forward(lines: str) -> None:
    """Write the finished lines of a child process to this process's log."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, Background):
            handler.add(lines, is_due=True)


@contextlib.contextmanager
def _hidden(package: str) -> Iterator[None]:
    """Let imports of a package fail during the block, unless it has been imported already."""
    is_hidden = sys.modules.setdefault(package, None) is None  # type: ignore[arg-type]
    try:
        yield
    finally:
        if is_hidden:
            del sys.modules[package]


with _hidden("rich"):  # structlog would import 80 modules for a renderer that CFS does not use
    import structlog


def configure(section: LogSection, directory: Path | None = None) -> None:
    """Configure logging from the `[log]` section; a relative file is inside `directory`."""
    handler: logging.Handler
    if section.file:
        path = Path(section.file)
        if directory and not path.is_absolute():
            path = directory / path
        path.parent.mkdir(parents=True, exist_ok=True)
        handler = logging.handlers.RotatingFileHandler(
            path, maxBytes=section.rotate_bytes, backupCount=section.keep
        )
    else:
        handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(message)s"))
    root = logging.getLogger()
    root.handlers[:] = [background := Background(handler)]
    level = logging.getLevelNamesMapping().get(section.level.upper(), logging.INFO)
    root.setLevel(level)
    LOG.add_to_batch = background.add if level <= logging.INFO else None
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.processors.LogfmtRenderer(key_order=["timestamp", "level", "event"]),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=True,
    )
