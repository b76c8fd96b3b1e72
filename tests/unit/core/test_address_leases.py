"""A floating IP address has at most one holder, moves within 10 s, and the load evens out."""

import random

import pytest

from cfs.core.address_leases import AddressLeases
from cfs.core.api.gateways import ADDRESS_LEASE_S, GatewayHeartbeat, ServiceReport
from tests.unit.seeds import seeds

ADDRESSES = tuple(f"192.0.2.{number}" for number in range(10, 16))


class Site:
    def __init__(self):
        self.now = 0.0
        self.leader = AddressLeases(self.now)
        self.leases = dict.fromkeys("abc", ((), 0.0))
        self.services = self.connections = ()

    def held(self, name):
        addresses, until = self.leases[name]
        return addresses if self.now < until else ()

    def beat(self, name, *, answered=True, eligible=ADDRESSES):
        heartbeat = GatewayHeartbeat(
            version="",
            services=self.services,
            connections=self.connections,
            held=self.held(name),
            eligible=eligible,
        )
        orders = self.leader.heartbeat(self.now, name, heartbeat, ADDRESSES)
        if answered:
            self.leases[name] = orders.granted, self.now + ADDRESS_LEASE_S
        served = [address for other in self.leases for address in self.held(other)]
        assert len(served) == len(set(served))

    def run(self, names, seconds):
        for _ in range(seconds):
            self.now += 1
            for name in names:
                self.beat(name)
        return [len(self.held(name)) for name in names]


@pytest.mark.parametrize("seed", seeds(30))
def test_lost_replies_and_new_leaders_never_make_two_holders(seed):
    chance, site = random.Random(seed), Site()
    for _ in range(1500):
        site.now += chance.expovariate(1.5)
        if chance.random() < 0.03:
            site.leader = AddressLeases(site.now)
        eligible = ADDRESSES if chance.random() < 0.9 else ()
        site.beat(chance.choice("abc"), answered=chance.random() < 0.7, eligible=eligible)
    assert site.run("abc", 90) == [2, 2, 2]


def test_addresses_move_promptly_from_a_dead_gateway_but_not_with_the_leader():
    site = Site()
    assert site.run("abc", 60) == [2, 2, 2]
    before = [site.held(name) for name in "abc"]
    site.leader = AddressLeases(site.now)
    for _ in range(60):
        site.run("abc", 1)
        assert [site.held(name) for name in "abc"] == before
    assert site.run("bc", 7) == [3, 3]


def test_many_addresses_move_within_one_round_of_heartbeats():
    site = Site()
    assert site.run("a", 10) == [6]
    assert site.run("abc", 3) == [6, 0, 0]
    assert site.run("bc", 7) == [3, 3]


def test_a_gateway_in_maintenance_serves_only_if_no_other_can():
    site = Site()
    assert site.run("abc", 60) == [2, 2, 2]
    site.leader = AddressLeases(site.now)  # the root leader was on the same machine
    site.leader.avoided = frozenset("a")
    assert site.run("abc", 5) == [0, 3, 3]
    assert site.run("abc", 60) == [0, 3, 3]
    assert site.run("a", 8) == [6]
    assert site.run("abc", 4) == [0, 3, 3]
    site.leader.avoided = frozenset()
    assert site.run("abc", 90) == [2, 2, 2]


def test_an_address_with_smb_connections_is_not_moved_to_even_out_the_load():
    site = Site()
    site.services = (ServiceReport(protocol="smb", listen=":445", clients=("192.0.2.9",)),)
    site.connections = tuple((address, 445, "192.0.2.9", 5000) for address in ADDRESSES[:5])
    assert site.run("a", 10) == [6]
    assert site.run("ab", 90) == [5, 1]
    site.connections = tuple((address, 2049, "192.0.2.9", 700) for address in ADDRESSES)
    assert site.run("ab", 30) == [3, 3]
