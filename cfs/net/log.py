"""The logger for all modules, which does not import structlog itself.

Commands report errors directly, and importing structlog would take a tenth of their startup time.
Events go to structlog once `cfs.fs.node.logs` has configured it, and are discarded otherwise. A
process that must stay small can have them printed in the same format, which saves it 7 MB.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any

_SPECIAL = re.compile(r'[ ="\n]')


class Log:
    """A logger that forwards to structlog if that is configured, and is silent otherwise."""

    _prints = False
    add_to_batch: Callable[[str], None] | None = None
    """Takes the lines of `frequent` events, if the process's log writes batches."""

    def frequent(self, event: str, **fields: object) -> None:
        """Log an event at the level `info`, cheaply: its line may wait briefly for others."""
        if self.add_to_batch is None:
            self.info(event, **fields)
        else:
            self.add_to_batch(logfmt("info", event, fields))

    def print_without_structlog(self) -> None:
        """Write all events but those for debugging to standard error."""
        self._prints = True

    def __getattr__(self, level: str) -> Any:
        """Return the logging function for a level: debug, info, warning, error or critical."""
        structlog = sys.modules.get("structlog")
        if structlog is None or not structlog.is_configured():
            return partial(_print, level) if self._prints and level != "debug" else _discard
        return getattr(structlog.get_logger(), level)


LOG = Log()


def _print(level: str, event: str, /, **fields: object) -> None:
    if level == "exception":
        import traceback  # noqa: PLC0415 - rarely needed

        level, fields["exception"] = "error", traceback.format_exc()
    sys.stderr.write(logfmt(level, event, fields) + "\n")


def logfmt(level: str, event: str, fields: Mapping[str, object]) -> str:
    """Return the line of an event with the present time, in the format that structlog writes."""
    seconds, microseconds = divmod(time.time_ns() // 1000, 1_000_000)
    words = [f"timestamp={_utc(seconds)}.{microseconds:06}Z level={level} event={event}"]
    for key, value in fields.items():
        text = str(value)
        if _SPECIAL.search(text):
            text = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
            text = f'"{text}"'
        words.append(f"{key}={text}")
    return " ".join(words)


@lru_cache(maxsize=1)
def _utc(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))


def _discard(event: str, **fields: object) -> None:
    """Discard a log message instead of writing it."""
