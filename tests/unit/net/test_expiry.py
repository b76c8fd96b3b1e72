"""Tests that a connection closes when its certificate expires or its CA is retired."""

import pytest
import trio

from cfs.core.errors import Unavailable
from cfs.net import tls
from cfs.net.tls import TlsTransport
from tests.unit.net.networld import AUTHORITY, NOW_S, World, identity, running, statfs, until


class Ahead:
    """A clock fixed at one time."""

    def __init__(self, now_s):
        self.now_s = now_s

    def time_ns(self):
        return int(self.now_s * 1e9)


def test_a_connection_ends_when_the_certificate_expires():
    valid_s = 1000
    server = identity("meta", "m1")
    client = identity("client", "c1", valid_s=valid_s)

    def make(role, _name):
        if role == "client":
            return TlsTransport(client)
        return TlsTransport(server, clock=Ahead(NOW_S + valid_s - 0.3))

    async def main():
        world = World()
        async with running(make, world) as (_, pool):
            began = trio.current_time()
            await pool.call(1, "meta.statfs", statfs(), timeout_s=5)
            await until(lambda: world.disconnects)
            assert 0.2 < trio.current_time() - began < 5

    trio.run(main)


@pytest.mark.parametrize(("role", "at_once"), [("admin", True), ("client", False)])
def test_a_connection_ends_when_the_ca_is_retired(monkeypatch, role, at_once):
    monkeypatch.setattr(tls, "DISTRUSTED_S", 0.3)
    rotated = AUTHORITY.rotated(now_s=NOW_S)
    member = identity(role, "c1")._replace(ca_bundle=rotated.bundle)
    transports = {"meta": TlsTransport(identity("meta", "m1", rotated))}

    def make(asked, _name):
        return transports["meta"] if asked == "meta" else TlsTransport(member)

    async def main():
        world = World()
        async with running(make, world) as (server, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=5)
            (peer,) = server.peers
            transports["meta"].reload(identity("meta", "m1", rotated))
            await trio.sleep(0.05)
            assert not world.disconnects
            began = trio.current_time()
            transports["meta"].reload(identity("meta", "m1", rotated.retired()))
            assert peer.distrusted
            if not at_once:
                await pool.call(1, "meta.statfs", statfs(), timeout_s=5)
            await until(lambda: world.disconnects)
            assert at_once or trio.current_time() - began >= 0.25
            with pytest.raises(Unavailable):
                await pool.call(1, "meta.statfs", statfs(), timeout_s=5)

    trio.run(main)


def test_connections_under_the_new_ca_stay_open():
    rotated = AUTHORITY.rotated(now_s=NOW_S)
    server = TlsTransport(identity("meta", "m1", rotated))
    client = TlsTransport(identity("client", "c1", rotated))

    async def main():
        world = World()
        async with running(lambda role, _: server if role == "meta" else client, world) as (
            _,
            pool,
        ):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=5)
            server.reload(identity("meta", "m1", rotated.retired()))
            client.reload(identity("client", "c1", rotated.retired()))
            await pool.call(1, "meta.statfs", statfs(), timeout_s=5)
            assert not world.disconnects
            assert len(world.connects) == 1

    trio.run(main)
