"""The log of this process, for modules that short commands read, too.

Those write none: a command says itself what is wrong, and reading structlog is a tenth of its
start. So lines are structlog's where `cfs.fs.node.logs` has said where they go, and nobody's elsewhere.
"""

from __future__ import annotations

import sys
from typing import Any


class Log:
    """Writes as `structlog.get_logger()` does, or nothing."""

    def __getattr__(self, level: str) -> Any:
        """Give what writes a line: debug, info, warning, error, critical."""
        structlog = sys.modules.get("structlog")
        if structlog is None or not structlog.is_configured():
            return _nowhere
        return getattr(structlog.get_logger(), level)


LOG = Log()


def _nowhere(event: str, **fields: object) -> None:
    """Take a line that nobody keeps."""
