"""Scripts in which a client leaves a queue journal open: `python -m tests.sim.queue_journals`.

Replay by age is disabled, because it would mask the behaviour that each script tests.
"""

from __future__ import annotations

import stat
import sys
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.insight import ExportState
from cfs.core.api.quota import TREE
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, entries
from cfs.fs.meta.journal import replayer
from cfs.fs.meta.transactions import participant
from tests.sim import stage
from tests.sim.command import run_all
from tests.sim.run import Options
from tests.sim.stage import held, replica, until

FILE = stat.S_IFREG | 0o644
NAMES = [b"0", b"1", b"2"]


class Scene(stage.Scene):
    """A cluster in which one client syncs changes of a delegated directory."""

    def __init__(self, cluster: Any) -> None:
        super().__init__(cluster)
        self.directory = self.removed = self.handle = 0

    async def prepare(self) -> None:
        await self.configure(lock_grace_s=10)
        mount = self.writer = await self.mount()
        self.directory = (await mount.mkdir(ROOT_INO, b"directory", 0o755)).ino
        self.removed = (await mount.mknod(self.directory, NAMES[0], FILE)).ino
        self.handle = await mount.opendir(self.directory)
        await mount.sync()
        await trio.sleep(stage.SETTLE_S)  # the followers learn of the session

    async def change(self) -> None:
        for name in NAMES:
            await self.writer.mknod(self.directory, b"new", FILE)
            await self.writer.rename(self.directory, b"new", self.directory, name)
            await self.writer.fsyncdir(self.handle)

    async def leave_open(self, *, dies: bool = True) -> None:
        await self.prepare()
        await self.change()
        assert not self.is_committed(), "the calls took no journal"
        if dies:
            self.writer.machine.kill()

    def is_committed(self) -> bool:
        return entries.find(replica(self.leader()).state, self.directory, NAMES[-1]) is not None

    def shard_leader(self) -> Any:
        return self.leader().node.service.shard_leader(0)

    async def check(self, *more: bytes) -> None:
        listed = await (await self.mount()).list_directory("/directory")
        names = sorted(entry.name for entry in listed if entry.name not in (b".", b".."))
        assert names == [*NAMES, *more], f"synced names are lost: {names}"


def _records(machine: Any) -> int:
    return len(replica(machine).journals.by_serial())


async def below_its_level_every_fsync_commits(scene: Scene) -> None:
    await scene.prepare()
    await scene.change()
    assert scene.is_committed()
    assert not scene.writer.client.router.sent["meta.journal"]


async def a_commit_drops_the_records(scene: Scene) -> None:
    await scene.leave_open(dies=False)
    await until(lambda: not any(map(_records, scene.cluster.metas())))
    assert scene.is_committed()


async def the_client_dies(scene: Scene) -> None:
    await scene.leave_open()
    await scene.check()
    leader = scene.shard_leader()
    assert scene.removed in {*leader.lingering, *leader.orphans}, "the replaced file is forgotten"


async def all_lose_power_and_the_leader_never_returns(scene: Scene) -> None:
    await scene.leave_open()
    followers = scene.followers()
    scene.cluster.lose(scene.leader())
    for machine in followers:
        machine.cut_power(None)
    await trio.sleep(5.0)
    await scene.check()


async def the_lead_goes_to_a_replica_without_the_records(scene: Scene) -> None:
    await scene.leave_open()
    third = min(scene.followers(), key=_records)
    assert _records(third) < len(NAMES)
    await scene.elect(third)
    assert scene.is_committed(), "synced names are lost in the election"
    await scene.check()


async def a_backup_begins(scene: Scene) -> None:
    await scene.leave_open()
    await scene.leader().node.exporter._begin(ExportState(group=1))
    assert scene.is_committed()


async def a_snapshot_and_a_recovery_point_recall_no_lease(scene: Scene) -> None:
    await scene.leave_open(dies=False)
    leader = scene.shard_leader()
    for number, mark in enumerate((leader.freezer.mark, leader.freezer.mark_recovery_point), 1):
        await scene.writer.mknod(scene.directory, b"before %d" % number, FILE)
        await scene.writer.fsyncdir(scene.handle)
        await leader.freezer.hold(leader, number)
        assert not entries.find(leader.group.state, scene.directory, b"before %d" % number)
        await mark(number)
        assert entries.find(leader.group.state, scene.directory, b"before %d" % number)
        leader.freezer.thaw(number)
        await scene.writer.sync()


async def the_session_is_parked(scene: Scene) -> None:
    await scene.leave_open()
    session = scene.writer.client.session.id
    await scene.shard_leader().propose(commands.ParkSession(session=session, since_ns=1, pins=()))
    assert scene.is_committed()


async def a_quota_ends_journals_before_it_marks_a_tree(scene: Scene) -> None:
    await scene.leave_open(dies=False)
    operator, top = scene.cluster.operator, scene.directory

    def set_quota() -> Any:
        return scene.begin(operator.command("quota_set", kind=TREE, id=top, name="top", inodes=99))

    scene.writer.machine.freeze()
    async with held(participant, "mark", set_quota):
        assert scene.is_committed()
        scene.writer.machine.thaw()
        await scene.writer.sync()
        await scene.change()
        assert not scene.writer.client.queue.length


async def a_reader_costs_a_stalled_client_none_of_its_later_changes(scene: Scene) -> None:
    await scene.leave_open(dies=False)
    await scene.writer.mknod(scene.directory, b"unsynced", FILE)
    with scene.cut_off(scene.writer.machine):
        await scene.check()
    await scene.writer.fsyncdir(scene.handle)
    await scene.check(b"unsynced")


async def a_returning_client_repeats_nothing(scene: Scene) -> None:
    await scene.leave_open(dies=False)
    with scene.cut_off(scene.writer.machine):
        rival = await scene.mount()
        await rival.unlink(scene.directory, NAMES[-1])
        await rival.sync()
    await scene.writer.sync()
    assert await scene.outcome(scene.writer.lookup(scene.directory, NAMES[-1])) == "ENOENT"
    assert not scene.writer.client.queue.lost_count


SCRIPTS = (
    below_its_level_every_fsync_commits,
    a_commit_drops_the_records,
    the_client_dies,
    all_lose_power_and_the_leader_never_returns,
    the_lead_goes_to_a_replica_without_the_records,
    a_backup_begins,
    a_snapshot_and_a_recovery_point_recall_no_lease,
    the_session_is_parked,
    a_quota_ends_journals_before_it_marks_a_tree,
    a_reader_costs_a_stalled_client_none_of_its_later_changes,
    a_returning_client_repeats_nothing,
)
SHAPES = {"below_its_level_every_fsync_commits": {"level": levels.DIRECTORY_JOURNALS - 1}}


def main() -> bool:
    """Run all scripts; return whether one has failed."""
    replayer.POLL_S = 1000.0
    jobs = [Options(seed=1, script=f"queue_journals.{script.__name__}") for script in SCRIPTS]
    has_failed = False
    for job, report in zip(jobs, run_all(jobs), strict=True):
        print("failed:" if report.violations else "held:", job.script, *report.violations)
        has_failed |= bool(report.violations)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
