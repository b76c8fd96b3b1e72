"""Tests of the cluster state machine: unique ids, single-use tokens and append-only placement."""

from __future__ import annotations

import msgspec
import pytest

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.errors import CfsError, Malformed, NotFound, Refused, Retryable
from cfs.core.kv import MemoryStore
from cfs.core.levels import Newer
from cfs.core.root import commands as c
from cfs.core.root import records
from cfs.core.root.machine import RootMachine, read_secret, read_volume_keys
from cfs.core.root.map import read_map
from cfs.core.root.records import Phase
from cfs.core.root.rounds import OPEN_ROUNDS_MAX, read_rounds

NODE = Node(
    node_id=1,
    name="m1",
    role=Role.META,
    host="h",
    port=1,
    domain="d1",
    state=NodeState.IN,
    serial=7,
)
CREATE = c.CreateCluster(
    cluster_id=b"C" * 16,
    name="test",
    site=0,
    shard_count=2,
    placement_count=4,
    profile=Profile(2, 1),
    ca_bundle=b"pem",
    created_ms=5,
    node=NODE,
    certificate_expires_ms=1000,
    secrets={records.SECRET_CA: b"wrapped"},
    volume_key=b"key1",
)


class Root:
    def __init__(self) -> None:
        self.kv = MemoryStore()
        self.machine = RootMachine()
        self.index = 0

    def apply(self, command: c.AnyCommand) -> c.Result:
        self.index += 1
        return self.machine.apply(self.kv, self.index, c.encode(command))

    def do(self, command: c.AnyCommand) -> int:
        return self.apply(command).unwrap()

    def refuses(self, command: c.AnyCommand, error: type[CfsError]) -> None:
        before = list(self.kv.scan(b"\0", b"\xff"))
        with pytest.raises(error):
            self.do(command)
        assert list(self.kv.scan(b"\0", b"\xff")) == before

    @property
    def map(self) -> ClusterMap:
        cluster_map = read_map(self.kv)
        assert cluster_map is not None
        return cluster_map

    @property
    def placement_epoch(self) -> int:
        return records.get_counters(self.kv).placement_epoch


def new_cluster(level: int = levels.newest()) -> Root:
    root = Root()
    root.do(CREATE)
    root.do(c.SetLevel(level=level))
    return root


def admit(root: Root, number: int, role: str = "storage", **fields: object) -> c.Admit:
    token_id = b"t%d" % number
    root.do(
        c.MintToken(token_id=token_id, role=role, expires_ms=100, serial=100 + number, now_ms=0)
    )
    values: dict[str, object] = {
        "token_id": token_id,
        "key_digest": b"k%d" % number,
        "now_ms": 50,
        "role": role,
        "name": f"n{number}",
        "host": "h",
        "port": number,
        "domain": f"d{number}",
        "weight": 1.0,
        "serial": 200 + number,
        "expires_ms": 1000,
    }
    return c.Admit(**(values | fields))  # type: ignore[arg-type]


def test_commands_are_refused_before_the_cluster_is_created() -> None:
    root = Root()
    assert read_map(root.kv) is None
    root.refuses(c.IssueSessions(), Refused)


def test_creation_happens_once() -> None:
    root = new_cluster()
    assert root.do(CREATE) == 1
    assert root.map.groups == tuple(ShardPlacement(group=g, voters=(1,)) for g in range(3))
    assert root.map.placement == ((),) * 4
    assert read_volume_keys(root.kv) == {1: b"key1"}
    other = c.CreateCluster(
        **({f: getattr(CREATE, f) for f in CREATE.__struct_fields__} | {"cluster_id": b"D" * 16})
    )
    root.refuses(other, Refused)


@pytest.mark.parametrize("entry", [b"", b"\xff", b"\x01\x93\x01", b"\x01\x92\xa5admit\x01"])
def test_an_entry_that_cannot_be_read_stops_the_replica(entry: bytes) -> None:
    root = new_cluster()
    with pytest.raises(Newer, match=r"entry 9 .* install the release"):
        root.machine.apply(root.kv, 9, entry)


@pytest.mark.old_level
def test_the_feature_level_only_rises_and_is_not_stored_at_its_default() -> None:
    root = new_cluster(levels.OLDEST)
    first = root.kv.get(records.COUNTERS_KEY)
    assert root.map.level == 1
    assert first is not None
    assert len(msgspec.msgpack.decode(first[1:])) == records.Counters.__struct_fields__.index(
        "level"
    )
    epoch = root.map.epoch
    assert [root.do(c.SetLevel(level=2)), root.do(c.SetLevel(level=1))] == [2, 2]
    assert (root.map.level, root.map.epoch) == (2, epoch + 2)


def test_session_ids_are_never_reused() -> None:
    root = new_cluster()
    epoch = root.map.epoch
    given = [
        root.do(c.IssueSessions()),
        root.do(c.IssueSessions(count=10)),
        root.do(c.IssueSessions()),
    ]
    assert given == [1, 2, 12]
    assert root.map.epoch == epoch
    root.refuses(c.IssueSessions(count=0), Malformed)


def test_token_enrols_one_key_for_its_role_in_time() -> None:
    root = new_cluster()
    command = admit(root, 1)
    late = {f: getattr(command, f) for f in command.__struct_fields__}
    root.refuses(c.Admit(**(late | {"now_ms": 101})), Refused)
    root.refuses(c.Admit(**(late | {"role": "meta"})), Refused)
    root.refuses(c.Admit(**(late | {"token_id": b"unknown"})), Refused)
    epoch = root.map.epoch
    assert root.do(command) == 2
    assert root.map.epoch == epoch + 1
    # The reply was lost: the same key asks again.
    assert root.do(command) == 2
    root.refuses(c.Admit(**(late | {"key_digest": b"other"})), Refused)
    node = root.map.node(2)
    assert node is not None
    assert (node.state, node.domain, node.serial) == (NodeState.JOINING, "d1", 201)
    # A second node of that name is refused; its token is not used up by it.
    root.refuses(admit(root, 2, name="n1"), Refused)


def test_clients_get_no_node() -> None:
    root = new_cluster()
    assert root.do(admit(root, 1, "client")) == 0
    assert len(root.map.nodes) == 1


def test_revoked_token_is_useless() -> None:
    root = new_cluster()
    command = admit(root, 1)
    root.do(c.RevokeToken(token_id=b"t1"))
    root.refuses(command, Refused)
    root.refuses(c.RevokeToken(token_id=b"none"), NotFound)


def test_revoked_certificates_show_in_the_map() -> None:
    root = new_cluster()
    root.do(admit(root, 1, "client"))
    assert root.do(c.RevokeCertificates(serials=(201,))) == 1
    assert root.do(c.RevokeCertificates(serials=(201,))) == 0
    assert root.map.revoked == (201,)
    root.refuses(c.RevokeCertificates(serials=(7, 999)), NotFound)
    # Forgotten once it has expired anyway.
    root.do(
        c.IssueCertificate(
            serial=300, role="client", name="n1", node_id=0, expires_ms=5000, now_ms=2000
        )
    )
    assert root.map.revoked == ()


def test_state_changes_compare_the_old_state_and_keep_the_settled_one() -> None:
    root = new_cluster()
    root.do(admit(root, 1))
    root.do(c.SetStates(changes=(c.StateChange(2, "joining", "in"),)))
    root.refuses(c.SetStates(changes=(c.StateChange(2, "joining", "in"),)), Retryable)
    root.refuses(c.SetStates(changes=(c.StateChange(2, "in", "asleep"),)), Malformed)
    root.do(c.SetStates(changes=(c.StateChange(2, "in", "draining"),)))
    root.do(c.SetStates(changes=(c.StateChange(2, "draining", "down", False),)))
    record = records.get(root.kv, records.NodeRecord, records.number_key(b"n", 2))
    assert record is not None
    assert record.resting == NodeState.DRAINING


def test_placement_is_free_until_a_session_then_only_grows() -> None:
    root = new_cluster()
    for number in (1, 2, 3, 4):
        root.do(admit(root, number))
    place = lambda members: c.Place(  # noqa: E731
        placement_epoch=root.placement_epoch, lists=((0, members),)
    )
    root.do(place((2, 3)))
    root.do(place((4, 5)))
    root.do(c.IssueSessions(internal=True))
    root.do(place((5, 4)))
    root.do(place((4, 5)))
    root.do(c.IssueSessions())
    root.refuses(place((2, 3, 4)), Refused)
    root.refuses(place((4,)), Refused)
    root.refuses(place((4, 5, 1)), NotFound)
    root.do(place((4, 5, 2)))
    root.refuses(place((4, 5, 3)), Refused)
    root.refuses(place((4, 5, 2, 3)), Malformed)
    root.refuses(c.Place(placement_epoch=1, lists=()), Retryable)
    assert root.map.placement[0] == (4, 5, 2)


def test_groups_are_held_by_meta_nodes() -> None:
    root = new_cluster()
    root.do(admit(root, 1, "meta"))
    root.do(admit(root, 2))
    plan = lambda *voters: c.PlaceGroups(  # noqa: E731
        placement_epoch=root.placement_epoch, groups=(ShardPlacement(group=1, voters=voters),)
    )
    root.do(plan(2, 1))
    assert root.map.groups[1].voters == (2, 1)
    root.refuses(plan(1, 3), NotFound)
    root.refuses(plan(1, 1), Malformed)
    root.refuses(plan(), Malformed)


def test_keys_count_up() -> None:
    root = new_cluster()
    root.refuses(c.AddVolumeKey(version=3, blob=b"x"), Retryable)
    root.do(c.AddVolumeKey(version=2, blob=b"key2"))
    assert root.map.key_version == 2
    assert read_volume_keys(root.kv) == {1: b"key1", 2: b"key2"}
    with pytest.raises(NotFound):
        read_secret(root.kv, "none")


def test_the_ca_rotates_only_after_every_node_has_renewed() -> None:
    root = new_cluster()
    root.do(admit(root, 1))
    step = c.RotateAuthority(version=0, blob=b"old", ca_bundle=b"both", next_blob=b"new")
    assert root.do(step) == 1
    assert root.map.authority == 1
    assert read_secret(root.kv, records.SECRET_CA_NEXT) == b"new"
    root.refuses(step, Retryable)
    step = c.RotateAuthority(version=1, blob=b"new", ca_bundle=b"both")
    root.refuses(step, Refused)
    for node, name, serial in ((1, "m1", 500), (2, "n1", 501)):
        root.refuses(step, Refused)
        root.do(
            c.IssueCertificate(
                serial=serial, role="meta", name=name, node_id=node, expires_ms=9000, now_ms=0
            )
        )
    assert root.do(step) == 2
    assert read_secret(root.kv, records.SECRET_CA) == b"new"
    with pytest.raises(NotFound):
        read_secret(root.kv, records.SECRET_CA_NEXT)


SEGMENT = b"s" * 16


def test_round_moves_only_forward() -> None:
    root = new_cluster()
    first = root.do(c.OpenRound(segments=(SEGMENT,)))
    root.refuses(c.CloseRound(number=first), Refused)
    root.refuses(c.RoundDeleted(number=first, nodes=(2,)), Refused)
    root.do(c.AdvanceRound(number=first, phase=Phase.DELETING, pending=(2, 3)))
    root.do(c.AdvanceRound(number=first, phase=Phase.DELETING, pending=(9,)))
    root.refuses(c.AdvanceRound(number=first, phase=Phase.WITHDRAWING), Refused)
    assert root.do(c.RoundDeleted(number=first, nodes=(2, 7))) == 1
    root.do(c.AdvanceRound(number=first, phase=Phase.OWED))
    root.refuses(c.CloseRound(number=first), Refused)
    assert root.do(c.RoundDeleted(number=first, nodes=(3,))) == 0
    root.do(c.CloseRound(number=first))
    root.do(c.CloseRound(number=first))
    second = root.do(c.OpenRound(segments=(SEGMENT,)))
    assert second == first + 1
    root.do(c.AdvanceRound(number=second, phase=Phase.WITHDRAWING))
    root.refuses(c.AdvanceRound(number=second, phase=Phase.DELETING), Refused)
    root.do(c.CloseRound(number=second))
    assert read_rounds(root.kv) == []


def test_rounds_are_bounded() -> None:
    root = new_cluster()
    root.refuses(c.OpenRound(segments=()), Malformed)
    root.refuses(c.OpenRound(segments=(b"short",)), Malformed)
    for _ in range(OPEN_ROUNDS_MAX):
        root.do(c.OpenRound(segments=(SEGMENT,)))
    root.refuses(c.OpenRound(segments=(SEGMENT,)), Refused)


def test_a_replica_that_meets_a_later_record_stops() -> None:
    root = new_cluster()
    root.kv.put(records.COUNTERS_KEY, b"\x09")
    with pytest.raises(Newer):
        root.apply(c.IssueSessions())
