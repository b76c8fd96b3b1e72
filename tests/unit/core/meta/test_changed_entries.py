"""The paged searches of `cfs snapshot diff` agree with full listings, at any page size."""

import itertools

import pytest

from cfs.core.api.snapshots import LOCAL, CompareEntries, FindNames
from cfs.core.meta import changed_inodes, read
from cfs.core.meta.commands import SetTrash, TakeLocalSnapshot, TakeSnapshot
from tests.unit.core.meta.test_shard_indexes import WEIGHTS
from tests.unit.core.meta.test_trash import MachineWithTrash


def pages(function, kv, kind, before, **fields):
    for _ in range(1000):
        yield (reply := function(kv, kind(shard=0, before=before, **fields)))
        if not (before := reply.before):
            return
    pytest.fail("the cursor does not advance")


@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize(
    ("seed", "versions", "entries"), [(0, 1, 3), (1, 3, 1), (2, 2, 99), (0, 99, 99)]
)
def test_pages_add_up_to_the_difference_of_two_listings(
    monkeypatch, local, seed, versions, entries
):
    monkeypatch.setattr(changed_inodes, "INODES_MAX", versions)
    monkeypatch.setattr(changed_inodes, "ENTRIES_MAX", entries)
    machine = MachineWithTrash(seed, dirs=3)
    machine.world.one(0, SetTrash(keep_s=3600))
    kv, listings = machine.kv, {}
    for epoch in (*(LOCAL * local + number for number in (1, 2, 3)), 0):
        machine.run(60, WEIGHTS)
        listings[epoch] = {(e.ino, 1, e.name) for e in read.listing(kv, 1, 0, 1000, plain=True)[0]}
        if epoch:
            machine.world.one(0, (TakeLocalSnapshot if local else TakeSnapshot)(epoch=epoch))
    for base, later in itertools.combinations(listings, 2):
        replies = pages(
            changed_inodes.compare_entries,
            kv,
            CompareEntries,
            b"",
            session=0,
            ino=1,
            base=base,
            later=later,
        )
        expected = {name for _, _, name in listings[base] ^ listings[later]}
        assert sorted(name for reply in replies for name in reply.names) == sorted(expected) != []
        inos = frozenset(ino for ino, _, _ in listings[base])
        replies = pages(
            changed_inodes.find_names, kv, FindNames, b"e", snapshot=base, inos=inos, limit=99
        )
        assert {e for reply in replies for e in reply.entries if e[1] == 1} == listings[base]
