"""Tests the cluster management service: creation, tokens, enrolment, sessions, keys, status."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import meta, root
from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import CfsError, Malformed, NotFound, NotLeader, Refused, Unavailable
from cfs.core.root import commands, records
from cfs.core.root.rollback import COUNTER_SKIP
from cfs.core.root.settings import SettingsRecord
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.heartbeat import HeartbeatSender, rss_anon_bytes
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.view import ClusterView
from cfs.fs.root import bootstrap
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.root.cluster.health.conditions import watermarks
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.cluster.incarnations import Incarnations
from cfs.fs.root.cluster.keys.enrolment import EnrolmentCommands
from cfs.fs.root.cluster.keys.rotation import RotationCommands
from cfs.fs.root.cluster.nodes import NodeRecordCommands
from cfs.fs.root.runtime import mirrored_replica
from cfs.fs.root.runtime.dispatcher import AdminCommands
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.session_skip import SessionSkip
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.service import INTERIM_S, RootService
from cfs.fs.root.storage.placement.placer import Placer
from cfs.fs.root.storage.segments.commands import CollectionCommands
from cfs.net.certificates import make_request, new_key, subject_of
from cfs.net.clocks import format_time
from cfs.net.tasks import run_all
from cfs.net.token import decode_token
from cfs.net.workers import Worker
from tests.unit.fs.root.fakes import (
    NOW_NS,
    FakeCalls,
    FakeHost,
    FixedClock,
    InlineThreads,
    SeededEntropy,
    peer,
)

PLAN = Plan(
    cluster="test",
    node="m1",
    host="127.0.0.1",
    port=7001,
    profile=Profile(2, 1),
    shard_count=2,
    placement_count=8,
)


class FakeShards:
    async def call(self, group: int, method: str, request: Any, *, timeout_s: float) -> Any:
        del request, timeout_s
        assert method == "meta.statfs"
        if group == 2:
            raise Unavailable("no leader")
        return meta.StatFsReply(inodes=3, logical_bytes=10, inline_bytes=1)


class Cluster:
    """A one-node test cluster that runs only the cluster management components."""

    def __init__(
        self, path: Path, groups: int = PLAN.placement_count, level: int = PLAN.level
    ) -> None:
        plan = msgspec.structs.replace(PLAN, placement_count=groups, level=level)
        self.clock, self.entropy = FixedClock(), SeededEntropy()
        self.member = create_cluster(path, plan, clock=self.clock, entropy=self.entropy)
        self.node_directory = NodeDirectory(path)
        cluster_map = self.node_directory.load_map()
        assert cluster_map is not None
        self.host = FakeHost(1)
        bootstrap.start_groups(self.host, self.node_directory)
        self.view = ClusterView(cluster_map, node_id=1)
        self.replica = RootReplica(
            self.host, self.view, now_ms=lambda: self.clock.time_ns() // 10**6
        )
        self.detector = Detector()
        self.vault = Vault(self.node_directory.master_key(), self.entropy)
        self.calls = FakeCalls()
        self.view.attach(self.calls)
        self.collected = 0
        self.worker = Worker("placement")
        self.placer = Placer(self.replica, self.worker, InlineThreads())
        status = StatusBuilder(
            node_id=1,
            replica=self.replica,
            view=self.view,
            detector=self.detector,
            shards=FakeShards(),
            workers=lambda: [self.worker.status("m1")],
        )
        self.service = RootService(
            replica=self.replica,
            view=self.view,
            vault=self.vault,
            detector=self.detector,
            incarnations=Incarnations(
                node_id=1, replica=self.replica, detector=self.detector, calls=self.calls
            ),
            status=status,
            clock=self.clock,
        )
        admin = AdminCommands(self.replica)
        for source in (
            self.service,
            status,
            EnrolmentCommands(
                replica=self.replica, vault=self.vault, clock=self.clock, entropy=self.entropy
            ),
            RotationCommands(
                replica=self.replica,
                vault=self.vault,
                clock=self.clock,
                check_clients=trio.lowlevel.checkpoint,
            ),
            NodeRecordCommands(self.replica),
            CollectionCommands(self.replica, lambda: None),
        ):
            admin.register(source.table)
        self.calls.handlers[1] = {**self.service.handlers, "root.admin": admin.handle}

    async def make(self) -> None:
        genesis = self.node_directory.genesis()
        assert genesis is not None
        level = self.view.map.level
        await self.replica.propose(commands.decode(genesis))
        await self.raise_level(level)
        self.node_directory.remove_genesis()
        self.detector.begin(trio.current_time())

    async def raise_level(self, level: int = levels.newest()) -> None:
        await self.replica.require().raise_level(level)
        if level > levels.OLDEST:
            await self.replica.propose(commands.SetLevel(level=level))

    async def call(self, method: str, request: Any, as_: Any = None) -> Any:
        self.calls.caller = as_ or peer("admin", "admin")
        reply, _ = await self.calls.call(1, method, request, timeout_s=1)
        return reply

    async def admin(self, command: str, **arguments: Any) -> dict[str, Any]:
        reply = await self.call("root.admin", root.Admin(command=command, arguments=arguments))
        value: dict[str, Any] = reply.value
        return value

    async def enrol(self, text: str, key: bytes, name: str, **fields: Any) -> root.EnrolReply:
        token = decode_token(text)
        subject = token.identity.subject
        request = root.Enrol(
            token_id=token.token_id,
            role=fields.pop("role", token.role),
            name=name,
            csr=make_request(key),
            **fields,
        )
        caller = peer("enrol", subject.name, subject.serial)
        reply: root.EnrolReply = await self.call("root.enrol", request, caller)
        return reply

    async def add_storage(self, name: str) -> int:
        created = await self.admin("token_create", role="storage")
        reply = await self.enrol(created["token"], new_key(), name, host="127.0.0.1", port=7100)
        return reply.node_id

    async def beat(self, node_id: int, name: str, role: str = "storage", **fields: Any) -> None:
        request = root.Heartbeat(node_id=node_id, epoch=1, started_ms=1, **fields)
        await self.call("root.heartbeat", request, peer(role, name))

    async def settle(self) -> None:
        """Run node failure detection and data placement, as the leader does twice a second."""
        now = trio.current_time()
        for change in self.detector.poll(now, self.replica.nodes(), 3):
            await self.replica.propose(commands.SetStates(changes=(change,)))
        for _ in range(3):
            await self.placer.poll()


def run(
    tmp_path: Path,
    scenario: Callable[[Cluster], Awaitable[None]],
    groups: int = PLAN.placement_count,
    level: int = PLAN.level,
) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path / "m1", groups, level)
        await cluster.make()
        await scenario(cluster)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def refused(error: type[CfsError], answer: Awaitable[Any]) -> None:
    with pytest.raises(error):
        await answer


def test_a_cluster_is_created_only_once(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        with pytest.raises(Refused):
            create_cluster(c.node_directory.path, PLAN, clock=c.clock, entropy=c.entropy)
        assert c.node_directory.genesis() is None
        reply = await c.call("root.map", root.GetMap())
        assert reply.map.name == "test"
        assert [n.name for n in reply.map.nodes] == ["m1"]
        assert reply.root_leader == 1
        assert (await c.call("root.map", root.GetMap(have_epoch=99))).map is None
        admin = NodeDirectory(c.node_directory.path / "admin")
        assert admin.identity().subject.role == "admin"
        serials = [x["serial"] for x in (await c.admin("certificate_list"))["certificates"]]
        assert f"{admin.identity().subject.serial:x}" in serials

    run(tmp_path, scenario)


def test_sessions_and_keys(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        given = [
            (await c.call("root.session", root.NewSession(client="c"))).session for _ in range(3)
        ]
        assert given == [1, 2, 3]
        keys = (await c.call("root.keys", root.GetVolumeKeys())).keys
        assert [len(k) for k in keys.values()] == [32]
        assert (await c.admin("key_rotate"))["version"] == 2
        after = (await c.call("root.keys", root.GetVolumeKeys())).keys
        assert after[1] == keys[1]
        assert after[2] != keys[1]
        assert c.view.map.key_version == 2

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_needed", [True, False])
def test_a_node_that_may_have_gone_back_skips_sessions_once(tmp_path: Path, is_needed) -> None:
    async def scenario(c: Cluster) -> None:
        skip = SessionSkip(c.replica, SeededEntropy(), is_needed=is_needed)
        await run_all(lambda _number: skip.complete(), range(8))
        session = (await c.call("root.session", root.NewSession(client="c"))).session
        assert COUNTER_SKIP // 4 < session < COUNTER_SKIP * 3 // 4 if is_needed else session == 1

    run(tmp_path, scenario)


def test_sessions_are_skipped_once_in_each_outage_of_the_mirror(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        outage = Mock(side_effect=[0, 1, 1, 0, 3])
        skip = SessionSkip(c.replica, SeededEntropy(), is_needed=False, outage=outage)
        sessions = [0]
        for _ in range(5):
            await skip.complete()
            sessions.append((await c.call("root.session", root.NewSession(client="c"))).session)
        is_skipped = [b - a > COUNTER_SKIP // 4 for a, b in itertools.pairwise(sessions)]
        assert is_skipped == [False, True, False, False, True]

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_lost_by_the_write", [False, True])
def test_settings_and_keys_wait_for_the_mirror_but_sessions_and_joins_do_not(
    tmp_path: Path, monkeypatch, is_lost_by_the_write
) -> None:
    async def scenario(c: Cluster) -> None:
        mirror = Mock()
        replica = mirrored_replica.MirroredReplica(c.host, c.view, mirror)
        secret = commands.PutSecret(name="table", blob=b"new")
        mirror.require_copy.side_effect = [None] * is_lost_by_the_write + [Unavailable()] * 99
        await refused(Unavailable, replica.propose(secret))
        assert ("table" in records.read_secrets(replica.state)) == is_lost_by_the_write
        mirror.require_copy.side_effect = Unavailable("no disk")
        monkeypatch.setattr(c.replica, "propose", replica.propose)
        await refused(Refused, c.admin("key_rotate"))
        await c.add_storage("s1")
        await refused(Refused, c.admin("revoke", name="s1", role="storage"))
        await c.call("root.session", root.NewSession(client="c"))
        mirror.require_copy.side_effect = [Unavailable(), None, None]
        await c.admin("key_rotate")

    run(tmp_path, scenario)


def test_enrolment(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        text = (await c.admin("token_create", role="meta"))["token"]
        key = new_key()
        await refused(Refused, c.enrol(text, key, "m2", role="storage"))
        reply = await c.enrol(text, key, "m2", host="127.0.0.1", port=7002)
        assert reply.node_id == 2
        assert reply.secrets == {"master_key": c.vault.master_key}
        subject = subject_of(reply.certificate)
        assert (subject.role, subject.name) == ("meta", "m2")
        assert c.view.resolve(2) == ("127.0.0.1", 7002)
        again = await c.enrol(text, key, "m2", host="127.0.0.1", port=7002)
        assert again.node_id == 2
        await refused(Refused, c.enrol(text, new_key(), "m3"))
        client = (await c.admin("token_create", role="client"))["token"]
        joined = await c.enrol(client, new_key(), "laptop")
        assert (joined.node_id, joined.secrets) == (0, {})
        # The token of another enrolment does not help.
        other = decode_token((await c.admin("token_create", role="client"))["token"])
        request = root.Enrol(
            token_id=other.token_id, role="client", name="x", csr=make_request(new_key())
        )
        await refused(Refused, c.call("root.enrol", request, peer("enrol", "y", 12345)))

    run(tmp_path, scenario)


def test_renewal_and_revocation(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        await c.add_storage("s1")
        request = root.RenewCertificate(csr=make_request(new_key()))
        reply = await c.call("root.renew", request, peer("storage", "s1"))
        assert reply.node_id == 2
        serial = subject_of(reply.certificate).serial
        node = c.view.node(2)
        assert node is not None
        assert node.serial == serial
        assert (await c.admin("revoke", node="s1"))["revoked"] == 2
        assert c.view.refused(serial)
        await refused(Malformed, c.admin("revoke", node="s1", why="x"))
        await refused(Malformed, c.admin("explode"))

    run(tmp_path, scenario)


DAY_NS = 86_400 * 10**9


def holder(reply: root.EnrolReply) -> Any:
    """Return a fake RPC peer that is authenticated by a newly issued certificate."""
    subject = subject_of(reply.certificate)
    member = peer(subject.role, subject.name, subject.serial)
    member.subject = subject
    return member


async def renew(c: Cluster, member: Any, **fields: Any) -> root.EnrolReply:
    request = root.RenewCertificate(csr=make_request(new_key()), **fields)
    reply: root.EnrolReply = await c.call("root.renew", request, member)
    return reply


async def client(c: Cluster, name: str, key: bytes = b"") -> Any:
    text = (await c.admin("token_create", role="client"))["token"]
    return holder(await c.enrol(text, key or new_key(), name))


def test_after_years_offline_members_can_renew_unless_revoked(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        c.clock.now_ns = NOW_NS
        stolen, offline = await client(c, "stolen"), await client(c, "away")
        await c.admin("revoke", name="stolen", role="client")
        for day in range(0, 800, 100):
            c.clock.now_ns = NOW_NS + day * DAY_NS
            await renew(c, peer("meta", "m1"))
        assert c.view.refused(stolen.serial)
        await refused(Refused, renew(c, stolen))
        again = holder(await renew(c, offline))
        assert not again.subject.ended(c.clock.now_ns / 1e9)
        # A member can be revoked while it is offline.
        c.clock.now_ns += 400 * DAY_NS
        assert (await c.admin("revoke", name="away", role="client"))["revoked"] == 2
        await refused(Refused, renew(c, again))

    run(tmp_path, scenario)


def test_an_unrecorded_certificate_is_admitted_unless_it_may_have_been_revoked(
    tmp_path: Path,
) -> None:
    async def forget(c: Cluster) -> None:
        """Make the cluster forget expired certificates, by issuing one as older releases do."""
        command = commands.IssueCertificate(
            serial=c.clock.now_ns // DAY_NS,
            role="meta",
            name="m1",
            node_id=1,
            expires_ms=c.clock.now_ns // 10**6 + 10**9,
            now_ms=c.clock.now_ns // 10**6,
        )
        await c.replica.propose(command)

    async def scenario(c: Cluster) -> None:
        c.clock.now_ns = NOW_NS
        offline = await client(c, "away")
        c.clock.now_ns += 40 * DAY_NS
        await forget(c)
        await renew(c, offline)
        late, stolen = await client(c, "late"), await client(c, "stolen")
        await c.admin("revoke", name="stolen", role="client")
        c.clock.now_ns += 40 * DAY_NS
        await forget(c)
        await refused(NotFound, c.admin("readmit", name="late", role="client"))
        for member in (late, stolen):
            with pytest.raises(Refused, match="cfs node readmit --name"):
                await renew(c, member)
        await c.admin("readmit", name="late", role="client")
        await renew(c, late)
        await refused(Refused, renew(c, stolen))

    run(tmp_path, scenario)


def test_a_member_revoked_during_renewal_gets_no_valid_certificate(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        thief = await client(c, "thief")
        propose = c.replica.propose

        async def slowly(command: Any) -> int:
            if isinstance(command, commands.IssueCertificate):
                await propose(commands.RevokeCertificates(serials=(thief.serial,)))
            return await propose(command)

        c.replica.propose = slowly  # type: ignore[method-assign]
        await refused(Refused, renew(c, thief))
        listed = (await c.admin("certificate_list"))["certificates"]
        assert [x["revoked"] for x in listed if x["name"] == "thief"] == [True, True]

    run(tmp_path, scenario)


def test_renewal_does_not_race_with_revocation(tmp_path: Path) -> None:
    """No certificate issued to a member during its revocation remains valid."""

    async def scenario(c: Cluster) -> None:
        thief = await client(c, "thief")
        propose, attempts = c.replica.propose, 0

        async def slowly(command: Any) -> int:
            await trio.sleep(0.01)
            return await propose(command)

        c.replica.propose = slowly  # type: ignore[method-assign]

        async def again() -> None:
            nonlocal attempts
            for _ in range(5):
                with contextlib.suppress(Refused):
                    await renew(c, thief)
                attempts += 1

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(again)
            await trio.sleep(0.015)
            c.calls.caller = peer("admin", "admin")
            await c.calls.handlers[1]["root.admin"](
                SimpleNamespace(peer=peer("admin", "admin")),
                root.Admin(command="revoke", arguments={"name": "thief", "role": "client"}),
                b"",
            )
        listed = (await c.admin("certificate_list"))["certificates"]
        assert attempts == 20
        assert {x["revoked"] for x in listed if x["name"] == "thief"} == {True}

    run(tmp_path, scenario)


def test_a_certificate_on_no_record_can_be_revoked(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        assert (await c.admin("revoke", serial="1234abcd"))["revoked"] == 1
        assert c.view.refused(0x1234ABCD)
        await refused(Refused, renew(c, peer("client", "selfmade", 0x1234ABCD)))

    run(tmp_path, scenario)


def test_a_name_belongs_to_one_member(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        c.clock.now_ns = NOW_NS
        key = new_key()
        text = (await c.admin("token_create", role="client"))["token"]
        first = holder(await c.enrol(text, key, "x"))
        await c.enrol(text, key, "x")  # its answer was lost
        with pytest.raises(Refused, match="cfs node revoke --name x --role client"):
            await client(c, "x")
        await c.admin("revoke", name="x", role="client")
        await refused(Refused, c.enrol(text, key, "x"))
        second = await client(c, "x")
        assert c.view.refused(first.serial)
        assert not c.view.refused(second.serial)
        # A name is also free once its certificate expires; its former holder cannot return.
        c.clock.now_ns += 31 * DAY_NS
        third = await client(c, "x")
        await refused(Refused, renew(c, second))
        await renew(c, third)
        await c.add_storage("s1")
        with pytest.raises(Refused, match="cfs node remove s1"):
            await c.add_storage("s1")
        await c.admin("node_state", node="s1", state="out")
        assert await c.add_storage("s1") == 3

    run(tmp_path, scenario)


def test_an_expired_token_names_the_cluster_clock(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        c.clock.now_ns = NOW_NS
        text = (await c.admin("token_create", role="client", valid_s=3600))["token"]
        c.clock.now_ns += DAY_NS
        with pytest.raises(Refused, match=format_time(c.clock.now_ns // 10**6)):
            await c.enrol(text, new_key(), "late")

    run(tmp_path, scenario)


def test_a_follower_issues_an_interim_certificate_for_an_older_leader(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        c.clock.now_ns = NOW_NS
        offline, stolen = await client(c, "away"), await client(c, "stolen")
        await c.admin("revoke", name="stolen", role="client")
        c.clock.now_ns += 400 * DAY_NS
        c.host.groups[0].is_leader = False
        await refused(NotLeader, renew(c, offline))
        interim = holder(await renew(c, offline, interim=True))
        assert (interim.role, interim.name) == ("client", "away")
        assert interim.subject.not_after_s == c.clock.now_ns // 10**9 + INTERIM_S
        await refused(Refused, renew(c, stolen, interim=True))

    run(tmp_path, scenario)


def test_only_a_metadata_node_can_create_an_administrator(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        created = holder(await renew(c, peer("meta", "m1"), administrator="ops"))
        assert (created.role, created.name) == ("admin", "ops")
        await refused(Refused, renew(c, peer("storage", "s1"), administrator="ops"))

    run(tmp_path, scenario)


def test_the_ca_rotates_in_three_steps(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        async def renew() -> None:
            request = root.RenewCertificate(csr=make_request(new_key()))
            await c.call("root.renew", request, peer("meta", "m1"))

        def trusted() -> int:
            return c.replica.cluster().ca_bundle.count(b"BEGIN CERTIFICATE")

        issuer = c.vault.authority(c.replica.state).certificate
        await c.admin("ca_rotate")
        assert trusted() == 2
        assert c.vault.authority(c.replica.state).certificate == issuer
        await refused(Refused, c.admin("ca_switch"))
        await renew()
        await c.admin("ca_switch")
        assert trusted() == 2
        assert c.vault.authority(c.replica.state).certificate != issuer
        await refused(Refused, c.admin("ca_retire"))
        await renew()
        assert (await c.admin("ca_retire"))["version"] == 3
        assert trusted() == 1

    run(tmp_path, scenario)


def test_storage_comes_in_and_placement_follows(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        for number in (1, 2, 3):
            node = await c.add_storage(f"s{number}")
            await c.beat(node, f"s{number}")
            await c.settle()
            assert all(len(m) == number for m in c.view.map.placement)
        await refused(Refused, c.beat(2, "s3"))
        # A packer's session is no sign of data: the next node still gets its share.
        await c.call("root.session", root.NewSession(client="packer"), peer("meta", "m1"))
        node = await c.add_storage("s4")
        await c.beat(node, "s4")
        await c.settle()
        assert sum(node in m for m in c.view.map.placement) == 6
        await c.call("root.session", root.NewSession(client="c"))
        before = c.view.map.placement
        node = await c.add_storage("s5")
        await c.beat(node, "s5")
        await c.settle()
        added = c.view.node(node)
        assert added is not None
        assert added.state == NodeState.IN
        assert c.view.map.placement == before

    run(tmp_path, scenario)


def test_status_reports_problems(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        for number in (1, 2, 3):
            await c.add_storage(f"s{number}")
        await c.beat(2, "s1", store=StoreStat(capacity=9, free=0, full=True, corrupt_reads=4))
        await c.beat(3, "s2")
        await c.beat(1, "m1", "meta", rss_anon=rss_anon_bytes())
        await c.settle()
        status: root.Status = await c.call("root.status", root.GetStatus())
        text = "\n".join(status.problems)
        assert "shard 1 has no leader" in text
        assert "storage node s1 is full" in text
        assert "had 4 checksum errors on reads" in text
        assert "2 storage failure domains are available" in text
        assert "only 1 of the 3 metadata nodes needed" in text
        assert "storage node s3 has joined but has sent no heartbeat yet" in text
        assert "3 metadata replicas are being built" in text
        assert status.health == "down"
        assert (status.inodes, status.logical_bytes, status.leader) == (3, 10, 1)
        assert status.nodes[0].heartbeat is not None
        assert status.nodes[0].heartbeat.rss_anon > 1 << 20
        assert [w.name for w in status.workers] == ["placement"]

    run(tmp_path, scenario)


def test_node_commands(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        for number in (1, 2, 3):
            node = await c.add_storage(f"s{number}")
            await c.beat(node, f"s{number}")
        await c.settle()
        await c.admin("node_set", node="s1", port=9, weight=2)
        assert c.view.resolve(2) == ("127.0.0.1", 9)
        await refused(Refused, c.admin("node_set", node="s1", domain="s2"))
        await refused(Malformed, c.admin("node_set", node="s1", domain="zone//s1"))
        await c.admin("node_set", node="s1", domain="zone/s1")
        assert {n["domain"] for n in (await c.admin("node_list"))["nodes"]} > {"s2", "zone/s1"}
        await c.admin("node_state", node=3, state="draining")
        states = {n["name"]: n["state"] for n in (await c.admin("node_list"))["nodes"]}
        assert states == {"m1": "in", "s1": "in", "s2": "draining", "s3": "in"}
        await refused(Malformed, c.admin("node_state", node=3, state="down"))

    run(tmp_path, scenario)


def test_followers_redirect_to_the_leader(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        group = c.host.groups[0]
        group.is_leader, group.leader = False, 3
        for method, request in (
            ("root.session", root.NewSession(client="c")),
            ("root.status", root.GetStatus()),
            ("root.heartbeat", root.Heartbeat(node_id=1, epoch=1, started_ms=1)),
        ):
            with pytest.raises(NotLeader) as caught:
                await c.call(method, request, peer("meta", "m1"))
            assert caught.value.leader == 3
        assert (await c.call("root.map", root.GetMap())).map is not None

    run(tmp_path, scenario)


def test_root_calls_follow_the_leader_and_the_sender_beats(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        await c.add_storage("s1")
        client = ClusterView(c.view.map)
        client.attach(c.calls)
        client.root_leader = 77  # long gone
        leader = RootLeader(c.calls, client)
        reply = await leader.call("root.session", root.NewSession(client="x"))
        assert reply.session == 1
        assert client.root_leader == 1
        c.calls.caller = peer("storage", "s1")
        sender = HeartbeatSender(
            node_id=2,
            view=client,
            leader=leader,
            started_ms=1,
            version="t",
            store_stat=lambda: StoreStat(capacity=7),
        )
        with trio.move_on_after(1.2):
            await sender.run()
        heartbeat = c.detector.beats[2].heartbeat
        assert heartbeat.store is not None
        assert heartbeat.store.capacity == 7

    run(tmp_path, scenario)


def test_disks_above_a_watermark_are_named_the_fullest_first() -> None:
    def node(name: str, free: int) -> root.NodeStatus:
        disk = DiskStat(
            name="d", disk_id=b"i", device="x", size=110, free=free, reserve=10, usable=True
        )
        beat = root.Heartbeat(node_id=1, epoch=1, started_ms=1, store=StoreStat(disks=(disk,)))
        return root.NodeStatus(
            node_id=1,
            name=name,
            role="storage",
            address="a",
            state="in",
            seen_ms_ago=1,
            heartbeat=beat,
        )

    messages = watermarks([node("a", 50), node("b", 19), node("c", 3)], SettingsRecord())
    assert [text.split(":")[0] for text in messages] == [
        "disk d of c is 97 % full",
        "disk d of b is 81 % full",
    ]
    assert "NOW" in messages[0]
    assert "NOW" not in messages[1]


def test_the_chunking_seed_survives_volume_key_rotation(tmp_path: Path) -> None:
    async def main() -> None:
        c = Cluster(tmp_path / "m1")
        await c.make()
        before = await c.call("root.keys", root.GetVolumeKeys(), peer("client", "c"))
        await c.admin("key_rotate")
        after = await c.call("root.keys", root.GetVolumeKeys(), peer("client", "c"))
        assert before.cuts == after.cuts != 0
        assert len(after.keys) == 2

    trio.run(main)


def test_the_workers_of_other_nodes_are_listed_and_their_failures_reported(tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        node = await c.add_storage("s1")
        healthy = WorkerStatus(name="certificate", node="", state="idle")
        failing = WorkerStatus(
            name="encodings", node="", state="idle", last_error="why", failing_s=90
        )
        await c.beat(node, "s1", workers=(healthy, failing))
        rows = (await c.admin("worker_list"))["workers"]
        assert [(row["node"], row["name"]) for row in rows] == [
            ("m1", "placement"),
            ("s1", "certificate"),
            ("s1", "encodings"),
        ]
        status = await c.call("root.status", root.GetStatus())
        assert [worker.name for worker in status.workers] == ["placement", "encodings"]
        assert not any(n.heartbeat.workers for n in status.nodes if n.heartbeat)
        problem = status.problems[status.problem_kinds.index("worker_failing")]
        assert problem.startswith("worker encodings on s1 has been failing for ")

    run(tmp_path, scenario)
