"""Requests and transfers of the console whose credentials end while they run."""

import json
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api import admin
from cfs.core.api.s3 import Access
from cfs.core.errors import CfsError, Refused
from cfs.fs.console import shared_gateway, tickets
from cfs.fs.console.api import objects
from cfs.fs.console.handler import Handler
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.console.routing import PREFIX
from cfs.fs.gateway.s3.auth.access import PROPAGATION_S, AccessTable
from cfs.fs.gateway.s3.auth.sessions import secret_of
from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata
from cfs.net.http.message import BytesBody, Request, Response
from tests.unit.fs.gateway.s3.served import ANN
from tests.unit.fs.gateway.s3.test_slow_requests import SlowBody

SESSION = tickets.seal(
    tickets.SESSION, tickets.Ticket(holder=ANN.access, expires_ms=100), secret_of(ANN)
)
CREDENTIALS = [
    pytest.param(SESSION, "", id="session-kept"),
    pytest.param(SESSION, "key", id="key-removed"),
    pytest.param(SESSION, "session", id="signed-out"),
    pytest.param("token", "", id="token-kept"),
    pytest.param("token", "token", id="token-revoked"),
]


class Console:
    """A console's handler and table of keys, with a fake root leader and a fake bucket."""

    def __init__(self, monkeypatch, withdrawn):
        self._withdrawn, self._ended, self.changes = withdrawn, "", []
        monkeypatch.setattr(shared_gateway, "access_table", lambda *_: AccessTable(self._fetch))
        monkeypatch.setattr(objects, "_open", lambda *_: nullcontext(self))
        monkeypatch.setattr(objects, "_volume_secret", AsyncMock(return_value=b"volume"))
        cluster = Mock(command=self._command, now_ms=lambda: 50)
        cluster.process.view.map = Mock(level=admin.SIGN_OUTS_LEVEL, follows="")
        cluster.s3 = shared_gateway.SharedGateway(cluster.process, Mock())
        self._handler = Handler(cluster, [], LocalTokens())

    async def withdraw(self):
        self._ended = self._withdrawn
        if self._ended == "key":  # only this command waits
            await trio.sleep(PROPAGATION_S)

    async def send(self, method, path, secret="", body=None):
        path, _, query = (PREFIX + path).partition("?")
        request = Request(
            id="1",
            method=method,
            path=path,
            query=query,
            headers={"host": "127.0.0.1", "authorization": f"Bearer {secret}"},
            body=body or BytesBody(b""),
            peer="127.0.0.1",
            secure=False,
        )
        return await self._handler.answer(request)

    async def _fetch(self):
        return Access(keys=() if self._ended == "key" else (ANN,))

    async def _command(self, request, *_):
        state = "revoked" if self._ended == "token" else "valid"
        token = Mock(token_id="id", role="administrator", link=False, state=state)
        match request:
            case admin.ApiTokenCheck() if state == "revoked":
                raise Refused("the token was revoked", user="root")
            case admin.ApiTokenCheck():
                return token
            case admin.ApiTokenList():
                return Mock(tokens=[token])
            case admin.FileSessionCheck():
                return Mock(ended=self._ended == "session")
        self.changes.append(request)
        return admin.Done()

    async def describe(self, *_):
        return Mock(btime_ns=0, mtime_ns=0), ObjectMetadata(), False

    async def read(self, *_):
        async def pieces():
            yield b"first"
            yield b"second"

        return Response(body=pieces())

    async def write(self, path, body, *_, **_options):
        while await body.receive_into(memoryview(bytearray(1))):
            pass
        self.changes.append(path)
        return "etag"


def run(scenario):
    trio.run(scenario, clock=MockClock(autojump_threshold=0))


async def check_download(console, path, secret, withdrawn):
    body = (await console.send("GET", path, secret)).body
    assert await anext(body) == b"first"
    await console.withdraw()
    await trio.sleep(2)
    with pytest.raises(CfsError) if withdrawn else nullcontext():
        assert [piece async for piece in body] == [b"second"]


@pytest.mark.parametrize(("secret", "withdrawn"), CREDENTIALS)
def test_an_upload_ends_with_its_credentials(monkeypatch, secret, withdrawn):
    async def scenario():
        console = Console(monkeypatch, withdrawn)
        body = SlowBody(b"data", console.withdraw)
        response = await console.send("PUT", "/objects/content?bucket=b&path=f", secret, body)
        assert response.status in ({401, 403} if withdrawn else {200})
        assert console.changes == ([] if withdrawn else ["f"])

    run(scenario)


@pytest.mark.parametrize(("secret", "withdrawn"), CREDENTIALS)
def test_a_download_ends_with_its_credentials(monkeypatch, secret, withdrawn):
    async def scenario():
        console = Console(monkeypatch, withdrawn)
        await check_download(console, "/objects/content?bucket=b&path=f", secret, withdrawn)

    run(scenario)


@pytest.mark.parametrize("withdrawn", ["", "session", "key", "token"])
@pytest.mark.parametrize("maker", ["key", "token"])
def test_the_download_of_a_link_ends_only_with_its_maker(monkeypatch, maker, withdrawn):
    holder, volume, secret = ANN.access, None, secret_of(ANN)
    if maker == "token":
        holder, volume, secret = "id", 0, b"volume"
    ticket = tickets.Ticket(holder=holder, volume=volume, expires_ms=100, bucket="b", path=b"f")

    async def scenario():
        path = f"/shared?link={tickets.seal(tickets.LINK, ticket, secret)}"
        await check_download(Console(monkeypatch, withdrawn), path, "", withdrawn == maker)

    run(scenario)


@pytest.mark.parametrize("withdrawn", ["", "token"])
def test_an_action_needs_its_token_after_its_body(monkeypatch, withdrawn):
    async def scenario():
        console = Console(monkeypatch, withdrawn)

        async def read(_limit):
            await console.withdraw()
            return json.dumps({"name": "nightly"}).encode()

        response = await console.send("POST", "/snapshots/delete", "token", Mock(read=read))
        assert (response.status, len(console.changes)) == ((401, 0) if withdrawn else (200, 1))

    run(scenario)
