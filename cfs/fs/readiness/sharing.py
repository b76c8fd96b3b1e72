"""Measures a workload of `sharing_workloads`: its rate, fairness, latency and metadata traffic.

The rate counts from the start of the first participant to the end of the last. The traffic also
includes the sync of all mounts that follows. Neither includes the preparation or the check.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Protocol

from cfs.core.api.insight import Traffic
from cfs.fs.readiness.benchmark import Options
from cfs.fs.readiness.participants import Participant, Timing, WrongResultError, run_together
from cfs.fs.readiness.sharing_workloads import WORKLOADS, Plan

CACHE_TIMEOUT_S = 1.5
"""How long a check waits for another file system's attribute caches, which last a second."""


class Mount(Protocol):
    """One of the mounts, with the directory in which the benchmark runs."""

    @property
    def directory(self) -> Path: ...

    def settle(self) -> Traffic | None:
        """Make the mount's changes durable; return its counters if it reports any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The result of one participant."""

    mount: int
    operations: int
    share: float
    """Its rate, as a multiple of the participants' average rate."""
    p50_ms: float
    slowest_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Watcher:
    """The latency of `stat` or `ls -l` on a mount that only watches."""

    operations: int
    entries: float
    """The average length of its listings."""
    p50_ms: float
    slowest_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The metadata traffic of all mounts, per operation; see `Traffic`."""

    rpcs: float
    recalls: float
    commits: float | None
    rpcs_by_method: dict[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one workload. Unless its outcome is `ok`, it has only an error."""

    name: str
    outcome: Literal["ok", "wrong result", "failed"] = "ok"
    error: str = ""
    operations: int = 0
    seconds: float = 0.0
    operations_per_s: float = 0.0
    bytes_per_s: float = 0.0
    participants: tuple[Share, ...] = ()
    watcher: Watcher | None = None
    cost: Cost | None = None


def measure(name: str, mounts: Sequence[Mount], options: Options, *, coherent: bool) -> Result:
    """Run a workload in a new subdirectory, which the caller removes.

    The final state of a `coherent` file system must be right immediately.
    """
    views = [mount.directory / name for mount in mounts]
    try:
        views[0].mkdir()
        plan = WORKLOADS[name](views, options)
        for view in views:
            view.stat()
        before = [mount.settle() for mount in mounts]
        timings = run_together(plan.participants)
        after = [mount.settle() for mount in mounts]
        _check(plan, [timing.operations for timing in timings], coherent=coherent)
    except WrongResultError as error:
        return Result(name=name, outcome="wrong result", error=str(error))
    except OSError as error:
        return Result(name=name, outcome="failed", error=str(error))
    result = _summary(name, plan, timings)
    return replace(result, cost=_cost(before, after, result.operations))


def _check(plan: Plan, counts: Sequence[int], *, coherent: bool) -> None:
    if plan.check is None:
        return
    try:
        plan.check(counts)
    except WrongResultError:
        if coherent:
            raise
        time.sleep(CACHE_TIMEOUT_S)
        plan.check(counts)


def _summary(name: str, plan: Plan, timings: Sequence[Timing]) -> Result:
    workers: list[tuple[Participant, Timing]] = []
    watcher = None
    for participant, timing in zip(plan.participants, timings, strict=True):
        if participant.pause_s:
            watcher = Watcher(
                operations=timing.operations,
                entries=timing.entries / timing.operations,
                p50_ms=timing.p50_ms,
                slowest_ms=timing.slowest_ms,
            )
        else:
            workers.append((participant, timing))
    began = min(timing.began for _, timing in workers)
    seconds = max(timing.ended for _, timing in workers) - began
    operations = sum(timing.operations for _, timing in workers)
    rates = [timing.operations / (timing.ended - began) for _, timing in workers]
    return Result(
        name=name,
        operations=operations,
        seconds=seconds,
        operations_per_s=operations / seconds,
        bytes_per_s=operations * plan.operation_bytes / seconds,
        participants=tuple(
            Share(
                mount=participant.mount,
                operations=timing.operations,
                share=rate / statistics.fmean(rates),
                p50_ms=timing.p50_ms,
                slowest_ms=timing.slowest_ms,
            )
            for (participant, timing), rate in zip(workers, rates, strict=True)
        ),
        watcher=watcher,
    )


def _cost(
    before: Sequence[Traffic | None], after: Sequence[Traffic | None], operations: int
) -> Cost | None:
    """Return the traffic between two readings; None if a mount has none, or was restarted."""
    requests: Counter[str] = Counter()
    recalls, commits = 0, None
    for old, new in zip(before, after, strict=True):
        if old is None or new is None or not Counter(old.requests) <= Counter(new.requests):
            return None
        requests += Counter(new.requests) - Counter(old.requests)
        recalls += new.recalls - old.recalls
        if old.commits is not None and new.commits is not None:
            commits = (new.commits - old.commits) / operations  # the last reading follows all syncs
    return Cost(
        rpcs=requests.total() / operations,
        recalls=recalls / operations,
        commits=commits,
        rpcs_by_method={method: count / operations for method, count in requests.most_common()},
    )
