"""A logger for modules that short commands also import.

Commands report errors directly, and importing structlog would take a tenth of their startup time.
Events go to structlog once `cfs.fs.node.logs` has configured it, and are discarded otherwise.
"""

from __future__ import annotations

import sys
from typing import Any


class Log:
    """A logger that forwards to structlog if that is configured, and is silent otherwise."""

    def __getattr__(self, level: str) -> Any:
        """Return the logging function for a level: debug, info, warning, error or critical."""
        structlog = sys.modules.get("structlog")
        if structlog is None or not structlog.is_configured():
            return _discard
        return getattr(structlog.get_logger(), level)


LOG = Log()


def _discard(event: str, **fields: object) -> None:
    """Discard a log message instead of writing it."""
