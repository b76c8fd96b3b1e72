"""Serves unary gRPC calls on one HTTP/2 connection.

One task reads and one writes. Each call has a task of its own, which only queues frames, so
cancelling it never leaves half a frame on the wire. Memory is bounded by `CALLS_MAX` requests and
replies: reading pauses while the peer does not take our output.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import quote

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings
import trio

from cfs.core.errors import cause_of
from cfs.net.grpc import codec
from cfs.net.grpc.methods import Handlers
from cfs.net.grpc.status import Code, RpcError, status_of
from cfs.net.log import LOG

CALLS_MAX = 128
"""The concurrent calls on one connection. Clients queue further ones."""
REQUEST_BYTES_MAX = 256 << 10
"""CSI limits each map and list of a request to 4 KiB."""
HEADER_BYTES_MAX = 16 << 10
CALL_S_MAX = 900.0
"""The deadline of a call that has none, or a later one."""
SEND_S = 30.0
"""How long a peer may leave our output unread."""
STATUS_TEXT_MAX = 1000
PREFIX_BYTES = 5
"""A message starts with a byte that says whether it is compressed, and its length as u32."""

_UNITS_S = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT = re.compile(rb"(\d{1,8})([HMSmun])")
_CONTENT_TYPES = (b"application/grpc", b"application/grpc+proto")
_RESPONSE = ((":status", "200"), ("content-type", "application/grpc"))
_UNESCAPED = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


class _Call:
    """A call from its first frame until its status is queued."""

    def __init__(self, stream_id: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        self.stream_id = stream_id
        self.headers = dict(headers)
        self.path = self.headers.get(b":path", b"").decode(errors="replace")
        self.body = bytearray()
        self.received = trio.Event()
        """Set when the request is complete, or too long."""
        self.is_complete = False
        self.is_answering = False
        self.scope = trio.CancelScope()


class Connection:
    """The server's side of one connection."""

    def __init__(self, stream: trio.abc.Stream, handlers: Handlers) -> None:
        self._stream = stream
        self._handlers = handlers
        self._http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        self._http.local_settings = h2.settings.Settings(
            client=False,
            initial_values={
                h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: CALLS_MAX,
                h2.settings.SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
            },
        )
        self._calls: dict[int, _Call] = {}
        self._sending = trio.Lock()
        self._output_queued = trio.Event()
        self._window_changed = trio.Event()

    async def run(self) -> None:
        """Serve until the peer disconnects or breaks the protocol, then cancel its calls."""
        self._http.initiate_connection()
        async with self._stream, trio.open_nursery() as tasks:
            tasks.start_soon(self._write, tasks.cancel_scope)
            with suppress(trio.BrokenResourceError, trio.TooSlowError):
                await self._read(tasks)
            tasks.cancel_scope.cancel()

    async def _read(self, tasks: trio.Nursery) -> None:
        await self._flush()
        async for data in self._stream:
            try:
                for event in self._http.receive_data(bytes(data)):
                    self._on_event(event, tasks)
            except h2.exceptions.ProtocolError as error:
                LOG.warning("grpc_connection_failed", error=repr(error))
                await self._flush()
                return
            await self._flush()

    async def _write(self, connection: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError, trio.TooSlowError):
            while True:
                await self._output_queued.wait()
                self._output_queued = trio.Event()
                await self._flush()
        connection.cancel()

    async def _flush(self) -> None:
        async with self._sending:
            if data := self._http.data_to_send():
                with trio.fail_after(SEND_S):
                    await self._stream.send_all(data)

    def _on_event(self, event: h2.events.Event, tasks: trio.Nursery) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        match event:
            case h2.events.RequestReceived():
                self._calls[event.stream_id] = call = _Call(event.stream_id, event.headers)
                tasks.start_soon(self._serve, call)
            case h2.events.DataReceived():
                self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if call is not None and not call.received.is_set():
                    call.body += event.data
                    if len(call.body) > PREFIX_BYTES + REQUEST_BYTES_MAX:
                        call.received.set()
            case h2.events.StreamEnded() if call is not None:
                call.is_complete = True
                call.received.set()
            case h2.events.StreamReset() if call is not None:
                call.scope.cancel()
            case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                self._window_changed.set()
                self._window_changed = trio.Event()

    async def _serve(self, call: _Call) -> None:
        # A ProtocolError here means that the stream or the connection has ended meanwhile.
        with call.scope, suppress(h2.exceptions.ProtocolError):
            status, text = await self._outcome(call)
            if status != Code.OK:
                LOG.info("grpc_call_failed", method=call.path, status=status.name, error=text)
            self._finish(call, status, text)
        del self._calls[call.stream_id]
        self._output_queued.set()

    async def _outcome(self, call: _Call) -> tuple[Code, str]:
        try:
            with trio.move_on_after(min(_timeout_s(call), CALL_S_MAX)):
                await self._send(call, await self._reply(call))
                return Code.OK, ""
        except h2.exceptions.ProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 - a bug ends one call, not the driver
            cause = error if isinstance(error, OSError) else cause_of(error)
            if cause is not None:
                return status_of(cause), str(cause)
            LOG.exception("grpc_call_broken", method=call.path)
            return Code.INTERNAL, f"internal error: {error!r}; see the driver's log"
        return Code.DEADLINE_EXCEEDED, "the deadline has passed; the call may still take effect"

    async def _reply(self, call: _Call) -> bytes:
        headers, body = call.headers, call.body
        if headers.get(b":method") != b"POST" or headers.get(b"content-type") not in _CONTENT_TYPES:
            raise RpcError(Code.INVALID_ARGUMENT, "the request is not gRPC with Protocol Buffers")
        await call.received.wait()
        if call.path not in self._handlers:
            raise RpcError(Code.UNIMPLEMENTED, f"this server has no method {call.path}")
        if len(body) > PREFIX_BYTES + REQUEST_BYTES_MAX:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED, f"a request has at most {REQUEST_BYTES_MAX} bytes"
            )
        if len(body) != PREFIX_BYTES + int.from_bytes(body[1:PREFIX_BYTES]):
            raise RpcError(Code.INTERNAL, "the request is not exactly one message")
        if body[0]:
            raise RpcError(Code.UNIMPLEMENTED, "compression is not supported: turn it off")
        method, handler = self._handlers[call.path]
        return codec.encode(await handler(codec.decode(bytes(body[PREFIX_BYTES:]), method.request)))

    async def _send(self, call: _Call, reply: bytes) -> None:
        """Queue a reply as fast as the peer's flow-control windows allow."""
        http, rest = self._http, memoryview(len(reply).to_bytes(PREFIX_BYTES) + reply)
        http.send_headers(call.stream_id, _RESPONSE)
        call.is_answering = True
        while rest:
            room = min(http.local_flow_control_window(call.stream_id), http.max_outbound_frame_size)
            if room > 0:
                http.send_data(call.stream_id, bytes(rest[:room]))
                rest = rest[room:]
            else:
                self._output_queued.set()
                await self._window_changed.wait()

    def _finish(self, call: _Call, status: Code, text: str) -> None:
        trailers = [*(() if call.is_answering else _RESPONSE), ("grpc-status", str(status.value))]
        if text:
            escaped = quote(text[:STATUS_TEXT_MAX].strip(), _UNESCAPED, errors="backslashreplace")
            trailers.append(("grpc-message", escaped))
        self._http.send_headers(call.stream_id, trailers, end_stream=True)
        if not call.is_complete:
            self._http.reset_stream(call.stream_id, h2.errors.ErrorCodes.NO_ERROR)


def _timeout_s(call: _Call) -> float:
    if (header := call.headers.get(b"grpc-timeout")) is None:
        return math.inf
    if (timeout := _TIMEOUT.fullmatch(header)) is None:
        raise RpcError(Code.INVALID_ARGUMENT, f"{header!r} is not a valid grpc-timeout")
    return int(timeout[1]) * _UNITS_S[timeout[2]]
