"""SMB shares and users: validity, stored bytes, generated files, and the SMB-only lease."""

import random

import pytest
from msgspec.structs import replace

from cfs.core.api.smb import LEASE_S, Poll, Share, Table, User
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import Malformed, Refused
from cfs.core.root.smb_lease import SmbLease
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.fs.gateway.smb.passwords import md4, nt_hash
from cfs.fs.gateway.smb.previous_versions import names_by_time
from cfs.fs.root.access.smb import SMB, with_share, with_user

ANN = User(name="ann", uid=1, gid=2, groups=(3,), nt_hash=bytes(16))


def test_hashes_match_the_published_vectors():
    assert md4(b"").hex() == "31d6cfe0d16ae931b73c59d7e0c089c0"
    assert md4(b"1234567890" * 8).hex() == "e33b4ddc9c38f2199c3e7b164fcc0536"
    assert nt_hash("Password").hex() == "a4f49c406510bdcab6824ee7c30fd852"


def test_golden_table():
    table = Table(shares=(Share(name="s", path="/p", smb_only=True),), users=(ANN,))
    assert SMB.encode(table).hex() == "93019194a173a22f70c3c29195a3616e6e01029103c410" + "00" * 16


@pytest.mark.parametrize(
    "name", ["", "a]", "a\n", "%U", "a\\", " a", "a  b", "Glo bal", "HOMES", "ipc$", "x" * 81]
)
def test_share_names_with_a_meaning_to_samba_are_refused(name):
    with pytest.raises(Malformed):
        with_share(Table(), Share(name=name, path="/"))


@pytest.mark.parametrize("path", ["", "a", "//a", "/a/", "/a/../..", "/a\0", "/" + "a" * 1024])
def test_share_paths_must_be_normalized(path):
    with pytest.raises(Malformed):
        with_share(Table(), Share(name="a", path=path))


@pytest.mark.parametrize(
    "change",
    [
        *({"name": name} for name in ("", "a:b", "a,b", "a\n", "@a", "%u", "root", "nobody")),
        *({"uid": -1}, {"groups": (1 << 31,)}, {"nt_hash": b""}),
    ],
)
def test_invalid_users_are_refused(change):
    with pytest.raises(Malformed):
        with_user(Table(), replace(ANN, **change))


def test_names_and_uids_stay_unique():
    table = Table(shares=(Share(name="My Files", path="/a"),), users=(ANN,))
    assert [s.path for s in with_share(table, Share(name="myfiles", path="/b")).shares] == ["/b"]
    assert [user.gid for user in with_user(table, replace(ANN, gid=9)).users] == [9]
    with pytest.raises(Refused, match="belongs to SMB user ann"):
        with_user(table, replace(ANN, name="bob"))


def test_generated_accounts_have_their_groups_and_private_hashes(tmp_path):
    configuration = Configuration(tmp_path / "runtime", "", 445)
    configuration.create()
    configuration.write(Table(users=(ANN, replace(ANN, name="bob", uid=5, gid=5))))
    assert "gid-3:x:3:ann,bob\n" in (configuration.home / "group").read_text()
    assert (configuration.home / "private/smbpasswd").stat().st_mode & 0o077 == 0


def test_snapshots_of_one_second_get_distinct_names():
    snapshots = [Snapshot(epoch=1, name="", scope=1, path="", created_ms=t) for t in (1, 2, 1500)]
    assert list(names_by_time(snapshots, {1})) == [f"@GMT-1970.01.01-00.00.0{s}" for s in range(3)]


def test_the_lease_survives_an_election_and_follows_the_lowest_address():
    lease = SmbLease()
    assert not lease.poll("b", Poll(), term=1, now=0)
    assert lease.poll("a", Poll(holding=True), term=1, now=1)
    assert not lease.poll("b", Poll(address=7), term=1, now=2)
    assert not lease.poll("a", Poll(holding=True, address=8), term=1, now=3)
    assert not lease.poll("b", Poll(address=7), term=1, now=3)
    assert not lease.poll("a", Poll(address=8), term=1, now=4)
    assert lease.poll("b", Poll(address=7), term=1, now=4)
    assert lease.poll("a", Poll(address=8), term=1, now=4 + LEASE_S)


def test_two_gateways_never_hold_the_lease_together():
    chance, lease, term, now = random.Random(1), SmbLease(), 1, 0.0
    expires, holders = dict.fromkeys("abc", 0.0), set()
    for _ in range(20_000):
        now += chance.expovariate(0.7)
        term += chance.random() < 0.05
        name = chance.choice("abc")
        request = Poll(holding=now < expires[name], address=chance.choice([None, 1, 2]))
        granted = lease.poll(name, request, term=term, now=now)
        if chance.random() < 0.8:  # otherwise the reply is lost
            expires[name] = now + LEASE_S if granted else 0.0
        current = [name for name in expires if now < expires[name]]
        assert len(current) <= 1
        holders.update(current)
    assert holders == set("abc")


def test_from_level_7_the_lease_moves_only_when_its_holder_is_silent_or_leaves():
    lease = SmbLease()

    def poll(name, now, term=1, recorded="a", **fields):
        return lease.poll_for_all(name, Poll(**fields), term=term, now=now, recorded=recorded)

    assert poll("a", 0, recorded=None, address=8)
    for now in range(1, 40):  # a gateway with a lower address starts, and the leader changes
        assert not poll("b", now, term=1 + now // 20, address=7)
        assert poll("a", now, term=1 + now // 20, address=8)
    assert [now for now in range(40, 51) if poll("b", now, term=2)] == [49, 50]
    assert not poll("a", 51, term=2)
    assert not poll("b", 52, term=2, resigns=True)
    assert poll("a", 52, term=2)
    lease.avoided = frozenset("a")
    assert poll("a", 53, term=2, holding=True)
    assert not poll("b", 53, term=2)
    assert not poll("a", 54, term=2, holding=True)
    assert not poll("b", 54, term=2)
    assert not poll("a", 55, term=2)
    assert poll("b", 55, term=2)


@pytest.mark.parametrize("is_alive", [True, False])
def test_after_a_stall_of_the_leader_the_lease_is_held_for_another_poll(is_alive):
    lease = SmbLease()

    def poll(name, now):
        return lease.poll_for_all(name, Poll(), term=1, now=now, recorded=None)

    assert poll("a", 0)
    assert not poll("b", 0)
    assert not poll("b", 30)
    assert lease.is_held(30)  # otherwise "b" would close the connections that it forwards
    assert not poll("b", 30.1)
    assert not is_alive or poll("a", 30.9)
    assert poll("b", 31) != is_alive


def test_from_level_7_two_gateways_never_hold_the_lease_together():
    chance, lease, term, now, recorded = random.Random(1), SmbLease(), 1, 0.0, None
    expires, holders = dict.fromkeys("abc", 0.0), set()
    for _ in range(20_000):
        now += chance.expovariate(0.5)
        term += chance.random() < 0.05
        name, resigns = chance.choice("abc"), chance.random() < 0.02
        lease.avoided = frozenset(chance.choices("abc", k=chance.random() < 0.1))
        holding, address = now < expires[name], chance.choice([None, 1, 2])
        request = Poll(holding=holding, address=address, resigns=resigns)
        granted = lease.poll_for_all(name, request, term=term, now=now, recorded=recorded)
        recorded = name if granted else recorded
        if resigns or chance.random() < 0.8:  # otherwise the reply is lost
            expires[name] = now + LEASE_S if granted else 0.0
        current = [name for name in expires if now < expires[name]]
        assert len(current) <= 1
        holders.update(current)
    assert holders == set("abc")
