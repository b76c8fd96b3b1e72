"""Tests the HTTP server on loopback: keep-alive, bodies, limits and shutdown."""

import contextlib
import http.client
import socket
import ssl
import threading
import time
from pathlib import Path

import pytest
import trio

from cfs.core.errors import Unavailable
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.http import connection, stream
from cfs.net.http.message import BadRequest, Pieces, Request, Response
from cfs.net.http.service import Service
from cfs.net.tls import RECORD_BYTES

HOST = "127.0.0.1"
SLOW_STARTED = threading.Event()
"""Event set once the test HTTP server starts handling a deliberately slow request (`/slow`)."""


async def echo(request):
    """Echo the request body, or run the special behaviour that the path selects."""
    if request.path == "/fail":
        raise ZeroDivisionError
    if request.path == "/refuse":
        raise BadRequest(418, "short and stout")
    if request.path == "/unread":
        return Response(body=b"no matter")
    if request.path in {"/pieces", "/known", "/broken"}:
        length = {"/pieces": None, "/known": 6, "/broken": 9}[request.path]
        return Response(body=pieces(request.path), length=length)
    if request.path == "/large":
        return Response(body=bytes(LARGE))
    if request.path == "/slow":
        SLOW_STARTED.set()
        await trio.sleep(0.05)
    body = await request.body.read(1 << 20)
    return Response(headers={"x-query": request.query, "x-id": request.id}, body=body)


async def pieces(path):
    yield b"one"
    yield b""
    yield b"two"
    if path == "/broken":
        raise OSError("the disk is gone")


def serve(story, **options):
    """Start an HTTP server and await a test function."""

    async def main():
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                service = Service(echo, name="test", **options)
                await nursery.start(service.run, HOST, 0)
                port = service.addresses[0][1]
                await story(service, port)
                nursery.cancel_scope.cancel()

    trio.run(main)


def threaded(function):
    async def story(_service, port):
        await trio.to_thread.run_sync(function, port)

    return story


def exchange(port, data, *, finish=True):
    """Send raw bytes and return everything received until the connection closes."""
    with socket.create_connection((HOST, port), timeout=10) as sock:
        sock.sendall(data)
        if finish:
            sock.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: sock.recv(65536), b""))


def test_response_work_finishes_after_the_peer_disconnects() -> None:
    async def main() -> None:
        left, done = trio.Event(), trio.Event()

        async def endless() -> Pieces:
            try:
                while True:
                    yield bytes(1 << 16)
            finally:
                left.set()

        async def work() -> None:
            await left.wait()
            await trio.lowlevel.checkpoint()
            done.set()

        async def answer(_request: Request) -> Response:
            return Response(body=endless(), work=work)

        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                service = Service(answer, name="test")
                await nursery.start(service.run, HOST, 0)
                async with await trio.open_tcp_stream(HOST, service.addresses[0][1]) as peer:
                    await peer.send_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                    assert (await peer.receive_some(12)) == b"HTTP/1.1 200"
                await done.wait()
                nursery.cancel_scope.cancel()

    trio.run(main)


def test_one_connection_serves_several_requests():
    def story(port):
        client = http.client.HTTPConnection(HOST, port, timeout=10)
        ids = set()
        for size in (0, 1, 20_000, 1 << 20):
            client.request("PUT", f"/a?size={size}", body=b"x" * size)
            answer = client.getresponse()
            assert (answer.status, answer.read()) == (200, b"x" * size)
            assert answer.headers["x-query"] == f"size={size}"
            ids.add(answer.headers["x-id"])
        assert len(ids) == 4
        client.request("HEAD", "/known")
        answer = client.getresponse()
        assert (answer.headers["content-length"], answer.read()) == ("6", b"")
        for path in ("/pieces", "/known"):
            client.request("GET", path)
            assert client.getresponse().read() == b"onetwo"

    serve(threaded(story))


def test_chunked_bodies_and_pipelined_requests():
    def story(port):
        chunks = b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n"
        chunks += b"5;why=not\r\nhello\r\n" + b"A\r\n, everyone\r\n0\r\ntrailer: is dropped\r\n\r\n"
        got = exchange(port, chunks + b"GET /next HTTP/1.0\r\n\r\n")
        first, second = got.split(b"HTTP/1.1 ")[1:]
        assert first.endswith(b"\r\n\r\nhello, everyone")
        assert b"connection: close" in second
        for bad in (b"5\r\nhello!\r\n0\r\n\r\n", b"-5\r\n", b"zz\r\n", b"5\r\nhel"):
            head = chunks[: chunks.index(b"5;")]
            assert exchange(port, head + bad).startswith(b"HTTP/1.1 400 ")

    serve(threaded(story))


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 400),  # no host
        (b"GET  /  HTTP/9\r\n\r\n", 400),
        (b"GET http://[ HTTP/1.1\r\nhost: x\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),  # TLS
        (b"GET / HTTP/1.1\r\nhost: x\r\na: " + b"b" * 40_000, 431),
        (b"GET / HTTP/1.1\r\nhost: x\r\nhost : y\r\n\r\n", 400),
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n", 400),
        (
            b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
            400,
        ),
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nabc", 400),  # cut off
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999\r\n\r\n", 413),
        (b"GET /fail HTTP/1.1\r\nhost: x\r\n\r\n", 500),
        (b"GET /refuse HTTP/1.1\r\nhost: x\r\n\r\n", 418),
    ],
)
def test_invalid_requests_get_an_error_status(sent, status):
    serve(threaded(lambda port: check_status(exchange(port, sent), status)))


def check_status(got, status):
    assert got.startswith(b"HTTP/1.1 %d " % status), got


def test_an_unread_body_does_not_lose_the_response():
    def story(port):
        client = http.client.HTTPConnection(HOST, port, timeout=10)
        for size, kept in ((1000, True), (8 << 20, False)):
            client.request("PUT", "/unread", body=b"x" * size)
            answer = client.getresponse()
            assert answer.read() == b"no matter"
            assert (answer.headers["connection"] is None) == kept

    serve(threaded(story))


def test_100_continue_is_sent_for_an_empty_body() -> None:
    head = b"PUT / HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 0\r\n\r\n"

    def story(port: int) -> None:
        with socket.create_connection((HOST, port), timeout=10) as sock:
            sock.sendall(head)
            wanted = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200"
            with sock.makefile("rb") as answers:
                assert answers.read(len(wanted)) == wanted

    serve(threaded(story))


def test_100_continue_is_sent_only_when_the_body_is_read():
    head = b"PUT %s HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 3\r\n\r\n"

    def story(port):
        with socket.create_connection((HOST, port), timeout=10) as sock:
            sock.sendall(head % b"/")
            assert sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
            sock.sendall(b"abc")
            assert sock.recv(1000).endswith(b"abc")
            sock.sendall(head % b"/unread")
            got = sock.recv(1000)
            assert got.startswith(b"HTTP/1.1 200")
            assert b"connection: close" in got

    serve(threaded(story))


def test_a_failed_response_body_is_visibly_incomplete():
    def story(port):
        client = http.client.HTTPConnection(HOST, port, timeout=10)
        client.request("GET", "/broken")
        with pytest.raises(http.client.IncompleteRead):
            client.getresponse().read()

    serve(threaded(story))


def test_slow_peers_time_out(monkeypatch):
    monkeypatch.setattr(connection, "HEAD_S", 0.05)
    monkeypatch.setattr(stream, "STALL_S", 0.05)

    def story(port):
        check_status(exchange(port, b"GET / HT", finish=False), 408)
        late = b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nabc"
        check_status(exchange(port, late, finish=False), 408)

    serve(threaded(story))


LARGE = 32 << 20
"""More than the kernel buffers for a connection."""


def begin_transfer(port, method):
    """Start a download or an upload and leave it waiting; return a function that finishes it."""
    client = http.client.HTTPConnection(HOST, port, timeout=10)
    if method == "GET":
        client.request("GET", "/large")
        response = client.getresponse()
        return lambda: len(response.read()) == LARGE
    client.request("PUT", "/", body=b"abc", headers={"content-length": "6"})
    return lambda: client.send(b"def") or client.getresponse().read() == b"abcdef"


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_slow_peer_is_served_while_no_other_needs_its_connection(monkeypatch, method):
    monkeypatch.setattr(stream, "SLOW_S", 0.0)
    monkeypatch.setattr("cfs.net.http.service.EVICT_POLL_S", 0.01)

    async def story(service, port):
        finish = await trio.to_thread.run_sync(begin_transfer, port, method)
        for _ in range(500):
            await trio.sleep(0.02)
            if any(one.stream.slow_from < trio.current_time() - 0.1 for one in service._open):
                break
        else:
            pytest.fail("the peer never counted as slow")
        assert await trio.to_thread.run_sync(finish)

    serve(story, connections_max=1)


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_slow_peer_yields_its_connection_at_the_limit(monkeypatch, method):
    monkeypatch.setattr(stream, "SLOW_S", 0.05)
    monkeypatch.setattr("cfs.net.http.service.EVICT_POLL_S", 0.01)

    def story(port):
        finish = begin_transfer(port, method)
        check_status(exchange(port, b"GET /unread HTTP/1.1\r\nhost: x\r\n\r\n"), 200)
        with contextlib.suppress(OSError, http.client.IncompleteRead):
            assert not finish()

    serve(threaded(story), connections_max=1)


def test_idle_connections_are_evicted_at_the_limit():
    def story(port):
        clients = [http.client.HTTPConnection(HOST, port, timeout=10) for _ in range(5)]
        for client in clients:
            client.request("GET", "/")
            assert client.getresponse().read() == b""

    serve(threaded(story), connections_max=2)


def test_stop_finishes_requests_in_flight():
    async def story(service, port):
        answers = []

        def request_slow():
            answers.append(exchange(port, b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n", finish=False))

        async with trio.open_nursery() as nursery:
            idle = await trio.open_tcp_stream(HOST, port)
            nursery.start_soon(trio.to_thread.run_sync, request_slow)
            await trio.to_thread.run_sync(SLOW_STARTED.wait, 10)
            await service.stop()
            assert await idle.receive_some() == b""
        check_status(answers[0], 200)
        with pytest.raises(OSError):
            await trio.open_tcp_stream(HOST, port)

    serve(story)


def test_a_bind_error_names_the_address():
    async def story(_service, port):
        with pytest.raises(Unavailable, match=f"cannot listen on {HOST}:{port}"):
            await Service(echo, name="second").run(HOST, port)

    serve(story)


@pytest.fixture
def contexts(tmp_path: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return a server TLS context and a client context that trusts it."""
    authority = Authority.create(bytes(16), now_s=int(time.time()))
    key = new_key()
    issued = authority.issue(make_request(key), role="meta", name="m", now_s=int(time.time()))
    (tmp_path / "both").write_bytes(key + issued)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "both")
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.load_verify_locations(cadata=authority.bundle.decode())
    return context, trusting


def test_https(contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    context, trusting = contexts

    def story(port):
        client = http.client.HTTPSConnection(HOST, port, timeout=10, context=trusting)
        body = bytes(range(256)) * 4096
        for path in ("/", "/unread"):
            client.request("PUT", path, body=body)
            assert client.getresponse().read() == (body if path == "/" else b"no matter")
        assert b"https" in exchange(port, b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")

    serve(threaded(story), tls=lambda: context)


@pytest.mark.parametrize("leaves", [False, True])
def test_available_tls_records_are_read_in_one_call(
    contexts: tuple[ssl.SSLContext, ssl.SSLContext], *, leaves: bool
) -> None:
    sent = bytes(range(256)) * (3 * RECORD_BYTES // 256)
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    theirs.settimeout(10)
    peer = contexts[1].wrap_socket(theirs, do_handshake_on_connect=False)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, peer.sendall, sent)
            reader = stream.Stream(await stream.accept_tls(ours, contexts[0]))
        if leaves:
            peer.shutdown(socket.SHUT_WR)
        buffer = memoryview(bytearray(2 * len(sent)))
        first = RECORD_BYTES + 100
        assert await reader.receive_into(buffer[:first]) == first
        count = await reader.receive_into(buffer[first:])  # the rest of a record is a short one
        count += await reader.receive_into(buffer[first + count :])
        assert buffer[: first + count] == sent
        if leaves:
            assert await reader.receive_into(buffer) == 0
        reader.close()

    with peer:
        trio.run(main)


@pytest.mark.parametrize(
    "body",
    [b"x\r\n\r\n0\r\n\r\n", b"1\r\nab\r\n\r\n0\r\n\r\n", b"0\r\n" + b"a: b\r\n" * 32, b"0\r\na\n"],
    ids=["size", "length", "trailers", "line end"],
)
def test_no_request_is_served_after_a_malformed_chunked_body(body):
    def story(port):
        first = b"PUT / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n" + body
        answer = exchange(port, first + b"GET /unread HTTP/1.1\r\nhost: x\r\n\r\n")
        check_status(answer, 400)
        assert answer.count(b"HTTP/1.1 ") == 1

    serve(threaded(story))
