"""Records the actions of provisioners in the audit log, as administrative commands are recorded.

Each provisioner has an hourly allowance, so that it cannot push other entries out of the log. Its
further actions go to the leader's own log, and one entry says so.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from msgspec.structs import replace

from cfs.core.api import audit
from cfs.core.errors import CfsError
from cfs.fs.membership.audit import log_action
from cfs.fs.root.cluster.audit import AuditLog

WINDOW_S = 3600.0
ACTIONS_MAX = 1000


class Trail:
    """The audit log, as provisioners write to it."""

    def __init__(self, log: AuditLog) -> None:
        self._log = log
        self._counts: Counter[str] = Counter()
        self._window_end = -math.inf

    @asynccontextmanager
    async def action(
        self, provisioner: str, name: str, /, **arguments: object
    ) -> AsyncIterator[None]:
        """Record an action before the block runs, and then its outcome."""
        action = audit.Action(
            name=name,
            outcome=audit.STARTED,
            identity=provisioner,
            arguments=audit.describe(arguments),
        )
        if not await self._is_allowed(action):
            log_action("audit_summarised", audit.bounded(action))
            yield
            return
        action = await self._log.begin(action)
        try:
            yield
        except CfsError as error:
            await self._log.record(audit.failed(action, error, arguments))
            raise
        await self._log.record(replace(action, outcome=audit.OK))

    async def _is_allowed(self, action: audit.Action) -> bool:
        if trio.current_time() >= self._window_end:
            self._window_end = trio.current_time() + WINDOW_S
            self._counts.clear()
        self._counts[action.identity] += 1
        count = self._counts[action.identity]
        if count == ACTIONS_MAX + 1:
            detail = f"over {ACTIONS_MAX} actions within an hour; the leader's log lists the rest"
            await self._log.record(replace(action, detail=detail))
        return count <= ACTIONS_MAX
