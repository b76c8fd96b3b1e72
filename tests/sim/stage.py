"""A simulated cluster on which a script brings about one exact order of events.

Scripts wait for events, and stop a task at a named call (`held`), so they do not depend on the
schedule that a seed happens to produce.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any
from unittest import mock

import trio

from cfs.core.errors import FsError
from tests.sim import checks, stored
from tests.sim.cluster import Cluster
from tests.sim.engine import inside
from tests.sim.leases import LeaseWatch
from tests.sim.machine import Machine

POLL_S = 0.02
SETTLE_S = 0.3
"""The time in which a request is certainly answered, unless it waits for something."""


class Mount:
    """The `Files` of a running client, whose coroutines run as that client's process."""

    def __init__(self, machine: Machine, files: Any) -> None:
        self.machine, self.files, self.client = machine, files, files.client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def call(*arguments: Any, **options: Any) -> Any:
            with inside(self.machine):
                return await getattr(self.files, name)(*arguments, **options)

        return call


class Call:
    """A call that goes on beside the script."""

    def __init__(self, nursery: trio.Nursery, call: Awaitable[Any]) -> None:
        self._done = trio.Event()
        self.result: Any = None
        self._error = ""
        nursery.start_soon(self._run, call)

    async def _run(self, call: Awaitable[Any]) -> None:
        try:
            self.result = await call
        except FsError as error:
            self._error = errno.errorcode[error.errno]
        self._done.set()

    async def outcome(self) -> str:
        """Wait for the end of the call; return "ok", or the name of its errno."""
        await self._done.wait()
        return self._error or "ok"


class Scene:
    """A cluster with its clients."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._leases = LeaseWatch(cluster)

    async def configure(self, **settings: Any) -> None:
        """Change cluster settings."""
        for name, value in settings.items():
            await self.cluster.operator.command("set", name=name, value=value)
        await trio.sleep(1.0)

    async def mount(self, **limits: Any) -> Mount:
        """Start a client with these `Limits`."""
        machine = self.cluster.new_client(f"client{len(self.cluster.clients()) + 1}")
        machine.client_limits = limits
        mounts: list[Mount] = []

        async def serve(files: Any, _life: Any) -> None:
            self._leases.add(machine, files)
            mounts.append(Mount(machine, files))
            await trio.sleep_forever()

        self.cluster.nursery.start_soon(self.cluster.client, machine, serve)
        await until(lambda: mounts)
        return mounts[0]

    def begin(self, call: Awaitable[Any]) -> Call:
        """Start a call without waiting for it."""
        return Call(self.cluster.nursery, call)

    async def outcome(self, call: Awaitable[Any]) -> str:
        """Return "ok", or the name of the errno with which a call fails."""
        return await self.begin(call).outcome()

    def leader(self, shard: int = 0) -> Machine:
        """Return the machine that leads a shard."""
        group = checks.leaders(self.cluster)[shard]
        return next(m for m in self.cluster.metas() if m.node and replica(m, shard) is group)

    def followers(self) -> list[Machine]:
        """Return the metadata machines that do not lead the first shard."""
        return [machine for machine in self.cluster.metas() if machine is not self.leader()]

    async def elect(self, machine: Machine) -> None:
        """Make a machine the leader of the first shard."""
        while (group := checks.leaders(self.cluster).get(0)) is not replica(machine):
            if group is not None:
                host = self.leader()
                raft = host.life.version.module("cfs.core.raft.message")
                group.enqueue(raft.Transfer(peer=machine.node.host.node))
            await trio.sleep(SETTLE_S)

    @contextlib.contextmanager
    def cut_off(self, machine: Machine, *, sends: bool = False) -> Iterator[None]:
        """Separate a machine from the metadata nodes; with `sends`, only from their messages."""
        links = [(meta.name, machine.name) for meta in self.cluster.metas() if meta is not machine]
        links += [] if sends else [link[::-1] for link in links]
        for link in links:
            self.cluster.network.block(*link)
        try:
            yield
        finally:
            for link in links:
                self.cluster.network.unblock(*link)

    def check_fragments(self) -> None:
        """Require all fragments of every segment that a file refers to."""
        assert all(machine.node for machine in self.cluster.storages())
        missing = stored.missing_fragments(self.cluster, checks.leaders(self.cluster))
        assert not missing, f"acknowledged data is not stored: {missing}"


def replica(machine: Machine, shard: int = 0) -> Any:
    """Return a running metadata node's replica of a shard."""
    return machine.node.host.groups.get(shard + 1)


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    while not condition():  # noqa: ASYNC110 - polls other tasks
        await trio.sleep(POLL_S)


@contextlib.asynccontextmanager
async def held(
    owner: Any,
    name: str,
    start: Callable[[], Any],
    when: Callable[..., bool] = lambda *_: True,
    *,
    after: bool = False,
) -> AsyncIterator[Any]:
    """Call `start`, and run the block while a task is stopped in the coroutine `owner.name`.

    That is the first call whose arguments satisfy `when`, at its beginning or `after` its end. The
    block gets the result of `start`.
    """
    original = getattr(owner, name)
    reached, resumed = trio.Event(), trio.Event()

    async def stop(arguments: tuple[Any, ...]) -> None:
        if not reached.is_set() and when(*arguments):
            reached.set()
            await resumed.wait()

    async def replacement(*arguments: Any, **options: Any) -> Any:
        if not after:
            await stop(arguments)
        result = await original(*arguments, **options)
        await stop(arguments)
        return result

    with mock.patch.object(owner, name, replacement):
        started = start()
        await reached.wait()
        try:
            yield started
        finally:
            resumed.set()
