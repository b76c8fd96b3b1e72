"""A gateway whose clocks stood still in a pause makes changes only if it has kept its lease."""

from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from cfs.core.address_leases import TAKEOVER_S, AddressLeases
from cfs.core.api.gateways import GatewayHeartbeat, ServiceReport
from cfs.core.api.smb import LEASE_S, PollReply, Server
from cfs.core.errors import FsError, Unavailable
from cfs.fs.client.shards.leader_clock import READING_S
from cfs.fs.gateway import failover
from cfs.fs.gateway.smb.service import SmbService
from cfs.fs.meta.shard import mutation
from cfs.net import interfaces
from cfs.net.mandate import under
from tests.unit.fs.client.world import run

ADDRESS = "192.0.2.10"
CALL_S = 0.01


class Gateway:
    """A gateway's renewals, and a cluster whose clocks are ahead by the length of its pauses."""

    def __init__(self, monkeypatch):
        self.paused_s, self.has_root, self.renewals, self.reply_s = 0, True, 0, CALL_S
        clocks = SimpleNamespace(**vars(trio) | {"current_time": self.cluster_time})
        monkeypatch.setattr(mutation, "trio", clocks)

    def cluster_time(self):
        return trio.current_time() + self.paused_s

    async def call_root(self, request):
        await trio.sleep(CALL_S)
        if not self.has_root:
            raise Unavailable("no root leader")
        self.renewals += 1
        reply = self.answer(request)
        await trio.sleep(self.reply_s)
        return reply


class Nfs(Gateway):
    def __init__(self, monkeypatch, nursery):
        super().__init__(monkeypatch)
        self.announced = []
        monkeypatch.setattr(trio.to_thread, "run_sync", mock.AsyncMock(return_value=[]))
        monkeypatch.setattr(failover, "_usable", lambda addresses: dict.fromkeys(addresses, 1))
        for name in "lease", "remove", "tickle", "connections":
            monkeypatch.setattr(interfaces, name, lambda *_: [])
        monkeypatch.setattr(
            interfaces, "announce", lambda *_: self.announced.append(trio.current_time())
        )
        self.leases = AddressLeases(trio.current_time() - TAKEOVER_S)
        service = mock.AsyncMock(
            report=lambda: ServiceReport(protocol="nfs", listen=":2049", clients=())
        )
        self.failover = failover.Failover([service], self.call_root, version="")
        nursery.start_soon(self.failover.run, trio.Event())

    @property
    def mandate(self):
        return self.failover.held[ADDRESS].mandate

    def answer(self, heartbeat, name="a"):
        return self.leases.heartbeat(self.cluster_time(), name, heartbeat, [ADDRESS])

    def take_over(self):
        heartbeat = GatewayHeartbeat(version="", services=(), eligible=(ADDRESS,))
        assert self.answer(heartbeat, "b").granted


class Smb(Gateway):
    def __init__(self, monkeypatch, nursery):
        super().__init__(monkeypatch)
        self.epoch = 1
        service = self.service = SmbService(
            files=mock.Mock(),
            volumes=mock.Mock(),
            configuration=mock.Mock(host="127.0.0.1", port=445),
            cluster=lambda: mock.Mock(cluster_id=bytes(16)),
            poll=self.call_root,
            disconnect=mock.Mock(),
        )
        service._forwarder, service._follow_paths = mock.Mock(sources=()), mock.AsyncMock()
        service._samba = mock.AsyncMock(can_apply=mock.Mock())
        service._samba.winbind.usable = mock.Mock()
        nursery.start_soon(service._serve_samba, 0, trio.Event(), lambda: None)

    @property
    def mandate(self):
        return self.service._adapter.fence._mandate

    def answer(self, _poll):
        server = Server(gateway="a", epoch=self.epoch)
        return PollReply(digest=b"", table=None, leased=True, server=server)

    def take_over(self):
        self.epoch += 2


KINDS = pytest.mark.parametrize("kind", [Nfs, Smb])


async def start(world, kind, monkeypatch):
    """Return a gateway between two renewals, a chmod through it, and another client's stat."""
    files, other = await world.client("a", delegate=False), await world.client("b", delegate=False)
    ino = (await other.write_file("/f", b"old", sync=True)).ino
    await other.setattr(ino, mode=0o600)
    gateway = kind(monkeypatch, world.nursery)
    await trio.sleep_until(int(trio.current_time()) + 3.3)

    async def chmod(mode):
        with under(gateway.mandate), suppress(FsError):
            await files.setattr(ino, mode=mode)

    async def stored_mode():
        return (await other.getattr(ino)).mode & 0o777

    return gateway, chmod, stored_mode


@KINDS
@pytest.mark.parametrize("reading", ["none", "recent", "of another leader"])
@pytest.mark.parametrize("successor", ["none", "running", "gone"])
@pytest.mark.parametrize("moment", ["between renewals", "in a renewal", "in an election"])
def test_a_change_after_a_pause_is_made_only_without_a_successor(
    monkeypatch, kind, reading, successor, moment
):
    async def scenario(world):
        gateway, chmod, stored_mode = await start(world, kind, monkeypatch)
        if reading != "none":
            await chmod(0o600)
        if reading == "of another leader":
            world.lead(2)
        await stored_mode()
        if moment == "in a renewal":  # its reply arrives after the shard's refusal
            gateway.reply_s = 0.9
            await trio.sleep_until(int(trio.current_time()) + 1.1)
        gateway.has_root = moment != "in an election"
        gateway.paused_s += 2 if successor == "none" else 2 * LEASE_S
        if successor != "none":
            gateway.take_over()
        if successor == "gone":
            gateway.paused_s += 2 * LEASE_S
        world.nursery.start_soon(chmod, 0o666)
        await trio.sleep(1.5)
        gateway.has_root = True
        await trio.sleep(10)
        assert await stored_mode() == (0o666 if successor == "none" else 0o600)

    run(scenario, seeds=1)


@KINDS
def test_a_healthy_gateway_renews_once_for_a_reading_and_without_delay(monkeypatch, kind):
    async def scenario(world):
        gateway, chmod, stored_mode = await start(world, kind, monkeypatch)
        mandate, renewals = gateway.mandate, []
        for mode, pause_s in enumerate((0, 1, READING_S, 1)):
            await trio.sleep_until(int(trio.current_time()) + pause_s + 0.3)
            before = gateway.renewals
            with trio.fail_after(10 * CALL_S):
                await chmod(mode)
            renewals.append(gateway.renewals - before)
            assert await stored_mode() == mode
        assert renewals == [1, 0, 1, 0]
        assert mandate.is_valid

    run(scenario, seeds=1)


@KINDS
@pytest.mark.parametrize("has_reading", [True, False])
def test_a_root_election_delays_only_a_change_that_needs_a_reading(monkeypatch, kind, has_reading):
    async def scenario(world):
        gateway, chmod, stored_mode = await start(world, kind, monkeypatch)
        if has_reading:
            await chmod(0o600)
            await stored_mode()
        mandate, gateway.has_root = gateway.mandate, False
        world.nursery.start_soon(chmod, 0o666)
        await trio.sleep(2)
        assert await stored_mode() == (0o666 if has_reading else 0o600)
        assert mandate.is_valid
        gateway.has_root, gateway.leases = True, AddressLeases(gateway.cluster_time())
        await trio.sleep(2)
        assert await stored_mode() == 0o666
        assert mandate.is_valid

    run(scenario, seeds=1)


def test_early_renewals_do_not_use_up_the_announcements_of_an_address(monkeypatch):
    async def scenario(world):
        gateway = Nfs(monkeypatch, world.nursery)
        for _ in range(100):
            await trio.sleep(0.05)
            if gateway.failover.held:
                await gateway.mandate.confirm(since=trio.current_time())
        assert len(gateway.announced) == failover.ANNOUNCEMENTS
        assert gateway.announced[-1] - gateway.announced[0] >= 1

    run(scenario, seeds=1)
