"""Runs a crash test case in a forked copy of a simulated cluster, forking again per crash.

A simulated cluster is one thread without external state, so a forked child continues exactly as its
parent would have. The base cluster waits while a case runs, and a case waits while one of its
crashes is recovered.

Crash kinds: *client* (killed), *servers* (all nodes lose power and all unsynced writes; the client
keeps running and must finish), *all* (both).
"""

from __future__ import annotations

import errno
import json
import os
import signal
import sys
from typing import Any

import structlog
import trio

from cfs.core.errors import CfsError
from tests.crash import points
from tests.crash.base import CLIENT, READER, BaseCluster
from tests.crash.model import Tree
from tests.crash.table import Case, fixed
from tests.sim import checks
from tests.sim.engine import simulate
from tests.sim.machine import describe

KINDS = ("client", "servers", "all")
SETTLE_S = 1.0
"""Time after which a client's changes are durable (the flush timer)."""
HEAL_S = 60.0
QUIET_S = 150.0
"""Timeout for a simulated cluster to become idle after a crash.

It takes 60 s to drop a silent session, and 60 s more to find its orphans.
"""
LINE_MAX = 1500
"""Longest failure message, so that a report fits into one atomic pipe write."""
CASE_S = 900
CRASH_S = 120
"""CPU seconds after which a forked child is aborted."""


class Choice:
    """Selects which crash points and kinds of crash are tried for one test case."""

    def __init__(
        self,
        *,
        point: int | None = None,
        kinds: tuple[str, ...] = KINDS,
        keep: Any = None,
        show: bool = False,
    ) -> None:
        self.point = point
        self.kinds = kinds
        self.keep = keep
        """A filter that selects which simulated crashes to test.

        `keep(point, kind)` returns whether to test that crash; None tests all.
        """
        self.show = show

    def selects(self, point: int, kind: str) -> bool:
        return (
            self.point in (None, point)
            and kind in self.kinds
            and (self.keep is None or self.keep(point, kind))
        )


def run_cases(cases: Any, report: Any) -> None:
    """Boot a simulated cluster and run each crash test case in a forked child; never returns."""
    points.install()

    async def main(clock: Any) -> None:
        base = BaseCluster(clock)
        structlog.configure(
            processors=[base.trace.log],
            logger_factory=structlog.ReturnLoggerFactory(),
            cache_logger_on_first_use=False,
        )
        async with trio.open_nursery() as nursery:
            await base.boot(nursery)
            for case, choice in cases:
                running = CaseRun(base, case, choice, report)
                if in_child(CASE_S, running.ended):
                    active.append(running)
                    await running.run()
                    exit_child()
                report({"case": str(case), "done": True})
            exit_child()

    active: list[CaseRun] = []
    try:
        simulate(main, 1)
    except BaseException as error:  # noqa: BLE001 - a child must always exit here
        for running in active:
            running.report_failure(f"the run ended: {describe(error)}")
        exit_child(0 if active else 1)


def in_child(limit_s: int, on_exit: Any) -> bool:
    """Fork; return True in the child, and False in the parent once the child has exited.

    The parent first calls `ended(status)`.
    """
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)  # CPU time, independent of machine load
        return True
    _, status = os.waitpid(pid, 0)
    on_exit(status)
    return False


def exit_child(status: int = 0) -> None:
    """Exit this forked process."""
    sys.stdout.flush()
    os._exit(status)


class CaseRun:
    """The execution of one crash test case in a forked copy of the simulated cluster."""

    def __init__(self, base: BaseCluster, case: Case, choice: Choice, report: Any) -> None:
        self.base = base
        self.case = case
        self.choice = choice
        self.report = report
        self.model = self._model()
        self.point = 0
        self.kind = ""
        """The kind of crash that this forked test process simulates; empty in the parent."""
        self.settled = False
        self.crashed = trio.Event()
        self.tried = 0
        self.progress = (-1, -1)
        """The bytes that the client had sent, and the operations answered, at the last point."""

    def _model(self) -> Tree:
        tree = fixed()
        for number, op in enumerate(self.case.given()):
            tree.apply(number, op)
        tree.begin()
        for number, op in enumerate(self.case.ops):
            tree.apply(number, op)
        return tree

    async def run(self) -> None:
        base = self.base
        base.layout, base.before, base.ops = self.case.layout, self.case.given(), self.case.ops
        base.given.set()
        await base.prepared.wait()
        if base.before:
            await base.quiet()
        points.arm(self._reached)
        self._reached(inside=False)
        base.go.set()
        with trio.move_on_after(HEAL_S):
            await self._wait_for_end()
        if not self.kind:
            points.arm(None)
            if not base.finished.is_set():
                self.report_failure("the operations did not end")
            self.settled = True
            self._reached(inside=False)
            if not self.kind:
                self.report({"case": str(self.case), "points": self.point, "tried": self.tried})
                return
        await self._recover()

    async def _wait_for_end(self) -> None:
        """Wait until a test case is finished and flushed, or the simulated crash has happened."""
        async with trio.open_nursery() as nursery:

            async def crashed() -> None:
                await self.crashed.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(crashed)
            await self.base.finished.wait()
            await trio.sleep(SETTLE_S)
            nursery.cancel_scope.cancel()

    def _reached(self, *, inside: bool = True) -> None:
        """Fork the simulation when a write becomes durable, to test each kind of crash there."""
        if self.kind:
            return
        self.point += 1
        progress = self.base.sent[CLIENT], self.base.acked
        for kind in self.choice.kinds:
            if kind == "client" and progress == self.progress and not self.settled:
                continue  # equivalent to the crash at the previous point
            if not self.choice.selects(self.point, kind):
                continue
            self.tried += 1
            if in_child(CRASH_S, self.ended):
                self.kind = kind
                self._crash()
                if inside and kind != "client":
                    raise OSError(errno.EIO, "power failure")
                return
        self.progress = progress

    def ended(self, status: int) -> None:
        """Report a test failure if a forked child process exited with a nonzero status."""
        if status:
            self.report_failure(f"a child process exited with status {status}")

    def report_failure(self, why: str) -> None:
        self.report({"case": str(self.case), "point": self.point, "kind": self.kind, "why": why})

    # --- in the crashing child

    def _crash(self) -> None:
        base, cluster = self.base, self.base.cluster
        points.arm(None)
        base.trace.show = self.choice.show
        self.acked, self.begun = base.acked, base.begun
        base.trace.line(
            f"crash of {self.kind} at point {self.point}, {self.acked} of "
            f"{self.begun} operations answered"
        )
        if self.kind in ("client", "all"):
            cluster.machines[CLIENT].kill()
        if self.kind in ("servers", "all"):
            for machine in [*cluster.metas(), *cluster.storages()]:
                machine.cut_power(None)
        self.crashed.set()

    async def _recover(self) -> None:
        base, cluster = self.base, self.base.cluster
        failures: list[str] = []
        if self.kind == "servers":
            with trio.move_on_after(HEAL_S) as scope:
                await base.finished.wait()
                await base.files.sync()
            if scope.cancelled_caught:
                failures.append("the client did not finish once the servers were back")
            self.acked = self.begun = len(self.case.ops)
        try:
            await cluster.wait_healthy(HEAL_S)
        except trio.TooSlowError:
            failures.append(f"not healed: waits for {cluster.waits_for}")
        reader = cluster.new_client(READER)

        async def work(files: Any, _life: Any) -> None:
            try:
                seen, data = await base.read_tree(files)
            except CfsError as error:
                failures.append(f"cannot be read: {error!r}")
                return
            why = self.model.find_violation(
                seen,
                data,
                acked=self.acked,
                begun=self.begun,
                settled=self.settled or self.kind == "servers",
            )
            if why is not None:
                failures.append(why)

        with trio.move_on_after(HEAL_S) as scope:
            await cluster.client(reader, work)
        if scope.cancelled_caught:
            failures.append("not everything could be read")
        failures += [f"a client ended: {f}" for m in cluster.clients() for f in m.failures]
        failures += await self._check_consistency()
        for why in failures:
            self.report_failure(why)
        base.trace.line(f"recovered: {failures or 'ok'}")
        exit_child()

    async def _check_consistency(self) -> list[str]:
        """Wait until the simulated cluster is idle, and return its consistency violations."""
        cluster = self.base.cluster
        limit = trio.current_time() + QUIET_S
        why = checks.unsettled(cluster)
        while why is not None and trio.current_time() < limit:
            await trio.sleep(0.1)
            await checks.end_parked_with_orphans(cluster)
            why = checks.unsettled(cluster)
        if why is not None:
            return [f"not quiescent: {why}"]
        return checks.tree(cluster) + checks.replicas(cluster) + cluster.watch.violations


def to_pipe(writer: int) -> Any:
    """Return a function that writes a report to a pipe as one atomic line."""

    def report(line: dict[str, Any]) -> None:
        if "why" in line:
            line = {**line, "why": line["why"][:LINE_MAX]}
        os.write(writer, json.dumps(line).encode() + b"\n")

    return report
