"""Calls the cluster leader by address, for a process that is joining or rejoining the cluster.

The addresses are tried in turn until one returns the cluster map, which names the leader. A node
whose own certificate is not renewed yet is retried. A node that rejects our certificate, or whose
clock disagrees with ours, is skipped; if all nodes do so, that refusal is raised.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from cfs.core.api import root
from cfs.core.api.methods import ROOT_MAP, Method, ReplyT, RequestT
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


async def call_by_address(
    transport: Transport,
    addresses: Sequence[tuple[str, int]],
    method: Method[RequestT, ReplyT],
    request: RequestT,
    *,
    timeout_s: float,
    attempt_s: float = ATTEMPT_S,
    needless: Callable[[root.GetMapReply], bool] = lambda _reply: False,
) -> ReplyT | None:
    """Find the cluster leader, call it and return its reply.

    Returns None if `needless` decides from the map reply that the call is unnecessary. Raises the
    leader's error, or DeadlineExceeded if no leader was reached in time.
    """
    search = _Search(transport, addresses)
    failure: CfsError = Unavailable("no address of a metadata node is known")
    deadline = trio.current_time() + timeout_s
    while search.candidates and trio.current_time() < deadline:
        try:
            address = await search.leader(needless)
            if address is None:
                return None
            return await search.call(address, method, request, attempt_s)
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


async def call_any_address(
    transport: Transport,
    addresses: Sequence[tuple[str, int]],
    method: Method[RequestT, ReplyT],
    request: RequestT,
) -> ReplyT:
    """Call each address in turn and return the first reply. Raises the last error."""
    search = _Search(transport, addresses)
    failure: CfsError = Unavailable("no address of a metadata node is known")
    for address in search.candidates:
        try:
            return await search.call(address, method, request)
        except CfsError as error:
            failure = error
    raise failure


class _Search:
    """The state of a search for the cluster leader: known addresses and the next one to try."""

    def __init__(self, transport: Transport, addresses: Sequence[tuple[str, int]]) -> None:
        self._pool = Pool(
            transport=transport,
            resolve=lambda _node: None,
            epoch=lambda: 0,
            on_epoch=lambda _epoch: None,
        )
        self._addresses: dict[int, tuple[str, int]] = {}
        self._next_index = self._refusals = 0
        self.candidates = list(addresses)
        self.hint: int | None = None
        """The leader's node id, according to the last NotLeader error."""

    async def leader(self, needless: Callable[[root.GetMapReply], bool]) -> tuple[str, int] | None:
        """Find the cluster leader's address by fetching the cluster map from one node."""
        address = self._addresses.get(self.hint or 0)
        if address is None:
            address = self.candidates[self._next_index % len(self.candidates)]
            self._next_index += 1
        reply = await self.call(address, ROOT_MAP, root.GetMap())
        if needless(reply):
            return None
        if reply.map is not None:
            metas = [n for n in reply.map.nodes if n.is_meta_node]
            self._addresses = {n.node_id: (n.host, n.port) for n in metas}
            self.candidates += [a for a in self._addresses.values() if a not in self.candidates]
        return self._addresses.get(reply.root_leader or 0, address)

    async def call(
        self,
        address: tuple[str, int],
        method: Method[RequestT, ReplyT],
        request: RequestT,
        timeout_s: float = ATTEMPT_S,
    ) -> ReplyT:
        """Call one node over a dedicated connection."""
        reply, _ = await self._pool.call_address(*address, method, request, timeout_s=timeout_s)
        return reply

    def is_final(self, error: Refused) -> bool:
        """Return whether a node's refusal of an RPC makes trying other nodes pointless."""
        reason = error.detail.get("reason")
        self._refusals += reason in ("alert", "clock", "impostor", "token")
        node_specific = reason in ("alert", "clock", "lapsed", "impostor", "token")
        return not node_specific or self._refusals >= len(self.candidates)
