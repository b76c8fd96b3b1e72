"""The problems of disks, space and layouts end as their lines say."""

from contextlib import nullcontext

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api.scrub import Finding
from cfs.core.api.store import ScrubStat
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import Refused
from cfs.core.place import stacking
from cfs.core.root import commands, findings
from cfs.fs.display import tolerance
from tests.unit.fs.root.promises.stage import DAY_S, disk, promise, staged

THREE = ((100,),) * 3
THREE_PAIRS = ((100, 100),) * 3


def fail_disk(stage, name):
    stage.change_disk(name, usable=False)
    stage.nodes[name].store = {"warnings": (f"disk /{name}/1 failed (EIO)",)}


def replace_disk(stage, name):
    stage.nodes[name].disks[0] = disk(f"/{name}/new")
    stage.nodes[name].store = {"lost_ms": stage.now_ms}


async def finish(stage, kind):
    """Run a job to its end."""
    await stage.admin("job_start", kind=kind)
    await idle(stage)


async def idle(stage):
    await trio.sleep(1)
    with trio.fail_after(60):
        while stage.server.storage.scheduler.moving():  # noqa: ASYNC110 - applied state
            await trio.sleep(1)


@promise("disk_complaint", "disk_missing", "rebuild_blocked", "data_bare", machines=THREE)
async def test_a_failed_disk_is_replaced(stage):
    fail_disk(stage, "s1")
    yield "cfs node replace-disk"
    replace_disk(stage, "s1")


@promise("disk_missing", "data_bare")
async def test_a_failed_disk_is_rebuilt_when_the_line_says(stage):
    await stage.admin("set", name="grace_s", value=10)
    fail_disk(stage, "s1")
    yield "their data is rebuilt 10 s after"


@promise("disk_missing")
async def test_no_rebuild_is_promised_during_maintenance(stage):
    await stage.admin("set", name="grace_s", value=5)
    await stage.admin("maintenance_start", node="s1", duration_s=600)
    fail_disk(stage, "s1")
    await trio.sleep(10)
    yield "(cfs node replace-disk)\n"
    await stage.admin("maintenance_end", node="s1")


@promise("disk_missing", machines=((100, 100),), profile=(1, 0))
async def test_no_rebuild_is_promised_without_parity(stage):
    unmounted = stage.nodes["s1"].disks.pop()
    yield "(cfs node add-disk)\n"
    stage.nodes["s1"].disks.append(unmounted)


@promise("rebuild_blocked", machines=((100,) * 3,))
async def test_a_disk_is_added_for_a_rebuild(stage):
    await stage.admin("set", name="grace_s", value=5)
    fail_disk(stage, "s1")
    yield "add disks"
    stage.nodes["s1"].disks.append(disk("/s1/4"))


@promise("rebuild_blocked")
async def test_a_class_without_a_spare_machine_gets_one(stage):
    for name in ("s1", "s2", "s3"):
        stage.change_disk(name, detected="ssd")
    await trio.sleep(1)
    await stage.admin("class_create", name="fast", disks="ssd", profile=(2, 1))
    await stage.stop("s1")
    await stage.admin("node_out", node="s1")
    await idle(stage)
    assert not any(
        "being rebuilt" in line or "follow the repair" in line
        for line in (await stage.lines()).values()
    )
    yield "add a machine with ssd disks"
    await stage.add("s5", 100)
    await trio.sleep(2)
    await stage.admin("disks_label", node="s5", disk_class="ssd")
    await stage.until(["node_out"], [])


@promise("rebuild_would_not_fit")
async def test_room_is_made_for_a_rebuild(stage):
    stage.fill(0.8)
    yield "or delete data"
    stage.fill(0.6)


@promise("fragments_lost")
async def test_a_node_is_compared_with_the_others(stage):
    stage.is_slow = True
    stage.nodes["s1"].store = {"lost_ms": stage.now_ms}
    yield "wait until the repair"
    stage.is_slow = False


@promise("repair_held")
async def test_a_paused_repair_is_resumed(stage):
    stage.is_slow = True
    number = (await stage.admin("job_start", kind="repair", spec={"node": "s1"}))["id"]
    await stage.admin("job_control", id=number, action="pause")
    yield f"cfs admin job resume {number}"
    stage.is_slow = False
    await stage.admin("job_control", id=number, action="resume")


@promise("damage_open")
async def test_a_loss_is_accepted(stage):
    loss = Finding(kind=findings.LOSS, key="k", where="s1", detail="", segment=bytes(16))
    await stage.replica.propose(commands.NoteFindings(findings=(loss,), now_ms=stage.now_ms))
    yield "cfs admin findings --accept-loss"
    await stage.admin("accept_losses")


@promise("disk_hung")
async def test_a_hung_disk_answers(stage):
    stage.change_disk("s1", hung=True, slow_ms=12_000)
    yield "replace it if it has failed"
    stage.change_disk("s1", hung=False, slow_ms=0)


@promise("disk_slow")
async def test_a_slow_disk_is_exchanged(stage):
    stage.change_disk("s1", slow_ms=2000)
    yield "drain it if it fails"
    replace_disk(stage, "s1")


@promise("reads_refused")
async def test_checksum_errors_end_when_the_node_no_longer_counts_them(stage):
    scrub = ScrubStat(corrupt_reads={"/s1/1": 2})
    stage.nodes["s1"].store = {"scrub": scrub, "corrupt_reads": 2}
    yield "cfs admin scrub --node s1"
    stage.nodes["s1"].store = {"scrub": ScrubStat(), "corrupt_reads": 2}


@promise("scrub_late")
async def test_a_scrub_gets_more_time(stage):
    stage.nodes["s1"].store = {"scrub": ScrubStat(period_s=7 * DAY_S, late_pass_s=20 * DAY_S)}
    yield "set scrub_days ="
    stage.nodes["s1"].store = {"scrub": ScrubStat(period_s=30 * DAY_S)}


@promise("disk_filling")
async def test_data_is_deleted_in_time(stage):
    stage.fill(0.88)
    yield "add storage before it is full"
    stage.fill(0.5)


@promise("disk_critical", "storage_full")
async def test_data_is_deleted_from_a_full_node(stage):
    stage.fill(1)
    stage.nodes["s1"].store = {"full": True}
    yield "delete data"
    stage.fill(0.5)
    stage.nodes["s1"].store = {}


# --- layouts


@promise("space_unused", machines=((100,), (100,), (900,)))
async def test_small_machines_are_enlarged(stage):
    yield "enlarge those"
    for name in ("s1", "s2"):
        stage.nodes[name].disks.append(disk(f"/{name}/2", 800))


@promise("space_unused", machines=((100,),) * 6)
async def test_a_weight_follows_the_disks_again(stage):
    await stage.admin("node_set", node="s1", weight=3)
    yield "--auto-weight"
    await stage.admin("node_weigh", node="s1")


@promise("device_shared", machines=((100, 100),), profile=(1, 0))
async def test_disks_get_devices_of_their_own(stage):
    for number in range(2):
        stage.change_disk("s1", number, drive="sda")
    yield "are on one device, and count as one"
    stage.change_disk("s1", 1, drive="sdb")


@promise("fragments_together", machines=((100,) * 3,))
async def test_drives_are_added_to_a_pool_that_holds_whole_stacks(stage):
    for number in range(3):
        stage.change_disk("s1", number, drive=f"sda {number}", shared="sda")
    await trio.sleep(2)
    status = await stage.server.status.build()
    assert (status.health, status.disks_survive) == ("ok", 0)
    yield "add 2 disks on separate drives"
    stage.nodes["s1"].disks += [disk("/s1/4"), disk("/s1/5")]
    for number in range(3):
        stage.change_disk("s1", number, drive="sda", shared="")


@promise("drives_unknown", machines=((100,) * 3,))
async def test_unknown_drives_are_declared(stage):
    stage.change_disk("s1", drives=())
    yield "in its file cfs-drives"
    stage.change_disk("s1", drives=("shelf",))


@staged()
async def test_unknown_drives_do_not_matter_without_stacks(stage):
    stage.change_disk("s1", drives=())
    await trio.sleep(2)
    assert not await stage.lines()


@promise("profile_safer", machines=THREE_PAIRS)
async def test_a_profile_for_more_disks_is_set(stage):
    yield "survives more failed disks: run cfs admin profile set 4+2"
    await stage.admin("profile_set", data=4, parity=2)


@promise("profile_safer", machines=((100,) * 3,))
async def test_a_profile_for_a_second_machine_is_set(stage):
    await stage.add("s2", 100, 100, 100)
    await trio.sleep(2)
    await finish(stage, "rebalance")
    yield "survives more failed machines: run cfs admin profile set 2+2"
    await stage.admin("profile_set", data=2, parity=2)


@staged(machines=((100,) * 3,))
async def test_no_profile_is_suggested_that_lacks_room_or_would_lose_a_machine(stage):
    await stage.add("s2", 100, 100)
    stage.fill(0.7)
    await trio.sleep(2)
    await finish(stage, "rebalance")
    stage.fill(0.7)
    assert "profile_safer" not in await stage.lines()
    await stage.add("s3", 100)
    stage.fill(0)
    await trio.sleep(2)
    assert "profile_safer" not in await stage.lines(), "4+2 fits, but would need s1 three times"


@pytest.mark.parametrize(("used", "fits"), [(0.2, True), (0.6, False)])
def test_the_smallest_disks_decide_whether_a_profile_fits(tmp_path, used, fits):
    async def scenario(stage):
        stage.fill(used)
        await trio.sleep(2)
        assert ("4+2" in str(await stage.lines("profile_safer"))) == fits
        with nullcontext() if fits else pytest.raises(Refused, match="the smallest disks limit"):
            await stage.admin("profile_set", data=4, parity=2)

    staged(machines=((100, 100, *[400] * 4),), profile=(1, 1))(scenario)(tmp_path)


@promise("profile_unfinished", machines=THREE)
async def test_the_data_of_an_outage_is_encoded_again(stage):
    await stage.stop("s1")
    stage.resume("s1")
    yield "it is re-encoded once"


@staged(machines=((100, 100),), profile=(1, 1))
async def test_the_outage_of_a_mirrored_disk_leaves_nothing_to_encode(stage):
    await stage.until(("profile_unfinished",), ())
    unmounted = stage.nodes["s1"].disks.pop()
    await stage.until(("disk_missing",), ("disk_missing",))
    stage.nodes["s1"].disks.append(unmounted)
    for _ in range(20):
        await trio.sleep(0.5)
        assert "profile_unfinished" not in await stage.lines()


@promise("disk_missing", machines=((100, 100, 100),))
async def test_a_disk_that_fails_in_its_first_moment_is_missed(stage):
    await stage.admin("set", name="grace_s", value=10)
    detector, node = stage.server.status._detector, stage.nodes["s1"]
    beat = detector.beats[node.node_id].heartbeat
    for disks in ((*node.disks, disk("/s1/new")), tuple(node.disks)):
        detector.beat(trio.current_time(), replace(beat, store=replace(beat.store, disks=disks)))
    yield "lacks 1 of 4 disks"


@promise("disk_missing", machines=((100, 100, 100),))
async def test_an_added_disk_replaces_one_that_its_node_no_longer_lists(stage):
    await trio.sleep(2)
    stage.nodes["s1"].disks.pop()
    await trio.sleep(5)
    assert not stage.server.jobs.active("repair")
    yield "(cfs node add-disk)"
    stage.nodes["s1"].disks.append(disk("/s1/new"))
    await trio.sleep(20)
    assert "disk_missing" not in await stage.lines()


@promise("disk_missing", machines=((100, 100, 100),))
async def test_a_listed_disk_is_awaited_although_another_was_added(stage):
    await trio.sleep(2)
    node = stage.nodes["s1"]
    unmounted = node.disks.pop()
    node.store["warnings"] = (f"disk {unmounted.name} is missing",)
    node.disks.append(disk("/s1/new"))
    await trio.sleep(20)
    yield "(cfs node replace-disk)"
    node.store.clear()
    node.disks.append(unmounted)


@promise("profile_unfilled", machines=THREE, profile=(4, 2))
async def test_a_profile_is_spread_over_new_disks(stage):
    for name in ("s1", "s2", "s3"):
        stage.nodes[name].disks.append(disk(f"/{name}/2"))
    await trio.sleep(2)
    yield "(cfs admin profile set 4+2)"
    await stage.admin("profile_set", data=4, parity=2)


@promise("profile_unfilled", machines=((100,) * 3,))
async def test_two_nodes_get_separate_domains(stage):
    await stage.add("s2", 100, domain="s1")
    await trio.sleep(2)
    assert await stage.lines("writes_wait", "stacks_deep") == {}
    yield "give s1, s2 separate domains"
    await stage.admin("node_set", node="s2", domain="s2")


@promise("stacks_deep", machines=((100,) * 3,), workers=["balancer"])
async def test_data_spreads_over_a_new_machine_automatically(stage):
    await stage.add("s2", 100)
    yield "follow the rebalance"
    await trio.sleep(5)
    stage.skip(60)


@promise("stacks_deep", machines=((100,) * 3,))
async def test_a_new_machine_that_is_too_small_gets_a_disk(stage):
    stage.fill(0.5)
    await stage.add("s2", 1)
    yield "add disks to s2"
    stage.nodes["s2"].disks.append(disk("/s2/2"))
    await trio.sleep(2)
    await finish(stage, "rebalance")


@promise("writes_wait", machines=((100,) * 4,) * 2, profile=(2, 2))
async def test_writes_wait_although_enough_disks_work(stage):
    await stage.stop("s1")
    assert (await stage.server.status.build()).health == "down"
    yield "(cfs node out)"
    await stage.admin("node_out", node="s1")


# --- decisions on machines that hold several fragments


async def grow(stage, *machines):
    for number, sizes in enumerate(machines, 2):
        await stage.add(f"s{number}", *sizes)
    await trio.sleep(2)
    await finish(stage, "rebalance")


def survived(stage):
    cluster_map = stage.view.map
    return min(stacking.machines_survived(m, cluster_map.profile) for m in cluster_map.placement)


@staged(machines=((100,) * 6,), profile=(4, 2))
async def test_a_narrower_profile_never_costs_the_tolerance_of_a_machine(stage):
    await grow(stage, (100, 100), (100, 100))
    assert survived(stage) == 1
    with pytest.raises(Refused, match=r"cfs class create NAME --disks any --profile 2\+1"):
        await stage.admin("profile_set", data=2, parity=1)
    await stage.admin("class_create", name="narrow", disks="any", profile=(2, 1))
    assert not stacking.is_stacked(stage.view.map.placement[8:])
    await stage.admin("profile_set", data=2, parity=2)
    assert survived(stage) == 1


@staged(machines=THREE_PAIRS, profile=(4, 2))
async def test_less_parity_waits_until_the_data_has_spread(stage):
    for number in range(4, 7):
        await stage.add(f"s{number}", 100, 100)
    await trio.sleep(2)
    with pytest.raises(Refused, match="first spread the data with cfs admin rebalance"):
        await stage.admin("profile_set", data=5, parity=1)
    await finish(stage, "rebalance")
    await stage.admin("profile_set", data=5, parity=1)
    assert survived(stage) == 1


@staged(machines=((100, 100), (300, 300), (900, 900), (900, 900)), profile=(4, 2))
async def test_no_move_undoes_the_spread_of_a_narrower_profile(stage):
    stage.is_slow = True
    number = (await stage.admin("job_start", kind="reencode"))["id"]
    await stage.admin("job_control", id=number, action="pause")
    stage.is_slow = False
    await stage.admin("profile_set", data=2, parity=1)
    for weights in ((9, 1, 1, 9), (1, 9, 9, 1), (9, 9, 1, 1)):
        for number, weight in enumerate(weights, 1):
            await stage.admin("node_set", node=f"s{number}", weight=weight)
        await finish(stage, "rebalance")
        assert survived(stage) == 1
    with pytest.raises(Refused, match="narrower profile"):
        await stage.admin("drain_check", node="s1")


@staged(machines=((100, 100),) * 3, profile=(2, 2))
async def test_a_machine_may_stop_if_some_groups_still_take_writes(stage):
    await stage.admin("maintenance_start", node="s1", duration_s=60)
    with pytest.raises(Refused, match="wait until s1"):
        await stage.admin("maintenance_start", node="s2", duration_s=60)


@staged(machines=((100, 100),) * 3, profile=(4, 2))
async def test_only_the_machine_with_a_failed_disk_may_stop(stage):
    fail_disk(stage, "s1")
    await trio.sleep(1)
    with pytest.raises(Refused, match="unreadable: wait until s1"):
        await stage.admin("maintenance_start", node="s2", duration_s=60)
    await stage.admin("maintenance_start", node="s1", duration_s=60)


@staged(machines=((100,) * 3,))
async def test_the_only_machine_is_told_that_waiting_does_not_help(stage):
    with pytest.raises(Refused, match="stop it without maintenance"):
        await stage.admin("maintenance_start", node="s1", duration_s=60)


@pytest.mark.parametrize(
    ("machines", "profile", "expected"),
    [
        (((100,),), (1, 0), "no machine or disk,"),
        (((100,) * 3,), (2, 1), "no machine, but any 1 disk,"),
        (THREE, (2, 1), "1 machine, or any 1 disk,"),
        (THREE_PAIRS, (4, 2), "1 machine, or any 2 disks,"),
    ],
)
def test_the_status_speaks_of_machines_and_disks(tmp_path, machines, profile, expected):
    async def scenario(stage):
        for name in (name for name, node in stage.nodes.items() if node.disks):
            stage.change_disk(name, drive="sda")
        await trio.sleep(1)
        status = await stage.server.status.build()
        assert tolerance.describe(status) == f"{expected} and 1 metadata node"
        assert not tolerance.shared_devices(status)

    staged(machines=machines, profile=profile)(scenario)(tmp_path)


@staged(machines=((100,),) * (tolerance.NAMES_MAX + 1))
async def test_the_nodes_of_a_trial_count_as_one_disk(stage):
    for number, name in enumerate((name for name in stage.nodes if name[0] == "s"), 1):
        await stage.admin("node_set", node=name, host=f"127.0.0.{number}")
        stage.change_disk(name, device="id 801 1")
    await trio.sleep(1)
    status = await stage.server.status.build()
    assert (status.health, status.problems, tolerance.disks_survived(status)) == ("ok", (), 0)
    assert tolerance.describe(status) == "1 storage node and 1 metadata node"
    assert (
        tolerance.shared_devices(status)
        == "the disks of s1, s2, s3, s4, s5 and 1 more share a device, and count as one"
    )


@staged(machines=((100,) * 3,), metas=1)
async def test_the_status_says_whether_lone_metadata_survives_its_disk(stage):
    for copies, remark in ((0, "is on one disk only"), (2, "is mirrored on 2 data disks")):
        stage.nodes["m1"].beat = {"counters": {"mirror_copies": copies}}
        await trio.sleep(1.5)
        status = await stage.server.status.build()
        assert tolerance.remarks(status) == [f"the metadata {remark}"]
        assert f"any 1 {'disk' if copies else 'data disk'}," in tolerance.describe(status)
        assert ("metas_few" in await stage.lines()) == (not copies)
    await stage.add("s2", 100)
    assert "metas_few" in await stage.lines()


@promise("mirror_missing", machines=((100,) * 3,), metas=1)
async def test_a_mirror_without_a_copy_gets_a_disk(stage):
    error = "no data disk can hold its mirror: free space"
    failing = WorkerStatus(name="mirror", node="m1", state="", last_error=error, failing_s=90)
    stage.server.status._workers = lambda: [failing]
    await stage.until(("profile_unfinished",), ())
    stage.nodes["m1"].beat = {"counters": {"mirror_copies": 0}}
    await trio.sleep(1.5)
    status = await stage.server.status.build()
    assert (status.health, status.problem_kinds) == ("degraded", ("mirror_missing",))
    yield "free space"
    stage.nodes["m1"].beat = {"counters": {"mirror_copies": 1}}
    await trio.sleep(1.5)
    status = await stage.server.status.build()
    assert (status.health, status.problem_kinds) == ("ok", ("worker_failing",))
