"""Tests that a repair without a target for some data is retried when placement changes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.root import commands, records
from cfs.core.root.records import JobRecord, JobState
from cfs.fs.root.storage.placement.repair_scheduler import RETRY_S, RepairScheduler
from tests.unit.core.root.test_moves import placed
from tests.unit.fs.root.fakes import FixedClock


@pytest.mark.parametrize(
    ("kind", "state", "after"),
    [
        ("repair", JobState.DONE, ["held", "started", "started"]),
        ("shorten", JobState.DONE, ["held", "held", "started"]),
        ("repair", JobState.CANCELLED, ["held", "held", "held"]),
    ],
)
def test_a_job_that_skipped_groups_is_restarted_only_when_due(
    kind: str, state: JobState, after: list[str]
) -> None:
    root, nodes = placed(4)
    clock = FixedClock()
    now_ms = clock.time_ns() // 1_000_000
    job = JobRecord(
        number=1,
        kind=kind,
        spec={},
        key=kind,
        state=state,
        started_by="cluster",
        started_ms=now_ms,
        updated_ms=now_ms,
        result={"groups_left": 2},
    )
    root.kv.put(records.number_key(records.JOB_PREFIX, 1), records.encode(job))
    started: list[str] = []

    async def start(kind: str, _spec: Any, **_how: Any) -> None:
        await trio.lowlevel.checkpoint()
        started.append(kind)

    scheduler = RepairScheduler(
        replica=cast("Any", SimpleNamespace(state=root.kv)),
        mover=cast("Any", None),
        jobs=cast("Any", SimpleNamespace(start=start)),
        detector=cast("Any", None),
        clock=clock,
    )

    def poll() -> str:
        started.clear()
        trio.run(scheduler.start, kind, {})
        return "started" if started else "held"

    seen = [poll()]
    root.do(commands.BeginMoves(moves=(commands.Replacement(1, nodes[0], nodes[3]),)))
    seen.append(poll())
    clock.now_ns += RETRY_S * 1_000_000_000 + 1
    seen.append(poll())
    assert seen == after

    async def take_over() -> None:
        scheduler.begin()

    clock.now_ns -= RETRY_S * 1_000_000_000
    trio.run(take_over)
    assert poll() == after[1], "a new leader cannot tell whether the disks have changed"


@pytest.mark.parametrize(("disks", "starts"), [((b"a",), 1), ((b"a", b"b"), 2)])
def test_a_disk_that_returns_before_a_repair_is_seen_to_end_retries_it(
    disks: tuple[bytes, ...], starts: int
) -> None:
    root, _ = placed(4)
    clock, started = FixedClock(), []

    async def start(kind: str, spec: Any, **_how: Any) -> int:
        now_ms = clock.time_ns() // 1_000_000
        job = JobRecord(
            number=1,
            kind=kind,
            spec=spec,
            key=kind,
            state=JobState.DONE,
            started_by="cluster",
            started_ms=now_ms,
            updated_ms=now_ms,
            result={"groups_left": 2},
        )
        root.kv.put(records.number_key(records.JOB_PREFIX, 1), records.encode(job))
        started.append(kind)
        return 1

    scheduler = RepairScheduler(
        replica=cast("Any", SimpleNamespace(state=root.kv)),
        mover=cast("Any", None),
        jobs=cast("Any", SimpleNamespace(start=start)),
        detector=cast("Any", None),
        clock=clock,
    )
    for reported in ((b"a",), disks):
        scheduler._disks[1] = reported
        trio.run(scheduler.start, "repair", {})
    assert len(started) == starts


def test_golden_bytes_of_disks_that_were_added_beside_a_missing_one() -> None:
    command = commands.SetDisks(node_id=3, disks=(b"a", b"b"), added=1)
    expected = b"\x01\x97\xa5disks\x03\x92\xc4\x01a\xc4\x01b\x00\x00\x90\x01"
    assert commands.encode(command) == expected
    root, ids = placed(3)
    root.do(commands.SetLevel(level=levels.DISK_DETAILS))
    root.do(replace(command, node_id=ids[0]))
    stored = root.kv.get(records.number_key(records.NODE_PREFIX, ids[0]))
    assert stored.endswith(b"\x92\xc4\x01a\xc4\x01b\x00\x00\x00\x00\x90\x00\x01")
