"""Runs one script of `directed` or `journals` in place of a random workload."""

from __future__ import annotations

import importlib
import traceback
from typing import TYPE_CHECKING, Any

import trio

from tests.sim import clients
from tests.sim.cluster import Cluster, Shape
from tests.sim.stage import SETTLE_S
from tests.sim.trace import Trace

if TYPE_CHECKING:
    from tests.sim.run import Options, Report

SCRIPT_S = 90.0


class ScriptedRun:
    """One script on a new cluster; `options.script` names its module and function."""

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.report, self.trace = report, trace
        module, _, name = options.script.partition(".")
        scripts = importlib.import_module(f"tests.sim.{module}")
        self._scene, self._script = scripts.Scene, getattr(scripts, name)
        self._limit_s = getattr(scripts, "SCRIPT_S", SCRIPT_S)
        shape = Shape(**{"shards": 1} | getattr(scripts, "SHAPES", {}).get(name, {}))
        self.cluster = Cluster(seed=f"{options.seed}", shape=shape, clock=clock, trace=trace)

    async def run(self) -> None:
        cluster = self.cluster
        clients.apply_limits()
        async with trio.open_nursery() as nursery:
            await cluster.make(nursery)
            try:
                with trio.fail_after(self._limit_s):
                    await self._script(self._scene(cluster))
                await trio.sleep(SETTLE_S)  # the watches see the last step's effects
            except AssertionError as error:
                line = traceback.extract_tb(error.__traceback__)[-1].line
                self.report.violations.append(str(error) or f"failed: {line}")
            finally:
                self.report.violations += cluster.watch.violations + self.trace.alarms
                self.trace.end()
                cluster.thaw()
            nursery.cancel_scope.cancel()
