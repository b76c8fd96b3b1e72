"""More than a year in the life of two sites, in which every schedule and retention turns over.

python -m tests.sim --days 400

A day lasts a few virtual seconds: all clocks jump to the next morning, and the administrator
accepts the new time. Certificates are not simulated; `tests/unit/fs/root/test_returning.py` renews
them for as long. The run prints its progress every month, and each finding at once.
"""

from __future__ import annotations

import resource
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.errors import CfsError
from cfs.core.root import audit, commands, events, jobs, records, snapshots
from tests.sim.pairs import mishaps, steps, survey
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
SETTINGS = 3
"""Changes of a setting each day, so that a year has more events than the log keeps."""
MONTH = 30
MORNING_S = 600
"""How much later in the day than the setup each further day starts."""
WAIT_S = 30.0
FAILURES_MAX = 3
"""A step is left out after this many failures, because each may cost `WAIT_S`."""
TURNED_OVER_DAY = 390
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
        self._day = 0
        self._deleted_on: list[int] = []
        self._steady: Counter[str] | None = None
        self._failures: Counter[str] = Counter()

    async def run(self) -> None:
        daily = (self._check_trash, self._check_snapshots, self._check_backups, self._check_token)
        monthly = (self._maintain, self._check_data, self._check_audit_log, self._check_sizes)
        async with self.rig.running():
            await self._set_up()
            while self._day < self._days:
                await self._next_morning()
                ends_month = self._day % MONTH == 0 or self._day == self._days
                for step in (*daily, self._work, *(monthly if ends_month else ())):
                    await self._attempt(step)
                self.report.checked += 1
                if ends_month:
                    self._show_progress()
            if self._days >= TURNED_OVER_DAY:
                await self._attempt(self._check_turnover)

    async def _attempt(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step, and record its failure instead of ending the run."""
        if self._failures[step.__name__] >= FAILURES_MAX:
            return
        try:
            await step()
        except (Violation, CfsError) as error:
            self._failures[step.__name__] += 1
            self.report.violations.append(f"day {self._day}, {step.__name__}: {error}")
            print(self.report.violations[-1], flush=True)

    def _show_progress(self) -> None:
        state, usage = _root(self.rig.primary), resource.getrusage(resource.RUSAGE_SELF)
        counters, head = records.get_counters(state), audit.read_head(state)
        print(
            f"day {self._day}: {len(self.report.violations)} findings, "
            f"snapshot {counters.next_snapshot}, job {counters.next_job}, "
            f"event {events.last_number(state)}, audit entries {head.first}..{head.last}, "
            f"cpu {time.process_time():.0f}s, memory {usage.ru_maxrss >> 10} MiB",
            flush=True,
        )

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
        """Start each day at the same time, or the virtual seconds would add up to another day."""
        rig = self.rig
        self._day += 1
        rig.skipped_s = self._day * DAY_S + MORNING_S - int(rig.clock.now)
        await mishaps.correct_clocks(rig)
        await trio.sleep(3)
        for site in rig.sites:
            await site.command("clock_accept")

    async def _work(self) -> None:
        rig = self.rig
        if len(rig.promises.live) > 2:
            await steps.delete(rig)
            self._deleted_on.append(self._day)
        path = f"{rig.oracle.top}/{rig.new_name('f')}"  # new directories would pile up
        await steps.write_file(rig, path, rig.oracle.new_blocks(6))
        for number in range(BRIEF_SNAPSHOTS):
            await rig.primary.command("snapshot_create", name=f"brief{number}")
            await rig.primary.command("snapshot_delete", name=f"brief{number}")
        for _ in range(SETTINGS):
            await rig.primary.cluster.operate(commands.Set(name="audit_days", value=AUDIT_DAYS))
        self.report.operations += 1

    async def _check_trash(self) -> None:
        expected = sum(self._day - deleted < TRASH_DAYS for deleted in self._deleted_on)
        await self._until("the trash", self._trash, expected)

    async def _check_snapshots(self) -> None:
        ages = list(range(min(self._day + 1, DAILY)))
        await self._until("the daily snapshots", self._daily_ages, ages)
        count = sum(bool(s.schedule) for s in snapshots.ready(_root(self.rig.primary)))
        self.rig.require(count <= DAILY + WEEKLY + 1, f"{count} snapshots are kept")

    async def _check_backups(self) -> None:
        await self._until("the age of the newest backup", self._backup_age, 0)
        count = len(self.rig.objects(f"{REPOSITORY}backups/"))
        self.rig.require(count <= DAILY + MONTHLY + 1, f"{count} backups are kept")

    async def _check_token(self) -> None:
        tokens = (await self.rig.primary.command("api_token_list"))["tokens"]
        is_valid = any(token["state"] == "valid" for token in tokens)
        self.rig.require(is_valid == (self._day < TOKEN_DAYS), f"the API tokens are {tokens}")

    async def _maintain(self) -> None:
        rig = self.rig
        await steps.rotate_key(rig)
        rig.require(await rig.primary.job("job_start", kind="fsck"), "fsck has failed")
        faulty = [job for job in jobs.read_jobs(_root(rig.primary)) if job.findings]
        rig.require(not faulty, f"jobs have findings: {faulty}")
        rig.require(await rig.catch_up(), "the secondary is behind")
        await rig.primary.client(_remove_markers)
        await trio.sleep(2 * SETTLE_S)

    async def _check_data(self) -> None:
        """Read both sites, all backups and a new snapshot, whose slot may have been used before."""
        rig = self.rig
        await rig.check()
        await rig.primary.command("snapshot_create", name="month")
        top = f"/.snapshots/month{rig.oracle.top}"
        found = await rig.primary.client(lambda files: survey.read_tree(files, rig.oracle, top))
        await rig.primary.command("snapshot_delete", name="month")
        tree = {path.removeprefix("/.snapshots/month"): tuple(b) for path, b in found.items()}
        rig.require(tree == rig.promises.live, f"a new snapshot has {tree}")

    async def _check_audit_log(self) -> None:
        state = _root(self.rig.primary)
        oldest = audit.read_entries(state, audit.read_head(state).first - 1, 1)[0]
        age = self._age(oldest.at_ms)
        # The entries of one day expire within seconds of this check.
        ages = (self._day,) if self._day < AUDIT_DAYS else (AUDIT_DAYS - 1, AUDIT_DAYS)
        self.rig.require(age in ages, f"the audit log goes back {age} days")

    async def _check_sizes(self) -> None:
        sizes = self._sizes()
        self.trace.line(f"day {self._day}: {dict(sizes)}")
        if self._day >= STEADY_FROM_DAY:
            steady = self._steady = self._steady or sizes
            months = self._day // MONTH  # each adds a key, and may add a backup
            grown = {k: (steady[k], n) for k, n in sizes.items() if n > 2 * steady[k] + 2 * months}
            self.rig.require(not grown, f"these have grown: {grown}")

    async def _check_turnover(self) -> None:
        """Check that the run has passed every limit that it is meant to test."""
        state = _root(self.rig.primary)
        counters = records.get_counters(state)
        passed = {
            "snapshot slots": counters.next_snapshot > snapshots.SLOTS,
            "jobs": counters.next_job > jobs.OVER_KEPT,
            "events": events.last_number(state) > events.KEPT_MAX,
            "audit log": audit.read_head(state).first > 1,
        }
        self.rig.require(all(passed.values()), f"not everything has turned over: {passed}")

    def _sizes(self) -> Counter[str]:
        """Count the records of each kind, the fragments, and the objects of the backups."""
        sizes: Counter[str] = Counter(backups=len(self.rig.objects(REPOSITORY)))
        writers = 2 * self._day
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
