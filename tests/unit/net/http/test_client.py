"""The HTTP client and its four users, against servers and a proxy on loopback."""

import contextlib
import io
import os
import re
import select
import socket
import ssl
import subprocess
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

import cfs
from cfs.core.errors import Refused, Unavailable
from cfs.fs.gateway.s3.minio.source import Source
from cfs.fs.oidc import transport
from cfs.fs.upgrade import download
from cfs.net import resolver
from cfs.net.http import client, routes, webhook
from cfs.net.tasks import run_all

BODY = bytes(range(256)) * 5000
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"


class Handler(BaseHTTPRequestHandler):
    """Answers with the bytes for its path. As a proxy, it tunnels to its own machine."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.server.seen.append((self.command, self.path, self.headers))
        self.server.ports.append(self.client_address[1])
        self.server.before_reply(self.client_address[1])
        reply = self.server.replies.get(self.path, OK)
        self.close_connection |= b"Connection: close" in reply
        self.wfile.write(reply)

    do_POST = do_GET  # noqa: N815

    def do_CONNECT(self):
        self.do_GET()
        self.close_connection = True
        if b" 200 " in self.server.replies[self.path]:
            with socket.create_connection(("127.0.0.1", self.path.rpartition(":")[2])) as far:
                other = {far: self.connection, self.connection: far}
                while (ready := select.select(other, [], [], 60)[0]) and (
                    data := ready[0].recv(1 << 16)
                ):
                    other[ready[0]].sendall(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def serve():
    with contextlib.ExitStack() as stack:

        def start(tls=None):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.seen, server.ports, server.replies = [], [], {}
            server.before_reply = server.handle_error = lambda *_: None
            server.at = lambda host: f"http{'s' * bool(tls)}://{host}:{server.server_port}"
            server.url = server.at("127.0.0.1")
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
            return server

        yield start


@pytest.fixture(autouse=True)
def _names(monkeypatch):
    """Clears the proxy variables. `near.test` is this machine, and no other name resolves."""
    real = socket.getaddrinfo

    def resolve(host, *more, **named):
        if host not in {"near.test", "127.0.0.1"}:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real("127.0.0.1", *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def proxy(serve, monkeypatch):
    server = serve()
    for name in ("http_proxy", "HTTPS_PROXY"):
        monkeypatch.setenv(name, server.at("me:s3cret/%40@127.0.0.1"))
    server.allow = lambda far, status=200: server.replies.update(
        {f"far.test:{far.server_port}": b"HTTP/1.1 %d Text\r\n\r\n" % status}
    )
    return server


@pytest.fixture(scope="module")
def private_ca(tmp_path_factory):
    directory = tmp_path_factory.mktemp("ca")
    command = (
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test "
        "-addext subjectAltName=DNS:far.test,DNS:near.test"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "cert", directory / "key")
    return tls, (directory / "cert").read_text()


def fetch(url):
    download.copy(url, output := io.BytesIO(), len(BODY))
    return output.getvalue()


def ask_provider(url, ca=""):
    assert trio.run(transport.Transport(ca).request, url) == {}


def notify(url, ca=""):
    async def main():
        async with webhook.Webhook(url, ca) as hook:
            await hook.post(b"{}")

    trio.run(main)


def ask_minio(url, ca=""):
    with contextlib.closing(Source(url, "root", "secret", ca)) as source:
        assert source.admin("info") == b"{}"


def redirect(location):
    return b"HTTP/1.1 302 Found\r\nLocation: %s\r\nContent-Length: 0\r\n\r\n" % location.encode()


def test_a_proxy_that_is_named_with_https_gets_no_password_in_clear(
    serve, proxy, private_ca, monkeypatch
):
    tls, ca = private_ca
    proxy.allow(server := serve(tls))
    monkeypatch.setenv("https_proxy", os.environ["HTTPS_PROXY"].replace("http:", "https:"))
    with pytest.raises((Refused, Unavailable), match="TLS to a proxy"):
        ask_provider(server.at("far.test"), ca)
    assert not proxy.seen


@pytest.mark.parametrize("send", [ask_provider, notify, ask_minio])
def test_a_tunnel_leads_to_a_server_with_a_private_ca(serve, proxy, private_ca, send):
    tls, ca = private_ca
    proxy.allow(server := serve(tls))
    send(server.at("far.test"), ca)
    ((method, _, headers),) = proxy.seen
    assert (method, headers["Proxy-Authorization"]) == ("CONNECT", "Basic bWU6czNjcmV0L0A=")
    assert "Proxy-Authorization" not in server.seen[0][2]
    for url, trusted in ((server.at("far.test"), ""), (server.url, ca)):
        with pytest.raises(Refused, match=r"CERTIFICATE_VERIFY_FAILED|is not trusted"):
            send(url, trusted)
    assert len(server.seen) == 1


@pytest.mark.parametrize("send", [notify, ask_minio])
def test_a_local_server_keeps_its_direct_route(serve, proxy, monkeypatch, send):
    monkeypatch.setattr(routes, "DIRECT_S", 600)
    send(serve().at("near.test"))
    monkeypatch.setenv("http_proxy", "socks5://127.0.0.1:1")
    send(serve().at("near.test"))
    assert proxy.seen == []


@pytest.mark.parametrize("send", [notify, ask_minio])
def test_a_refusal_by_the_proxy_is_not_the_servers_answer(serve, proxy, send):
    proxy.allow(server := serve(), 404)
    words = r"Name or service not known; proxy 127.0.0.1:\d+: HTTP status 404"
    with pytest.raises(Unavailable if send is ask_minio else Refused, match=words) as caught:
        send(server.at("far.test"))
    assert "s3cret" not in str(caught.value)


def test_a_firewall_that_drops_direct_connections_leads_to_the_proxy(serve, proxy, monkeypatch):
    async def reach(router, origin):
        if origin.host == "far.test":
            await trio.sleep_forever()
        return await real(router, origin)

    real = routes.Router._reach
    monkeypatch.setattr(routes.Router, "_reach", reach)
    monkeypatch.setattr(routes, "DIRECT_S", 0.01)
    proxy.allow(server := serve())
    notify(server.at("far.test"))
    assert len(server.seen) == 1


def test_a_download_prefers_the_proxy_except_on_loopback(serve, proxy):
    server = serve()
    for url in (server.at("near.test"), server.url):
        assert fetch(f"{url}/a") == b"{}"
    assert [path for _, path, _ in proxy.seen] == [server.at("near.test") + "/a"]
    assert len(server.seen) == 1


@pytest.mark.parametrize(
    "listed",
    ["", "*", "a.test", ".a.test", "x, A.TEST", "a.test:81", "st", "192.0.2.1", ",", "*.test"],
)
def test_no_proxy_means_what_it_means_to_urllib(proxy, monkeypatch, listed):
    monkeypatch.setenv("NO_PROXY", listed)
    for host in ("a.test", "b.a.test", "ba.test", "a.test:81", "a.test:82", "192.0.2.1:81"):
        is_direct = routes.proxy_for(routes.Origin.of(f"http://{host}/")) is None
        assert is_direct == bool(urllib.request.proxy_bypass_environment(host)), host


def test_an_invalid_proxy_variable_is_named_without_its_value(monkeypatch):
    monkeypatch.setenv("http_proxy", "http://me:s3cret")
    with pytest.raises(Refused, match=r"^the variable http_proxy is not like http://HOST:PORT$"):
        fetch("http://far.test/a")


@pytest.mark.parametrize(
    "reply",
    [
        b"Content-Length: %d\r\n\r\n%s" % (len(BODY), BODY),
        b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(BODY), BODY),
        b"Connection: close\r\n\r\n" + BODY,
    ],
    ids=["length", "chunks", "until the end"],
)
def test_a_download_follows_redirects(serve, reply):
    first, second = serve(), serve()
    first.replies = {"/a": redirect("b c"), "/b%20c": redirect(f"{second.url}/d?e")}
    second.replies = {"/d?e": b"HTTP/1.1 200 OK\r\n" + reply}
    assert fetch(f"{first.url}/a") == BODY


@pytest.mark.parametrize(
    ("reply", "words"),
    [
        (redirect("/a?s3cret"), f"more than {client.REDIRECTS_MAX} redirects"),
        (redirect("file:///s3cret"), "not a valid HTTP or HTTPS URL"),
        (redirect("http://me:s3cret/"), "not a valid HTTP or HTTPS URL"),
        (b"HTTP/1.1 404 s3cret\r\nContent-Length: 0\r\n\r\n", "HTTP status 404"),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9\r\n\r\nshort", "incomplete"),
        (b"s3cret\r\n\r\n", "no valid HTTP response"),
        (b"HTTP/1.1 200 OK\r\nA: " + b"b" * 2 * client.RESPONSE_HEAD_BYTES_MAX, "no valid HTTP"),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n." + BODY, "larger than"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_failed_download_names_its_cause_and_no_secret(serve, reply, words):
    server = serve()
    server.replies = {"/a?s3cret": reply}
    with pytest.raises(Refused, match=words) as caught:
        fetch(f"{server.url}/a?s3cret")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("send", [fetch, ask_minio])
def test_a_password_in_a_url_is_refused_and_not_shown(serve, send):
    with pytest.raises(Refused) as caught:
        send(serve().at("me:s3cret@127.0.0.1"))
    assert "s3cret" not in str(caught.value)


def test_a_silent_download_ends(serve, monkeypatch):
    server = serve()
    server.replies = {"/": b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort"}
    monkeypatch.setattr(download, "SILENCE_S", 0.05)
    with pytest.raises(Refused, match=r"no response within 0\.05 s"):
        fetch(server.url)


def test_idle_connections_expire_and_one_timeout_discards_them_all(serve):
    server, clock = serve(), MockClock()
    arrived, ended = threading.Event(), threading.Event()

    async def fill(hook):
        together = threading.Barrier(4, timeout=60)
        server.before_reply = lambda _: together.wait()
        await run_all(lambda _: hook.post(b"{}"), range(4), at_once=4)
        server.before_reply = lambda _: None
        return set(server.ports)

    async def time_out():
        await trio.to_thread.run_sync(arrived.wait, 60)
        clock.jump(webhook.TIMEOUT_S)

    async def main():
        async with webhook.Webhook(server.url) as hook:
            old = await fill(hook)
            clock.jump(client.IDLE_S - 1)
            await hook.post(b"{}")
            assert server.ports[-1] in old
            clock.jump(client.IDLE_S)
            await hook.post(b"{}")
            assert server.ports[-1] not in old
            forgotten = await fill(hook)
            server.before_reply = lambda port: port in forgotten and (arrived.set(), ended.wait(60))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(time_out)
                with pytest.raises(Refused, match="no response within"):
                    await hook.post(b"{}")
            await hook.post(b"{}")
            assert server.ports[-1] not in forgotten

    try:
        trio.run(main, clock=clock)
    finally:
        ended.set()


def test_a_slow_or_dead_name_server_does_not_end_sign_on(serve, monkeypatch):
    server, clock, answers, real = serve(), MockClock(), threading.Semaphore(0), socket.getaddrinfo

    def resolve(*arguments, **named):
        assert answers.acquire(timeout=60)
        return real(*arguments, **named)

    async def main():
        provider = transport.Transport("")
        for waits_s in (transport.TIMEOUT_S + 1, 0):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(provider.request, server.at("near.test"))
                await trio.testing.wait_all_tasks_blocked()
                clock.jump(waits_s)
                if waits_s:
                    answers.release()  # the only answer that ever comes

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(resolver, "LOOKUP_S", 0)
    try:
        trio.run(main, clock=clock)
    finally:
        answers.release(4)
    assert len(server.seen) == 2


def test_no_other_module_has_an_http_client():
    pattern = re.compile(r"http\.client\.HTTP|urlopen|OpenerDirector|h11\.CLIENT")
    sources = Path(cfs.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if pattern.search(path.read_text())] == ["client.py"]
