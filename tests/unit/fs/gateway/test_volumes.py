"""The rules that keep the gateway settings of volumes apart, and the pace of their requests."""

from __future__ import annotations

import os
import re

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core.api import smb
from cfs.core.api.gateways import Export, Exports
from cfs.core.api.root import GetVolumeKeysReply
from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.api.smb_domain import Domain
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Limits, Phase, Volume, Volumes
from cfs.core.errors import Refused
from cfs.core.root.smb_lease import SmbLease
from cfs.fs.client.volume_rates import WAITING_MAX, VolumeRates, create_shared
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.namespace import NOWHERE
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.smb.domain import settings
from cfs.fs.root.access.disclosure import disclosed
from cfs.fs.root.access.smb import with_share, with_user, without_volumes
from cfs.fs.root.sites.settings import Baseline, merge_access

KEYS = tuple(
    Key(access=name, secret=name, user=name, uid=1, gid=1, volume=number)
    for number, name in enumerate(("plain", "red", "gone"))
)
ACCESS = Access(
    keys=KEYS, buckets=(Bucket(name="b", public=True), Bucket(name="b", path="/red", volume=1))
)
EXPORT = Export(
    path="/", ino=1, network="192.0.2.0/24", read_only=False, squash="root", insecure_ports=False
)
ANN = smb.User(name="ann", uid=10, gid=7, nt_hash=bytes(16))
RITA = smb.User(name="rita", uid=11, gid=7, nt_hash=b"red" + bytes(13), volume=1)
BEN = smb.User(name="ben", uid=12, gid=7, nt_hash=bytes(16), volume=2)
PLAIN = smb.Share(name="plain", path="/")
RED = smb.Share(name="red", path="/.volumes/red", volume=1)
DOMAIN = Domain(realm="R", name="N", sid="S", computer="C", first_id=1, last_id=2, secrets=b"red")
TABLE = smb.Table(shares=(PLAIN, RED), users=(ANN, BEN, RITA))


def run(function):
    return trio.run(function, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("role", "scope", "sees"),
    [
        ("gateway", WHOLE_CLUSTER, True),
        ("site", WHOLE_CLUSTER, True),
        ("gateway", DEFAULT_SCOPE, False),
        ("client", DEFAULT_SCOPE, False),
        ("client", WHOLE_CLUSTER, False),
    ],
)
def test_only_members_that_serve_volumes_receive_their_settings(role, scope, sees):
    exports = (EXPORT, replace(EXPORT, path=RED.path, volume=1))
    reply = GetVolumeKeysReply(
        keys={},
        access=ACCESS,
        nfs=Exports(handle_key=b"k", exports=exports, volumes_key=b"red"),
        smb=replace(TABLE, shares=(PLAIN, replace(RED, allow=("N\\staff",))), domain=DOMAIN),
    )
    shown = disclosed(reply, role, scope)
    if sees:
        assert shown == reply
    else:
        assert "red" not in repr(shown)
        assert (shown.access.keys, shown.smb.users) == (KEYS[:1], (ANN,))
        assert shown.nfs == Exports(handle_key=b"k", exports=(EXPORT,))


def test_a_request_gets_the_namespace_of_its_key_or_none():
    async def fetch():
        return ACCESS

    async def volumes():
        red = Volume(number=1, name="red", phase=Phase.READY, created_ms=0, root=9)
        return Volumes(epoch=1, volumes=(red, replace(red, number=2, phase=Phase.REMOVING)))

    table = AccessTable(fetch, volumes=ServedVolumes(volumes))
    run(table.refresh)
    red = table.namespace(KEYS[1])
    assert (red.root, red.keys, red.buckets) == (9, KEYS[1:2], ACCESS.buckets[1:])
    assert table.namespace(None, "red") is table.namespace(KEYS[1], "red") is red
    assert table.namespace(None).keys == KEYS[:1]
    assert table.key("gone") is None
    for key, named in ((KEYS[0], "red"), (KEYS[1], "default"), (KEYS[2], ""), (None, "gone")):
        assert table.namespace(key, named) is NOWHERE


def test_a_share_admits_no_user_of_another_volume():
    assert "invalid users = S-1-22-1-12 S-1-22-1-11\n" in settings.access(PLAIN, TABLE)
    for allow in ((), ("@7",), ("ann", "ben", "rita")):
        text = settings.access(replace(RED, allow=allow), TABLE)
        assert "\nvalid users = S-1-0-0 S-1-22-1-11\n" in text
    for change, entry in (
        (with_share, replace(RED, allow=("ben",))),
        (with_share, replace(PLAIN, name="RED")),
        (with_user, replace(RITA, volume=0)),
    ):
        with pytest.raises(Refused, match="another volume"):
            change(TABLE, entry)


def test_a_share_has_no_administrator_of_another_volume():
    text = settings.access(replace(RED, admins=("@7", "ann", "ben")), TABLE)
    assert "\nadmin users = S-1-0-0 S-1-22-1-11\n" in text
    with pytest.raises(Refused, match="another volume"):
        with_share(TABLE, replace(RED, admins=("ben",)))
    # With the machine account, a gateway of the default volume could pose as this administrator.
    table = replace(TABLE, shares=(replace(RED, admins=("N\\IT",)),), domain=DOMAIN)
    assert not without_volumes(table).domain.secrets
    assert re.search(r'valid users = .* "N\\IT"', settings.access(table.shares[0], table))


def test_a_gateway_that_lacks_shares_hands_the_lease_over_once_it_has_stopped():
    lease = SmbLease()

    def poll(name, now, *, able=True, holding=False):
        request = smb.Poll(holding=holding, address=len(name))
        return lease.poll_for_all(name, request, term=1, now=now, recorded=None, able=able)

    assert poll("old", 0)
    assert not poll("old", 1, able=False, holding=True)
    assert not poll("newer", 1)
    assert not poll("old", 2, able=False)
    assert poll("newer", 2)
    assert not poll("old", 60, able=False)


def test_failback_adds_nothing_for_a_volume_that_this_site_lacks():
    base = Baseline(term=2, keys=(), buckets=(), records=())
    theirs = replace(ACCESS, buckets=(*ACCESS.buckets, Bucket(name="b", public=True, volume=2)))
    outcome = merge_access(base, theirs, Access(), merge=True, volumes={1})
    assert outcome.access == replace(ACCESS, keys=KEYS[:2])
    assert len(outcome.listed) == 2


def test_requests_wait_for_their_own_volume_only():
    async def main():
        rates = VolumeRates()
        rates.set_limits({1: Limits(operations_per_s=10), 2: Limits(bytes_per_s=100)})
        async with trio.open_nursery() as nursery:
            for _ in range(2 * WAITING_MAX):
                nursery.start_soon(rates.operation, 1)
            await trio.sleep(0.01)
            assert rates.is_congested(1)
            assert not rates.is_congested(2)
            assert rates.try_operation(2)
            assert rates.try_transfer(1, 10**9)
        assert trio.current_time() == pytest.approx(2 * WAITING_MAX / 10, abs=0.3)

        await rates.transfer(2, 10**6)
        assert not rates.may_write(2)
        with trio.fail_after(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(rates.transfer, 2, 1)
                await trio.sleep(1)
                rates.set_limits({})
        assert not rates.limits_bytes

    run(main)


def test_processes_share_the_limits_of_each_volume():
    async def main():
        shared = create_shared()
        processes = VolumeRates(shared), VolumeRates(shared)
        os.close(shared)
        limits = {1: Limits(operations_per_s=10, bytes_per_s=100), 2: Limits(operations_per_s=10)}
        for rates in processes:
            rates.set_limits(limits)
        for rates in processes * 50:
            await rates.operation(1)
        assert trio.current_time() == pytest.approx(9.8)
        assert processes[0].try_operation(2)
        assert processes[0].try_transfer(1, 10_000)
        assert not processes[1].try_transfer(1, 1)
        for rates in processes:
            rates.set_limits({1: Limits(bytes_per_s=1000)})
        await processes[1].transfer(1, 1)
        assert trio.current_time() == pytest.approx(19.7)

    run(main)
