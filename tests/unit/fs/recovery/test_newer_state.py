"""The access tables that a metadata restore takes from the storage nodes, and whom it trusts."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role
from cfs.core.api.s3 import Entries, Key
from cfs.core.kv import MemoryStore
from cfs.core.root import jobs, records, restore_review
from cfs.core.root.restore_review import Review
from cfs.fs.recovery.first_start import members_among
from cfs.fs.recovery.newer_state import Source, adopt_access
from cfs.fs.root.access.copies import AccessCopy
from cfs.fs.root.access.s3 import ACCESS
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.store.last_state import decode_file, encode_file
from tests.unit.fs.root.fakes import SeededEntropy

VAULT = Vault(bytes(32), SeededEntropy(1))
BACKUP = (10, 100)
MAP = SimpleNamespace(held=False)


def table(*names, volume=0):
    keys = (Key(access=name, secret="s", user="u", uid=1, gid=1, volume=volume) for name in names)
    return ACCESS.encode(Entries(keys=tuple(keys)))


def source(position, packed, *, vault=VAULT, has_stayed_up=True):
    copy = msgspec.msgpack.encode(AccessCopy(position=position, secrets={"s3": packed}))
    return Source(MAP, encode_file(position, vault.wrap_named("access-copy", copy)), has_stayed_up)


def restore(*sources):
    """Return the keys after the restore of a backup with two of them, and the listed ones."""
    state = MemoryStore()
    records.put_counters(state, records.Counters(level=levels.newest()))
    records.put_secret(state, "s3", VAULT.wrap_named("s3", table("kept", "removed")))
    review = adopt_access(state, VAULT, sources, BACKUP, 1)
    kinds = [job.kind for job in jobs.read_jobs(state)]
    assert kinds == [restore_review.POLICIES, *[restore_review.KIND] * (review is not None)]
    return [key.access for key in ACCESS.read(VAULT, state).keys], review and review.names


def test_the_file_has_these_bytes():
    data = encode_file((2, 3), b"wrapped")
    assert data.hex() == "010000000000000002000000000000000377726170706564fe4243e4"
    assert decode_file(data) == ((2, 3), b"wrapped")
    copy = AccessCopy(position=(2, 3), secrets={"s3": b"t"})
    assert msgspec.msgpack.encode(copy).hex() == "9392020381a27333c4017490"


def test_the_newest_copy_counts_unless_the_backup_is_newer():
    stale, newest = source((10, 101), table("kept", "removed")), source((11, 5), table("kept"))
    assert restore(stale, newest) == restore(newest, stale) == (["kept"], None)
    assert restore(source((10, 99), table("older"))) == (["kept", "removed"], None)


def test_a_node_with_an_older_copy_does_not_vouch_for_the_newest():
    newest = source((11, 5), table("kept"), has_stayed_up=False)
    assert restore(source((10, 101), table("kept", "removed")), newest) == (
        ["kept"],
        ("S3 key kept",),
    )


@pytest.mark.parametrize(
    "sources",
    [
        (),
        (Source(MAP, b"", has_stayed_up=True),),
        (source((11, 5), table("forged"), vault=Vault(b"x" * 32, SeededEntropy(2))),),
        (Source(MAP, source((11, 5), table("kept")).access[:-1], has_stayed_up=True),),
    ],
)
def test_without_a_readable_copy_all_credentials_are_listed(sources):
    assert restore(*sources) == (["kept", "removed"], ("S3 key kept", "S3 key removed"))


def test_the_keys_of_a_later_volume_are_dropped():
    assert restore(source((11, 5), table("tenant", volume=7))) == ([], None)


def test_a_long_review_fits_into_a_job_and_counts_the_rest():
    review = Review.of("reason", [f"SMB user {'x' * 28}{number}" for number in range(5000)])
    assert len(msgspec.msgpack.encode(review.spec)) <= jobs.SPEC_BYTES_MAX
    assert f"  and {5000 - len(review.names)} more" in review.lines()


def test_the_map_of_a_revoked_node_is_not_used():
    fields = {"role": Role.STORAGE, "host": "h", "port": 1, "domain": "d", "state": NodeState.IN}
    nodes = tuple(Node(node_id=n, name=f"s{n}", serial=100 + n, **fields) for n in (2, 3))
    backup = ClusterMap(
        epoch=10,
        cluster_id=b"c",
        name="c",
        site=0,
        shard_count=1,
        profile=Profile(1, 1),
        key_version=1,
        nodes=nodes,
        groups=(),
        placement=(),
    )
    honest = Source(replace(backup, epoch=12, nodes=nodes[:1], revoked=(103,)), b"")
    stolen = Source(replace(backup, epoch=99), b"")
    assert members_among({2: honest, 3: stolen}, backup) == {2: honest}
    accusing = Source(replace(backup, epoch=99, revoked=(102,)), b"")
    assert members_among({2: honest, 3: accusing}, backup) == {}
