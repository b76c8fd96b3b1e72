"""Stubs: their formats and checksums, and swapping them with fragments across crashes."""

import itertools
import random

import pytest

from cfs.core.api.cluster import Profile
from cfs.core.api.tier import Pin, TierConfig, TierState
from cfs.core.code import erasure
from cfs.core.errors import NoSpace, Refused, Tiered
from cfs.core.formats import with_check
from cfs.core.segment.stub import Stub
from cfs.fs.root.storage.tier import settings
from cfs.fs.store.jobs import Delete, swap_of
from cfs.fs.store.tier.objects import decode_owner
from cfs.fs.store.transfer import digest_of
from tests.unit.fs.store.rig import Rig, listing, make_put, read, segment_of, store

DATA = random.Random(1).randbytes(140_000)
FRAGMENT = DATA[:70_000]
STUB = Stub.of(b"the-tier", DATA, Profile(2, 1)).encode()
SEGMENT = segment_of(1)


def swap(disk, payload):
    return swap_of(SEGMENT, 0, disk.find(SEGMENT, 0)[1], payload, stub=len(payload) < 1000)


def held(disk):
    try:
        return read(disk, 1)
    except Tiered as error:
        return error.detail["stub"]


def with_fragment(**options):
    rig = Rig(**options)
    disk = rig.open()
    store(disk, make_put(1, FRAGMENT))
    return rig, disk


def test_golden_stub():
    stub = Stub.of(b"the-tier", b"123456789", Profile(1, 2)).for_fragment(2)
    golden = b"\x01the-tier" + bytes.fromhex("0002 0001 0002 00000009 e3069283")
    assert (stub.encode(), Stub.decode(golden)) == (golden, stub)


def test_golden_owner():
    golden = with_check(b"CFSt\x01a-cluster-id-16bthe-tier")
    assert decode_owner(golden, "") == (b"a-cluster-id-16b", b"the-tier")


def test_golden_configuration():
    config = TierConfig(revision=1, state=TierState.ACTIVE, pins=(Pin(ino=2, path="/a"),))
    golden = (
        b"\x92\x01\x88\xa8revision\x01\xa5state\xa6active\xa7tier_id\xc4\x00\xa8added_ms\x00"
        b"\xa6target\x85\xa3url\xa0\xa8endpoint\xa0\xa6region\xa9us-east-1\xaeca_certificate\xa0"
        b"\xabcredentials\x84\xa6key_id\xa0\xa6secret\xa0\xa5token\xa0\xb1metadata_endpoint\xa0"
        b"\xa6policy\x84\xa7after_s\xce\x00\x27\x8d\x00\xachigh_percent\x4b\xablow_percent\x3c"
        b"\xacrecall_reads\x03\xa4pins\x91\x82\xa3ino\x02\xa4path\xa2/a\xa8restored\xc2"
    )
    assert (settings.CONFIG.encode(config), settings.CONFIG.decode(golden)) == (golden, config)


@pytest.mark.parametrize("profile", [Profile(1, 1), Profile(2, 1), Profile(4, 2)])
@pytest.mark.parametrize("size", [5, 65_537, 262_143, 262_144, 262_145, 262_147, 700_001])
def test_a_stub_verifies_any_range_of_its_object(profile, size):
    rng = random.Random(size)
    data = rng.randbytes(size)
    stub = Stub.of(b"the-tier", data, profile)
    edges = {0, 1, size - 1, size, erasure.fragment_length(size, profile), rng.randrange(size)}
    for at, end in itertools.combinations(sorted(edges), 2):
        start, length = stub.covering(at, end - at)
        assert at - 65_536 < start <= at < end <= start + length < end + 65_536
        piece = bytearray(data[start : start + length])
        assert stub.matches(start, bytes(piece))
        piece[rng.randrange(length)] ^= 1
        assert not stub.matches(start, bytes(piece))


@pytest.mark.parametrize("keep_index", [True, False])
@pytest.mark.parametrize(("old", "new"), [(FRAGMENT, STUB), (STUB, FRAGMENT)], ids=["out", "in"])
def test_a_power_cut_at_any_call_leaves_the_fragment_or_its_stub(old, new, keep_index, monkeypatch):
    class PowerCutError(Exception):
        pass

    outcomes = set()
    for call, seed in itertools.product(range(16), range(12)):
        rig, disk = with_fragment()
        store(disk, swap(disk, old))
        calls, acknowledged = itertools.count(), False

        def touch(calls=calls, call=call):
            if next(calls) >= call:
                raise PowerCutError

        with monkeypatch.context() as patch:
            patch.setattr(rig.directory, "touch", touch)
            try:
                store(disk, swap(disk, new))
                acknowledged = True
                disk.checkpoint()
                outcomes.add("finished")
            except PowerCutError:
                pass
        rig.crash(seed)
        rig.open_store(fresh=not keep_index)
        disk = rig.open()
        assert held(disk) in ((new,) if acknowledged else (old, new))
        assert disk.index.tiered_bytes == len(DATA) * (held(disk) == STUB)
        outcomes.add(held(disk))
    assert outcomes == {old, new, "finished"}


def test_a_stub_frees_space_and_has_the_digest_of_its_fragment():
    _, disk = with_fragment()
    digest = digest_of(disk.find(SEGMENT, 0)[1])
    store(disk, swap(disk, STUB))
    store(disk, make_put(1, FRAGMENT))  # a writer's late retry
    entry, damage = disk.damage_of(SEGMENT, 0)
    assert (digest_of(entry), damage, held(disk)) == (digest, "", STUB)
    assert disk.allocated() <= 8192


def test_a_swap_with_other_contents_is_refused():
    _, disk = with_fragment()
    with pytest.raises(Refused):
        store(disk, swap(disk, Stub.of(b"the-tier", DATA[::-1], Profile(2, 1)).encode()))
    store(disk, swap(disk, STUB))
    with pytest.raises(Refused):
        store(disk, swap(disk, FRAGMENT[::-1]))


def test_a_swap_does_not_revive_a_deleted_fragment():
    _, disk = with_fragment()
    concurrent, late = swap(disk, STUB), swap(disk, STUB)
    disk.commit([concurrent], [Delete(segments=(SEGMENT,))])
    store(disk, late)
    assert listing(disk) == []


def test_eviction_may_use_the_reserve_and_recall_may_not():
    _, disk = with_fragment(capacity=1 << 20)
    disk.reserve_bytes = 1 << 20
    store(disk, swap(disk, STUB))
    with pytest.raises(NoSpace):
        store(disk, swap(disk, FRAGMENT))


def test_the_time_of_the_last_read_survives_a_restart():
    rig, disk = with_fragment()
    disk.index.note_read(SEGMENT, 1234)
    disk.checkpoint()
    rig.crash()
    assert rig.open().index.last_read_s(SEGMENT) == 1234
