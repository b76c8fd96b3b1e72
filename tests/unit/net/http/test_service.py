"""The HTTP service on loopback: requests in turn, bodies, bounds, its end."""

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
UNDER_WAY = threading.Event()
"""Somebody waits for `/slow`."""


async def echo(request):
    """Answer with the body, or as the path says."""
    if request.path == "/fail":
        raise ZeroDivisionError
    if request.path == "/refuse":
        raise BadRequest(418, "short and stout")
    if request.path == "/unread":
        return Response(body=b"no matter")
    if request.path in {"/pieces", "/known", "/broken"}:
        length = {"/pieces": None, "/known": 6, "/broken": 9}[request.path]
        return Response(body=pieces(request.path), length=length)
    if request.path == "/slow":
        UNDER_WAY.set()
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
    """Run `story(port)` in a thread beside a service, or await it when it is async."""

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
    """Send bytes; give all that comes back until the end."""
    with socket.create_connection((HOST, port), timeout=10) as sock:
        sock.sendall(data)
        if finish:
            sock.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: sock.recv(65536), b""))


def test_the_work_of_an_answer_outlasts_its_peer() -> None:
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


def test_requests_of_one_connection_are_answered_in_turn():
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


def test_bodies_in_chunks_and_requests_sent_ahead():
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
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
         400),
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nabc", 400),  # cut off
        (b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999\r\n\r\n", 413),
        (b"GET /fail HTTP/1.1\r\nhost: x\r\n\r\n", 500),
        (b"GET /refuse HTTP/1.1\r\nhost: x\r\n\r\n", 418),
    ],
)  # fmt: skip
def test_what_is_no_request_is_refused_by_status(sent, status):
    serve(threaded(lambda port: check_status(exchange(port, sent), status)))


def check_status(got, status):
    assert got.startswith(b"HTTP/1.1 %d " % status), got


def test_a_body_that_nobody_reads_does_not_cost_the_answer():
    def story(port):
        client = http.client.HTTPConnection(HOST, port, timeout=10)
        for size, kept in ((1000, True), (8 << 20, False)):
            client.request("PUT", "/unread", body=b"x" * size)
            answer = client.getresponse()
            assert answer.read() == b"no matter"
            assert (answer.headers["connection"] is None) == kept

    serve(threaded(story))


def test_who_expects_to_be_told_to_continue_is_told_for_an_empty_body_too() -> None:
    head = b"PUT / HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 0\r\n\r\n"

    def story(port: int) -> None:
        with socket.create_connection((HOST, port), timeout=10) as sock:
            sock.sendall(head)
            wanted = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200"
            with sock.makefile("rb") as answers:
                assert answers.read(len(wanted)) == wanted

    serve(threaded(story))


def test_who_expects_to_be_told_to_continue_is_told_when_the_body_is_wanted():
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


def test_an_answer_that_breaks_off_is_not_taken_for_whole():
    def story(port):
        client = http.client.HTTPConnection(HOST, port, timeout=10)
        client.request("GET", "/broken")
        with pytest.raises(http.client.IncompleteRead):
            client.getresponse().read()

    serve(threaded(story))


def test_slow_peers_are_given_up(monkeypatch):
    monkeypatch.setattr(connection, "HEAD_S", 0.05)
    monkeypatch.setattr(stream, "STALL_S", 0.05)

    def story(port):
        check_status(exchange(port, b"GET / HT", finish=False), 408)
        late = b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nabc"
        check_status(exchange(port, late, finish=False), 408)

    serve(threaded(story))


def test_idle_connections_make_room_for_new_ones():
    def story(port):
        clients = [http.client.HTTPConnection(HOST, port, timeout=10) for _ in range(5)]
        for client in clients:
            client.request("GET", "/")
            assert client.getresponse().read() == b""

    serve(threaded(story), connections_max=2)


def test_stopping_answers_what_was_asked():
    async def story(service, port):
        answers = []

        def ask():
            answers.append(exchange(port, b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n", finish=False))

        async with trio.open_nursery() as nursery:
            idle = await trio.open_tcp_stream(HOST, port)
            nursery.start_soon(trio.to_thread.run_sync, ask)
            await trio.to_thread.run_sync(UNDER_WAY.wait, 10)
            await service.stop()
            assert await idle.receive_some() == b""
        check_status(answers[0], 200)
        with pytest.raises(OSError):
            await trio.open_tcp_stream(HOST, port)

    serve(story)


def test_an_address_in_use_is_named():
    async def story(_service, port):
        with pytest.raises(Unavailable, match=f"cannot listen on {HOST}:{port}"):
            await Service(echo, name="second").run(HOST, port)

    serve(story)


@pytest.fixture
def contexts(tmp_path: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """A server's, and that of a client who trusts it."""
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
def test_the_records_that_have_come_are_read_at_once(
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
            reader = stream.Stream(await stream.secured(ours, contexts[0]))
        if leaves:
            peer.shutdown(socket.SHUT_WR)
        room = memoryview(bytearray(2 * len(sent)))
        first = RECORD_BYTES + 100
        assert await reader.receive_into(room[:first]) == first
        count = await reader.receive_into(room[first:])  # the rest of a record is a short one
        count += await reader.receive_into(room[first + count :])
        assert room[: first + count] == sent
        if leaves:
            assert await reader.receive_into(room) == 0
        reader.close()

    with peer:
        trio.run(main)
