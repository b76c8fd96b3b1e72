"""Interfaces to the network, clock, randomness and threads, which a simulator can replace.

Monotonic time and sleeping are trio's (`trio.current_time`, `trio.sleep`): the simulator replaces
trio's clock. Everything else comes through here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, TypeVarTuple

from cfs.core.api.methods import Method, ReplyT, RequestT

if TYPE_CHECKING:
    from outcome import Outcome

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")
ReplyCallback = Callable[["Outcome[tuple[Any, Any]]"], None]
"""A callback that receives an RPC's reply and payload, or its error.

The error is a CfsError. The callback must not block or raise.
"""


class WallClock(Protocol):
    """A source of wall-clock time."""

    def time_ns(self) -> int:
        """Return the wall-clock time in nanoseconds since the Unix epoch; it may jump."""
        ...


class Entropy(Protocol):
    """A source of random bytes."""

    def random_bytes(self, count: int) -> bytes:
        """Return `count` unpredictable bytes."""
        ...


class Calls(Protocol):
    """The interface for RPC calls to nodes by id, implemented by `cfs.net.pool.Pool`."""

    async def call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Any = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Any]:
        """Send an RPC to a node and return its reply and payload. Raises CfsError."""
        ...


class EagerCalls(Calls, Protocol):
    """An RPC client that can also deliver a reply to a callback instead of a waiting task."""

    def start_call(
        self,
        node: int,
        method: Method[RequestT, Any],
        request: RequestT,
        on_reply: ReplyCallback,
        *,
        timeout_s: float,
    ) -> None:
        """Start an RPC to a node without waiting; a callback receives its outcome.

        `on_reply` is called once, after this returns.
        """
        ...


class Threads(Protocol):
    """A bounded thread pool for blocking calls and native code that releases the GIL."""

    async def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Run `function(*args)` off the event loop; cancellation waits for it."""
        ...


class Connection(Protocol):
    """An authenticated byte stream.

    `peer_role`, `peer_name` and `peer_serial` come from the peer's certificate.
    """

    peer_role: str
    peer_name: str
    peer_serial: int

    async def send(self, parts: list[bytes | bytearray | memoryview]) -> None:
        """Send every byte of `parts`. Raises Unavailable when the peer is gone."""
        ...

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte into `buffer`; 0 at the end. Raises Unavailable."""
        ...

    def close(self) -> None:
        """Close the connection immediately; pending RPCs raise Unavailable."""
        ...

    def reset(self) -> None:
        """Close the connection so that the peer cannot take it for the end of this process."""
        ...

    def hung_up(self) -> bool:
        """Return whether the peer has closed the connection, rather than anybody has reset it."""
        ...


class Listener(Protocol):
    """Accepts connections."""

    @property
    def port(self) -> int:
        """The port number on which this listener accepts connections."""
        ...

    async def serve(self, handler: Callable[[Connection], object]) -> None:
        """Accept connections until cancelled.

        `handler` is an async function, run in a task of its own per connection.
        """
        ...


class Transport(Protocol):
    """Opens and accepts authenticated connections."""

    async def connect(self, host: str, port: int) -> Connection:
        """Connect and authenticate both ways. Raises Unavailable or Refused."""
        ...

    async def listen(self, host: str, port: int) -> Listener:
        """Bind a listener to an address.

        Raises Unavailable naming the address and the cause when the port is in use.
        """
        ...
