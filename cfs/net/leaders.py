"""Finds the node that leads a Raft group, and sends again what may be sent again.

Whom to ask comes from what worked last, from the hints of replicas that do not lead, and from the
group's voters in turn. Sent again is what was refused as `Retryable` and, of methods that the table
calls idempotent, what a silent node left unanswered; everything else reaches the caller. A request
sent again is the same value, so a mutation keeps its numbers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from cfs.core.api.methods import BY_NAME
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
"""Back-off between attempts: an election takes about a second."""

Call = Callable[[int, str, Any, float], Awaitable[Any]]
"""Calls a node: takes its id, method, request and a limit in seconds, gives the reply."""


class Leaders:
    """Calls to the leaders of groups."""

    def __init__(
        self, call: Call, voters: Callable[[int], Sequence[int]], *, attempt_s: float,
        refresh: Callable[[], Awaitable[None]] | None = None,
    ) -> None:  # fmt: skip
        """`voters` of a group, as this process knows; `refresh` learns anew who they are.

        `attempt_s`: what one silent node may cost.
        """
        self._call = call
        self._voters = voters
        self._attempt_s = attempt_s
        self._refresh = refresh
        self._turns: dict[int, int] = {}
        self.known: dict[int, int] = {}
        """By group: the node that answered last."""

    def forget(self, group: int, node: int | None) -> None:
        """Stop believing that `node` leads `group`."""
        if self.known.get(group) == node:
            self.known.pop(group, None)

    async def ask(
        self, group: int, method: str, request: Any, *, deadline: float,
        attempt_s: float | None = None,
    ) -> Any:  # fmt: skip
        """Call the leader of `group` until it answers; `deadline` in trio time.

        Raises DeadlineExceeded past that (the outcome is unknown; see its `is_turned_away` and
        `is_outdated`), SessionUnknown, and everything that is not retryable.
        """
        limit_s = (attempt_s or self._attempt_s) if BY_NAME[method].idempotent else float("inf")
        why, refused, outdated = "its nodes are not known", False, False  # no error: it has frames
        pause_s = 0.0
        node = self.known.get(group)
        while (left_s := deadline - trio.current_time()) > 0:
            if node is None:
                # another call may have found the leader while this one paused
                node = self.known.get(group) or await self._candidate(group)
            if node is not None:
                try:
                    reply = await self._call(node, method, request, min(left_s, limit_s))
                except SessionUnknown:
                    self.known[group] = node
                    raise
                except (Retryable, DeadlineExceeded) as error:
                    why, refused = str(error), error.is_turned_away
                    outdated = outdated or error.is_outdated
                    if isinstance(error, DeadlineExceeded) and not BY_NAME[method].idempotent:
                        self.forget(group, node)
                        raise
                    node, at_once = await self._after(error, group, node)
                    if at_once and not pause_s:
                        pause_s = PAUSE_MIN_S
                        continue
                else:
                    self.known[group] = node
                    return reply
            pause_s = min(PAUSE_MAX_S, pause_s * 2 or PAUSE_MIN_S)
            await trio.sleep(min(pause_s, max(0.0, deadline - trio.current_time())))
        name = "root leader" if group == ROOT_GROUP else f"leader of group {group}"
        raise DeadlineExceeded(
            f"{method}: no {name} answered in time ({why})", refused=refused, outdated=outdated
        )  # fmt: skip

    async def _after(
        self, error: Retryable | DeadlineExceeded, group: int, node: int
    ) -> tuple[int | None, bool]:
        """Decide whom to ask next, and whether without a pause."""
        match error:
            case NotLeader():
                self.forget(group, node)
                # who leads may be no voter any more, until others have caught up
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
        """Give the next voter to try; learn anew who they are once a round."""
        voters = self._voters(group)
        turn = self._turns[group] = self._turns.get(group, -1) + 1
        if self._refresh is not None and (not voters or (turn and turn % len(voters) == 0)):
            await self._refresh()
            voters = self._voters(group)
        return voters[turn % len(voters)] if voters else None
