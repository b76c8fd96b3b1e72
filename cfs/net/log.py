"""The logger for all modules, which does not import structlog itself.

Commands report errors directly, and importing structlog would take a tenth of their startup time.
Events go to structlog once `cfs.fs.node.logs` has configured it, and are discarded otherwise. A
process that must stay small can have them printed in the same format, which saves it 7 MB.
"""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Any


class Log:
    """A logger that forwards to structlog if that is configured, and is silent otherwise."""

    _prints = False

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
    words = [time.strftime("timestamp=%Y-%m-%dT%H:%M:%SZ", time.gmtime())]
    for key, value in {"level": level, "event": event, **fields}.items():
        text = str(value).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
        words.append(f'{key}="{text}"' if set(text) & set(' ="') else f"{key}={text}")
    sys.stderr.write(" ".join(words) + "\n")


def _discard(event: str, **fields: object) -> None:
    """Discard a log message instead of writing it."""
