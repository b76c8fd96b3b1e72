"""Tickets, the lifetime of the console's S3 gateway, and the options of `cfs s3 bucket set`."""

from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.cli.commands import s3_bucket
from cfs.core.api.admin import SIGN_OUTS_LEVEL
from cfs.core.api.audit import Actor
from cfs.core.api.s3 import Key
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.fs.console import shared_gateway, tickets
from cfs.fs.console.api import key_sessions
from cfs.fs.console.routing import Input
from cfs.fs.console.shared_gateway import IDLE_S, TABLE_AGE_S, SharedGateway
from cfs.fs.gateway.s3.auth.sessions import secret_of
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import BadRequest

KEY = Key(access="ANN", secret="ann's secret", user="ann", uid=1001, gid=1001, created_ms=5)


def session_of(key, expires_ms=100, kind=tickets.SESSION):
    ticket = tickets.Ticket(holder=key.access, expires_ms=expires_ms)
    return tickets.seal(kind, ticket, secret_of(key))


def cluster_at(level):
    cluster = Mock(now_ms=lambda: 50, command=AsyncMock(return_value=Mock(ended=False)))
    cluster.process.view.map.level = level
    cluster.s3.access = AsyncMock(return_value=Mock(key={KEY.access: KEY}.get, seal=b""))
    cluster.s3.credentials.open.side_effect = S3Error("InvalidToken", "")
    return cluster


def key_of(secret, level=SIGN_OUTS_LEVEL):
    return trio.run(key_sessions.key_of_session, cluster_at(level), secret)


def test_only_an_unchanged_ticket_of_the_same_key_and_kind_is_a_session():
    genuine = session_of(KEY)
    assert key_of(genuine) == KEY
    start = len(tickets.SESSION)
    for secret in (
        session_of(KEY, expires_ms=50),
        session_of(replace(KEY, created_ms=4)),
        session_of(replace(KEY, secret="guessed")),
        session_of(KEY, kind=tickets.LINK).replace(tickets.LINK, tickets.SESSION),
        tickets.SESSION + "é",
        *(genuine[:at] for at in range(start, len(genuine))),
        *(
            genuine[:at] + "AB"[genuine[at] == "A"] + genuine[at + 1 :]
            for at in range(start, len(genuine) - 1)
        ),
    ):
        with pytest.raises(BadRequest):
            key_of(secret)


@pytest.mark.parametrize("level", [SIGN_OUTS_LEVEL - 1])
def test_only_the_latest_sign_outs_are_remembered(monkeypatch, level):
    monkeypatch.setattr(key_sessions, "ENDED_MAX", 2)
    sessions = [session_of(KEY, expires_ms) for expires_ms in (201, 202, 203)]
    for secret in sessions:
        call = Mock(cluster=cluster_at(level), holder=KEY, secret=secret, actor=Actor())
        trio.run(key_sessions.sign_out_key, call, Input())
    assert key_of(sessions[0], level) == KEY
    with pytest.raises(BadRequest, match="has ended"):
        key_of(sessions[1], level)


def test_the_gateway_stays_for_a_download_and_ends_when_idle(monkeypatch):
    table, events = Mock(refresh=AsyncMock(), volumes=AsyncMock()), []
    monkeypatch.setattr(shared_gateway, "access_table", lambda *_: table)
    monkeypatch.setattr(shared_gateway, "LocalGateway", Mock())

    @asynccontextmanager
    async def open_files():
        events.append("opened")
        await trio.sleep(1)
        if len(events) == 1:
            raise Unavailable("no leader")
        yield Mock()
        events.append("closed")

    async def pieces():
        yield b"data"

    async def request(shared):
        async with shared.open():
            return await shared.kept_open(pieces())

    async def scenario():
        async with trio.open_nursery() as nursery:
            shared = SharedGateway(Mock(), open_files)
            shared.start(nursery)
            with pytest.raises(Unavailable):
                await request(shared)
            body = await request(shared)
            await (await request(shared)).aclose()
            await trio.sleep(100 * IDLE_S)
            assert events == ["opened", "opened"]
            assert [piece async for piece in body] == [b"data"]
            await trio.sleep(1.5 * IDLE_S)
            assert events[2:] == ["closed"]
            await shared.access()
            table.refresh.side_effect = trio.sleep_forever
            await trio.sleep(TABLE_AGE_S)
            with pytest.raises(DeadlineExceeded):
                await shared.access()

    trio.run(scenario, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("content", [b"", b" \n", b"\xff\x00\xfe", b"{" * (2 << 20)], ids=len)
def test_an_empty_or_unreadable_file_does_not_remove_a_policy(tmp_path, content):
    (tmp_path / "policy").write_bytes(content)
    read = partial(s3_bucket.read_document, "--policy")
    with pytest.raises(CfsError, match="give JSON or none"):
        read(str(tmp_path / "policy"))
    assert (read("none"), read(None), read("{}")) == ("", None, "{}")
