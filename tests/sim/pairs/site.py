"""One small simulated cluster, with its clients, commands and buckets."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, TypeVar

import trio

from cfs.core.api.root import GetStatus
from cfs.core.api.volumes import WHOLE_CLUSTER, Scope
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.root.machine import read_volume_keys
from tests.sim.cluster import Cluster
from tests.sim.machine import Machine
from tests.sim.pairs.shell import ADMIN, S3_OPTIONS, Command

T = TypeVar("T")
REPOSITORY = "bucket/backups/"
MASTER_KEY = "master.key"
"""The file in which the administrator has saved the first site's master key."""
JOB_S = 15.0
"""How long an administrator waits for a job. One that needs a failing bucket takes longer."""


class Site:
    """A cluster with one metadata node."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = cluster.title
        self.tier = f"bucket/{self.name}/"
        """The prefix of the site's tier among the objects of the S3 service."""
        self.has_tier = False
        self.command = cluster.operator.command
        self.client_clock_ns = 0
        """How far the clocks of new clients are ahead."""
        self._processes = 0

    @property
    def meta(self) -> Machine:
        return self.cluster.metas()[0]

    async def start(self, nursery: trio.Nursery) -> None:
        await self.cluster.make(nursery)

    def stop(self) -> None:
        for machine in list(self.cluster.machines.values()):
            self.cluster.remove(machine)

    async def client(self, work: Callable[[Any], Awaitable[T]], scope: Scope = WHOLE_CLUSTER) -> T:
        """Call a function with a new client, whose caches are empty. Raises its CfsError."""
        machine = self._machine("client")
        machine.scope = scope
        machine.wall.offset_ns += self.client_clock_ns
        section = replace(machine.configuration.client, cache_bytes=16 << 20)
        machine.configuration = replace(machine.configuration, client=section)
        outcome: list[Any] = []

        async def live(files: Any, _life: Any) -> None:
            try:
                outcome.append(await work(files))
            except CfsError as error:
                outcome.append(error)
            await files.close()

        await self.cluster.client(machine, live)
        self._retire(machine)
        if isinstance(outcome[0], CfsError):
            raise outcome[0]
        return outcome[0]

    async def process(self, main: Callable[[], Awaitable[T]]) -> T:
        """Run a function on an administrator's machine."""
        machine, outcome = self._machine("admin"), []

        async def live(*_: Any) -> None:
            outcome.append(await main())

        await (await machine.start(self.cluster.nursery, live)).ended.wait()
        self._retire(machine)
        return outcome[0]

    async def cfs(self, *words: object, directory: str = ADMIN) -> Command:
        """Run a `cfs` command line."""
        command = Command((*map(str, words), "--dir", directory, "--json"))
        await self.process(command.run)
        self.cluster.trace.line(
            f"$ cfs {' '.join(command.words)} -> {command.code} {command.lines}"
        )
        return command

    async def backup(self, verb: str, *options: object, repository: str = "") -> Command:
        """Run a `cfs backup` command, by default on the run's repository."""
        place = f"bucket/{repository}/" if repository else REPOSITORY
        return await self.cfs("backup", verb, f"s3://{place}", *options, *S3_OPTIONS)

    async def job(self, command: str, /, **arguments: Any) -> bool:
        """Run a command that starts a job; return whether the job has succeeded."""
        try:
            number = (await self.command(command, **arguments))["id"]
        except Refused:
            return False
        return await self.follow(number)

    async def wait_for(self, number: int) -> bool:
        """Wait a while for a job; return whether it has succeeded."""
        with trio.move_on_after(JOB_S):
            while self.job_state(number) == "running":  # noqa: ASYNC110 - polls the cluster
                await trio.sleep(0.1)
        return self.job_state(number) == "done"

    async def follow(self, number: int) -> bool:
        """Wait for a job, and cancel it if it fails or stalls; return whether it has succeeded."""
        if await self.wait_for(number):
            return True
        with contextlib.suppress(CfsError):
            await self.command("job_control", id=number, action="cancel")
        return False

    async def problems(self) -> tuple[str, ...]:
        return (await self.cluster.operator.call("root.status", GetStatus())).problems

    def oldest_key(self) -> int:
        return min(read_volume_keys(self.cluster.root().state, DEFAULT_VOLUME))

    def fragments(self) -> list[tuple[Machine, bytes, Any]]:
        """Return the node, segment id and index entry of every fragment and stub."""
        return [
            (machine, segment, entry)
            for machine in self.cluster.storages()
            for committer in machine.node.service.committers()
            for segment, _, entry in committer.disk.index.after(b"", 0)
        ]

    def job_state(self, number: int) -> str:
        return str(self.cluster.root_server().jobs.find(number).state.value)

    def _machine(self, role: str) -> Machine:
        self._processes += 1
        machine = self.cluster.machine(role, f"{self.cluster.name}{role}-{self._processes}")
        self.cluster.enrol(machine)
        return machine

    def _retire(self, machine: Machine) -> None:
        self.cluster.remove(machine)
        assert not machine.failures, f"{machine.name}: {machine.failures}"
