"""Calls whose timeout measures the lack of progress, for slow links and for long work.

A timeout that suits a local network would end every large reply on a slow link, and each repetition
would slow the link further. `IdleTimeoutCalls` restarts the timeout whenever a payload or part of a
large frame arrives. Any connection of the pool counts, because they all share the link.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.core.errors import DeadlineExceeded
from cfs.net.peer import DEADLINE_S_MAX
from cfs.net.periodic import run_periodically
from cfs.net.pool import Pool
from cfs.net.tasks import open_tasks

PROBE_S = 10.0
IDLE_S_MIN = 3.0
"""The shortest timeout. A new connection takes four round trips, and 1 s more if its SYN is lost.

A node that is down is still noticed within 2 s, by the limits on connecting and on silence.
"""


class IdleTimeoutCalls:
    """Implements `cfs.net.ports.Calls` on a pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    async def call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Any = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Any]:
        """Call a node. Raises DeadlineExceeded once no data has arrived for `timeout_s`."""
        timeout_s = max(timeout_s, IDLE_S_MIN)

        async def watch() -> None:
            since = trio.current_time()
            while since + timeout_s > trio.current_time():
                await trio.sleep_until(since + timeout_s)
                since = max(since, self._pool.data_at)
            tasks.cancel_scope.cancel()

        reply = None
        async with open_tasks() as tasks:
            tasks.start_soon(watch)
            reply = await self._pool.call(node, method, request, payload, timeout_s=DEADLINE_S_MAX)
            tasks.cancel_scope.cancel()
        if reply is None:
            raise DeadlineExceeded(f"{method.name}: node {node} sent nothing for {timeout_s:.0f} s")
        return reply


async def while_responsive(
    call: Callable[[float], Awaitable[ReplyT]], probe: Callable[[], Awaitable[object]]
) -> ReplyT:
    """Wait for a call without a total limit, until a periodic probe of its server raises.

    `call` receives its timeout. Each step of the server's work must have a timeout of its own.
    """
    async with open_tasks() as tasks:
        tasks.start_soon(lambda: run_periodically(probe, PROBE_S, wait_first=True))
        reply = await call(DEADLINE_S_MAX)
        tasks.cancel_scope.cancel()
    return reply
