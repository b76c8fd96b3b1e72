"""The problems of nodes, metadata replicas, clocks, jobs and upgrades end as their lines say."""

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.incarnations import Incarnation, IncarnationReport
from cfs.core.api.session import LossReport
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import Refused
from cfs.core.root import commands
from cfs.fs.root.cluster.incarnations import REPORTED_S
from cfs.fs.root.runtime.jobs.jobs import JobKind
from tests.unit.fs.root.promises.stage import DAY_S, promise, staged

HOUR_MS = 3_600_000


@promise("node_down", "data_bare", "profile_unfilled", machines=((100,),) * 3)
async def test_a_storage_node_is_started_again(stage):
    await stage.stop("s1")
    yield "start s1"
    stage.resume("s1")


@promise("node_down", "data_bare", "profile_unfilled", machines=((100,),) * 3)
async def test_a_storage_node_is_replaced(stage):
    await stage.admin("set", name="grace_s", value=5)
    await stage.stop("s1")
    await trio.sleep(10)
    yield "start it or replace it"
    await stage.add("s4", 100)


@promise("data_thinner", profile=(2, 2))
async def test_one_of_two_parities_returns(stage):
    await stage.stop("s1")
    yield "start s1"
    stage.resume("s1")


@promise("data_unreadable", "writes_wait")
async def test_most_storage_nodes_return(stage):
    await stage.stop("s1", "s2", "s3")
    yield "add or start storage nodes"
    stage.resume("s1", "s2")


@promise("node_out", "groups_incomplete")
async def test_a_node_that_is_out_is_rebuilt(stage):
    await stage.stop("s1")
    stage.is_slow = True
    await stage.admin("node_out", node="s1")
    yield "follow the repair"
    stage.is_slow = False


@promise("node_empty")
async def test_a_rebuilt_node_is_removed(stage):
    await stage.stop("s1")
    await stage.admin("node_out", node="s1")
    yield "its data was rebuilt: start it, or run cfs node remove"
    await stage.admin("node_remove", node="s1")


@promise("node_empty")
async def test_a_new_node_is_filled(stage):
    await stage.add("s5", 100)
    yield "run cfs admin rebalance"
    await stage.admin("job_start", kind="rebalance")


@promise("node_not_started")
async def test_a_new_node_is_started(stage):
    (await stage.add("s5", 100)).running = False
    yield "start it at s5:7"
    stage.resume("s5")


@promise("node_unheard")
async def test_a_new_leader_hears_from_every_node(stage):
    stage.nodes["s1"].running = False
    stage.server.detector.begin(trio.current_time())
    yield "wait a few seconds"
    stage.resume("s1")
    await trio.sleep(1)


@promise("node_unreachable")
async def test_a_firewall_is_opened(stage):
    stage.nodes["s2"].beat = {"unreached": {stage.nodes["s1"].node_id: "connection refused"}}
    yield "check the firewall"
    stage.nodes["s2"].beat = {}


@promise("node_copied")
async def test_a_copy_of_a_machine_is_emptied(stage):
    report = IncarnationReport(
        incarnation=Incarnation(process=b"p", address=("s1", 7)), number=1, copy_at="clone:7"
    )
    stage.handlers.pop(stage.nodes["s1"].node_id)
    stage.nodes["s1"].beat = {"incarnation": report}
    yield "empty its directory and disks"
    stage.nodes["s1"].beat = {}
    stage.skip(REPORTED_S)


@promise("maintenance")
async def test_a_maintenance_is_ended(stage):
    await stage.admin("maintenance_start", node="s1", duration_s=600)
    yield "cfs node maintenance s1 --end"
    await stage.admin("maintenance_end", node="s1")


@promise("maintenance")
async def test_a_maintenance_ends_in_time(stage):
    await stage.admin("maintenance_start", node="s1", duration_s=600)
    yield "for another"
    stage.skip(600)


@promise("certificate_ending")
async def test_a_certificate_is_renewed(stage):
    stage.skip(27 * DAY_S)
    yield "m1 expires in"
    await stage.replica.propose(
        commands.IssueCertificate(
            serial=99,
            role="meta",
            name="m1",
            node_id=1,
            expires_ms=stage.now_ms + 1000 * 30 * DAY_S,
            now_ms=stage.now_ms,
        )
    )


@promise("key_not_applied")
async def test_a_configuration_is_corrected(stage):
    stage.nodes["s1"].beat = {"unapplied": ("meta.x is for metadata nodes: delete it",)}
    yield "delete it"
    stage.nodes["s1"].beat = {}


@promise("key_not_applied", "versions_differ", "clock_wrong", "disk_complaint", "worker_failing")
async def test_the_last_heartbeat_of_a_dead_node_raises_nothing(stage):
    node = stage.nodes["s1"]
    worker = WorkerStatus(name="scrub", node="", state="", last_error="EIO", failing_s=60)
    node.beat = {"unapplied": ("meta.x",), "version": "1.1.0", "workers": (worker,)}
    node.ahead_ms, node.store = HOUR_MS, {"warnings": ("disk /s1/1: EIO",)}
    yield "s1"
    await stage.stop("s1")


# --- metadata


@promise("shard_silent")
async def test_a_shard_gets_a_leader(stage):
    stage.shards.silent = True
    yield "bring its metadata nodes back"
    stage.shards.silent = False


@promise("quorum_lost")
async def test_a_quorum_returns(stage):
    await stage.stop("m2", "m3")
    yield "start their metadata nodes"
    stage.resume("m2")


@promise("metadata_bare", "node_down")
async def test_a_metadata_node_is_started_again(stage):
    await stage.stop("m3")
    yield "start m3"
    stage.resume("m3")


@promise("group_stuck")
async def test_a_group_commits_again(stage):
    stage.nodes["m1"].replicas = {"last": 12}
    yield "check their disks"
    stage.nodes["m1"].replicas = {"last": 12, "committed": 12, "applied": 12}


@promise("meta_disk_full")
async def test_space_is_freed_on_a_metadata_disk(stage):
    stage.nodes["m2"].beat = {"full": "the log"}
    yield "free some space"
    stage.nodes["m2"].beat = {}


@pytest.mark.parametrize("metas", [1, 3])
def test_the_status_mentions_other_nodes_only_if_there_are_any(tmp_path, metas):
    async def scenario(stage):
        stage.nodes["m1"].beat = {"full": "the log", "slow_log_ms": 3000}
        await trio.sleep(2)
        problems = (await stage.server.status.build()).problems
        about_m1 = [text for text in problems if "the disk of metadata node m1" in text]
        assert ["other nodes lead" in text for text in about_m1] == [metas > 1] * 2

    staged(metas=metas)(scenario)(tmp_path)


@promise("replicas_building")
async def test_a_new_replica_catches_up(stage):
    stage.nodes["m2"].replicas = {"role": "learner"}
    yield "wait until they have caught up"
    stage.nodes["m2"].replicas = {}


@promise("replica_doubtful", "metadata_bare")
async def test_a_replica_with_a_torn_log_catches_up(stage):
    stage.nodes["m2"].replicas = {"role": "doubtful"}
    yield "keep the other metadata nodes running"
    stage.nodes["m2"].replicas = {}


@promise("replica_late")
async def test_a_slow_replica_catches_up(stage):
    stage.nodes["m2"].replicas = {"applied": 4}
    yield "check its load"
    stage.nodes["m2"].replicas = {}


@promise("replicas_few", metas=5)
async def test_five_replicas_become_three(stage):
    await stage.admin("set", name="meta_replicas", value=5)
    await stage.stop("m5")
    await stage.admin("node_out", node="m5")
    yield "cfs admin set meta_replicas 3"
    await stage.admin("set", name="meta_replicas", value=3)


@promise("metas_few", metas=1)
async def test_metadata_nodes_are_added(stage):
    yield "add metadata nodes"
    for name in ("m2", "m3"):
        await stage.add(name)


# --- time


@promise("clock_wrong")
async def test_a_clock_is_set(stage):
    stage.nodes["s1"].ahead_ms = HOUR_MS
    yield "timedatectl set-ntp true"
    stage.nodes["s1"].ahead_ms = 0


async def deliver(stage, delay_s, **fields):
    """Let a heartbeat of s1 arrive that was built some seconds ago, and return the clock lines."""
    beat = stage._heartbeat(stage.nodes["s1"])
    beat = replace(beat, now_ms=beat.now_ms - 1000 * delay_s, **fields)
    await stage.rpc("root.heartbeat", beat, "storage", "s1")
    return await stage.lines("clock_wrong")


@staged()
async def test_delayed_heartbeats_are_no_wrong_clock(stage):
    for outage_s in (8, 60):
        stage.nodes["s1"].running = False
        await trio.sleep(outage_s)
        assert not await deliver(stage, outage_s)
        assert not await deliver(stage, outage_s), "an attempt is repeated"
        for _ in range(15):  # a queue in the network
            assert not await deliver(stage, 7, follows_failure=True)
            await trio.sleep(1)
        stage.resume("s1")
        await trio.sleep(3)


@staged()
async def test_a_wrong_clock_stays_reported_across_a_delayed_heartbeat(stage):
    stage.nodes["s1"].ahead_ms = -8000
    await trio.sleep(1)
    lines = await stage.lines("clock_wrong")
    assert "s1 is 8 s behind" in lines["clock_wrong"]
    await stage.stop("s1")
    assert await deliver(stage, 4) == lines


@promise("time_leaped")
async def test_a_leap_is_accepted(stage):
    stage.leap_ms = 48 * HOUR_MS
    yield "cfs admin clock --accept"
    await stage.admin("clock_accept")


@promise("time_leaped")
async def test_clocks_that_leaped_are_corrected(stage):
    stage.leap_ms = 48 * HOUR_MS
    yield "correct the clocks"
    stage.leap_ms = 0


@promise("time_in_future")
async def test_a_time_in_the_future_passes(stage):
    stage.shards.totals = {"newest_ms": stage.now_ms + 48 * HOUR_MS}
    yield "schedules continue"
    stage.skip(2 * DAY_S)


# --- clients, jobs and upgrades


@promise("client_losses")
async def test_a_loss_is_shown_as_long_as_the_shards_report_it(stage):
    stage.shards.totals = {"losses": {"laptop": LossReport(changed=1, locked=0, age_s=0)}}
    yield "on its machine"
    stage.shards.totals = {}


async def start_failing_job(stage):
    """Start a job that fails until the returned list is emptied."""
    causes = ["the directory is gone"]

    async def run(_job, _context):
        if causes:
            raise Refused(causes[0])

    stage.server.jobs.register(JobKind(name="example", run=run))
    return await stage.server.jobs.start("example", {}, started_by="ann"), causes


@promise("job_failed")
async def test_a_failed_job_is_resumed(stage):
    number, causes = await start_failing_job(stage)
    yield f"cfs admin job resume {number}"
    causes.clear()
    await stage.admin("job_control", id=number, action="resume")
    await trio.sleep(2)


@promise("job_failed")
async def test_a_failed_job_is_cancelled(stage):
    number, _ = await start_failing_job(stage)
    yield f"or cancel {number}"
    await stage.admin("job_control", id=number, action="cancel")


@promise("worker_failing")
async def test_a_worker_resumes(stage):
    worker = WorkerStatus(name="scrub", node="", state="", last_error="EIO", failing_s=60)
    stage.nodes["s1"].beat = {"workers": (worker,)}
    yield "it resumes automatically"
    stage.nodes["s1"].beat = {}


@promise("versions_differ")
async def test_the_last_node_is_upgraded(stage):
    stage.nodes["s1"].beat = {"version": "1.1.0"}
    yield "finish the upgrade"
    stage.nodes["s1"].beat = {}


@promise("upgrade_open", level=levels.newest() - 1)
async def test_an_upgrade_is_finished(stage):
    stage.skip(2 * DAY_S)
    yield "cfs admin upgrade finish"
    await stage.admin("upgrade_finish")


@pytest.mark.old_level
@staged(level=levels.newest() - 1)
async def test_a_client_of_unknown_software_blocks_the_upgrade_until_it_is_evicted(stage):
    stage.shards.maybe_older = {7: "laptop", 8: "m1"}
    with pytest.raises(Refused, match=r"software: laptop \(session 7\): .*--end.*--shut-out"):
        await stage.admin("upgrade_finish")
    stage.shards.silent = True
    with pytest.raises(Refused, match="shard 0"):
        await stage.admin("upgrade_finish")
    stage.shards.silent = False
    assert (await stage.admin("upgrade_finish", shut_out=True))["level"] == levels.newest()
    assert not (await stage.admin("upgrade_status"))["silent"]


@pytest.mark.old_level
@staged(level=levels.newest() - 1)
async def test_an_older_mount_that_no_heartbeat_names_blocks_the_upgrade(stage):
    stage.shards.maybe_older, stage.shards.connected = {7: "admin", 8: "m1"}, (7, 8)
    with pytest.raises(Refused, match="with older software: admin, m1: run cfs remount"):
        await stage.admin("upgrade_finish")
    assert not (await stage.admin("upgrade_status"))["silent"]


@promise("level_behind")
async def test_a_node_reaches_the_level(stage):
    stage.nodes["s1"].beat = {"level": levels.newest() - 1}
    yield "wait a few seconds"
    stage.nodes["s1"].beat = {}
