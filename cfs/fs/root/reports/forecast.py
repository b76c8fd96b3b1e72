"""Records the used space every hour, and extrapolates it to the day when the disks are full.

The trend is a least-squares line through used space rather than free space, so adding a disk moves
the date without distorting the trend. Each disk class that a storage class uses has its own line,
because the SSDs can be full while the cluster is nearly empty.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.reports import REPORTS_LEVEL, DiskClassForecast, ForecastReport, Sample
from cfs.core.errors import Refused
from cfs.core.times import past_ms
from cfs.fs.root.reports import kinds
from cfs.fs.root.reports.space import Space
from cfs.fs.root.reports.stored import ClassHistory, History
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WINDOW_DAYS = 30
SAMPLES_MAX = 24 * WINDOW_DAYS
"""The history is one record of 30 KB."""
CLASS_PERIOD_HOURS = 4
"""Disk classes are sampled less often, which keeps each one's history below 8 KB."""
SAMPLES_MIN = 6
HORIZON_DAYS = 3650
ALERT_DAYS = 14
POLL_S = 60.0
RETRY_S = 2.0


class Forecaster:
    """Keeps the capacity history and answers from it, on the root leader."""

    def __init__(
        self,
        replica: RootReplica,
        history: Stored[History],
        space: Callable[[], Space],
        class_history: Stored[ClassHistory],
    ) -> None:
        self.latest: ForecastReport | None = None
        """This leader's last forecast, for problems and metrics."""
        self._replica = replica
        self._history = history
        self._class_history = class_history
        self._space = space
        self.table: Table = {admin.Forecast: self._forecast}

    async def run(self) -> None:
        """Record samples until cancelled."""
        self.latest = None
        await run_periodically(
            self._record,
            lambda: POLL_S if self.latest else RETRY_S,
            worker=Worker("forecast"),
            failure_event="capacity_not_recorded",
        )

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if the disks will be full soon."""
        if self.latest is None:
            return
        reports: list[ForecastReport | DiskClassForecast] = [self.latest, *self.latest.classes]
        for report in reports:
            if report.days_left is not None and report.days_left < ALERT_DAYS:
                yield Problem(kinds.FULL_SOON, f"{report.summary}: add storage or delete data")

    async def _record(self) -> None:
        space = self._space()
        if space.missing or not space.capacity:  # would look like a large deletion
            return
        if self._replica.is_time_in_doubt():  # a sample could displace the whole history
            return
        now = self._sample(space)
        # Samples from a leader whose clock was far ahead must not block recording.
        samples = [s for s in self._history.get().samples if s.at_ms < now.at_ms + HOUR_MS]
        self.latest = self._report(samples, space, WINDOW_DAYS * DAY_MS)
        last_ms = (
            samples[-1].at_ms if samples else past_ms(self._replica.cluster().created_ms, now.at_ms)
        )
        if now.at_ms >= last_ms + HOUR_MS and self._replica.require().level >= REPORTS_LEVEL:
            await self._history.update(lambda _: History(samples=(*samples, now)[-SAMPLES_MAX:]))
        if space.disk_classes:
            await self._record_classes(space.disk_classes)

    async def _record_classes(self, spaces: Mapping[str, Space]) -> None:
        before = self._class_history.get().samples
        after = {}
        for name, space in spaces.items():
            now = self._sample(space)
            samples = [s for s in before.get(name, ()) if s.at_ms < now.at_ms + HOUR_MS]
            if not samples or now.at_ms >= samples[-1].at_ms + CLASS_PERIOD_HOURS * HOUR_MS:
                samples.append(now)
            after[name] = tuple(samples[-SAMPLES_MAX // CLASS_PERIOD_HOURS :])
        if after != before:
            await self._class_history.update(lambda _: ClassHistory(samples=after))

    def _report(self, samples: Sequence[Sample], space: Space, window_ms: int) -> ForecastReport:
        classes = []
        for disks, of_class in space.disk_classes.items():
            history = self._class_history.get().samples.get(disks, ())
            line = extrapolate(history, self._sample(of_class), window_ms, f"the {disks} disks")
            users = (c.name for c in self._replica.cluster().classes if c.disks == disks)
            classes.append(
                DiskClassForecast(
                    disks=disks,
                    storage_classes=tuple(users),
                    summary=line.summary,
                    used=line.used,
                    free=line.free,
                    growth_per_day=line.growth_per_day,
                    days_left=line.days_left,
                )
            )
        return replace(extrapolate(samples, self._sample(space), window_ms), classes=tuple(classes))

    async def _forecast(self, request: admin.Forecast, _by: str) -> ForecastReport:
        space = self._space()
        if space.missing:
            raise Refused(f"{space.missing[0]} has not reported its free space; see cfs status")
        samples = self._history.get().samples
        report = self._report(samples, space, request.window_s * 1000)
        if self._replica.require().level < REPORTS_LEVEL:
            summary = (
                f"too little history: recording needs feature level {REPORTS_LEVEL} "
                "(cfs admin upgrade finish)"
            )
            return replace(report, summary=summary)
        return report

    def _sample(self, space: Space) -> Sample:
        return Sample(at_ms=self._replica.now_ms(), used=space.used, free=space.free)


def extrapolate(
    samples: Sequence[Sample], now: Sample, window_ms: int, subject: str = "the cluster"
) -> ForecastReport:
    """Forecast from the current usage and the samples of the window before it."""
    history = (*(s for s in samples if now.at_ms - window_ms <= s.at_ms < now.at_ms), now)
    report = partial(ForecastReport, used=now.used, free=now.free, history=history)
    days = [(sample.at_ms - history[0].at_ms) / DAY_MS for sample in history]
    if days[-1] < 1 or len(history) < SAMPLES_MIN:
        return report(
            state="insufficient_history",
            summary=f"too little history: a forecast needs 24 hours and {SAMPLES_MIN} hourly "
            f"samples, and has {int(days[-1] * 24)} and {len(history)}",
        )
    growth = round(statistics.linear_regression(days, [s.used for s in history]).slope)
    basis = f"at the rate of the last {days[-1]:.1f} days"
    if growth <= 0 or now.free > growth * HORIZON_DAYS:
        outlook = "usage is not growing" if growth <= 0 else "the free space lasts over ten years"
        return report(state="stable", summary=f"{basis}, {outlook}", growth_per_day=growth)
    days_left = now.free / growth
    full_ms = now.at_ms + round(days_left * DAY_MS)
    date = datetime.fromtimestamp(full_ms / 1000, UTC).date()
    return report(
        state="growing",
        growth_per_day=growth,
        days_left=days_left,
        full_ms=full_ms,
        summary=f"{basis}, {subject} will be full in {days_left:.1f} days, on {date}",
    )
