"""Sessions of the file browser that were signed out, at several consoles of one root leader."""

from collections import OrderedDict
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api import admin, root
from cfs.core.api.audit import Actor
from cfs.core.api.s3 import Access, Seal
from cfs.fs.console import tickets
from cfs.fs.console.api import key_sessions
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.console.routing import Input
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.sessions import secret_of
from cfs.fs.root.access import sign_outs
from cfs.net.http.message import BadRequest
from cfs.net.system import SystemClock, SystemEntropy
from tests.unit.fs.gateway.s3.served import ANN
from tests.unit.fs.root.test_join import first_node


class Console:
    """As much of a console's `Cluster` as sessions need. Its memory ends with each request."""

    def __init__(self, leader, *, site=0, seal=b"s" * 32, level=admin.SIGN_OUTS_LEVEL):
        self._leader = leader
        self._table = Access(keys=(ANN,), seal=Seal(key=seal))
        view = SimpleNamespace(map=SimpleNamespace(site=site, level=level))
        self.process = SimpleNamespace(view=view, entropy=SystemEntropy())
        self.s3, self.audit = self, SimpleNamespace(report_limited=lambda _: None)

    async def access(self, age_s=0):
        async def fetch():
            return self._table

        table = AccessTable(fetch)
        await table.refresh()
        return table

    async def command(self, request, _actor, _timeout_s=0):
        value = await self._leader.admin(request.RULES.name, **admin.plain(request))
        return admin.unpack(request, root.AdminReply(value=value))

    def now_ms(self):
        return SystemClock().time_ns() // 1_000_000

    def call(self, **more):
        return SimpleNamespace(cluster=self, tokens=LocalTokens(), actor=Actor(), **more)

    async def sign_in(self):
        return (await key_sessions.begin_session(self.call(), ANN)).secret

    async def sign_out(self, secret):
        await key_sessions.sign_out_key(self.call(holder=ANN, secret=secret), Input())

    async def accepts(self, secret):
        try:
            return await key_sessions.key_of_session(self, secret) == ANN
        except BadRequest:
            return False


def test_a_sign_out_holds_at_every_console_and_spares_other_sessions(tmp_path, monkeypatch):
    async def main():
        async with first_node(tmp_path) as (_, leader, _):
            first, second = Console(leader), Console(leader)
            ended, kept = await first.sign_in(), await first.sign_in()
            assert await second.accepts(ended)
            await first.sign_out(ended)
            monkeypatch.setattr(key_sessions, "_ended", OrderedDict())  # as in another process
            assert [await second.accepts(secret) for secret in (ended, kept)] == [False, True]
            # Neither the other site nor a restored cluster would know of a sign-out.
            assert not await Console(leader, site=1).accepts(kept)
            assert not await Console(leader, seal=b"t" * 32).accepts(kept)
            # A key's holder can sign any ticket, and must not date a sign-out in the future.
            ticket = tickets.read(tickets.SESSION, kept).ticket
            late = replace(ticket, expires_ms=ticket.expires_ms + 3_600_000)
            assert not await first.accepts(tickets.seal(tickets.SESSION, late, secret_of(ANN)))
            of_1_2 = replace(ticket, nonce=bytes(8))
            assert await first.accepts(tickets.seal(tickets.SESSION, of_1_2, secret_of(ANN)))

    trio.run(main)


@pytest.mark.parametrize("level", [admin.SIGN_OUTS_LEVEL - 1])
def test_below_its_level_a_console_remembers_a_sign_out_itself(level):
    async def main():
        console = Console(None, level=level)
        ended, kept = await console.sign_in(), await console.sign_in()
        await console.sign_out(ended)
        assert [await console.accepts(secret) for secret in (ended, kept)] == [False, True]

    trio.run(main)


def session(user, began_ms):
    return admin.FileSession(
        user=user, session_id=b"%d" % began_ms, began_ms=began_ms, expires_ms=began_ms + 100
    )


def test_a_full_table_forgets_no_sign_out_and_one_user_cannot_fill_it(monkeypatch):
    monkeypatch.setattr(sign_outs, "USER_SIGN_OUTS_MAX", 3)
    monkeypatch.setattr(sign_outs, "SIGN_OUTS_MAX", 5)
    table, ended = sign_outs.SignOuts(), [session("ann", at) for at in (30, 10, 50, 20, 40, 60)]
    for one in ended:
        table = table.adding(one, 60)
    assert len(table.entries) == 3
    assert all(map(table.has, ended))
    assert not table.has(session("bob", 5))
    assert not table.has(session("ann", 55))

    ended += [session(f"user{at}", at) for at in range(61, 66)]
    for one in ended:
        table = table.adding(one, 66)
    assert len(table.entries) == 5
    assert all(map(table.has, ended))
    assert not table.has(session("bob", 66))
    assert table.adding(session("bob", 200), 200).entries == (
        sign_outs.SignOut(user="bob", session_id=b"200", began_ms=200, expires_ms=300),
    )
