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

WAIT_S = 0.01
"""How long a caller waits for an idle log, so that a kill right afterwards finds the line."""
FLUSH_S = 2.0
QUEUE_BYTES_MAX = 4 << 20


class Background(logging.Handler):
    """Passes records to another handler in a thread, which runs while there are any.

    Records that exceed the queue are dropped, and a line says how many.
    """

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self._target = target
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._changing = threading.RLock()  # the garbage collector may log while it is held
        self._queue: deque[tuple[logging.LogRecord, int]] = deque()
        self._queued_bytes = self._dropped = 0
        self._is_fast = True
        self._idle = threading.Event()
        self._idle.set()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record. A critical one is flushed, because the process is about to end."""
        with self._changing:
            was_idle, size = self._idle.is_set(), len(str(record.msg))
            if self._queue and self._queued_bytes + size > QUEUE_BYTES_MAX:
                self._dropped += 1
                return
            self._queue.append((record, size))
            self._queued_bytes += size
            self._idle.clear()
        if was_idle:
            try:
                threading.Thread(target=self._write, name="log", daemon=True).start()
            except RuntimeError:  # the process has run out of threads, or is exiting
                self._write()
        if record.levelno >= logging.CRITICAL:
            self.flush()
        elif was_idle and self._is_fast:
            self._idle.wait(WAIT_S)

    def flush(self) -> None:
        """Wait for the queued records to be written, for a limited time."""
        self._idle.wait(FLUSH_S)

    def _write(self) -> None:
        while True:
            with self._changing:
                if self._queue:
                    record, size = self._queue.popleft()
                    self._queued_bytes -= size
                elif self._dropped:
                    record, self._dropped = _loss_of(self._dropped), 0
                else:
                    self._idle.set()
                    return
            began = time.monotonic()
            self._target.handle(record)
            self._is_fast = time.monotonic() - began < WAIT_S


def _loss_of(count: int) -> logging.LogRecord:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    line = f"timestamp={now} level=warning event=log_lines_dropped count={count}"
    return logging.makeLogRecord({"msg": line})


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
    root.handlers[:] = [Background(handler)]
    level = logging.getLevelNamesMapping().get(section.level.upper(), logging.INFO)
    root.setLevel(level)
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
