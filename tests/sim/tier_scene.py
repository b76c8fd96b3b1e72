"""A simulated cluster with a tier, and the files that it must be able to read."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from cfs.core.api.root import GetStatus
from cfs.core.ids import ROOT_INO
from tests.sim.cluster import Cluster


class Scene:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.s3 = cluster.network.s3
        self.command = cluster.operator.command
        self.files: dict[str, bytes] = {}
        self._clients = 0

    async def start(self, nursery: trio.Nursery) -> None:
        await self.cluster.make(nursery)

    async def add(self, url: str = "s3://bucket/a", **policy: int) -> None:
        await self.command("tier_add", target={"url": url}, policy={"recall_reads": 0, **policy})

    async def job(self, command: str, /, **arguments: Any) -> dict[str, Any]:
        """Run a command that starts a job, and return the finished job."""
        number = (await self.command(command, **arguments))["id"]
        while (job := (await self.command("job_get", id=number))["job"])["state"] == "running":  # noqa: ASYNC110
            await trio.sleep(0.5)
        return job

    async def do(self, command: str, /, **arguments: Any) -> None:
        job = await self.job(command, **arguments)
        assert job["state"] == "done", job

    async def client(self, work: Callable[[Any], Awaitable[Any]]) -> None:
        """Run a function on a new client, whose caches are empty."""
        self._clients += 1
        machine = self.cluster.new_client(f"{self.cluster.name}client{self._clients}")

        async def live(files: Any, _life: Any) -> None:
            await work(files)
            await files.close()

        await self.cluster.client(machine, live)
        assert not machine.failures, machine.failures
        self.cluster.remove(machine)

    async def write(self, *paths: str, size: int = 200_001) -> None:
        async def work(files: Any) -> None:
            for path in paths:
                await files.make_directories(path.rpartition("/")[0] or "/")
                data = random.Random(path).randbytes(size)
                await files.write_file(path, data, sync=True)
                self.files[path] = data

        await self.client(work)

    async def unlink(self, name: str) -> None:
        del self.files[f"/{name}"]
        await self.client(lambda files: files.unlink(ROOT_INO, name.encode()))

    async def verify(self, *paths: str) -> None:
        async def work(files: Any) -> None:
            for path in paths or list(self.files):
                assert await files.read_file(path) == self.files[path], path

        await self.client(work)

    async def is_tiered(self, path: str) -> bool:
        rows = (await self.command("explain", path=path))["segments"]
        assert rows, path
        return any(row["tiered"] for row in rows)

    async def problems(self) -> str:
        return "\n".join((await self.cluster.operator.call("root.status", GetStatus())).problems)

    async def until_reported(self, text: str) -> None:
        with trio.fail_after(90):
            while text not in await self.problems():  # noqa: ASYNC110 - polls the cluster
                await trio.sleep(1.0)

    def entries(self) -> list[tuple[bytes, Any]]:
        """Return the segment id and index entry of each fragment on the running nodes."""
        return [
            (segment, entry)
            for machine in self.cluster.storages()
            if machine.node
            for committer in machine.node.service._committers
            for segment, _, entry in committer.disk.index.after(b"", 0)
        ]

    def counts(self) -> tuple[int, int]:
        """Return the numbers of local fragments and of stubs."""
        stubs = sum(bool(entry.stub) for _, entry in self.entries())
        return len(self.entries()) - stubs, stubs

    def objects(self) -> list[str]:
        return sorted(key for key in self.s3.objects if len(key.rpartition("/")[2]) == 32)


async def until(condition: Callable[[], object], seconds: float = 120) -> None:
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(0.2)
