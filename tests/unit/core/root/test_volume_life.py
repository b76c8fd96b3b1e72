"""No volume number or key version gets two meanings, and only a removal destroys keys."""

import pytest

from cfs.core import levels
from cfs.core.api.volumes import Phase, Scope
from cfs.core.errors import Refused
from cfs.core.ids import first_key_version
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records, sites, volume_copies, volume_keys, volumes
from cfs.core.root.machine import RootMachine
from cfs.core.root.sites import SiteRecord, SiteRole
from cfs.core.root.volume_removal import Removed, removed
from tests.unit.core.root.test_root_golden import GOLDEN


class Root:
    """A root group at the level of volumes."""

    def __init__(self, role=None):
        self.kv = MemoryStore()
        self.kv.put(records.CLUSTER_KEY, records.encode(GOLDEN[0][0]))
        records.put_counters(self.kv, records.Counters(level=levels.newest()))
        if role:
            self.run(commands.SetSite(record=SiteRecord(role=role, peer="other")))

    def run(self, command):
        result = RootMachine().apply(self.kv, 1, commands.encode(command))
        if result.error:
            raise result.error
        return result.value

    def create(self, name):
        number = records.get_counters(self.kv).last_volume + 1
        self.run(commands.AddVolume(number=number, name=name, key=b"k", now_ms=1))
        self.run(commands.SetVolume(number=number, root=100 + number))
        return number

    def rotate(self, number):
        least = records.get_counters(self.kv).least_key
        version = volume_keys.version_after(self.keys[number][-1], least)
        self.run(commands.RotateKeys(keys={version: b"k"}))
        return version

    def remove(self, number):
        for command in (commands.CloseVolume, commands.DestroyKeys, commands.ForgetVolume):
            self.run(command(number=number))

    def enrol(self, serial, number):
        scope = Scope(number, tenant=True)
        fields = {"role": "client", "name": f"c{serial}", "node_id": 0, "expires_ms": 9}
        self.run(commands.IssueCertificate(serial=serial, now_ms=1, scope=scope, **fields))

    def follow(self, primary):
        keys = {version: b"k" for known in primary.keys.values() for version in known}
        self.run(commands.AdoptVolumes(keys=keys))
        counters = {"next_snapshot": 1, "quota_version": 0, "quota_base": 0}
        self.run(commands.Mirror(records=sites.shared(primary.kv), **counters))

    @property
    def keys(self):
        return volume_keys.versions(self.kv)

    @property
    def revoked(self):
        known = records.get_all(self.kv, records.CertificateRecord, records.CERTIFICATE_PREFIX)
        return [certificate.serial for certificate in known if certificate.revoked]


def test_a_removal_takes_the_keys_and_tenants_of_one_volume_at_both_sites():
    primary, secondary = Root(), Root(SiteRole.FOLLOWS)
    red, blue = primary.create("red"), primary.create("blue")
    primary.rotate(red)
    secondary.follow(primary)
    for site in (primary, secondary):
        site.enrol(1, red)
        site.enrol(2, blue)
    with pytest.raises(Refused):
        primary.run(commands.DestroyKeys(number=red))
    primary.remove(red)
    again = primary.create("red")
    secondary.follow(primary)
    for site in (primary, secondary):
        assert (list(site.keys), site.revoked) == ([blue, again], [1])
        assert red in removed(site.kv)
        assert volumes.require(site.kv, "red").number == again


def test_a_secondary_keeps_the_keys_of_a_volume_that_a_restored_primary_has_forgotten():
    primary, secondary = Root(), Root(SiteRole.FOLLOWS)
    number = primary.create("red")
    secondary.follow(primary)
    secondary.follow(Root())
    assert not volumes.read_all(secondary.kv)
    assert list(secondary.keys) == [number]
    assert records.get_counters(secondary.kv).last_volume == number


def test_a_site_that_has_handed_over_gives_out_nothing():
    site = Root()
    number = site.create("red")
    site.run(commands.SetSite(record=SiteRecord(role=SiteRole.FOLLOWS, peer="other")))
    for late in (lambda: site.create("blue"), lambda: site.rotate(number)):
        with pytest.raises(Refused, match="secondary"):
            late()


def test_restored_metadata_skips_what_was_given_out_since():
    lost, restored = Root(), Root()
    for site in (lost, restored):
        red = site.create("red")
    numbers = [lost.create(f"v{n}") for n in range(20)]
    versions = [lost.rotate(red) for _ in range(20)]
    volume_copies.skip_ahead(restored.kv)
    assert restored.create("blue") > max(numbers)
    assert restored.rotate(red) > max(versions)


def test_rotation_neither_revives_a_volume_nor_retires_the_last_key():
    site = Root()
    red, blue = site.create("red"), site.create("blue")
    site.run(commands.CloseVolume(number=red))
    site.run(commands.DestroyKeys(number=red))
    assert not site.run(commands.RotateKeys(keys={first_key_version(red) + 1: b"k"}))
    newest = site.rotate(blue)
    site.run(commands.RetireOldKeys(floors=(newest + 1,)))
    assert site.keys == {blue: [newest]}
    assert volumes.find(site.kv, red).phase == Phase.REMOVING
    with pytest.raises(Refused, match="all the keys"):
        volume_keys.version_after(first_key_version(blue + 1) - 2, 0)


def test_golden_bytes():
    assert records.encode(Removed(bits=b"\x06")).hex() == "0191c40106"
    assert [number for number in range(20) if number in Removed(bits=b"\x06\x01")] == [1, 2, 8]
