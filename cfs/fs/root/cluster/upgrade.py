"""Raises the cluster's feature level once all members support a higher one.

This is irreversible, because older software is refused afterwards. So an operator decides when, and
until then a rollback is simply a restart of the old software. The order is: the root group, then
the map (`SetLevel`), then each shard through its leader. Every process that sees the new map marks
its directory (`cfs.fs.membership.directory`). A new leader resumes any unfinished step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.admin import UpgradeProgress
from cfs.core.api.cluster import NodeState
from cfs.core.api.root import NodeStatus
from cfs.core.errors import Refused, Retryable
from cfs.core.root import commands, records
from cfs.fs.root.cluster import kinds
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 1.0
HEARTBEAT_AGE_S_MAX = 3.0
QUIET_MS = 86_400_000
MOUNTS_MAX = 8
"""Maximum number of older mounts in a metadata node's heartbeat, and of silent ones in a status."""


def upgrade_status(level: int, nodes: Iterable[NodeStatus]) -> UpgradeProgress:
    """Return the upgrade status according to the nodes' last heartbeats."""
    newest = levels.newest()
    older: list[str] = []
    offline: list[str] = []
    behind: list[str] = []
    mounts: dict[str, None] = {}
    for node in nodes:
        if node.state == NodeState.OUT:
            continue
        beat = node.heartbeat
        if (
            beat is None
            or node.seen_ms_ago is None
            or node.seen_ms_ago > HEARTBEAT_AGE_S_MAX * 1000
        ):
            offline.append(node.name)
            continue
        if beat.newest < newest:
            older.append(node.name)
        elif beat.level < level:
            behind.append(node.name)
        mounts |= dict.fromkeys(beat.older_mounts)
    return UpgradeProgress(
        level=level,
        newest=newest,
        older=tuple(older),
        away=tuple(offline),
        mounts=tuple(mounts),
        behind=tuple(behind),
    )


def unfinished_steps(status: UpgradeProgress, *, age_ms: int) -> tuple[Problem, ...]:
    """Report the unfinished steps of an upgrade.

    A cluster less than a day old has not been upgraded, so it gets no reminder to raise its level.
    """
    if status.behind:
        names = ", ".join(status.behind)
        message = (
            f"{names}: not at the cluster's feature level {status.level} yet: wait a few seconds"
        )
        return (Problem(kinds.LEVEL_BEHIND, message),)
    if _may_finish(status) and age_ms > QUIET_MS:
        reminder = (
            f"the cluster is at feature level {status.level}, which allows older "
            f"software, and every node supports level {status.newest}: once you no "
            "longer need to roll back, run cfs admin upgrade finish"
        )
        return (Problem(kinds.UPGRADE_OPEN, reminder),)
    return ()


def _may_finish(status: UpgradeProgress) -> bool:
    """Return whether all members support a higher feature level than the cluster uses."""
    return status.level < status.newest and not (status.older or status.away or status.mounts)


def obstacles(status: UpgradeProgress, *, shut_out: bool) -> tuple[str, ...]:
    """Return the reasons why the feature level cannot be raised now, each with its remedy."""
    reasons: list[str] = []
    if status.older:
        reasons.append(f"{', '.join(status.older)}: older software runs there: upgrade it")
    if status.away:
        reasons.append(
            f"{', '.join(status.away)}: no recent heartbeat, so its version is unknown: "
            "start it, or remove it once it is out: cfs node remove"
        )
    if status.mounts and not shut_out:
        reasons.append(
            f"mounts or gateways with older software: {', '.join(status.mounts)}: run cfs remount "
            "DIR there or restart the gateway, or use --shut-out to evict them"
        )
    if status.silent and not shut_out:
        reasons.append(
            f"silent clients that may run older software: {', '.join(status.silent)}: wake each "
            "machine and upgrade it; if one will not return, run cfs admin sessions --end "
            "SESSION, or use --shut-out: the older ones then lose their unsynced data, and so may "
            "the others if another client changes the same directories"
        )
    return tuple(reasons)


class Upgrade:
    """Handles the upgrade commands on the root Raft leader."""

    def __init__(
        self,
        replica: RootReplica,
        nodes: Callable[[], Iterable[NodeStatus]],
        rollout: Callable[[], records.JobRecord | None],
        all_shards: AllShards,
    ) -> None:
        self._all_shards = all_shards
        self._rollout = rollout
        self.worker = Worker("level")
        self._replica = replica
        self._nodes = nodes
        self.table: Table = {
            admin.UpgradeStatus: self._status,
            admin.UpgradeFinish: self._finish,
        }

    def upgrade_status(self) -> UpgradeProgress:
        """Return the current upgrade status."""
        return upgrade_status(records.get_counters(self._replica.state).level, self._nodes())

    async def run(self) -> None:
        """Publish the new feature level in the cluster map if an interrupted upgrade did not.

        An earlier leader may have raised only the root Raft group's level.
        """

        async def step() -> None:
            group = self._replica.group
            if group is not None and records.get_counters(group.state).level < group.level:
                await self._replica.propose(commands.SetLevel(level=group.level))

        await run_periodically(
            step,
            POLL_S,
            rests=True,
            tolerate=(Retryable,),
            worker=self.worker,
            failure_event="level_not_raised",
        )

    async def _status(self, _request: admin.UpgradeStatus, _by: str) -> UpgradeProgress:
        return await self._with_silent_clients()

    async def _with_silent_clients(self) -> UpgradeProgress:
        """Return the status with the clients that no heartbeat shows.

        Those are not connected, or have the role of an administrator or a node.
        """
        sessions: dict[int, str] = {}
        connected: set[str] = set()
        unanswered: list[int] = []
        if self.upgrade_status().level < levels.newest():
            for shard, reply in (await self._all_shards.sessions()).items():
                if reply is None:
                    unanswered.append(shard)
                else:
                    sessions.update(reply.maybe_older)
                    connected.update(reply.maybe_older[session] for session in reply.connected)
        status = self.upgrade_status()
        others = sorted(connected.difference(status.mounts, status.older))[:MOUNTS_MAX]
        status = replace(status, mounts=(*status.mounts, *others))
        known = {*status.mounts, *(node.name for node in self._nodes())}  # nodes have sessions too
        silent = [
            f"{name} (session {s})" for s, name in sorted(sessions.items()) if name not in known
        ]
        silent += (f"any of shard {shard} (it does not answer)" for shard in sorted(unanswered))
        return replace(status, silent=tuple(silent[:MOUNTS_MAX]))

    async def _finish(self, request: admin.UpgradeFinish, _by: str) -> UpgradeProgress:
        status = await self._with_silent_clients()
        level = levels.require_supported(request.level or status.newest, "the requested upgrade")
        if status.level < level:
            if job := self._rollout():
                raise Refused(
                    f"upgrade job {job.number} may still roll back; wait for it with: "
                    f"cfs admin job attach {job.number}"
                )
            if reasons := obstacles(status, shut_out=request.shut_out):
                raise Refused("; ".join(reasons), obstacles=list(reasons))
            await self._replica.require().raise_level(level)
            await self._replica.propose(commands.SetLevel(level=level))
        return self.upgrade_status()
