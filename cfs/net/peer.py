"""A bidirectional RPC connection: either side may call the other.

Covers the hello, the read loop, frame dispatch, deadlines and keepalive. The read loop runs
non-blocking handlers inline and sends all replies to one read together.

Invariants: every call ends exactly once, by its reply, an error, its deadline, its cancellation or
the end of the connection. A handler's task is cancelled when its caller cancels, when the deadline
passes, or when the connection ends. A frame that no correct peer sends, or that the peer's role may
not send, closes the connection before the frame is decoded or memory is allocated for it.

A call's timeout measures the lack of progress: it restarts while data moves on the connection,
unless the peer has answered a much later call. Buffers and proxies hide from a sender whether its
bytes arrive, so the receiver of a slow frame says so with unsolicited PONGs.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, NoReturn

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import Role, effective_scope
from cfs.core.api.loads import COUNTED_BYTES_MIN
from cfs.core.api.methods import BY_NAME, BY_NUMBER, Method, ReplyT, RequestT
from cfs.core.api.volumes import DEFAULT_SCOPE, Scope
from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    Malformed,
    Refused,
    Unavailable,
    from_wire,
)
from cfs.core.formats import UNREADABLE
from cfs.net import hello
from cfs.net.accounts import TENANT_BYTES_MAX, Account
from cfs.net.calls import Call, Calls
from cfs.net.certificates import Subject
from cfs.net.clocks import SKEW_MS_MAX, describe_clocks, format_time
from cfs.net.congestion import TIMEOUT_S_MIN, Congestion
from cfs.net.counters import Counters
from cfs.net.frame import Buffer, Header, Kind, Received, encode
from cfs.net.handlers import DECODE_REPLY, Service
from cfs.net.outbox import Outbox
from cfs.net.ports import Connection, ReplyCallback
from cfs.net.receiver import Receiver
from cfs.net.serving import Serving
from cfs.net.silence import BUSY_SILENCE_S, Silence, Verdict

HELLO_LIMIT_S = 5.0
HELLO_BYTES_MAX = 4096
STALL_LIMIT_S = 10.0
"""How long a peer may leave RPC replies unread before it is disconnected."""
SLOW_STALL_LIMIT_S = 60.0
"""The same on a slow link, where the kernel takes more data only in large steps."""
ROUND_TRIPS, DELAY_S_MAX = 3, 3.0
"""Every timeout is longer by this many round trips, and by at most this time."""
PROGRESS = 1
"""The request number of a PONG that reports progress. Older releases take it for a plain one."""
DEADLINE_S_MAX = 4_000_000
"""The longest deadline that a frame header can carry; longer ones are capped."""
RELAX_S = 0.25
"""How often at most a reply postpones the next check of deadlines, at the cost of a timer."""
GATHER_CALLS = 4
"""The number of RPCs in flight from which requests are coalesced to save system calls."""

_REQUEST, _REPLY, _ERROR = int(Kind.REQUEST), int(Kind.REPLY), int(Kind.ERROR)
_CANCEL, _ONEWAY = int(Kind.CANCEL), int(Kind.ONEWAY)
_HELLO, _PING, _PONG = int(Kind.HELLO), int(Kind.PING), int(Kind.PONG)

_DECODE_ERROR = msgspec.msgpack.Decoder(tuple[int, int, str, dict[str, Any]]).decode


class Peer:
    """One RPC connection. Call `greet`, then `run` in a separate task.

    `role`, `name` and `serial` come from the peer's certificate, and `software` is its version.
    `closed` is set on disconnect. `subject` has the certificate's dates, and `expired` is
    whether it had expired at `now_ms`, the local time of the handshake. `clock_ms` is the peer's
    time then. Transports without certificates provide none of these four.
    """

    def __init__(
        self,
        connection: Connection,
        service: Service,
        counters: Counters,
        account: Account | None = None,
        congestion: Congestion | None = None,
    ) -> None:
        self.role = connection.peer_role
        self.name = connection.peer_name
        self.serial = connection.peer_serial
        self.named_scope: Scope = getattr(connection, "peer_scope", DEFAULT_SCOPE)
        self.scope = effective_scope(self.role, self.named_scope)
        """The volumes that the peer may reach."""
        self.subject: Subject | None = getattr(connection, "peer_subject", None)
        self.expired: bool = getattr(connection, "peer_expired", False)
        self.now_ms: int = getattr(connection, "now_ms", 0)
        self.clock_ms = 0
        self.software = ""
        self.native = False
        """Whether the peer uses the native engine."""
        self.newest = levels.OLDEST
        """The highest cluster feature level that the peer's software supports."""
        self.protocol = 0
        self.denied = ""
        """Why this side refused the peer's role or certificate; empty if it did not."""
        self.closed = trio.Event()
        self.hung_up_at = math.inf
        """The trio time at which the other side closed the connection; a reset does not count."""
        self.trickled_at = -math.inf
        """The trio time at which a frame that arrives slowly last made progress."""
        self.counters = counters
        self._connection = connection
        self._service = service
        self._outbox = Outbox(connection, self._send_failed)
        self._receiver = Receiver(connection, self._admit, self._trickling)
        self._congestion = congestion or Congestion()
        self._round_trip_s = 0.0
        """The shortest time that the hello or a call has taken."""
        self._delivered_at = -math.inf
        """When the peer last confirmed the arrival of a payload, or of a part of a frame."""
        self._answered_began = -math.inf
        """When the latest of the answered calls was sent."""
        self._calls = Calls()
        self._account = account or Account()
        self._serving = Serving(self, service, self._outbox, counters, self._account)
        self._silence = Silence()
        self._last_id = 0
        self._error: CfsError | None = None
        self._greeted = False
        self._nursery: trio.Nursery | None = None
        self._watch_scope = trio.CancelScope()
        self._relax_at = 0.0

    # --- calling ---------------------------------------------------------------------------------

    @property
    def last_heard(self) -> float:
        """The monotonic (trio) time at which bytes last arrived from the RPC peer."""
        return self._receiver.last_heard

    @property
    def data_at(self) -> float:
        """The monotonic (trio) time at which a payload, or part of a large frame, last arrived."""
        return self._receiver.data_at

    @property
    def buffered_bytes(self) -> int:
        """The bytes of the frames that are being received or wait to be sent."""
        return self._receiver.large_bytes + self._outbox.bytes_queued

    @property
    def has_unread(self) -> bool:
        """Whether more has been received than the frame that is being handled."""
        return self._receiver.has_unread

    @property
    def alive(self) -> bool:
        """Whether the connection is open, as far as this side knows."""
        return self._error is None

    @property
    def pending_count(self) -> int:
        """The number of RPC calls that await a reply."""
        return len(self._calls)

    async def call(
        self,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: Buffer = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Received]:
        """Call a method on the peer and return `(reply, payload)`.

        Raises what the handler raised, Unavailable on a lost connection (the request may have
        taken effect), Refused when the peer may not be asked this, DeadlineExceeded, Malformed when
        the request exceeds a frame. Cancelling cancels the handler.
        """
        if self._outbox.full or not self._calls.may_send(len(payload)):
            await self._wait_credit(len(payload), method, timeout_s)
        deadline = trio.current_time() + timeout_s
        wake = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
        request_id = self.start_call(method, request, payload, wake, deadline)

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._calls.forget(request_id)
            self._outbox.push(encode(_CANCEL, request=request_id))
            return trio.lowlevel.Abort.SUCCEEDED

        answer: tuple[Any, Received] = await trio.lowlevel.wait_task_rescheduled(abort)
        return answer

    def start_call(
        self,
        method: Method[RequestT, Any],
        request: RequestT,
        payload: Buffer,
        on_reply: ReplyCallback,
        deadline: float,
    ) -> int:
        """Send a request and return its id; `on_reply` receives the outcome unless this raises.

        Raises as `call`, and Unavailable when the queue is full.
        """
        row = BY_NAME[method]
        if self.role not in row.servers:
            raise Refused(
                (
                    f"{self.name} is a {self.role} node and is not trusted to serve "
                    f"{method}: check that the metadata addresses point to metadata nodes"
                ),
                reason="impostor",
            )
        self._check_can_send()
        now, calls = trio.current_time(), self._calls
        self._last_id = request_id = self._last_id + 1
        head = encode(
            _REQUEST,
            request,
            method=row.number,
            request=request_id,
            payload_bytes=len(payload),
            epoch=self._service.epoch(),
            deadline_ms=max(1, round(min(deadline - now, DEADLINE_S_MAX) * 1000)),
        )
        self._outbox.push(head, payload, gather=len(calls) >= GATHER_CALLS)
        if self._error is not None:
            raise self._lost()
        self.watch_at(deadline if len(calls) else min(deadline, now + BUSY_SILENCE_S))
        call = Call(on_reply, row.number, now, deadline - now, deadline, len(payload))
        calls.begin(request_id, call, now)
        return request_id

    def post(self, method: Method[RequestT, Any], request: RequestT, payload: Buffer = b"") -> None:
        """Send the peer an RPC message that gets no reply, without waiting.

        Raises Unavailable when the queue is full or closed.
        """
        self._check_can_send()
        head = encode(
            _ONEWAY,
            request,
            method=BY_NAME[method].number,
            payload_bytes=len(payload),
            epoch=self._service.epoch(),
        )
        self._outbox.push(head, payload)

    def close(self, reason: str = "closed on this side") -> None:
        """Close the RPC connection at once; pending calls raise Unavailable with the reason."""
        self._end(Unavailable(f"connection to {self.role} {self.name}: {reason}"))

    def reset(self, reason: str) -> None:
        """Do as `close`, and discard the data that the kernel has not delivered yet."""
        self._connection.reset()
        self.close(reason)

    @property
    def distrusted(self) -> bool:
        """Whether the CA of the peer's certificate was retired after it connected."""
        return getattr(self._connection, "peer_distrusted", False)

    def refuse(self, error: CfsError) -> None:
        """Reject a new RPC connection before handling any request, and tell the peer why."""
        self._reject(error)

    def close_revoked(self) -> None:
        """Close the connection, notifying the peer that its certificate is revoked."""
        self.denied = f"certificate {self.serial:x} is revoked"
        self._reject(Refused(self.denied, reason="revoked"))

    @property
    def is_old(self) -> bool:
        """Whether the peer's software is too old for the cluster's feature level."""
        return self.newest < self._service.level()

    def close_outdated(self) -> None:
        """Close the connection, notifying the peer that it is too old for the feature level."""
        self._reject(
            Refused(
                (
                    f"the cluster is at level {self._service.level()}, and cfs "
                    f"{self.software} of {self.role} {self.name} supports feature levels up "
                    f"to {self.newest}: upgrade it"
                ),
                reason="format",
            )
        )

    def expiry_error(self, *, for_peer: bool = False) -> Refused:
        """Return the error for an expired peer certificate, showing both clocks.

        `for_peer` words the message from the peer's point of view.
        """
        expiry = "" if self.subject is None else f" {format_time(self.subject.not_after_s * 1000)}"
        ours, theirs = self.now_ms, self.clock_ms
        clocks = (
            describe_clocks(theirs, ours, "the cluster")
            if for_peer
            else describe_clocks(ours, theirs, self.name)
        )
        text = f"the certificate of {self.role} {self.name} expired{expiry}; {clocks}"
        skewed = bool(theirs) and abs(ours - theirs) >= SKEW_MS_MAX
        return Refused(text, reason="clock" if skewed else "lapsed")

    @property
    def _moved_at(self) -> float:
        """When data, as opposed to small messages, last moved in either direction."""
        return max(self._receiver.data_at, self._outbox.last_progress, self._delivered_at)

    @property
    def _delay_s(self) -> float:
        return min(ROUND_TRIPS * self._round_trip_s, DELAY_S_MAX)

    def _idle_limit_s(self, timeout_s: float) -> float:
        """Return how long a call with a timeout waits without progress on this link."""
        is_slow = self._congestion.is_slow(trio.current_time())
        return max(timeout_s, TIMEOUT_S_MIN if is_slow else 0.0) + self._delay_s

    def _postpone(self, call: Call) -> float:
        """Return the deadline of a call whose timeout has passed."""
        limit_s = self._idle_limit_s(call.timeout_s)
        is_overtaken = self._answered_began > call.began + limit_s / 2
        return (call.began if is_overtaken else max(call.began, self._moved_at)) + limit_s

    def _note_round_trip(self) -> None:
        if (measure := getattr(self._connection, "round_trip_s", None)) is not None:
            self._congestion.note_round_trip(trio.current_time(), measure())

    def _trickling(self) -> None:
        self.trickled_at = trio.current_time()
        self._congestion.note(self.trickled_at)
        self._outbox.push(encode(_PONG, request=PROGRESS, epoch=self._service.epoch()))

    async def _wait_credit(self, size: int, method: str, timeout_s: float) -> None:
        began = trio.current_time()
        while True:
            deadline = max(began, self._moved_at) + self._idle_limit_s(timeout_s)
            if self._error is not None or (not self._outbox.full and self._calls.may_send(size)):
                return
            if trio.current_time() >= deadline:
                break
            with trio.move_on_at(deadline):
                if self._outbox.full:
                    await self._outbox.wait_for_space()
                else:
                    await self._calls.wait_credit()
        raise DeadlineExceeded(
            f"{method} to {self.role} {self.name}: timed out waiting for space in the send queue"
        )

    def _check_can_send(self) -> None:
        if self._error is not None:
            raise self._lost()
        if self._outbox.full:
            raise Unavailable(f"the queue to {self.role} {self.name} is full", full=True)

    def _lost(self) -> CfsError:
        assert self._error is not None
        return type(self._error)(str(self._error), peer=self.name, **self._error.detail)

    # --- connection lifecycle --------------------------------------------------------------------

    async def greet(self) -> None:
        """Exchange version negotiation (HELLO) messages with the peer, within 5 s.

        Raises Refused, Malformed, Unavailable.
        """
        began = trio.current_time()
        try:
            with trio.fail_after(HELLO_LIMIT_S):
                epoch = self._service.epoch()
                ours = hello.ours(level=self._service.level(), now_ms=self.now_ms)
                if self.role == Role.ENROL:
                    # Older software shows our reason for a refusal only if it replaces the HELLO.
                    self._greet(await self._receiver.next(), ours)
                    await self._connection.send([encode(_HELLO, ours, epoch=epoch)])
                else:
                    await self._connection.send([encode(_HELLO, ours, epoch=epoch)])
                    self._greet(await self._receiver.next(), ours)
            self._round_trip_s = trio.current_time() - began
            self._note_round_trip()
        except trio.TooSlowError:
            error = Unavailable(f"{self.role} {self.name} sent no hello in time")
            self._end(error)
            raise error from None
        except CfsError as error:
            self._reject(error)
            raise
        except BaseException:
            self.close()
            raise
        finally:
            if self._error is not None:
                self._receiver.close()

    def _greet(self, frame: tuple[Header, Received, Received] | None, ours: hello.Hello) -> None:
        if frame is None:
            raise Unavailable(f"{self.role} {self.name} closed the connection before its hello")
        header, message, _payload = frame
        if header.kind == _ERROR:
            error = _read_error(message)
            self._end(error)  # not counted: peer-chosen reasons would make unbounded counters
            raise error
        theirs = hello.decode(message)
        self.newest = theirs.format_max
        self.software = theirs.software
        self.native = theirs.native
        self.protocol = hello.agree(theirs, ours)
        self.clock_ms = theirs.now_ms
        self._greeted = True
        self._note_epoch(header.epoch)

    async def run(self) -> None:
        """Serve the connection until it ends. Errors caused by the peer are not raised."""
        assert self._greeted
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                if self._error is None:
                    nursery.start_soon(self._outbox.run)
                    nursery.start_soon(self._watch)
                    await self._read(nursery)
                nursery.cancel_scope.cancel()
        finally:
            self._nursery = None
            self.close("its task ended")
            self._receiver.close()

    async def _read(self, nursery: trio.Nursery) -> None:
        receiver, outbox, is_tenant = self._receiver, self._outbox, self.scope.tenant
        try:
            while self._error is None:
                frame = await receiver.next()
                if frame is None:
                    self._note_hang_up()
                    self.close("closed by the peer")
                    return
                outbox.corked = True
                full = False
                try:
                    while frame is not None and not full:
                        self._dispatch(nursery, *frame)
                        # Only requests produce replies. A side that only calls never stops reading;
                        # otherwise two full queues would deadlock.
                        full = frame[0].kind == _REQUEST and outbox.full
                        full = full or (is_tenant and self._account.read_at > trio.current_time())
                        frame = None if full else receiver.next_buffered()
                finally:
                    outbox.uncork()
                if full:
                    await self._stall()
        except CfsError as error:
            self._note_hang_up()
            self._reject(error)

    def _send_failed(self, error: CfsError) -> None:
        self._note_hang_up()
        self._end(error)

    def _note_hang_up(self) -> None:
        if self._error is None and self._connection.hung_up():
            self.hung_up_at = trio.current_time()

    async def _stall(self) -> None:
        """Apply backpressure: stop reading requests from a peer that leaves RPC replies unread.

        A tenant that sends too many uncounted frames is read more slowly.
        """
        if self._account.read_at > trio.current_time():
            await trio.sleep_until(self._account.read_at)
        began = trio.current_time()
        limit_s = SLOW_STALL_LIMIT_S if self._congestion.is_slow(began) else STALL_LIMIT_S
        while self._outbox.full:
            deadline = max(began, self._outbox.last_progress) + limit_s
            if trio.current_time() >= deadline:
                self.counters.add("connection_stalled")
                self.close(f"the peer read nothing for {limit_s:.0f} s")
                return
            with trio.move_on_at(deadline):
                await self._outbox.wait_for_space()

    def _reject(self, error: CfsError) -> None:
        """Close the connection; count a protocol error or refusal and send it to the peer."""
        reportable = isinstance(error, (Malformed, Refused)) or "reason" in error.detail
        if reportable and self._error is None:
            self.counters.add(f"connection_{error.detail.get('reason', 'refused')}")
            send_now = getattr(self._connection, "send_now", None)
            if send_now is not None and not self._outbox.bytes_queued:
                try:
                    send_now(encode(_ERROR, error.to_wire()))
                except Unavailable:
                    self.counters.add("connection_gone")
        self._end(error)

    def _end(self, error: CfsError) -> None:
        if self._error is not None:
            return
        # Store a copy: a raised error keeps its callers' frames alive.
        kind = Refused if isinstance(error, Refused) else Unavailable
        self._error = kind(str(error), **_revocation(error))
        self._outbox.close()
        self._connection.close()
        self._calls.fail_all(self._lost)
        self.closed.set()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    def watch_at(self, deadline: float) -> None:
        """Check the deadlines of this connection's calls and handlers at this time or earlier."""
        if deadline < self._watch_scope.deadline:  # noqa: PLR1730 - setting it costs a heap operation
            self._watch_scope.deadline = deadline

    def _relax_watch(self) -> None:
        """Spare a rarely used connection the check that an answered call has scheduled."""
        self._relax_at = self._receiver.last_heard + RELAX_S
        self._watch_scope.deadline = self._next_check()

    def _next_check(self) -> float:
        next_poll = self._silence.next_poll(*self._silent_since())
        return min(next_poll, self._calls.earliest_deadline, self._serving.earliest_deadline)

    async def _watch(self) -> None:
        """Expire overdue calls and handlers, ping a silent peer, and disconnect a dead one."""
        calls = self._calls
        while self._error is None:
            self._watch_scope = trio.CancelScope(deadline=self._next_check())
            with self._watch_scope as scope:
                await trio.sleep_forever()
            now = trio.current_time()
            self._note_round_trip()
            self._serving.expire(now)
            for request_id, call in calls.expire(now, self._postpone):
                self._outbox.push(encode(_CANCEL, request=request_id))
                name = BY_NUMBER[call.method].name
                calls.fail(call, DeadlineExceeded(f"{name}: {self.name} did not answer in time"))
            match self._silence.judge(now, scope.deadline, *self._silent_since()):
                case Verdict.PING:
                    self._outbox.push(encode(_PING, epoch=self._service.epoch()))
                case Verdict.GIVE_UP:
                    self.counters.add("connection_silent")
                    self.reset("no response to ping")
                case Verdict.WAIT:
                    pass

    def _silent_since(self) -> tuple[float, float | None]:
        """Return `heard` and `busy_since` for `Silence`. A slow link counts as an idle one."""
        heard = max(self._receiver.last_heard, self._outbox.last_progress) + self._delay_s
        busy_since = self._calls.busy_since
        if busy_since is None or self._congestion.is_slow(trio.current_time()):
            return heard, None
        return heard, busy_since + self._delay_s

    # --- frames ----------------------------------------------------------------------------------

    def _admit(self, header: Header) -> None:
        """Reject an invalid or unauthorised RPC frame by its header, before reading its body.

        Raises Malformed, Refused.
        """
        kind = header.kind
        if self.scope.tenant:
            self._admit_tenant(header)
        if kind in (_REQUEST, _ONEWAY) and self._greeted:
            served = self._service.table.get(header.method)
            if served is None:
                raise Malformed(f"method {header.method} is unknown", reason="method")
            if not served.method.allows(self.role, self.scope):
                caller = "a tenant" if self.role in served.method.callers else f"role {self.role}"
                self.denied = f"{caller} may not call {served.name}"
                raise Refused(self.denied, reason="role")
            if self._service.refused(self.serial):
                raise Refused(f"certificate {self.serial:x} is revoked", reason="revoked")
        elif not self._greeted:
            if kind not in (_HELLO, _ERROR) or _is_large(header):
                raise Malformed("the first frame is not a hello", reason="hello")
        elif kind == _HELLO:
            raise Malformed("a second hello", reason="hello")
        elif kind not in (_REPLY, _ERROR) and _is_large(header):
            raise Malformed(f"a {Kind(kind).name} frame is too large", reason="oversized")

    def _admit_tenant(self, header: Header) -> None:
        size = header.message_bytes + header.payload_bytes
        if self._account.memory_bytes() + size > TENANT_BYTES_MAX:
            text = f"{self.name} has more than {TENANT_BYTES_MAX >> 20} MiB in transit to this node"
            raise Unavailable(text, reason="crowded")
        is_awaited = header.kind in (_REPLY, _ERROR) and len(self._calls) and not _is_large(header)
        if header.kind not in (_REQUEST, _ONEWAY) and not is_awaited:
            self._account.count_free_frame(decoded=header.message_bytes, ignored=size)

    def _note_epoch(self, epoch: int) -> None:
        if epoch > self._service.epoch():
            self._service.on_epoch(epoch)

    def _dispatch(
        self, nursery: trio.Nursery, header: Header, message: Received, payload: Received
    ) -> None:
        if header.epoch:
            self._note_epoch(header.epoch)
        kind = header.kind
        if kind == _REPLY:
            call = self._calls.forget(header.request)
            if call is not None:  # else cancelled or expired while the reply was in flight
                self._accept(call, message, payload)
                if call.began >= self._relax_at and not len(self._calls):
                    self._relax_watch()
        elif kind in (_REQUEST, _ONEWAY):
            self._serving.start(nursery, header, message, payload)
        elif kind == _ERROR:
            self._dispatch_error(header.request, message)
        elif kind == _CANCEL:
            self._serving.cancel(header.request)
        elif kind == _PING:
            self._outbox.push(encode(_PONG, epoch=self._service.epoch()))
        elif kind == _PONG and header.request == PROGRESS:
            self._delivered_at = self._receiver.last_heard
            self._congestion.note(self._delivered_at)

    def _accept(self, call: Call, message: Received, payload: Received) -> None:
        heard = self._receiver.last_heard
        if 0 <= heard - call.began < self._round_trip_s:
            self._round_trip_s = heard - call.began
        self._answered_began = max(self._answered_began, call.began)
        if call.size:
            self._delivered_at = heard
        try:
            reply = DECODE_REPLY[call.method](message)
        except UNREADABLE as error:
            name = BY_NUMBER[call.method].name
            text = f"the reply to {name} cannot be read: {error}"
            self._calls.fail(call, Malformed(text))
            _reject_undecodable(text)
        if len(message) >= COUNTED_BYTES_MIN:
            self._service.on_reply(len(message))
        self._calls.succeed(call, (reply, payload))

    def _dispatch_error(self, request_id: int, message: Received) -> None:
        error = _read_error(message)
        if request_id == 0:
            kind = Refused if isinstance(error, Refused) else Unavailable
            text = f"{self.role} {self.name} closed the connection: {error}"
            self._end(kind(text, **_revocation(error)))
            return
        call = self._calls.forget(request_id)
        if call is not None:
            self._calls.fail(call, error)


def _revocation(error: CfsError) -> dict[str, str]:
    """Return the one detail of a connection's last error that its callers need."""
    return {"reason": "revoked"} if error.is_revoked else {}


def _read_error(message: Received) -> CfsError:
    try:
        return from_wire(list(_DECODE_ERROR(message)))
    except UNREADABLE as fault:
        _reject_undecodable(f"the error cannot be read: {fault}")


def _reject_undecodable(text: str) -> NoReturn:
    raise Malformed(text, reason="undecodable")


def _is_large(header: Header) -> bool:
    return header.message_bytes + header.payload_bytes > HELLO_BYTES_MAX
