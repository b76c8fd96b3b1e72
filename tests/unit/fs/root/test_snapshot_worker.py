"""The snapshot worker removes abandoned snapshots, and none that is being taken."""

from unittest.mock import AsyncMock, Mock

from cfs.core.root import commands, snapshots
from cfs.fs.root.namespace.snapshots import Snapshots
from tests.unit.fs.root.test_restore_hold import Restored
from tests.unit.fs.root.test_service import Cluster
from tests.unit.fs.root.test_tables import run


def test_a_pass_just_after_the_begin_of_a_snapshot_removes_only_the_abandoned_one(tmp_path):
    async def story():
        async def propose_and_pass(command):
            result = await propose(command)
            if isinstance(command, commands.BeginSnapshot):
                await worker._maintain(local=False)
            return result

        await (cluster := Cluster(tmp_path / "m1")).make()
        leader = Restored(cluster.replica.state, 6)
        propose, leader.propose = leader.propose, propose_and_pass
        await propose(commands.BeginSnapshot(name="old", scope=1, path="/", schedule="", now_ms=5))
        binding = Mock(deleted=AsyncMock(return_value=set()))
        worker = Snapshots(replica=leader, shards=AsyncMock(), worker=Mock(), binding=binding)
        taken = await worker.take("new", scope=1, path="/")
        assert [record.snapshot for record in snapshots.read_snapshots(leader.state)] == [taken]

    run(story)
