"""The hold after a restore lasts until it is released, at every feature level."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, jobs, records, restore_hold, snapshots
from cfs.core.root.machine import RootMachine
from cfs.core.root.map import read_map
from cfs.fs.backup.prune import prune
from cfs.fs.membership.directory import BEFORE_RESTORE, NodeDirectory
from cfs.fs.root.backups.service import BackupService
from cfs.fs.root.cluster.hold import RestoreHold
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.cluster.rollback import RollbackWatch
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.storage.tier.jobs import TierJobs
from tests.unit.fs.root.test_service import Cluster
from tests.unit.fs.root.test_tables import run

GOLDEN = (
    "01dc001101ac726573746f72652d686f6c6481a66d6f6d656e7400ac726573746f72652d686f6c64a670617573"
    "6564a7726573746f7265050500a562797465730000c40000d92464656c6574696f6e73207761697420666f7220"
    "6366732061646d696e2072656c65617365a080"
)


class Restored:
    """A leader whose state is a copy of a cluster's, at some level and on hold."""

    def __init__(self, source, level):
        self.state, self.level = MemoryStore(), level
        self.state.write(list(source.scan(b"\0", b"\xff")), sync=False)
        records.bump(self.state, level=level)
        restore_hold.begin(self.state, 5)

    def require(self):
        return self

    def now_ms(self):
        return 7

    async def propose(self, command):
        levels.check(command, self.level)
        return RootMachine().apply(self.state, 1, commands.encode(command)).unwrap()


@pytest.mark.parametrize("level", [1, 5, levels.newest()])
def test_only_the_release_ends_the_hold(tmp_path, level):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        leader = Restored(cluster.replica.state, level)
        hold, runner = RestoreHold(leader, int), Jobs(node="m1", replica=leader, clock=None)
        runner.register(hold.kind)
        before = read_map(leader.state)
        assert before.held == (level >= levels.RESTORE_HOLD)
        assert "cfs admin release" in hold.problems()[0]
        for state in ("running", "cancelled"):
            with pytest.raises(Refused, match="cfs admin release"):
                await runner.control(restore_hold.read(leader.state).number, state=state)
        release = hold.table[admin.RestoreRelease]
        assert (await release(admin.RestoreRelease(), "")).released
        assert not (await release(admin.RestoreRelease(), "")).released
        after = read_map(leader.state)
        assert (hold.problems(), after.held) == ((), False)
        assert after == before or after.epoch > before.epoch

    run(story)


def test_expired_snapshots_stay_until_the_release(tmp_path):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        leader = Restored(cluster.replica.state, 6)
        await leader.propose(commands.SetSchedule(scope=1, path="/", keep={"daily": 1}))
        for name in ("old", "new"):
            tag = snapshots.tag("daily", 1)
            begin = commands.BeginSnapshot(name=name, scope=1, path="/", schedule=tag, now_ms=5)
            epoch = await leader.propose(begin)
            await leader.propose(commands.SettleSnapshot(epoch=epoch, ready=True))
        binding = Mock(deleted=AsyncMock(return_value=set()))
        worker = Snapshots(replica=leader, shards=AsyncMock(), worker=Mock(), binding=binding)
        for left in (["old", "new"], ["new"]):
            await worker._maintain(local=False)
            assert [snapshot.name for snapshot in snapshots.ready(leader.state)] == left
            await RestoreHold(leader, int).table[admin.RestoreRelease](admin.RestoreRelease(), "")

    run(story)


def test_a_restored_cluster_protects_what_it_does_not_know(tmp_path):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        leader = Restored(cluster.replica.state, 6)
        epoch = read_map(leader.state).epoch
        assert "--map-from" not in RestoreHold(leader, lambda: epoch).problems()[0]
        assert "--map-from" in RestoreHold(leader, lambda: epoch + 1).problems()[0]
        with pytest.raises(Refused, match="keep them and repeat the restore"):
            admission.check_adoption(leader.state, 77, [])

    run(story)


def test_a_node_keeps_its_last_map_from_before_a_restore(tmp_path):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        home, before = NodeDirectory(tmp_path), read_map(cluster.replica.state)
        held = read_map(Restored(cluster.replica.state, 6).state)
        for cluster_map in (before, held, held):
            home.save_map(cluster_map)
        assert NodeDirectory(tmp_path / BEFORE_RESTORE).load_map() == before

    run(story)


def test_a_release_from_before_a_recovery_does_not_end_its_hold():
    """The log of a surviving node is applied after its state has been put on hold."""
    state = MemoryStore()
    restore_hold.begin(state, 5)
    [first] = jobs.read_jobs(state)
    assert records.encode(first).hex() == GOLDEN
    restore_hold.begin(state, 6)
    assert not restore_hold.release(state, commands.ReleaseHold(number=first.number, now_ms=7))
    assert restore_hold.is_held(state)


@pytest.mark.parametrize("may_be_behind", [False, True])
def test_backups_and_the_tier_are_kept_while_the_mirror_may_be_ahead(tmp_path, may_be_behind):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        cluster.replica.may_be_behind = lambda: may_be_behind
        owner = Mock(_replica=cluster.replica)
        expected = BackupService.expected(owner, None)
        assert expected.restored == may_be_behind
        with pytest.raises(Refused, match="mirror") if may_be_behind else nullcontext():
            TierJobs._require_latest_state(owner)
        if may_be_behind:
            with pytest.raises(Refused, match="pruning waits, because the metadata mirror"):
                await prune(None, {}, {"last": 1}, expected=expected)

    run(story)


@pytest.mark.parametrize("has_gone_back", [False, True])
def test_a_node_that_has_given_up_a_newer_mirror_goes_on_hold(tmp_path, has_gone_back):
    async def story():
        await (cluster := Cluster(tmp_path / "m1")).make()
        mirror = Mock(has_gone_back=lambda: has_gone_back, forget_going_back=AsyncMock())
        watch = RollbackWatch(cluster.replica, cluster.view, cluster.entropy, mirror)
        with trio.move_on_after(1):
            await watch._judge()
        assert restore_hold.is_held(cluster.replica.state) == has_gone_back
        assert mirror.forget_going_back.await_count == has_gone_back

    run(story)
