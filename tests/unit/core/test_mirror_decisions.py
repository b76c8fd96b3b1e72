"""The decisions about a metadata mirror, case by case."""

import pytest

from cfs.core.mirror import lineage, proof
from cfs.core.mirror.lineage import NO_LOG, Ending, Mark, Run, Tail, Verdict, judge, judge_rejected
from cfs.core.mirror.machine import (
    RENEW_S,
    RETRY_S,
    SLACK_BYTES,
    SLACK_PARTS,
    Check,
    Checked,
    Delete,
    Device,
    Disk,
    Fill,
    Live,
    Machine,
    Observed,
    Outdate,
    Repair,
    Retire,
    SourceChecked,
    Stop,
    Stored,
)

OLDER, NEWER, UNKNOWN = Verdict.OLDER, Verdict.NEWER, Verdict.UNKNOWN


def mark(applied, log):
    return Mark({} if applied is None else {1: applied}, ("wal", log) if log else NO_LOG)


def ending(run, applied, log, *, tail=Tail.CLEAN, is_complete=True):
    """Return the ending of a copy; a pair has the values before and after its last write."""
    applied, log = (each if isinstance(each, tuple) else (each, each) for each in (applied, log))
    return Ending(run, *map(mark, applied, log), is_complete, tail)


RUNS = [Run(10, mark(1, 100)), Run(20, mark(5, 500)), Run(30, mark(9, 900))]
ONLY_THIS_RUN = RUNS[-1:]


@pytest.mark.parametrize(
    ("copy", "runs", "verdict"),
    [
        (ending(10, 3, 300), RUNS, OLDER),
        (ending(10, 5, 500), RUNS, OLDER),
        (ending(10, (5, 6), 500), RUNS, OLDER),
        (ending(10, 5, (500, 501)), RUNS, UNKNOWN),
        (ending(10, 5, 501), RUNS, NEWER),
        (ending(10, 6, 500), RUNS, NEWER),
        (ending(10, 6, 0), RUNS, NEWER),
        (ending(15, 6, 300), RUNS, NEWER),
        (ending(15, 3, 300), RUNS, NEWER),
        (ending(15, 5, 500), RUNS, OLDER),
        (ending(5, 0, 50), RUNS, UNKNOWN),
        (ending(5, 2, 50), RUNS, NEWER),
        (ending(20, 3, 300), ONLY_THIS_RUN, UNKNOWN),
        (ending(40, 3, 300), ONLY_THIS_RUN, UNKNOWN),
        (ending(40, 3, 300), RUNS[1:], NEWER),
        (ending(20, (8, 9), 900), ONLY_THIS_RUN, OLDER),
        (ending(10, 3, 300, is_complete=False), RUNS, Verdict.PARTIAL),
        (ending(10, 3, 300, is_complete=False, tail=Tail.ONE_FRAME), RUNS, OLDER),
        (ending(10, 6, 600, is_complete=False), RUNS, NEWER),
        (ending(10, 3, 300, tail=Tail.UNREADABLE), RUNS, UNKNOWN),
        (ending(20, 3, 300), [Run(30, mark(None, 900))], NEWER),
        (ending(20, (3, None), 300), [Run(30, mark(None, 900))], OLDER),
        (ending(20, (None, 1), 300), [Run(30, mark(None, 900))], OLDER),
    ],
)
def test_a_copy_is_judged_by_the_start_of_the_next_run(copy, runs, verdict):
    assert judge(copy, runs, is_outdated=False) is verdict


def test_a_group_that_the_node_created_again_does_not_make_its_own_copy_newer():
    assert judge(ending(10, 6, 300), RUNS, is_outdated=False) is OLDER


def test_the_mark_of_an_outdated_copy_counts_only_if_it_is_behind():
    assert judge(ending(20, 3, 300), ONLY_THIS_RUN, is_outdated=True) is OLDER
    assert judge(ending(10, 3, 300, tail=Tail.UNREADABLE), RUNS, is_outdated=True) is OLDER
    assert judge(ending(20, 10, 300), ONLY_THIS_RUN, is_outdated=True) is NEWER


def test_a_rejected_copy_stays_until_every_group_has_caught_up():
    verdicts = [judge_rejected(ending(10, 5, 1), applied) for applied in ({}, {1: 4}, {1: 5})]
    assert verdicts == [UNKNOWN, UNKNOWN, OLDER]


def live(path, **fields):
    """Return a copy, whose disk is the first letter of its path."""
    return Live(path, path[0], 0, 0, is_complete=True, has_old_key=False)._replace(**fields)


def disk(name, size_bytes=1 << 40, *, is_listed=True):
    return Disk(name, Device(frozenset(name), False, size_bytes), is_listed, is_usable=True)


class Stage:
    def __init__(self):
        self.machine = Machine(frozenset({"system"}), is_rebuilt=False)
        self.step = self.machine.step
        self.now = {
            "now_s": 0,
            "wanted": 2,
            "used_bytes": 0,
            "disks": (disk("a"), disk("b")),
            "live": (live("a1"), live("b1")),
            "stored": (),
            "is_busy": False,
        }

    def observe(self, **changes):
        self.now |= changes
        return self.step(Observed(**self.now))


@pytest.fixture
def stage():
    return Stage()


OLD_COPY = Stored("a0", OLDER, is_marked_current=False)


def test_a_newer_copy_stops_the_node_permanently(stage):
    stop = [Stop("a9", is_newer=True)]
    assert stage.observe(stored=(OLD_COPY, Stored("a9", NEWER, True)), wanted=0) == stop
    assert stage.observe(stored=(Stored("b9", NEWER, True),)) == stop
    assert stage.observe(stored=(OLD_COPY,)) == stop


def test_an_old_copy_goes_only_after_a_check_that_began_when_it_was_known(stage):
    assert stage.observe(stored=(OLD_COPY._replace(is_marked_current=True),)) == [
        Outdate("a0"),
        Check("a1"),
    ]
    later = OLD_COPY._replace(path="b0")
    assert stage.observe(stored=(OLD_COPY, later), is_busy=True) == []
    stage.step(Checked("a1", is_intact=True))
    assert stage.observe(is_busy=False) == [Delete("a0"), Check("a1")]


def test_a_copy_that_returns_after_its_deletion_needs_another_check(stage):
    stage.observe(stored=(OLD_COPY,))
    stage.step(Checked("a1", is_intact=True))
    assert stage.observe() == [Delete("a0")]
    assert stage.observe(stored=()) == []
    assert stage.observe(stored=(OLD_COPY,)) == [Check("a1")]


@pytest.mark.parametrize("wanted", [2, 0])
@pytest.mark.parametrize("is_of_this_run", [False, True])
def test_a_hold_keeps_the_copies_of_earlier_runs(stage, wanted, is_of_this_run):
    stage.observe(stored=(OLD_COPY._replace(is_of_this_run=is_of_this_run),))
    stage.step(Checked("a1", is_intact=True))
    assert (Delete(OLD_COPY.path) in stage.observe(is_held=True, wanted=wanted)) == is_of_this_run
    assert Delete(OLD_COPY.path) in stage.observe(is_held=False)


def test_without_a_mirror_only_a_held_copy_that_is_marked_current_is_outdated(stage):
    current = OLD_COPY._replace(path="b0", is_marked_current=True)
    stored = OLD_COPY, current, current._replace(path="c0", is_of_this_run=True)
    effects = stage.observe(stored=stored, live=(), wanted=0, is_held=True)
    assert effects == [Delete("c0"), Outdate("b0")]


def test_a_damaged_or_incomplete_copy_replaces_nothing(stage):
    unusable = tuple(each._replace(is_usable=False) for each in stage.now["disks"])
    stage.observe(stored=(OLD_COPY,), disks=unusable)
    stage.step(Checked("a1", is_intact=True))
    stage.step(Checked("a1", is_intact=False))
    assert stage.observe() == [Check("b1")]
    stage.step(Checked("b2", is_intact=True))
    assert stage.observe(live=(live("a1"), live("b2", is_complete=False))) == []


def test_a_copy_that_is_being_filled_is_not_taken_for_a_predecessor(stage):
    assert stage.observe(live=(live("a1"), live("b1"), live("a2", is_complete=False))) == []


def test_the_check_of_a_fill_retires_only_the_predecessor_on_its_disk(stage):
    old = live("a1", has_old_key=True), live("b1", has_old_key=True)
    assert stage.observe(live=old) == [Fill(("a", "b"))]
    stage.step(Checked("a2", is_intact=True))
    filled = live("a2"), live("b2", is_complete=False)
    assert stage.observe(live=(*old, *filled), is_busy=True) == [Retire("a1")]
    assert stage.observe(live=(old[1], live("a2"), live("b2"))) == []


def test_the_copy_on_a_disk_that_left_the_list_waits_for_the_missing_one(stage):
    disks = disk("a", is_listed=False), disk("b")
    assert stage.observe(disks=disks) == [Check("b1")]
    stage.step(Checked("b1", is_intact=True))
    assert stage.observe(disks=(*disks, disk("c"))) == [Fill(("c",))]
    assert stage.observe(disks=disks) == [Retire("a1")]


def test_the_limits_of_size_and_age(stage):
    small = 1000 * SLACK_PARTS
    stage.observe(disks=(disk("a"), disk("b", small)), used_bytes=50, now_s=RENEW_S)
    assert stage.observe(live=(live("a1", size=100 + SLACK_BYTES), live("b1", size=1100))) == []
    assert stage.observe(live=(live("a1"), live("b1", size=1101))) == [Fill(("b",))]
    assert stage.observe(now_s=RENEW_S + 1) == [Fill(("a", "b"))]


def test_a_damaged_source_is_repaired_from_a_sound_copy_with_pauses(stage):
    stage.step(SourceChecked(is_intact=False))
    stage.step(Checked("a1", is_intact=False))
    copies = live("a1"), live("b0", is_complete=False), live("b1", size=2 * SLACK_BYTES)
    assert stage.observe(live=copies) == [Repair("b1")]
    assert stage.observe(now_s=RETRY_S - 1) == []
    assert stage.observe(now_s=RETRY_S) == [Repair("b1")]
    assert stage.observe(live=(live("b1", size=2 * SLACK_BYTES + 1),)) == [
        Stop("b1", is_newer=False)
    ]


@pytest.mark.parametrize("is_stale", [False, True])
def test_an_outgrown_damaged_copy_stops_the_node_only_if_it_can_be_restored(stage, is_stale):
    stage.step(SourceChecked(is_intact=False))
    stage.step(Checked("a1", is_intact=False, is_stale=is_stale))
    assert stage.observe(live=(live("a1", size=2 * SLACK_BYTES + 1), live("b1"))) == [Repair("b1")]
    assert stage.observe() == [Stop("a1", is_newer=False)] * is_stale


def test_a_damaged_source_without_a_copy_is_tried_again_unless_no_mirror_is_wanted(stage):
    stage.step(SourceChecked(is_intact=False))
    assert stage.observe(live=()) == [Fill(("a", "b"))]
    assert stage.observe(wanted=0) == []
    assert not stage.machine.is_source_damaged


def test_the_machine_forgets_the_copies_that_are_gone(stage):
    stage.observe(stored=(OLD_COPY,))
    stage.step(Checked("a1", is_intact=True))
    stage.step(Checked("b1", is_intact=False))
    stage.observe(live=(), stored=())
    assert not any((stage.machine.damaged, stage.machine._intact, stage.machine._surplus))


def witness(name, count=50, copies="ab", **fields):
    """Return the end of a copy, whose id and disk are its name."""
    return proof.Witness(
        path=name,
        disk=name,
        copy_id=name.encode(),
        position=(1, count),
        recent=(1, count - 10),
        time_s=100,
        copies=tuple(each.encode() for each in copies),
        is_complete=True,
        is_marked_current=True,
        tail=Tail.CLEAN,
    )._replace(**fields)


@pytest.mark.parametrize(
    ("other", "is_outdated"),
    [
        (witness("b", 51, "b"), True),
        (witness("b", 51), False),
        (witness("b", 50, "b"), False),
        (witness("b", 49, "b"), False),
    ],
)
def test_a_copy_is_outdated_if_a_later_frame_leaves_it_out(other, is_outdated):
    assert proof.is_outdated(witness("a"), [witness("a"), other]) == is_outdated


@pytest.mark.parametrize(
    ("others", "unreadable", "doubt"),
    [
        ([witness("b")], None, ""),
        ([witness("b", 40)], None, ""),
        ([witness("b", 39)], None, "no other disk"),
        ([witness("x", 45)], None, "no other disk"),
        ([witness("b", is_marked_current=False)], None, "no other disk"),
        ([witness("b", is_complete=False)], None, "no other disk"),
        ([witness("b", tail=Tail.UNREADABLE)], None, "the end of b is damaged"),
        ([witness("b"), witness("x", 20, tail=Tail.UNREADABLE)], None, ""),
        ([witness("b", 51)], None, "b has later writes"),
        ([witness("b"), witness("c", 51, is_complete=False)], None, ""),
        ([witness("b")], (b"x", 100), ""),
        ([witness("b")], (b"x", 101), "cannot be read"),
        ([witness("b")], (b"c", 100), "cannot be read"),
        ([witness("b")], (None, None), "cannot be read"),
    ],
)
def test_the_doubts_about_a_copy(others, unreadable, doubt):
    copy = witness("a", copies="abc")
    files = [proof.Unreadable("file", *unreadable)] if unreadable else []
    doubts = list(proof.doubts(copy, proof.Evidence([copy, *others], files, [])))
    assert [doubt in text for text in doubts] == [True] * bool(doubt)


def test_a_later_copy_that_is_being_filled_neither_confirms_nor_is_ignored():
    copy, other = witness("a"), witness("b", 51, is_complete=False)
    later, unconfirmed = proof.doubts(copy, proof.Evidence([copy, other], [], []))
    assert "b has later writes" in later
    assert "no other disk" in unconfirmed


@pytest.mark.parametrize(
    ("generation", "own", "is_created_later", "verdict"),
    [
        (3, 2, False, Verdict.NEWER),
        (2, 2, False, Verdict.NEWER),
        (1, 0, False, Verdict.NEWER),
        (1, 2, True, Verdict.UNKNOWN),
        (0, 0, True, Verdict.NEWER),
        (0, 0, False, Verdict.UNKNOWN),
    ],
)
def test_the_verdict_on_a_copy_under_another_key(generation, own, is_created_later, verdict):
    assert lineage.judge_locked(generation, own, is_created_later=is_created_later) is verdict


def test_a_lost_disk_is_the_only_doubt_about_a_copy_without_a_partner():
    doubts = proof.doubts(witness("a"), proof.Evidence([witness("a")], [], ["/b"]))
    assert list(doubts) == ["the lost disk /b may have had later changes"]


@pytest.mark.parametrize(
    ("drives", "holders", "effects"),
    [
        ("xyz", "ab", []),
        ("xxz", "ab", [Fill(("c",))]),
        ("syz", "ab", [Fill(("c",))]),
        ("xxz", "abc", []),
        ("xxx", "ab", []),
    ],
)
def test_copies_that_turn_out_to_share_a_drive_count_once(drives, holders, effects):
    disks = tuple(
        Disk(
            path,
            Device(frozenset(drive), is_ssd=False, size_bytes=1 << 40),
            is_listed=True,
            is_usable=True,
        )
        for path, drive in zip("abc", drives, strict=True)
    )
    copies = tuple(Live(f"{d}/copy", d, 1, 0, is_complete=True, has_old_key=False) for d in holders)
    now = Observed(
        now_s=0, wanted=2, used_bytes=1, disks=disks, live=copies, stored=(), is_busy=False
    )
    assert Machine(frozenset("s"), is_rebuilt=False).step(now) == effects
