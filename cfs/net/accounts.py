"""Per-member resource and rate limits of an RPC server.

An *account* covers all connections whose certificates have the same role and name. Requests above a
limit are refused without affecting other members. Metadata nodes are trusted, so only their
connections, requests and bytes are limited.

`BOUNDS` applies to every member. `RATES` limits the methods that leave a permanent record.
`check_lists` limits the length of lists in a message, because a handler processes a list without
yielding. Tenants are not trusted to read their replies or to be quiet, so `TENANT_BYTES_MAX` also
limits their buffers, and `FREE_FRAMES_PER_S` the frames that their volume's limits do not count.
"""

from __future__ import annotations

import errno
import functools
import math
import typing
from typing import Any, NamedTuple, Protocol

import msgspec
import trio

from cfs.core.api.cluster import Role
from cfs.core.errors import FsError, Unavailable
from cfs.net.calls import CALLS_BYTES_MAX


class Bounds(NamedTuple):
    """Limits on the resources that one cluster member may use concurrently."""

    connections: int = 128
    """The maximum number of open connections per cluster member; each takes 140 KB.

    Every mount, program and command has one to the root leader, so this limits their number.
    """
    storage_connections: int = 256
    """The same limit on a storage node, where a client has a second connection for bulk data.

    A client that the metadata nodes have admitted must not fail at its first write.
    """
    requests: int = 4096
    """The maximum number of requests in flight per cluster member.

    A client's blocking locks and recalls account for most.
    """
    waiting_bytes: int = 2 * CALLS_BYTES_MAX
    """The maximum bytes of RPC requests, with payloads, that one member may have in flight.

    A correct process stops at half of this on each of its two connections.
    """
    sessions: int = 256
    """The maximum number of sessions that one cluster member may open per shard leader.

    Each mount or program has one, which lingers for a minute after the process is killed. As many
    silent sessions are kept besides.
    """
    volume_sessions: int = 4096
    """The same limit for all tenants of one volume together."""


class Rate(NamedTuple):
    """A rate limit: `burst` calls at once, then `per_hour` calls an hour."""

    burst: int
    per_hour: int
    what: str
    advice: str


BOUNDS = Bounds()
RATES = {
    "root.renew": Rate(
        burst=16, per_hour=60, what="certificate renewals", advice="try again later"
    ),
    "root.attach": Rate(
        burst=512, per_hour=7200, what="changes of attached claims", advice="try again later"
    ),
    "root.session": Rate(
        burst=1024,
        per_hour=60_000,
        what="new sessions",
        advice="start mounts and programs less often, or keep them connected",
    ),
}
"""Rate limits by RPC method.

A certificate is renewed every two weeks, when the CA changes, and when a node starts that cannot
write its directory. Every mount, and every command that opens files, takes a session.
"""
LIST_MAX = 1 << 16
"""The maximum length of a list in an RPC message.

It is ten times the leases that a client releases at once.
"""
LONG_LISTS = {"OpenSession": 1 << 18}
"""Higher limits on list length for particular RPC message types.

A client reports all its cached and open inodes to a new leader.
"""
ACCOUNTS_MAX = 4096
"""How many disconnected callers are remembered in order to enforce their rate limits."""
TENANT_BYTES_MAX = 256 << 20
"""The memory that one tenant's frames and requests may take; at half, its requests must wait."""
FREE_FRAMES_PER_S = 1000
FREE_FRAMES_BURST_S = 2.0
"""The rate of a tenant's renewals, pings and refused requests. A mount sends a few a second."""
_DECODED_BYTES, _IGNORED_BYTES = 2 << 10, 64 << 10


class Buffered(Protocol):
    """A connection; implemented by `cfs.net.peer.Peer`."""

    @property
    def buffered_bytes(self) -> int:
        """The bytes of the frames that are being received or wait to be sent."""
        ...


class Account:
    """One cluster member's current resource use on this server."""

    __slots__ = (
        "_spent",
        "bounded",
        "connections",
        "peers",
        "read_at",
        "requests",
        "waiting_bytes",
    )

    def __init__(self, role: str = Role.META) -> None:
        self.bounded = role != Role.META
        self.connections = self.requests = self.waiting_bytes = 0
        self._spent: dict[str, tuple[float, float]] = {}
        self.peers: list[Buffered] = []
        self.read_at = -math.inf
        """The time before which no further frame of a tenant is read."""

    def memory_bytes(self) -> int:
        """Return the bytes of the member's running requests and of its connections' frames."""
        return self.waiting_bytes + sum(peer.buffered_bytes for peer in self.peers)

    def count_free_frame(self, decoded: int = 0, ignored: int = 0) -> None:
        """Count a tenant's frame that its volume's limits do not; a large one counts as several."""
        frames = 1 + decoded // _DECODED_BYTES + ignored // _IGNORED_BYTES
        since = trio.current_time() - FREE_FRAMES_BURST_S
        self.read_at = max(self.read_at, since) + frames / FREE_FRAMES_PER_S

    def begin(self, size: int) -> bool:
        """Charge an RPC request to its caller's limits; return False if it would exceed them."""
        fits = self.requests < BOUNDS.requests and self.waiting_bytes + size <= BOUNDS.waiting_bytes
        if fits:
            self.requests += 1
            self.waiting_bytes += size
        return fits

    def end(self, size: int) -> None:
        """Stop counting a finished RPC request against its caller's limits."""
        self.requests -= 1
        self.waiting_bytes -= size

    def spend(self, method: str) -> None:
        """Count a call of a rate-limited method. Raises Unavailable above the limit."""
        rate = RATES[method]
        now = trio.current_time()
        spent, at = self._spent.get(method, (0.0, now))
        spent = max(0.0, spent - (now - at) * rate.per_hour / 3600) + 1
        if self.bounded and spent > rate.burst:
            raise Unavailable(
                f"this member requests {rate.what} too often: the limit is {rate.burst} at once, "
                f"then {rate.per_hour} an hour; {rate.advice}",
                reason="crowded",
            )
        self._spent[method] = spent, now


class Accounts:
    """The resource use of all callers of one RPC server, by certificate role and name."""

    def __init__(self, connections_max: int = BOUNDS.connections) -> None:
        self._connections_max = connections_max
        self._accounts: dict[tuple[str, str], Account] = {}

    def enter(self, role: str, name: str) -> Account:
        """Count a cluster member's connection. Raises Unavailable when it has too many."""
        account = self._accounts.pop((role, name), None) or Account(role)
        self._accounts[role, name] = account  # reinserted for LRU order
        if len(self._accounts) > ACCOUNTS_MAX:
            self._evict_idle()
        if account.connections >= self._connections_max:
            raise Unavailable(
                (
                    f"{role} {name} has {account.connections} connections to this node, the "
                    "limit for one member: stop some of its mounts and programs, or enrol "
                    "another client with cfs node join"
                ),
                reason="crowded",
            )
        account.connections += 1
        return account

    def _evict_idle(self) -> None:
        for key, account in self._accounts.items():
            if not account.connections:
                del self._accounts[key]
                return


def check_lists(request: Any) -> None:
    """Raise E2BIG if any list nested in a message exceeds the length limit."""
    longest = LONG_LISTS.get(type(request).__name__, LIST_MAX)
    waiting = [request]
    while waiting:
        value = waiting.pop()
        if isinstance(value, msgspec.Struct):
            waiting += [getattr(value, name) for name in _list_fields(type(value))]
        elif isinstance(value, (tuple, list, dict)) and value:
            if len(value) > longest:
                raise FsError(
                    errno.E2BIG,
                    (
                        f"{type(request).__name__} has a list of {len(value)} entries; the "
                        f"limit is {longest}"
                    ),
                )
            items = value.values() if isinstance(value, dict) else value
            first = next(iter(items))
            kind: type = type(first)
            if isinstance(first, (tuple, list, dict)) or _list_fields(kind):
                waiting += items


@functools.cache
def _list_fields(kind: type) -> tuple[str, ...]:
    """Return the names of a struct's fields that may contain lists."""
    if not issubclass(kind, msgspec.Struct):
        return ()
    hints = typing.get_type_hints(kind)
    return tuple(name for name in kind.__struct_fields__ if _may_hold_lists(hints[name]))


def _may_hold_lists(hint: Any) -> bool:
    if hint is Any or typing.get_origin(hint) in (tuple, list, dict):
        return True
    if isinstance(hint, type):
        return issubclass(hint, (tuple, list, dict, msgspec.Struct))
    return any(map(_may_hold_lists, typing.get_args(hint)))
