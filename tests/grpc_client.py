"""A blocking gRPC client for tests. One instance is one connection, for one thread."""

from __future__ import annotations

import socket
from urllib.parse import unquote

import h2.connection
import h2.events

from cfs.net.grpc import codec
from cfs.net.grpc.status import Code, RpcError


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(5) + message


class Client:
    def __init__(self, path, timeout_s=60.0):
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(timeout_s + 5)
        try:
            self.socket.connect(str(path))
        except OSError:
            self.socket.close()
            raise
        self.timeout_s = timeout_s
        self.http = h2.connection.H2Connection()
        self.http.initiate_connection()
        self._bodies, self._headers, self._ended = {}, {}, set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def call(self, method, request=None, **fields):
        """Call with a request, or with its fields, and return the reply. Raises RpcError."""
        body = framed(codec.encode(request or method.request(**fields)))
        return codec.decode(self.finish(self.begin(method.path, body)), method.reply)

    def status(self, method, request=None, **fields):
        """Return the status code of a call."""
        try:
            self.call(method, request, **fields)
        except RpcError as error:
            return error.status
        return Code.OK

    def begin(self, path, body, headers=(), *, end=True):
        """Send a request's bytes, and return its stream."""
        http, stream = self.http, self.http.get_next_available_stream_id()
        all_headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": path,
            ":authority": "localhost",
            "content-type": "application/grpc",
            "te": "trailers",
            "grpc-timeout": f"{round(self.timeout_s * 1000)}m",
            **dict(headers),
        }
        http.send_headers(stream, list(all_headers.items()))
        self._bodies[stream], self._headers[stream] = b"", {}
        while body and stream not in self._ended:
            if room := min(http.local_flow_control_window(stream), http.max_outbound_frame_size):
                http.send_data(stream, body[:room])
                body = body[room:]
            else:
                self._receive()
        if end and stream not in self._ended:
            http.end_stream(stream)
        self.flush()
        return stream

    def finish(self, stream):
        """Wait for the reply on a stream, and return its message's bytes. Raises RpcError."""
        while stream not in self._ended:
            self._receive()
        headers, body = self._headers.pop(stream), self._bodies.pop(stream)
        if status := Code(int(headers[b"grpc-status"])):
            raise RpcError(status, unquote(headers.get(b"grpc-message", b"")))
        assert body == framed(body[5:])
        return body[5:]

    def flush(self):
        self.socket.sendall(self.http.data_to_send())

    def _receive(self):
        self.flush()
        if not (data := self.socket.recv(1 << 16)):
            raise ConnectionResetError("the server has closed the connection")
        for event in self.http.receive_data(data):
            match event:
                case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                    self._headers[event.stream_id].update(event.headers)
                case h2.events.DataReceived():
                    self._bodies[event.stream_id] += event.data
                    self.http.acknowledge_received_data(
                        event.flow_controlled_length, event.stream_id
                    )
                case h2.events.StreamEnded() | h2.events.StreamReset():
                    self._ended.add(event.stream_id)
