"""Configures structlog: one line per event, with a `noun_verb` name and fields.

To standard error for systemd and terminals, or to a file that rotates by size.
"""

from __future__ import annotations

import contextlib
import logging
import logging.handlers
import sys
from collections.abc import Iterator
from pathlib import Path

from cfs.fs.node.configuration import LogSection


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
    root.handlers[:] = [handler]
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
