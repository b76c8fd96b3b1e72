"""Routes calls to the leader of a Raft group and retries them when that is safe.

The target is the last node that responded, then a follower's leader hint, then each voter in turn.
A call is retried after a `Retryable` error and, if its method is idempotent, after a timeout. Other
errors reach the caller. A retry sends the same request, so a mutation keeps its sequence numbers.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from cfs.core.api.methods import BY_NAME, Method, ReplyT, RequestT
from cfs.core.errors import (
    DeadlineExceeded,
    Locked,
    NotLeader,
    Retryable,
    SessionUnknown,
    StaleEpoch,
)
from cfs.core.ids import ROOT_GROUP
from cfs.net.log import LOG

PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 0.25
"""The longest back-off between attempts to reach a Raft leader.

An election takes about a second.
"""
TURNED_AWAY_S = 60.0
"""How long a call without a deadline is repeated while the nodes refuse this process."""

Call = Callable[[int, Method[Any, Any], Any, float], Awaitable[Any]]
"""An RPC function: takes node id, method, request and timeout, and returns the reply."""


class Leaders:
    """Calls the leaders of Raft groups and caches which node leads each."""

    def __init__(
        self,
        call: Call,
        voters: Callable[[int], Sequence[int]],
        *,
        attempt_s: float,
        refresh: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create a router that directs RPCs to the leaders of Raft groups.

        `voters` returns a group's known voters, and `refresh` reloads them.

        `attempt_s` is the timeout for one attempt on one node.
        """
        self._call = call
        self._voters = voters
        self._attempt_s = attempt_s
        self._refresh = refresh
        self._turns: dict[int, int] = {}
        self.known: dict[int, int] = {}
        """The node that last responded as leader, by Raft group."""

    def forget(self, group: int, node: int | None) -> None:
        """Forget the cached leader of a Raft group if it is the given node."""
        if self.known.get(group) == node:
            self.known.pop(group, None)

    async def call(
        self,
        group: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        *,
        deadline: float,
        attempt_s: float | None = None,
    ) -> ReplyT:
        """Call the leader of a Raft group until it answers or `deadline` (trio time) passes.

        Raises DeadlineExceeded past that (the outcome is unknown; see its `is_turned_away` and
        `is_outdated`), SessionUnknown, and everything that is not retryable.
        """
        limit_s = (attempt_s or self._attempt_s) if BY_NAME[method].idempotent else float("inf")
        # Keep the text, not the exception, whose traceback would keep frames alive.
        reason, refused, outdated = "its nodes are not known", False, False
        pause_s = 0.0
        node = self.known.get(group)
        while (left_s := deadline - trio.current_time()) > 0:
            if node is None:
                # another call may have found the leader while this one paused
                node = self.known.get(group) or await self._candidate(group)
            if node is not None:
                try:
                    reply: ReplyT = await self._call(node, method, request, min(left_s, limit_s))
                except SessionUnknown:
                    self.known[group] = node
                    raise
                except (Retryable, DeadlineExceeded) as error:
                    reason, refused = str(error), error.is_turned_away
                    if refused and deadline == math.inf:
                        deadline = trio.current_time() + TURNED_AWAY_S
                    outdated = outdated or error.is_outdated
                    if isinstance(error, DeadlineExceeded) and not BY_NAME[method].idempotent:
                        self.forget(group, node)
                        raise
                    node, immediately = await self._next_target(error, group, node)
                    if immediately and not pause_s:
                        pause_s = PAUSE_MIN_S
                        continue
                else:
                    self.known[group] = node
                    return reply
            pause_s = min(PAUSE_MAX_S, pause_s * 2 or PAUSE_MIN_S)
            await trio.sleep(min(pause_s, max(0.0, deadline - trio.current_time())))
        name = "root leader" if group == ROOT_GROUP else f"leader of group {group}"
        raise DeadlineExceeded(
            f"{method}: no {name} answered in time ({reason})", refused=refused, outdated=outdated
        )

    async def _next_target(
        self, error: Retryable | DeadlineExceeded, group: int, node: int
    ) -> tuple[int | None, bool]:
        """Choose the next node to try after a failed call to a Raft leader.

        Also returns whether to skip the back-off.
        """
        match error:
            case NotLeader():
                self.forget(group, node)
                # the leader may be a removed voter until the others have caught up
                hint = error.leader
                return (hint, True) if hint not in (None, node) else (None, False)
            case StaleEpoch() if self._refresh is not None:
                await self._refresh()
                return node, True
            case Locked():
                return node, False
            case _:
                LOG.debug("call_retry", group=group, node=node, error=str(error))
                self.forget(group, node)
                return None, False

    async def _candidate(self, group: int) -> int | None:
        """Return the next voter to try in a round-robin search for a Raft group's leader.

        The voter list is refreshed once per round.
        """
        voters = self._voters(group)
        turn = self._turns[group] = self._turns.get(group, -1) + 1
        if self._refresh is not None and (not voters or (turn and turn % len(voters) == 0)):
            await self._refresh()
            voters = self._voters(group)
        return voters[turn % len(voters)] if voters else None
