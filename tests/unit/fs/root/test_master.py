"""Master key rotation loses no secret despite crashes, leader changes and offline nodes."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import CfsError, Malformed, Refused, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records
from cfs.core.root.machine import RootMachine, volume_key_name
from cfs.core.root.sites import SECRET_CONFLICTS, SECRET_FOLLOWS, SECRET_LINK
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.root.cluster.keys.master import MasterKey, fingerprint
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import Authority
from tests.unit.fs.root.fakes import FakeCalls, InlineThreads, SeededEntropy

FIRST = bytes(range(32))
AUTHORITY = Authority.create(bytes(16), now_s=1_790_000_000)
NAMES = {1: "m1", 2: "m2", 3: "m3"}


class Crash(BaseException):
    """Simulates the death of a process."""


class Cluster:
    """Three fake metadata nodes for master key rotation tests, with crashes at any chosen step."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.state = MemoryStore()
        self.machine = RootMachine()
        self.calls = FakeCalls()
        self.offline: set[int] = set()
        self.steps_left = -1
        self.applied = 0
        self.entropy = SeededEntropy()
        vault = Vault(FIRST, self.entropy)
        self.volume_key = self.entropy.random_bytes(32)
        records.put_secret(self.state, records.SECRET_CA, vault.wrap_authority(AUTHORITY))
        blob = vault.wrap_volume_key(1, self.volume_key)
        records.put_secret(self.state, volume_key_name(1), blob)
        records.put_secret(self.state, "s3", vault.wrap_named("s3", b"access"))
        records.put_secret(self.state, SECRET_FOLLOWS, b"elsewhere")
        records.put_secret(self.state, SECRET_CONFLICTS, b"as it is")
        records.put_secret(self.state, SECRET_LINK, b"")
        self.state.write([(records.CLUSTER_KEY, b"made")], sync=False)
        self.nodes: dict[int, MasterKey] = {}
        self.homes = {number: NodeDirectory(path / name) for number, name in NAMES.items()}
        for number, home in self.homes.items():
            home.write_master_key(FIRST)
            self.start(number)
        self.session_key = self.homes[1].session_key()

    def start(self, number: int) -> None:
        """Start or restart a node's process."""
        home = self.homes[number]
        config = SimpleNamespace(voters=tuple(NAMES))
        replica: Any = SimpleNamespace(
            group=self,
            state=self.state,
            read=self.read,
            nodes=self.listed,
            propose=self.propose,
            require=lambda: SimpleNamespace(config=config),
        )
        self.nodes[number] = MasterKey(
            node_directory=home,
            node_id=number,
            replica=replica,
            vault=Vault(home.master_key(), self.entropy, state=lambda: self.state),
            calls=self,
            entropy=self.entropy,
            threads=InlineThreads(),
        )
        self.calls.handlers[number] = self.nodes[number].handlers

    def listed(self) -> list[Any]:
        return [
            SimpleNamespace(
                node=Node(
                    node_id=number,
                    name=name,
                    role=Role.META,
                    host="h",
                    port=1,
                    domain=name,
                    state=NodeState.DOWN if number in self.offline else NodeState.IN,
                )
            )
            for number, name in NAMES.items()
        ]

    def step(self) -> None:
        if self.steps_left == 0:
            raise Crash
        self.steps_left -= 1

    async def read(self) -> MemoryStore:
        await trio.lowlevel.checkpoint()
        return self.state

    async def propose(self, command: Any) -> int:
        self.step()
        self.applied = next(COUNT)
        return self.machine.apply(self.state, self.applied, commands.encode(command)).unwrap()

    async def call(self, node: int, method: str, request: Any, *_: Any, timeout_s: float) -> Any:
        if request.keys and not request.alone:
            self.step()
        if node in self.offline:
            raise Unavailable("away")
        return await self.calls.call(node, method, request, timeout_s=timeout_s)

    async def replace(
        self, leader: int, cursor: bytes = b""
    ) -> tuple[dict[str, Any] | None, bytes]:
        """Run a master key rotation with the given test node as the cluster's leader.

        Return its result (None if it crashed) and cursor.
        """
        record: Any = SimpleNamespace(
            number=1,
            done=0,
            total=0,
            findings=0,
            message="",
            last_error="",
            cursor=cursor,
            unit="secrets",
        )
        context = JobContext(record, Pace(lambda: 0, lambda: False))
        result = None
        async with trio.open_nursery() as nursery:
            for number in NAMES.keys() - self.offline:
                nursery.start_soon(self.nodes[number].run)
            try:
                result = await self.nodes[leader].replace(record, context)
            except* Crash:
                pass
            self.steps_left = -1
            nursery.cancel_scope.cancel()
        return result, context.cursor

    def check(self) -> bytes:
        """Assert that all nodes hold one new master key that decrypts every secret; return it."""
        keys = {self.homes[number].master_key() for number in NAMES}
        assert len(keys) == 1
        assert FIRST not in keys
        assert not any(home.next_master_key() for home in self.homes.values())
        assert {home.session_key() for home in self.homes.values()} == {self.session_key}
        [key] = keys
        vault = Vault(key, self.entropy)
        assert vault.authority(self.state).key == AUTHORITY.key
        assert vault.unwrap_named(self.state, "s3") == b"access"
        assert vault.volume_keys(self.state) == {1: self.volume_key}
        return key


COUNT = itertools.count(1)


def run(main: Any) -> None:
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("keeps_cursor", [True, False])
@pytest.mark.parametrize("steps", range(6))
def test_a_leader_that_dies_is_followed_by_one_that_finishes(
    tmp_path: Path, steps: int, *, keeps_cursor: bool
) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.steps_left = steps
        result, cursor = await cluster.replace(1)
        assert (result is None) == (steps < 5)  # two nodes, three secrets
        for number in NAMES:
            cluster.start(number)
        result, _ = await cluster.replace(2, cursor if keeps_cursor else b"")
        assert result == {"key": fingerprint(cluster.check()), "away": []}

    run(main)


def test_a_node_without_the_root_group_takes_part(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.nodes[2]._replica.group = None  # type: ignore[misc]
        with trio.fail_after(100):
            result, _ = await cluster.replace(1)
        assert result == {"key": fingerprint(cluster.check()), "away": []}

    run(main)


def test_a_node_that_was_offline_fetches_the_key_from_its_peers(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.offline = {3}
        result, _ = await cluster.replace(1)
        assert result is not None
        assert result["away"] == ["m3"]
        assert cluster.homes[3].master_key() == FIRST
        cluster.offline = set()
        with trio.move_on_after(20):
            await cluster.nodes[3].run()
        cluster.check()

    run(main)


def test_without_a_majority_nothing_is_replaced(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.offline = {2, 3}
        with pytest.raises(BaseExceptionGroup) as raised:
            await cluster.replace(1)
        assert raised.group_contains(Unavailable, match="half of the metadata nodes")
        assert Vault(FIRST, cluster.entropy).volume_keys(cluster.state)

    run(main)


def test_older_software_is_named(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)

        def unknown(*_: Any) -> None:
            raise Malformed("unknown method")

        cluster.calls.handlers[2] = {"root.master": unknown}
        with pytest.raises(BaseExceptionGroup) as raised:
            await cluster.replace(1)
        assert raised.group_contains(Refused, match="m2 runs older software")

    run(main)


def test_a_next_key_that_is_in_use_cannot_be_replaced(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.steps_left = 3  # the CA secret is already rewrapped
        await cluster.replace(1)
        with pytest.raises(CfsError):
            await cluster.nodes[2]._store_next(bytes(32))
        with pytest.raises(Unavailable, match="cfs key replace-master"):
            cluster.homes[2].settled_master_key()

    run(main)


def test_a_secret_wrapped_during_the_rotation_is_readable_afterwards(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = Cluster(tmp_path)
        cluster.steps_left = 3
        _, cursor = await cluster.replace(1)
        vault = cluster.nodes[2]._vault
        records.put_secret(cluster.state, "later", vault.wrap_named("later", b"value"))
        await cluster.replace(3, cursor)
        key = cluster.check()
        assert Vault(key, cluster.entropy).unwrap_named(cluster.state, "later") == b"value"

    run(main)
