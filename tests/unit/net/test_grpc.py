"""The gRPC server over a real socket: encoding, flow control, limits, deadlines and statuses."""

from __future__ import annotations

import errno
import itertools
import socket
import stat
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import pytest
import trio
from trio.testing import MockClock

from cfs.core.errors import FsError, Malformed, NotFound, Refused, Unavailable
from cfs.net.grpc import codec, connection, server
from cfs.net.grpc.codec import Message, Tag
from cfs.net.grpc.methods import Method, serves
from cfs.net.grpc.status import Code, RpcError
from tests.grpc_client import Client, framed
from tests.system.cluster import until


class Inner(Message, frozen=True):
    flag: Annotated[bool, Tag(1)] = False


class Outer(Message, frozen=True):
    number: Annotated[int, Tag(1)] = 0
    text: Annotated[str, Tag(2)] = ""
    inner: Annotated[Inner | None, Tag(3)] = None
    many: Annotated[tuple[Inner, ...], Tag(4)] = ()
    words: Annotated[tuple[str, ...], Tag(5)] = ()
    pairs: Annotated[dict[str, str], Tag(6)] = {}  # noqa: RUF012


REPEAT, FAIL, WAIT = (Method(f"/test.Test/{name}", Outer, Outer) for name in ("R", "F", "W"))
FAILURES = [
    (RpcError(Code.ABORTED, "100% größer\n"), Code.ABORTED),
    (NotFound("a"), Code.NOT_FOUND),
    (Refused("a"), Code.FAILED_PRECONDITION),
    (Malformed("a"), Code.INVALID_ARGUMENT),
    (Unavailable("a"), Code.UNAVAILABLE),
    (FsError(errno.EEXIST), Code.ALREADY_EXISTS),
    (OSError(errno.ENOSPC, "a"), Code.RESOURCE_EXHAUSTED),
    (ExceptionGroup("", [NotFound("a")]), Code.NOT_FOUND),
    (KeyError("a bug"), Code.INTERNAL),
]


class Service:
    def __init__(self):
        self.waiting, self.cancelled = threading.Event(), threading.Event()
        self.handlers = serves(REPEAT, self.repeat) | serves(FAIL, self.fail)
        self.handlers |= serves(WAIT, self.wait)

    async def repeat(self, request):
        return Outer(text=request.text * request.number)

    async def fail(self, request):
        raise FAILURES[request.number][0]

    async def wait(self, _request):
        self.waiting.set()
        try:
            await trio.sleep_forever()
        finally:
            self.cancelled.set()


@contextmanager
def serving(path):
    service, ready, stop = Service(), threading.Event(), threading.Event()

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, path, service.handlers)
            ready.set()
            await trio.to_thread.run_sync(stop.wait)
            nursery.cancel_scope.cancel()

    thread = threading.Thread(target=trio.run, args=(main,))
    thread.start()
    try:
        assert ready.wait(30)
        yield service
    finally:
        stop.set()
        thread.join()


@pytest.fixture
def path():
    with tempfile.TemporaryDirectory() as directory:  # short enough for a socket
        yield Path(directory) / "test.sock"


@pytest.fixture
def service(path):
    with serving(path) as running:
        yield running


@pytest.fixture
def client(path, service):
    with Client(path) as connected:
        yield connected


def status_of(client, stream):
    with pytest.raises(RpcError) as caught:
        client.finish(stream)
    return caught.value.status


def test_messages_have_the_standard_encoding():
    message = Outer(150, "é", Inner(), (Inner(True),), ("a", "b"), {"k": "v"})
    data = bytes.fromhex("089601 1202c3a9 1a00 22020801 2a0161 2a0162 32060a016b120176")
    assert codec.encode(message) == data
    assert codec.decode(data + bytes.fromhex("7801"), Outer) == message
    assert codec.decode(b"", Outer) == Outer()
    assert codec.decode(codec.encode(Outer(-1, "\udcff")), Outer) == Outer(-1, r"\udcff")


def test_messages_larger_than_the_windows_pass_both_ways_at_once(client):
    body = framed(codec.encode(Outer(10, "x" * 200_000)))
    for stream in [client.begin(REPEAT.path, body) for _ in range(3)]:
        assert codec.decode(client.finish(stream), Outer).text == "x" * 2_000_000


def test_errors_become_statuses_and_the_connection_survives(client):
    for number, (_, code) in enumerate(FAILURES):
        assert client.status(FAIL, number=number) == code
    with pytest.raises(RpcError, match=r"^100% größer$"):
        client.call(FAIL)


@pytest.mark.parametrize(
    ("method", "body", "headers", "code"),
    [
        ("/test.Test/Other", framed(b""), {}, Code.UNIMPLEMENTED),
        (REPEAT.path, b"", {}, Code.INTERNAL),
        (REPEAT.path, framed(b"") * 2, {}, Code.INTERNAL),
        (REPEAT.path, framed(b"\x12\x05a"), {}, Code.INVALID_ARGUMENT),
        (REPEAT.path, framed(b"\x12\x01\xff"), {}, Code.INVALID_ARGUMENT),
        (REPEAT.path, b"\1\0\0\0\0", {"grpc-encoding": "gzip"}, Code.UNIMPLEMENTED),
        (REPEAT.path, framed(b""), {"content-type": "text/plain"}, Code.INVALID_ARGUMENT),
        (REPEAT.path, framed(b""), {"grpc-timeout": "soon"}, Code.INVALID_ARGUMENT),
        (REPEAT.path, framed(bytes(2 * connection.REQUEST_BYTES_MAX)), {}, Code.RESOURCE_EXHAUSTED),
    ],
    ids=range(9),
)
def test_an_invalid_request_fails_alone(client, method, body, headers, code):
    assert status_of(client, client.begin(method, body, headers)) == code
    assert client.call(REPEAT, number=2, text="a").text == "aa"


def test_a_deadline_ends_a_handler_and_an_unfinished_request(client, service):
    soon = {"grpc-timeout": "200m"}
    streams = [client.begin(WAIT.path, framed(b""), soon, end=end) for end in (True, False)]
    assert [status_of(client, stream) for stream in streams] == [Code.DEADLINE_EXCEEDED] * 2
    assert service.cancelled.is_set() == service.waiting.is_set()


@pytest.mark.parametrize("how", ["reset", "disconnect"])
def test_a_call_is_cancelled_when_its_caller_gives_up(client, service, how):
    stream = client.begin(WAIT.path, framed(b""))
    assert service.waiting.wait(30)
    assert client.call(REPEAT, number=1, text="a").text == "a"
    if how == "reset":
        client.http.reset_stream(stream)
        client.flush()
    else:
        client.socket.close()
    assert service.cancelled.wait(30)


def test_clients_learn_the_limit_of_calls(client):
    client.call(REPEAT)
    assert client.http.remote_settings.max_concurrent_streams == connection.CALLS_MAX


def test_another_protocol_is_disconnected(path, client):
    with socket.socket(socket.AF_UNIX) as other:
        other.settimeout(30)
        other.connect(str(path))
        other.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert len(other.makefile("rb").read()) < 200
    assert client.status(REPEAT) == Code.OK


def test_a_successor_takes_the_socket_and_keeps_it(path):
    first = serving(path)
    first.__enter__()
    with serving(path):
        first.__exit__(None, None, None)
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        with Client(path) as client:
            assert client.status(REPEAT) == Code.OK
    assert list(path.parent.iterdir()) == []


def answers(path):
    with suppress(OSError), Client(path) as client:
        return client.status(REPEAT) == Code.OK
    return False


def take_without_a_hidden_name(path):
    """Listen at the path as a server of release 1.0 does."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path.with_name(".other")))
    listener.listen()
    path.with_name(".other").replace(path)
    return listener


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_path_is_served_in_whatever_order_the_servers_end(path, order, monkeypatch):
    monkeypatch.setattr(server, "WATCH_S", 3600)
    servers = [serving(path) for _ in order]
    for each in servers:
        each.__enter__()
    for number in order:
        assert answers(path)
        servers[number].__exit__(None, None, None)
    assert list(path.parent.iterdir()) == []


@pytest.mark.parametrize("removes_its_socket", [False, True])
def test_a_server_takes_the_path_back_from_a_successor_that_is_gone(path, removes_its_socket):
    with serving(path):
        take_without_a_hidden_name(path).close()
        if removes_its_socket:
            path.unlink()
        until(lambda: answers(path), seconds=30, what="the first server answers again")
    assert list(path.parent.iterdir()) == []


def test_a_predecessor_that_cannot_take_the_path_back_is_given_it(path):
    with take_without_a_hidden_name(path):
        before = path.stat().st_ino
        with serving(path):
            assert answers(path)
        assert path.stat().st_ino == before


def test_only_a_server_that_needs_a_call_takes_the_path_from_a_live_one(path):
    async def story():
        needs_call = False
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, path, {}, lambda: needs_call)
            own = path.stat().st_ino
            with take_without_a_hidden_name(path):
                await trio.sleep(2 * server.INSIST_S)
                assert path.stat().st_ino != own
                needs_call = True
                await trio.sleep(2 * server.WATCH_S)
                assert path.stat().st_ino == own
            nursery.cancel_scope.cancel()

    trio.run(story, clock=MockClock(autojump_threshold=0))


def test_a_file_is_not_replaced_by_the_socket(path):
    path.write_text("data")
    with pytest.raises(Refused, match="not a socket"):
        trio.run(server.serve, path, {})
    assert path.read_text() == "data"
