"""When a service address is handed over, its successor resets every connection that was dropped."""

import pytest
import trio
import trio.testing

from cfs.core.address_leases import AddressLeases
from cfs.core.api.gateways import ServiceReport
from cfs.core.errors import CfsError
from cfs.fs.gateway import failover
from cfs.net import interfaces

ADDRESS = "192.0.2.10"
LATE = (ADDRESS, 2049, "192.0.2.9", 700)


class Nfs:
    def __init__(self):
        self.mandates = []

    def report(self):
        return ServiceReport(protocol="nfs", listen=":2049", clients=())

    async def address_gained(self, address, mandate):
        self.mandates.append(mandate)

    async def address_lost(self, address):
        assert self.mandates[-1].is_revoked


@pytest.mark.parametrize("reason", ["maintenance", "stop", "cut off", "new leader"])
def test_a_client_that_connects_at_the_last_moment_is_reset(monkeypatch, reason):
    established, tickled, nfs = [], [], Nfs()

    async def in_this_thread(function, *arguments):
        return function(*arguments)

    def take_connections(_addresses):
        return [established.pop() for _ in list(established)]

    monkeypatch.setattr(trio.to_thread, "run_sync", in_this_thread)
    monkeypatch.setattr(failover, "_usable", lambda addresses: dict.fromkeys(addresses, 1))
    monkeypatch.setattr(interfaces, "lease", lambda *_: None)
    monkeypatch.setattr(interfaces, "announce", lambda *_: None)
    monkeypatch.setattr(interfaces, "remove", lambda *_: established.append(LATE))
    monkeypatch.setattr(interfaces, "connections", take_connections)
    monkeypatch.setattr(interfaces, "tickle", tickled.extend)

    async def main():
        leader, stopped = AddressLeases(trio.current_time()), trio.Event()
        unheard = ""

        def gateway(name):
            async def send(heartbeat):
                if name in unheard:
                    raise CfsError("no answer")
                return leader.heartbeat(trio.current_time(), name, heartbeat, [ADDRESS])

            return failover.Failover([nfs], send, version="")

        first, second = gateway("a"), gateway("b")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(first.run, stopped)
            tasks.start_soon(second.run, trio.Event())
            await trio.sleep(20.5)
            assert list(first.held) == [ADDRESS]
            if reason == "maintenance":
                leader.avoided = frozenset("a")
            elif reason == "stop":
                stopped.set()
            else:
                unheard = "a" if reason == "cut off" else "ab"
                await trio.sleep(20)
                unheard = ""
                if reason == "new leader":
                    leader = AddressLeases(trio.current_time())
            await trio.sleep(15)
            assert list((first if reason == "new leader" else second).held) == [ADDRESS]
            assert [mandate.is_valid for mandate in nfs.mandates] == [False, True]
            tasks.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert tickled == [LATE] * failover.ANNOUNCEMENTS
