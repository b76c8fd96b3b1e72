"""The status counts each lost fragment once, and has one line for each cause."""

import pytest
import trio

from cfs.core.api.scrub import Finding
from cfs.core.api.store import WarningCode, WarningKind
from cfs.core.root import commands, findings
from cfs.fs.root.cluster.health import audiences
from tests.unit.fs.root.promises.stage import disk, staged

ONE_MACHINE = ((100,) * 3,)
FAILED = "disk /s1/{} failed (EIO) and accepts no changes: replace it"
BARE = "some data cannot survive another failure"


def fail(stage, *numbers):
    warnings, codes = [], []
    for number in numbers:
        stage.change_disk("s1", number - 1, usable=False)
        warnings += [f"disk /s1/{number}: EIO: check its health", FAILED.format(number)]
        codes += [WarningCode(f"/s1/{number}")] * 2
    stage.nodes["s1"].store = {"warnings": tuple(warnings), "warning_codes": tuple(codes)}


async def find(stage, *faults):
    """Report faults of one segment's fragments on s1, each as its index, place and detail."""
    node_id = stage.nodes["s1"].node_id
    found = tuple(
        Finding(
            kind=findings.FRAGMENT,
            key=f"fragment 00.{index} {node_id}",
            where=where,
            detail=detail,
            segment=bytes(16),
            index=index,
        )
        for index, where, detail in faults
    )
    await stage.replica.propose(commands.NoteFindings(findings=found, now_ms=stage.now_ms))


async def status_of(stage):
    await trio.sleep(2)
    return await stage.server.status.build()


def on_disk(number, index=0):
    return index, "s1", f"fragment 00.{index} on /s1/{number}: its checksum does not match"


MISSING = (0, "s1", "it is missing from its stripe")


@pytest.mark.parametrize("fault", [on_disk(1), (0, "s1 /s1/1", "EIO"), MISSING])
@pytest.mark.parametrize(("disks", "profile"), [(3, (2, 1)), (6, (4, 2))])
def test_a_fault_on_the_failed_disk_is_no_second_loss(tmp_path, fault, disks, profile):
    async def scenario(stage):
        fail(stage, 1)
        await find(stage, fault)
        status = await status_of(stage)
        assert status.disks_survive == profile[1] - 1
        assert "data_unreadable" not in status.problem_kinds
        assert {"disk_complaint", "disk_missing", "damage_open"} <= set(status.problem_kinds)
        (line,) = status.causes
        assert line.startswith(f"storage node s1: {FAILED.format(1)}; meanwhile ")
        assert (BARE if disks == 3 else "survives only 1 more failure") in line

    staged(machines=((100,) * disks,), profile=profile)(scenario)(tmp_path)


@pytest.mark.parametrize(
    "faults",
    [
        [on_disk(2)],
        [(0, "s1 /s1/2", "EIO")],
        [MISSING, (1, *MISSING[1:])],
        [MISSING, on_disk(3, 1)],
    ],
)
def test_a_fault_beside_the_failed_disk_is_a_second_loss(tmp_path, faults):
    async def scenario(stage):
        fail(stage, 1)
        await find(stage, *faults)
        status = await status_of(stage)
        assert status.disks_survive == -1
        assert all("some data may be unreadable" in line for line in status.causes)

    staged(machines=ONE_MACHINE)(scenario)(tmp_path)


@staged(machines=ONE_MACHINE)
async def test_a_fault_on_a_replaced_disk_is_no_second_loss(stage):
    stage.is_slow = True
    await find(stage, on_disk(1))
    await trio.sleep(1)
    stage.nodes["s1"].disks[0] = disk("/s1/1", lost_ms=stage.now_ms)
    stage.nodes["s1"].store = {"lost_ms": stage.now_ms}
    status = await status_of(stage)
    assert status.disks_survive == 0
    (line,) = status.causes
    assert "may have lost fragments" in line


@staged(machines=ONE_MACHINE)
async def test_a_replacement_that_is_too_small_is_not_to_be_replaced_again(stage):
    stage.is_slow = True
    stage.fill(0.7)
    await trio.sleep(1)
    stage.nodes["s1"].disks[0] = disk("/s1/new", 40, used=1.0, lost_ms=stage.now_ms)
    full = "disk /s1/new is full: delete something or add a disk"
    stage.nodes["s1"].store = {"lost_ms": stage.now_ms, "warnings": (full,)}
    stage.nodes["s1"].store["warning_codes"] = (WarningCode("/s1/new", WarningKind.FULL),)
    status = await status_of(stage)
    assert {"disk_missing", "fragments_lost", "disk_complaint"} <= set(status.problem_kinds)
    (replaced,) = (line for line in status.causes if "meanwhile" in line)
    assert "lacks some of their data: add a disk, or delete data" in replaced
    assert sum("/s1/new" in line for line in status.causes) == 1
    assert "replace" not in str(status.causes)


@pytest.mark.parametrize(
    ("kind", "is_loss", "health"),
    [("rebuilt", False, "ok"), ("rebuilt", True, "degraded"), ("unknown", False, "degraded")],
)
def test_a_rebuilt_index_lowers_the_health_only_after_a_loss(tmp_path, kind, is_loss, health):
    async def scenario(stage):
        stage.is_slow = True
        store = {"warnings": ("any words",), "warning_codes": (WarningCode("/s1/1", kind),)}
        stage.nodes["s1"].store = store | {"lost_ms": stage.now_ms * is_loss}
        status = await status_of(stage)
        assert (status.health, "storage node s1: any words" in status.causes) == (health, True)

    staged(machines=ONE_MACHINE)(scenario)(tmp_path)


@staged(machines=ONE_MACHINE)
async def test_the_warnings_of_an_earlier_release_about_a_disk_have_one_line(stage):
    fail(stage, 1)
    del stage.nodes["s1"].store["warning_codes"]
    (line,) = (await status_of(stage)).causes
    assert FAILED.format(1) in line


@staged(machines=((100, 100, 40),))
async def test_a_rebuild_that_fits_is_not_called_blocked(stage):
    """The two larger disks also hold replicas, which were written when the small one was full."""
    stage.is_slow = True
    new = disk("/s1/new", used=0.3, lost_ms=stage.now_ms)
    stage.nodes["s1"].disks = [new, disk("/s1/2", used=0.9), disk("/s1/3", 40, used=1.0)]
    stage.nodes["s1"].store = {"lost_ms": stage.now_ms}
    status = await status_of(stage)
    assert "rebuild_blocked" not in status.problem_kinds
    assert "follow the rebuild" in str(status.causes)


@pytest.mark.parametrize("is_missing", [True, False])
def test_no_deletion_is_advised_while_a_missing_disk_may_have_the_data(tmp_path, is_missing):
    async def scenario(stage):
        if is_missing:
            stage.nodes["s1"].disks.pop()
        loss = Finding(kind=findings.LOSS, key="segment 00", where="", detail="", segment=bytes(16))
        await stage.replica.propose(commands.NoteFindings(findings=(loss,), now_ms=stage.now_ms))
        (line,) = (line for line in (await status_of(stage)).causes if "data is lost" in line)
        assert ("bring them back" in line, "delete them" in line) == (is_missing, not is_missing)

    staged(machines=ONE_MACHINE)(scenario)(tmp_path)


@staged(machines=ONE_MACHINE)
async def test_a_full_machine_has_one_line(stage):
    stage.nodes["s1"].disks = [
        disk(f"/s1/{n}", used=used) for n, used in enumerate((0.85, 1, 0.99), 1)
    ]
    codes = (WarningCode("/s1/2", WarningKind.FULL),)
    stage.nodes["s1"].store = {"full": True, "warnings": ("it is full",), "warning_codes": codes}
    status = await status_of(stage)
    assert len(status.problems) == 5
    (line,) = status.causes
    assert line.startswith("disk /s1/2 of s1 is 100 % full")
    assert line.endswith("on 3 disks")


@staged(machines=ONE_MACHINE)
async def test_a_disk_whose_data_was_rebuilt_has_no_consequences(stage):
    stage.change_disk("s1", 0, usable=False)
    codes = tuple(WarningCode(name, disk_id=name.encode()) for name in ("/s1/1", "/s1/old"))
    stage.nodes["s1"].store = {"warnings": ("failed", "gone"), "warning_codes": codes}
    failed, gone = (await status_of(stage)).causes
    assert (BARE in failed, gone) == (True, "storage node s1: gone")


@staged(machines=ONE_MACHINE)
async def test_a_fault_alone_is_a_cause(stage):
    await find(stage, MISSING)
    status = await status_of(stage)
    assert status.disks_survive == 0
    (line,) = status.causes
    assert line.startswith("1 faults are open")
    assert line.endswith(BARE)


@staged(machines=((100,) * 7,), profile=(4, 2))
async def test_each_failed_disk_has_a_line_and_other_problems_keep_theirs(stage):
    fail(stage, 1, 2)
    stage.nodes["m2"].ahead_ms = 60_000
    first, second, clock = (await status_of(stage)).causes
    assert (FAILED.format(1) in first, FAILED.format(2) in second) == (True, True)
    assert (BARE in first, BARE in second, "clock" in clock) == (True, True, True)


@staged()
async def test_a_disk_that_is_missing_without_a_word_has_a_line(stage):
    stage.nodes["s1"].disks[0] = disk("/s1/other")
    (line,) = (await status_of(stage)).causes
    assert "lacks 1 of 1 disks" in line
    assert line.count("is rebuilt") == 1


@staged(machines=((100,),) * 3)
async def test_a_machine_that_is_down_has_one_line(stage):
    await stage.admin("node_set", node="m2", host="s1", port=8)
    await stage.stop("m2", "s1")
    status = await status_of(stage)
    assert len(status.problems) > 4
    (line,) = status.causes
    assert line.startswith("meta node m2 and storage node s1 on s1 are down: start that machine")
    assert all(text in line for text in (BARE, "the metadata cannot", "new data is replicated"))
    assert audiences.for_default_volume(status, stage.server.status.problems).causes == (line,)


@staged(machines=((100,),) * 2)
async def test_an_effect_without_its_cause_keeps_its_line(stage):
    await stage.stop("m2")
    status = await status_of(stage)
    assert "profile_unfilled" in status.problem_kinds
    down, unfilled = status.causes[:2]
    assert down.endswith("replace it; meanwhile the metadata cannot survive another failure")
    assert "the profile 2+1 needs 3" in unfilled


@pytest.mark.parametrize("is_shared", [True, False])
def test_the_failed_disks_of_one_drive_share_a_line(tmp_path, is_shared):
    async def scenario(stage):
        fail(stage, 1, 2)
        store = stage.nodes["s1"].store
        codes = (WarningCode(c.disk, disk_id=c.disk.encode()) for c in store["warning_codes"])
        store["warning_codes"] = tuple(codes)
        store["disk_groups"] = ((b"/s1/1", b"/s1/2" if is_shared else b"/s1/3"),)
        lines = [line for line in (await status_of(stage)).causes if "accepts no changes" in line]
        assert len(lines) == (1 if is_shared else 2)
        assert (
            f"{FAILED.format(2)}; also out of use on that drive: /s1/1" in lines[0]
        ) == is_shared

    staged(machines=((100,) * 5,))(scenario)(tmp_path)
