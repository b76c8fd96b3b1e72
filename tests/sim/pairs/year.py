"""More than a year in the life of two sites, in which every schedule and retention turns over.

python -m tests.sim --days 400

A day lasts a few virtual seconds: all clocks jump to the next morning, and the administrator
accepts the new time. Certificates are not simulated; `tests/unit/fs/root/test_returning.py` renews
them for as long.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.root import audit, events, jobs, snapshots
from tests.sim.pairs import mishaps, steps
from tests.sim.pairs.rig import TINY, Rig, Violation
from tests.sim.pairs.site import REPOSITORY, Site
from tests.sim.pairs.steps import DAY_S, true_time_s
from tests.sim.pairs.timers import SETTLE_S

if TYPE_CHECKING:
    from tests.sim.run import Options, Report
    from tests.sim.trace import Trace

DAILY, WEEKLY, MONTHLY, TRASH_DAYS, TOKEN_DAYS, AUDIT_DAYS = 7, 4, 6, 7, 30, 365
BRIEF_SNAPSHOTS = 11
"""Snapshots taken and deleted each day, so that a year uses more than all 4,096 slots."""
MONTH = 30
WAIT_S = 30.0
STEADY_FROM_DAY = 90
"""The day by which every retention but those of monthly backups and the audit log is full."""
DELETED = b"D"
"""A shard remembers the deleted segments of every session forever; a day has up to two."""
BOUNDED = {b"a": audit.KEPT_MAX, b"e": events.KEPT_MAX, b"j": jobs.OVER_KEPT + 4}
"""The kinds of root record that grow up to a limit of their own."""


class YearRun:
    """Daily work under daily and weekly schedules, with a check of each retention every day."""

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.report, self.trace = report, trace
        self.rig = Rig(f"{options.seed}/year", TINY, clock, trace)
        self._days = options.days
        self._deleted_on: list[int] = []
        self._steady: Counter[str] | None = None

    async def run(self) -> None:
        rig = self.rig
        async with rig.running():
            try:
                await self._set_up()
                for day in range(1, self._days + 1):
                    await self._next_morning()
                    await self._check_retention(day)
                    await self._work(day)
                    if day % MONTH == 0 or day == self._days:
                        await self._end_month(day)
            except Violation as violation:
                self.report.violations.append(f"day {rig.days_passed}: {violation}")

    async def _set_up(self) -> None:
        rig, site = self.rig, self.rig.primary
        await steps.write(rig, 6)
        await steps.take_snapshot(rig)  # it stays, while the slots around it are reused
        await rig.add_secondary()
        await site.command("snapshot_schedule", keep={"daily": DAILY, "weekly": WEEKLY})
        await site.command("trash_keep", keep_s=TRASH_DAYS * DAY_S - DAY_S // 2)
        await site.command("api_token_create", name="t", role="viewer", valid_s=TOKEN_DAYS * DAY_S)
        keep = f"daily={DAILY},monthly={MONTHLY}"
        command = await site.backup("schedule", "--every", "23h", "--keep", keep)
        rig.require(not command.code, f"backups are not scheduled: {command.lines}")
        await trio.sleep(SETTLE_S)

    async def _next_morning(self) -> None:
        rig = self.rig
        rig.days_passed += 1
        await mishaps.correct_clocks(rig)
        await trio.sleep(3)
        for site in rig.sites:
            await site.command("clock_accept")

    async def _work(self, day: int) -> None:
        rig = self.rig
        if len(rig.promises.live) > 2:
            await steps.delete(rig)
            self._deleted_on.append(day)
        await steps.write(rig, 6)
        for number in range(BRIEF_SNAPSHOTS):
            await rig.primary.command("snapshot_create", name=f"brief{number}")
            await rig.primary.command("snapshot_delete", name=f"brief{number}")
        self.report.operations += 1

    async def _check_retention(self, day: int) -> None:
        rig = self.rig
        expected = sum(day - deleted < TRASH_DAYS for deleted in self._deleted_on)
        await self._until("the trash", self._trash, expected)
        await self._until("the daily snapshots", self._daily_ages, list(range(min(day + 1, DAILY))))
        await self._until("the age of the newest backup", self._backup_age, 0)
        scheduled = [s for s in snapshots.ready(_root(rig.primary)) if s.schedule]
        rig.require(len(scheduled) <= DAILY + WEEKLY + 1, f"{len(scheduled)} snapshots are kept")
        backups = len(rig.objects(f"{REPOSITORY}backups/"))
        rig.require(backups <= DAILY + MONTHLY + 1, f"{backups} backups are kept")
        tokens = (await rig.primary.command("api_token_list"))["tokens"]
        is_valid = any(token["state"] == "valid" for token in tokens)
        rig.require(is_valid == (day < TOKEN_DAYS), f"the API tokens are {tokens}")
        self.report.checked += 1

    async def _end_month(self, day: int) -> None:
        rig = self.rig
        await steps.rotate_key(rig)
        rig.require(await rig.primary.job("job_start", kind="fsck"), "fsck has failed")
        rig.require(await rig.catch_up(), "the secondary is behind")
        await rig.primary.client(_remove_markers)
        await trio.sleep(2 * SETTLE_S)
        await rig.check()
        state = _root(rig.primary)
        oldest = audit.read_entries(state, audit.read_head(state).first - 1, 1)[0]
        age = self._age(oldest.at_ms)
        rig.require(age == min(day, AUDIT_DAYS), f"the audit log goes back {age} days")
        sizes = self._sizes()
        self.trace.line(f"day {day}: {dict(sizes)}")
        if day >= STEADY_FROM_DAY:
            steady = self._steady = self._steady or sizes
            months = day // MONTH  # each adds a key, and may add a backup
            grown = {k: (steady[k], n) for k, n in sizes.items() if n > 2 * steady[k] + 2 * months}
            rig.require(not grown, f"these have grown: {grown}")

    def _sizes(self) -> Counter[str]:
        """Count the records of each kind, the fragments, and the objects of the backups."""
        sizes: Counter[str] = Counter(backups=len(self.rig.objects(REPOSITORY)))
        writers = 2 * self.rig.days_passed
        for site in self.rig.sites:
            sizes[f"{site.name} fragments"] = len(site.fragments())
            for number, group in site.meta.node.host.groups.items():
                kinds = Counter(key[:1] for key, _ in group.state.scan(b"", b"\xff"))
                for kind, count in kinds.items():
                    if number and kind == DELETED:
                        self.rig.require(count <= writers, f"{count} ranges of deleted segments")
                    elif number == 0 and kind in BOUNDED:
                        self.rig.require(count <= BOUNDED[kind], f"{count} root records {kind}")
                    else:
                        sizes[f"{site.name} group {number} {kind}"] = count
        return sizes

    async def _until(self, what: str, read: Callable[[], Awaitable[Any]], expected: Any) -> None:
        deadline = trio.current_time() + WAIT_S
        while (found := await read()) != expected and trio.current_time() < deadline:  # noqa: ASYNC110
            await trio.sleep(2)
        self.rig.require(found == expected, f"{what}: {found}, not {expected}")

    async def _trash(self) -> int:
        entries = await self.rig.primary.client(lambda f: f.list_directory("/.snapshots/.trash"))
        return sum(entry.attr is None or entry.attr.size > 0 for entry in entries)

    async def _daily_ages(self) -> list[int]:
        ready = snapshots.ready(_root(self.rig.primary))
        return sorted(self._age(s.created_ms) for s in ready if s.name.startswith("daily"))

    async def _backup_age(self) -> int:
        (target,) = (await self.rig.primary.command("backup_status"))["destinations"]
        return self._age(target["taken_ms"])

    def _age(self, at_ms: int) -> int:
        return round((true_time_s(self.rig) - at_ms / 1000) / DAY_S)


def _root(site: Site) -> Any:
    return site.cluster.root().state


async def _remove_markers(files: Any) -> None:
    for entry in await files.list_directory("/"):
        if entry.name.startswith(b"marker"):
            await files.unlink(1, entry.name)
