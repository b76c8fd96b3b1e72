"""The services that every control-plane feature builds on, and the loop that runs the features."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import trio

from cfs.core.kv import Reader
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import AdminCommands
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.jobs.commands import JobCommands
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.leadership import RootLeadership, perform
from cfs.fs.root.runtime.mirrored_replica import MirroredReplica
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.ports import Host, Mirror
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.handlers import Handler
from cfs.net.ports import Calls, Entropy, Threads, WallClock
from cfs.net.workers import Worker, Workers


class Runtime:
    """The root group's replica, secrets, commands and jobs on one metadata node.

    `busy` and `busy_at` say whether clients wait at any storage node, or at a given one.
    """

    def __init__(
        self,
        *,
        node_directory: NodeDirectory,
        member: Membership,
        host: Host,
        view: ClusterView,
        calls: Calls,
        shards: Shards,
        clock: WallClock,
        entropy: Entropy,
        threads: Threads,
        workers: Workers,
        busy: Callable[[], bool],
        busy_at: Callable[[int], bool],
        mirror: Mirror | None = None,
    ) -> None:
        self.node_directory = node_directory
        self.mirror = mirror or Mirror()
        self.member = member
        self.host = host
        self.view = view
        self.calls = calls
        self.shards = shards
        self.clock = clock
        """This machine's clock, for certificates. Everything else goes by `time`."""
        self.time = time = view.time
        self.entropy = entropy
        self.threads = threads
        self.workers = workers
        self.replica = MirroredReplica(host, view, self.mirror)
        self.vault = Vault(node_directory.master_key(), entropy, state=self._state)
        self.all_shards = AllShards(shards, lambda: view.map.shard_count)
        self.paths = Paths(view=view, shards=shards)
        self.jobs = Jobs(
            node=member.name, replica=self.replica, clock=time, busy=busy, busy_at=busy_at
        )
        self.admin = AdminCommands(self.replica)
        self.handlers: dict[str, Handler] = {}
        """The RPC handlers of all features."""
        self._features: list[Feature] = []
        runner = Duty(Worker("jobs"), self.jobs.run)
        self.add(Feature(commands=JobCommands(self.jobs).table, workers=(runner,)))

    def add(self, *features: Feature) -> None:
        """Take on features; call this before `run`."""
        for feature in features:
            self.admin.register(feature.commands)
            self.admin.after_change += feature.after_change
            assert self.handlers.keys().isdisjoint(feature.handlers), "a method has two handlers"
            self.handlers.update(feature.handlers)
            for kind in feature.jobs:
                self.jobs.register(kind)
            self._features.append(feature)

    def tables(self) -> list[StoredTable[Any]]:
        """Return the stored tables of all features."""
        return [table for feature in self._features for table in feature.tables]

    def troubles(self) -> Iterator[Problem]:
        """Yield the problems of all features that make the cluster `degraded`."""
        return (problem for feature in self._features for problem in feature.troubles())

    def notes(self) -> Iterator[Problem]:
        """Yield the other problems of all features."""
        return (problem for feature in self._features for problem in feature.notes())

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the workers of all features, each in its scope, until cancelled."""
        self.workers.adopt()
        duties = [duty for feature in self._features for duty in feature.workers]
        leadership = RootLeadership(
            self.replica,
            [step for feature in self._features for step in feature.on_elected],
            [duty for duty in duties if duty.scope != Scope.NODE],
        )
        async with trio.open_nursery() as nursery:
            for duty in duties:
                if duty.scope == Scope.NODE:
                    nursery.start_soon(perform, duty)
            await nursery.start(self.replica.run)
            nursery.start_soon(leadership.run)
            task_status.started()

    def _state(self) -> Reader | None:
        group = self.replica.group
        return None if group is None else group.state
