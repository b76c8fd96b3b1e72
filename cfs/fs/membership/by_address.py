"""Asks the root leader by addresses, as one who has no connections yet: to join, or to come back.

Every address is tried in turn until one gives the map, which names the leader. A node whose own
certificate is not renewed yet is asked again; one that does not have us, or whose clock is another,
is passed over, and when all are like that it is the answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import trio

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    NotLeader,
    Refused,
    Retryable,
    Unavailable,
)
from cfs.net.pool import Pool
from cfs.net.ports import Transport

ATTEMPT_S = 5.0
PAUSE_S = 0.25


async def ask_by_address(
    transport: Transport,
    addresses: Sequence[tuple[str, int]],
    method: str,
    request: Any,
    *,
    timeout_s: float,
    needless: Callable[[root.GetMapReply], bool] = lambda _asked: False,
) -> Any:
    """Find the root leader and ask it; give its reply, or None when the map's made it `needless`.

    Raises what the leader raises, and DeadlineExceeded when none was reached in time.
    """
    search = _Search(transport, addresses)
    failure: CfsError = Unavailable("no address of a metadata node is known")
    deadline = trio.current_time() + timeout_s
    while search.choice and trio.current_time() < deadline:
        try:
            address = await search.leader(needless)
            if address is None:
                return None
            return await search.call(address, method, request)
        except NotLeader as error:
            failure, search.hint = error, error.leader
        except (Retryable, DeadlineExceeded) as error:
            failure, search.hint = error, None
        except Refused as error:
            if search.is_final(error):
                raise
            failure, search.hint = error, None
        await trio.sleep(PAUSE_S)
    raise DeadlineExceeded(f"no root leader answered in {timeout_s:.0f} s: {failure}")


async def ask_any_address(
    transport: Transport, addresses: Sequence[tuple[str, int]], method: str, request: Any
) -> Any:
    """Ask every node in turn until one has an answer. Raises the last one's error."""
    search = _Search(transport, addresses)
    failure: CfsError = Unavailable("no address of a metadata node is known")
    for address in search.choice:
        try:
            return await search.call(address, method, request)
        except CfsError as error:
            failure = error
    raise failure


class _Search:
    """The addresses known, and whose turn it is."""

    def __init__(self, transport: Transport, addresses: Sequence[tuple[str, int]]) -> None:
        self._pool = Pool(
            transport=transport,
            resolve=lambda _node: None,
            epoch=lambda: 0,
            on_epoch=lambda _epoch: None,
        )
        self._known: dict[int, tuple[str, int]] = {}
        self._turn = self._refusals = 0
        self.choice = list(addresses)
        self.hint: int | None = None
        """Who leads, as a node said."""

    async def leader(self, needless: Callable[[root.GetMapReply], bool]) -> tuple[str, int] | None:
        """Ask for the map; give the leader's address, as far as that node knows."""
        address = self._known.get(self.hint or 0)
        if address is None:
            address = self.choice[self._turn % len(self.choice)]
            self._turn += 1
        asked = await self.call(address, "root.map", root.GetMap())
        if needless(asked):
            return None
        if asked.map is not None:
            metas = [n for n in asked.map.nodes if n.role == Role.META]
            self._known = {n.node_id: (n.host, n.port) for n in metas}
            self.choice += [a for a in self._known.values() if a not in self.choice]
        return self._known.get(asked.root_leader or 0, address)

    async def call(self, address: tuple[str, int], method: str, request: Any) -> Any:
        """Call one node, on a connection of its own."""
        reply, _ = await self._pool.call_address(*address, method, request, timeout_s=ATTEMPT_S)
        return reply

    def is_final(self, error: Refused) -> bool:
        """Tell whether no other node would answer otherwise."""
        reason = error.detail.get("reason")
        self._refusals += reason in ("alert", "clock", "impostor", "token")
        passing = reason in ("alert", "clock", "lapsed", "impostor", "token")
        return not passing or self._refusals >= len(self.choice)
