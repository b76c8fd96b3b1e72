"""Runs the handlers for the incoming requests of a connection.

An immediate result is sent at once. An awaitable runs in a task until its reply, the caller's
cancellation or deadline, or the end of the connection. One such task then stays, with its cancel
scope, for the next request; so a handler must leave its context variables as it found them.

Requests above the member's limits (`accounts`) get Unavailable; a correct caller stays below them
(`cfs.net.calls`). A tenant's requests are also counted against the limits of its volume (`meter`).
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any

import msgspec
import outcome
import trio

from cfs.core.api import loads
from cfs.core.api.store import SEGMENT_BYTES_MAX
from cfs.core.errors import CfsError, DeadlineExceeded, Malformed, Throttled, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.net.accounts import BOUNDS, LIST_MAX, RATES, TENANT_BYTES_MAX, Account, check_lists
from cfs.net.counters import Counters
from cfs.net.frame import Header, Kind, Received, encode
from cfs.net.handlers import DECODE_REQUEST, Context, Served, Service
from cfs.net.log import LOG
from cfs.net.outbox import Outbox

if TYPE_CHECKING:
    from cfs.net.peer import Peer

GATHER_TASKS = 4
"""The number of running RPC handlers from which replies are coalesced to save system calls."""

RENEWAL_METHODS = frozenset({"root.map", "root.renew"})
"""The RPC methods that a caller with an expired certificate may use in order to renew it.

They are finding the root leader, and the renewal itself.
"""

_REQUEST, _REPLY, _ERROR = int(Kind.REQUEST), int(Kind.REPLY), int(Kind.ERROR)


class _Request(msgspec.Struct):
    """A request whose handler has to wait. The id of a one-way message is 0."""

    id: int
    method: str
    answer: Awaitable[Any]
    size: int


class Serving:
    """The running request handlers of one peer."""

    def __init__(
        self, peer: Peer, service: Service, outbox: Outbox, counters: Counters, account: Account
    ) -> None:
        self._peer = peer
        self._service = service
        self._outbox = outbox
        self._counters = counters
        self._scopes: dict[int, trio.CancelScope] = {}
        self._deadlines: dict[trio.CancelScope, float] = {}
        self._idle: tuple[trio.lowlevel.Task, trio.CancelScope] | None = None
        self._tasks = 0
        self._account = account
        self._scope = peer.scope
        self._meter = service.meter if peer.scope.tenant and peer.scope.volume else None

    def start(
        self, nursery: trio.Nursery, header: Header, message: Received, payload: Received
    ) -> None:
        """Dispatch an incoming RPC request to its handler, inline or in a task.

        One-way messages are dispatched likewise. Raises Malformed.
        """
        served = self._service.table[header.method]
        request_id = header.request if header.kind == _REQUEST else 0
        if (refusal := self._refusal(served.name, header)) is not None:
            self._reply_error(request_id, refusal)
            return
        try:
            request = DECODE_REQUEST[served.method.number](message)
        except UNREADABLE as error:
            raise Malformed(
                f"{served.name} cannot be read: {error}", reason="undecodable"
            ) from None
        size = len(message) + len(payload)
        if self._scope.tenant:
            self._count(served.name, request, size)
            size += min(loads.bytes_asked(request, SEGMENT_BYTES_MAX), SEGMENT_BYTES_MAX)
        wait_ms = header.deadline_ms
        context = Context(
            peer=self._peer,
            method=served.name,
            deadline=trio.current_time() + wait_ms / 1000 if wait_ms else None,
            epoch=header.epoch,
        )
        try:
            if self._account.bounded:
                if len(message) > LIST_MAX:
                    check_lists(request)
                if served.name in RATES:
                    self._account.spend(served.name)
            answer = _invoke_handler(served, context, request, payload)
            if not hasattr(answer, "__await__"):
                self._reply(request_id, answer)
                return
        except CfsError as error:
            self._reply_error(request_id, error)
            return
        except Exception as error:  # noqa: BLE001 - our bug must not take every caller down
            self._reply_internal_error(request_id, served.name, error)
            return
        self._spawn(nursery, request_id, context, answer, size)

    def cancel(self, request_id: int) -> None:
        """Cancel the handler of an RPC request whose caller has stopped waiting."""
        scope = self._scopes.pop(request_id, None)
        if scope is not None:
            scope.cancel()

    @property
    def earliest_deadline(self) -> float:
        """The time at which `expire` next has a handler to cancel."""
        return min(self._deadlines.values(), default=math.inf)

    def expire(self, now: float) -> None:
        """Cancel the handlers whose deadline has passed."""
        for scope in [scope for scope, deadline in self._deadlines.items() if deadline <= now]:
            del self._deadlines[scope]
            scope.cancel()

    def _refusal(self, method: str, header: Header) -> CfsError | None:
        """Return why a request is not even decoded, if so."""
        refusal: CfsError | None = None
        if self._peer.expired and method not in RENEWAL_METHODS:
            refusal = self._peer.expiry_error(for_peer=True)
        if not self._scope.tenant:
            return refusal
        if refusal is None and method not in loads.UNMETERED:
            if self._account.memory_bytes() > TENANT_BYTES_MAX // 2:
                refusal = Throttled("this member has too much data in transit", wait_s=0.0)
            elif self._meter is not None:
                refusal = self._meter.refusal(self._scope.volume, method)
        if refusal is not None or method in loads.UNMETERED:
            self._account.count_free_frame(
                decoded=header.message_bytes if refusal is None else 0,
                ignored=header.message_bytes + header.payload_bytes,
            )
        return refusal

    def _count(self, method: str, request: Any, size: int) -> None:
        if self._meter is None:
            return
        operations = 0 if method in loads.UNMETERED else loads.operations_of(request)
        if operations or size >= loads.COUNTED_BYTES_MIN:
            self._meter.charge(self._scope.volume, operations, loads.bytes_of(request, size))

    def _spawn(
        self,
        nursery: trio.Nursery,
        request_id: int,
        context: Context,
        answer: Awaitable[Any],
        size: int,
    ) -> None:
        if not self._account.begin(size):
            self._counters.add("request_crowded")
            if inspect.iscoroutine(answer):
                answer.close()
            limit = f"the limit is {BOUNDS.requests}, or {BOUNDS.waiting_bytes >> 20} MiB"
            self._reply_error(
                request_id, Unavailable(f"this member has too many requests in flight: {limit}")
            )
            return
        self._tasks += 1
        request = _Request(request_id, context.method, answer, size)
        if self._idle is None:
            scope = trio.CancelScope()
            nursery.start_soon(self._work, scope, [request])
        else:
            (task, scope), self._idle = self._idle, None
            trio.lowlevel.reschedule(task, outcome.Value(request))
        if request_id:
            self._scopes[request_id] = scope
        if context.deadline is not None:
            self._deadlines[scope] = context.deadline
            self._peer.watch_at(context.deadline)

    async def _work(self, scope: trio.CancelScope, first: list[_Request]) -> None:
        """Run requests until one is cancelled or another task is idle.

        No variable refers to a finished request, so an idle task keeps no buffers alive.
        """
        task = trio.lowlevel.current_task()
        with scope:
            await self._run(scope, first.pop())
            while self._idle is None and not scope.cancel_called:
                self._idle = (task, scope)
                await self._run(scope, await trio.lowlevel.wait_task_rescheduled(self._end_idle))

    def _end_idle(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._idle = None
        return trio.lowlevel.Abort.SUCCEEDED

    async def _run(self, scope: trio.CancelScope, request: _Request) -> None:
        try:
            result = await request.answer
            if self._outbox.full:
                self._deadlines.pop(scope, None)  # the caller knows whether replies are arriving
                await self._outbox.wait_for_space()
            self._reply(request.id, result)
        except CfsError as error:
            self._reply_error(request.id, error)
        except Exception as error:  # noqa: BLE001 - our bug must not take every caller down
            self._reply_internal_error(request.id, request.method, error)
        except BaseException as error:
            if scope.cancel_called and (bug := _beside_cancellation(error)) is not None:
                self._reply_internal_error(request.id, request.method, bug)
                return
            if scope.cancel_called and request.id in self._scopes:
                late = DeadlineExceeded(f"{request.method}: deadline exceeded")
                self._reply_error(request.id, late)
            raise
        finally:
            self._scopes.pop(request.id, None)
            self._deadlines.pop(scope, None)
            self._tasks -= 1
            self._account.end(request.size)

    def _reply(self, request_id: int, answer: Any) -> None:
        if not request_id:
            return
        reply, payload = answer if type(answer) is tuple else (answer, b"")
        head = encode(
            _REPLY,
            reply,
            request=request_id,
            payload_bytes=len(payload),
            epoch=self._service.epoch(),
        )
        if self._meter is not None and len(head) + len(payload) >= loads.COUNTED_BYTES_MIN:
            self._meter.charge(self._scope.volume, 0, len(head) + len(payload))
        self._outbox.push(head, payload, gather=self._tasks >= GATHER_TASKS)

    def _reply_error(self, request_id: int, error: CfsError) -> None:
        if error.is_revoked:  # by a handler's own call: the caller must try another server
            error = Unavailable(str(error))
        if request_id:
            epoch = self._service.epoch()
            self._outbox.push(encode(_ERROR, error.to_wire(), request=request_id, epoch=epoch))

    def _reply_internal_error(self, request_id: int, name: str, error: Exception) -> None:
        if isinstance(error, OverflowError):  # a number of the request does not fit a key
            self._reply_error(request_id, Malformed(f"{name}: a number is out of range"))
            return
        self._counters.add("handler_bug")
        LOG.error("handler_failed", method=name, peer=self._peer.name, exc_info=error)
        self._reply_error(request_id, CfsError(f"{name} failed at the server: {error!r}"))


def _beside_cancellation(error: BaseException) -> Exception | None:
    """Return the errors that a handler's own tasks raised while they were being cancelled."""
    rest = error.split(trio.Cancelled)[1] if isinstance(error, BaseExceptionGroup) else None
    return rest if isinstance(rest, Exception) else None


def _invoke_handler(served: Served, context: Context, request: Any, payload: Received) -> Any:
    if served.handler is None:
        raise Unavailable(f"{served.name} is not served here")
    return served.handler(context, request, payload)
