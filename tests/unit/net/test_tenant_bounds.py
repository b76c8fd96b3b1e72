"""Tests the bounds on a tenant's frames and memory, which hold whatever its volume's limits."""

import trio
import trio.testing

from cfs.core.api import meta, store
from cfs.core.api.methods import META_RENEW, STORE_GET
from cfs.core.api.volumes import Scope
from cfs.net import accounts, peer, serving
from cfs.net.frame import Kind, encode
from cfs.net.hello import ours
from cfs.net.memory import MemoryNetwork, MemoryTransport
from tests.unit.net.networld import HOST, World, running

MIB = 1 << 20
TENANT = Scope(1, tenant=True)


class Rig(World):
    def __init__(self):
        super().__init__()
        self.network = MemoryNetwork()
        self.served = 0

    def make(self, role, name):
        return MemoryTransport(self.network, role=role, name=name, scope=TENANT)

    def handlers(self):
        return {"meta.renew": self.renew, "store.get": self.get}

    def renew(self, _context, _request, _payload):
        self.served += 1
        return meta.RenewReply()

    def get(self, _context, request, _payload):
        self.served += 1
        return meta.Empty(), bytes(request.length)

    async def send_unread(self, port, frames):
        """Send frames over a new connection of the tenant, and never read a reply."""
        connection = await self.make("client", "rogue").connect(HOST, port)
        await connection.send([encode(Kind.HELLO, ours(level=1, now_ms=0)), *frames])


def on_virtual_time(test):
    trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_flood_of_renewals_is_read_slowly_and_delays_no_other_member(monkeypatch):
    monkeypatch.setattr(accounts, "FREE_FRAMES_PER_S", 50)
    renewal = meta.Renew(session=1, shards=())

    async def test():
        rig = Rig()
        async with running(rig.make, rig) as (server, pool):
            frame = encode(Kind.ONEWAY, renewal, method=META_RENEW.number)
            for _ in range(2):
                await rig.send_unread(server.port, [frame] * 500)
            await trio.sleep(4)
            assert 290 < rig.served < 310
            began = trio.current_time()
            await pool.call(1, META_RENEW, renewal, timeout_s=1)
            assert trio.current_time() == began

    on_virtual_time(test)


def test_unread_replies_are_bounded_across_a_member_s_connections(monkeypatch):
    for module in (peer, serving):
        monkeypatch.setattr(module, "TENANT_BYTES_MAX", 16 * MIB)
    request = store.GetFragment(segment=bytes(16), index=0, length=MIB)

    async def test():
        rig = Rig()
        async with running(rig.make, rig) as (server, _):
            frames = [encode(Kind.REQUEST, request, method=STORE_GET.number, request=1)] * 6
            for _ in range(10):
                await rig.send_unread(server.port, frames)
            await trio.sleep(1)
            assert len(server.peers) == 10
            assert 7 * MIB < sum(one.buffered_bytes for one in server.peers) < 10 * MIB
            assert rig.served < 20

    on_virtual_time(test)
