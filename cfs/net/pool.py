"""The connection pool: one on-demand connection per node, and a second for bulk data.

After a failed attempt a node is considered down for a back-off of 50 ms, doubling up to 1 s, during
which calls raise Unavailable immediately. A slow node gets a longer timeout with each attempt;
otherwise it might never be reached. Bulk methods (fragments, snapshots) use their own connection,
so that a small call never waits behind megabytes. Only the caller knows whether a retry is safe,
so the pool repeats only a tenant's calls that a server has not started (`pacer`, `meter`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from typing import Any

import outcome
import trio

from cfs.core import levels
from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    Refused,
    Revoked,
    Throttled,
    TooSlow,
    Unavailable,
)
from cfs.net.congestion import Congestion
from cfs.net.counters import Counters
from cfs.net.frame import Buffer, Received
from cfs.net.handlers import Handler, Service
from cfs.net.pacer import Pacer
from cfs.net.peer import Peer
from cfs.net.ports import ReplyCallback, Transport
from cfs.net.tasks import try_start

BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0
CONNECT_LIMIT_S = 2.0
"""Initial timeout for the TCP connect, TLS handshake and hello together."""
CONNECT_LIMIT_S_MAX = 10.0
"""Upper limit of the connect timeout, which doubles after each attempt that times out.

It equals the server's own timeouts. At a load of 30 on two cores, 2 s was often too short.
"""
GRACE_S = 0.1
"""How long calls wait for a reconnect to a node whose last attempt failed.

A broken link must not delay callers that could use another node, and a recovered node responds
within this time.
"""
BULK_METHODS = frozenset(
    {"store.put", "store.get", "store.tier_read", "store.tier_restore", "raft.snapshot"}
)
POSTS_MAX = 256
"""One-way messages kept per node while its connection is being made."""
LIMIT_WAIT_S = 2.0
"""How long a starting process retries at a limit of its member; short commands end within it."""
THROTTLED_S_MIN, THROTTLED_S_MAX = 0.25, 2.0
"""The pause before a throttled call is repeated; the limit may be raised meanwhile."""
THROTTLED_TRIES = 14_400
"""A call that is throttled for at least an hour fails as if its node were down."""
_SERVING = ("meta", "storage")


class _Link:
    """The state of the pooled connection to one node: open, connecting or backing off.

    A back-off lasts until `retry_at`.
    """

    def __init__(self) -> None:
        self.peer: Peer | None = None
        self.connecting = False
        self.changed = trio.Event()
        self.error = "the connection was lost"
        self.refused = self.revoked = False
        self.outdated = self.at_limit = False
        self.failed = False
        self.retry_at = 0.0
        self.backoff_s = BACKOFF_S_MIN
        self.limit_s = CONNECT_LIMIT_S
        self.address: tuple[str, int] | None = None
        self.posts: list[tuple[Method[Any, Any], Any, Buffer]] = []

    def unavailable(self, node: int) -> Unavailable:
        """Return the error that callers get after connecting to a node has failed.

        A refusal applies to this node only.
        """
        kind = Revoked if self.revoked else Unavailable
        message = f"node {node}: {self.error}"
        reason = {"reason": "crowded"} if self.at_limit else {}
        return kind(message, node=node, refused=self.refused, outdated=self.outdated, **reason)


class Pool:
    """Connections to nodes by their id."""

    def __init__(
        self,
        *,
        transport: Transport,
        resolve: Callable[[int], tuple[str, int] | None],
        epoch: Callable[[], int],
        on_epoch: Callable[[int], None],
        handlers: Mapping[str, Handler] | None = None,
        on_connect: Callable[[int, Peer], None] | None = None,
        on_disconnect: Callable[[int, Peer], None] | None = None,
        name_of: Callable[[int], str | None] | None = None,
        refused: Callable[[int], bool] = lambda _serial: False,
        level: Callable[[], int] = lambda: levels.OLDEST,
        counters: Counters | None = None,
    ) -> None:
        self.counters = counters or Counters()
        self.pacer = Pacer()
        self.congestion = Congestion()
        self._transport = transport
        self._ready = getattr(transport, "ready", None)
        self._resolve = resolve
        self._name_of = name_of
        self._service = Service(
            handlers=handlers or {},
            epoch=epoch,
            on_epoch=on_epoch,
            refused=refused,
            level=level,
            on_reply=self.pacer.count_bytes,
        )
        self._refused = refused
        self._on_connect = on_connect
        self._on_disconnect = on_disconnect
        self._links: dict[tuple[int, bool], _Link] = {}
        self._nursery: trio.Nursery | None = None
        self._is_starting = False
        self._limited_since = math.inf

    @contextlib.contextmanager
    def starting(self) -> Iterator[None]:
        """Make calls raise Refused once the member has been at a limit for `LIMIT_WAIT_S`.

        A user is waiting for a process that starts. Outside this block the error stays retryable,
        because an established client has open files and dirty data to lose.
        """
        self._is_starting, self._limited_since = True, math.inf
        try:
            yield
        finally:
            self._is_starting = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the RPC connection pool until cancelled, then close every connection.

        If the transport has a `ready` hook, it runs first and again with each peer's clock, because
        the local certificate may need renewal.
        """
        if self._ready is not None:
            await self._ready()
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None
            for link in self._links.values():
                if link.peer is not None:
                    link.peer.close("the pool is shutting down")

    @property
    def data_at(self) -> float:
        """The time at which a payload, or part of a large frame, last arrived from any node."""
        peers = (link.peer for link in self._links.values() if link.peer is not None)
        return max((peer.data_at for peer in peers), default=-math.inf)

    async def wait_for_new_names(self) -> None:
        """Wait for the first lookups of host names, before which a timeout proves nothing."""
        if (resolver := getattr(self._transport, "resolver", None)) is not None:
            await resolver.wait_for_new_names()

    def reset(self, nodes: Collection[int]) -> None:
        """Disconnect from nodes, so that no request that is still queued for them arrives."""
        for (node, _), link in list(self._links.items()):
            if node in nodes and link.peer is not None:
                link.peer.reset("its queued requests were withdrawn")

    def close_old(self) -> None:
        """Disconnect peers that are revoked, or too old for the cluster feature level.

        Call after a cluster map change.
        """
        for link in self._links.values():
            if link.peer is not None and link.peer.is_old:
                link.peer.close_outdated()
            elif link.peer is not None and self._refused(link.peer.serial):
                link.peer.close("its certificate is revoked")

    async def call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Buffer = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Received]:
        """Send an RPC to a node, connecting on demand.

        Raises the errors of `Peer.call`, and Unavailable immediately during a back-off. On that
        error, `is_turned_away` means that one side refused the other, and `is_outdated` that the
        local software is too old for the cluster. `timeout_s` does not include the waits for the
        limits of a tenant's volume.
        """
        if self.pacer.is_limited:
            await self.pacer.before_call(method, request)
        tries = 0
        while True:
            try:
                return await self._call(node, method, request, payload, timeout_s)
            except Throttled as error:
                if (tries := tries + 1) >= THROTTLED_TRIES:
                    raise
                wait_s = error.detail.get("wait_s", 0.0)
            await trio.sleep(min(max(wait_s, THROTTLED_S_MIN), THROTTLED_S_MAX))
            self.pacer.note_throttled()

    async def _call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Buffer,
        timeout_s: float,
    ) -> tuple[ReplyT, Received]:
        link = self._links.get((node, method in BULK_METHODS))
        try:
            if link is not None and link.peer is not None and link.peer.alive:
                return await link.peer.call(method, request, payload, timeout_s=timeout_s)
            started = trio.current_time()
            peer = await self._connected(node, method in BULK_METHODS, timeout_s)
            left_s = timeout_s - (trio.current_time() - started)
            return await peer.call(method, request, payload, timeout_s=left_s)
        except Unavailable as error:
            if self._is_starting and error.is_at_limit:
                self._limited_since = min(self._limited_since, trio.current_time())
                if trio.current_time() >= self._limited_since + LIMIT_WAIT_S:
                    raise Refused(str(error), reason="crowded") from None
            raise

    def start_call(
        self,
        node: int,
        method: Method[RequestT, Any],
        request: RequestT,
        on_reply: ReplyCallback,
        *,
        timeout_s: float,
    ) -> None:
        """Start an idempotent RPC without waiting; a callback receives its outcome.

        See `EagerCalls.start_call`.

        On an open connection the request is sent immediately, without a task. Raises Unavailable if
        the pool is not running.
        """
        if (peer := self.peer(node)) is not None:
            with contextlib.suppress(CfsError):  # `call` below waits, connects or reports why
                peer.start_call(method, request, b"", on_reply, trio.current_time() + timeout_s)
                if self.pacer.is_limited:
                    self.pacer.count_call(request)
                return

        async def call() -> None:
            try:
                result = await self.call(node, method, request, timeout_s=timeout_s)
            except CfsError as error:
                on_reply(outcome.Error(error))
            else:
                on_reply(outcome.Value(result))

        self._spawn(call)

    def post(
        self, node: int, method: Method[RequestT, Any], request: RequestT, payload: Buffer = b""
    ) -> None:
        """Send a one-way message without waiting, connecting on demand.

        Raises Unavailable when the node is known dead or too much is queued already.
        """
        link = self._link(node, method in BULK_METHODS)
        if link.peer is not None and link.peer.alive:
            link.peer.post(method, request, payload)
            return
        self._start(node, method in BULK_METHODS, link)
        if len(link.posts) >= POSTS_MAX:
            raise Unavailable(
                f"node {node}: too many messages are queued for its connection", node=node
            )
        link.posts.append((method, request, payload))

    async def call_address(
        self,
        host: str,
        port: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Buffer = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Received]:
        """Call the server at an address over a temporary connection, for bootstrap."""
        try:
            with trio.fail_after(timeout_s):
                peer = await self._open(host, port, None, timeout_s)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(peer.run)
                    try:
                        result = await _outcome(peer, method, request, payload, timeout_s)
                    finally:
                        peer.close("the call ended")
        except trio.TooSlowError:
            raise DeadlineExceeded(f"{method} to {host}:{port} took too long") from None
        if isinstance(result, CfsError):
            raise result
        return result

    def peer(self, node: int) -> Peer | None:
        """Return the open connection to a node, if any."""
        link = self._links.get((node, False))
        if link is None or link.peer is None or not link.peer.alive:
            return None
        return link.peer

    def disconnect(self, node: int, reason: str) -> None:
        """Close the connections to a node: it is gone, or its certificate is revoked."""
        for bulk in (False, True):
            link = self._links.get((node, bulk))
            if link is not None and link.peer is not None:
                link.peer.close(reason)

    # --- connecting ------------------------------------------------------------------------------

    def _spawn(self, function: Callable[..., Awaitable[None]], *args: object) -> None:
        if not try_start(self._nursery, function, *args):
            raise Unavailable("the pool is not running")

    def _link(self, node: int, bulk: bool) -> _Link:  # noqa: FBT001 - private
        key = (node, bulk)
        link = self._links.get(key)
        if link is None:
            link = self._links[key] = _Link()
        return link

    async def _connected(self, node: int, bulk: bool, timeout_s: float) -> Peer:  # noqa: FBT001
        link = self._link(node, bulk)
        if self.congestion.is_slow(trio.current_time()):
            timeout_s = max(timeout_s, CONNECT_LIMIT_S_MAX)
            link.limit_s = CONNECT_LIMIT_S_MAX
        had_failed = link.failed  # the attempt may succeed just as the grace period ends
        with trio.move_on_after(min(timeout_s, GRACE_S) if had_failed else timeout_s):
            self._start(node, bulk, link)
            while link.connecting:
                await link.changed.wait()
            if link.peer is not None and link.peer.alive:
                return link.peer
            raise link.unavailable(node)
        if had_failed or link.failed:
            raise link.unavailable(node)
        raise DeadlineExceeded(f"node {node}: no connection in time")

    def _start(self, node: int, bulk: bool, link: _Link) -> None:  # noqa: FBT001
        """Start connecting if necessary. Raises Unavailable during a back-off."""
        if link.connecting or (link.peer is not None and link.peer.alive):
            return
        address = self._resolve(node)
        if address is None:
            raise Unavailable(f"node {node} is not in the cluster map", node=node)
        if address != link.address:
            link.address, link.retry_at, link.backoff_s = address, 0.0, BACKOFF_S_MIN
        if trio.current_time() < link.retry_at:
            raise link.unavailable(node)
        self._spawn(self._run_link, node, bulk, link, address)
        link.connecting = True
        link.changed = trio.Event()

    async def _run_link(self, node: int, bulk: bool, link: _Link, address: tuple[str, int]) -> None:  # noqa: FBT001
        """Connect to a node, then process the RPC connection's traffic until it closes."""
        peer = None
        try:
            peer = await self._open(*address, node, link.limit_s)
            link.backoff_s, link.limit_s = BACKOFF_S_MIN, CONNECT_LIMIT_S
            link.failed = False
        except CfsError as error:
            link.error = str(error)
            link.refused = isinstance(error, Refused)
            link.at_limit = error.is_at_limit
            link.outdated = isinstance(error, levels.Newer)
            link.revoked = link.refused and error.is_revoked
            link.failed = True
            slow = isinstance(error, TooSlow)
            link.limit_s = min(2 * link.limit_s, CONNECT_LIMIT_S_MAX) if slow else CONNECT_LIMIT_S
            link.retry_at = trio.current_time() + link.backoff_s
            link.backoff_s = min(2 * link.backoff_s, BACKOFF_S_MAX)
            link.posts.clear()
            return
        finally:
            link.peer = peer
            link.connecting = False
            link.changed.set()
        try:
            posts, link.posts = link.posts, []
            with contextlib.suppress(Unavailable):  # one-way messages may be dropped
                for method, request, payload in posts:
                    peer.post(method, request, payload)
            if self._on_connect is not None and not bulk:
                self._on_connect(node, peer)
            await peer.run()
        finally:
            if link.peer is peer:  # else it was replaced while handlers were finishing
                link.peer = None
            if self._on_disconnect is not None and not bulk:
                self._on_disconnect(node, peer)

    async def _open(self, host: str, port: int, node: int | None, limit_s: float) -> Peer:
        """Open an RPC connection: connect, authenticate and negotiate the protocol version.

        Raises TooSlow, Unavailable, Refused, Malformed.
        """
        try:
            with trio.fail_after(limit_s):
                peer = await self._handshake(host, port, node)
                if self._ready is not None and peer.clock_ms and await self._ready(peer.clock_ms):
                    peer.close("this side has a new certificate")
                    peer = await self._handshake(host, port, node)
        except trio.TooSlowError:
            raise TooSlow(f"{host}:{port} did not answer in {limit_s} s") from None
        return peer

    async def _handshake(self, host: str, port: int, node: int | None) -> Peer:
        connection = await self._transport.connect(host, port)
        peer = Peer(connection, self._service, self.counters, congestion=self.congestion)
        self._check(peer, host, port, node)
        await peer.greet()
        if peer.expired:
            error = peer.expiry_error()
            peer.close("its certificate has expired")
            raise error
        return peer

    def _check(self, peer: Peer, host: str, port: int, node: int | None) -> None:
        """Refuse a peer with the wrong role, the wrong name or a revoked certificate."""
        name = self._name_of(node) if self._name_of is not None and node is not None else None
        fault = ""
        if peer.role not in _SERVING:
            fault = f"has role {peer.role}, which is not a server role"
        elif name is not None and peer.name != name:
            fault = f"is {peer.name}, not {name}"
        elif self._refused(peer.serial):
            fault = f"presents the revoked certificate {peer.serial:x}"
        if fault:
            peer.close(fault)
            raise Refused(f"{host}:{port} {fault}")


async def _outcome(
    peer: Peer,
    method: Method[RequestT, ReplyT],
    request: RequestT,
    payload: Buffer,
    timeout_s: float,
) -> tuple[ReplyT, Received] | CfsError:
    """Make an RPC and return its reply, or return its error instead of raising it.

    No nursery can then wrap the error.
    """
    try:
        return await peer.call(method, request, payload, timeout_s=timeout_s)
    except CfsError as error:
        return error
