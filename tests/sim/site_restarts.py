"""Simulates restarts of both sites, and checks that no shard is ever sent in full a second time.

Run with `python -m tests.sim.site_restarts SEED...`. All checks of `tests.sim.sites` apply: every
recovery point that becomes visible is compared with the primary's records.
"""

from __future__ import annotations

import itertools
import sys
from typing import Any

import trio

from cfs.fs.meta.state import recovery_point, tracker
from cfs.fs.node.site_link import SiteLink
from cfs.fs.root.sites.checkpoints import Checkpoints
from tests.sim import run
from tests.sim.cluster import Cluster
from tests.sim.command import run_all
from tests.sim.sites import TIMEOUT_S, A, B, SitesRun


class RestartsRun(SitesRun):
    """Cuts the power of all metadata nodes of each site, during the first copy and after it."""

    brisk_files = 5

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        recovery_point.PIECE_BYTES = 300  # the two interruptions need four checkpoints
        tracker.RUN_BYTES = 200
        self._copied: list[int] = []
        self._resumed = 0
        interruptions = self.rng.sample((A, B), 2)
        export, put, saves = SiteLink.export, Checkpoints.put, itertools.count(1)

        async def count(link: SiteLink, group: int, mark: int, since: int, after: bytes) -> Any:
            stream = await export(link, group, mark, since, after)
            self._copied += [group] * stream.whole
            self._resumed += bool(after)
            return stream

        async def interrupt(*arguments: Any, **progress: Any) -> None:
            await put(*arguments, **progress)
            if interruptions and progress["after"] and next(saves) % 2 == 0:
                self._cut_power(self.sites[interruptions.pop()])

        SiteLink.export, Checkpoints.put = count, interrupt  # type: ignore[method-assign]

    def _cut_power(self, cluster: Cluster) -> None:
        for machine in cluster.metas():
            machine.cut_power(None)

    async def _wait_for_initial_sync(self, cluster: Cluster) -> None:
        await super()._wait_for_initial_sync(cluster)
        for site in self.sites.values():
            await trio.sleep(2 * self.rng.random())
            async with self._partitioned():  # the last mark leaves the part of the log to replay
                await trio.sleep(2)
                for machine in site.metas():
                    await machine.node.host.flush()
                self._cut_power(site)
            await site.wait_healthy(TIMEOUT_S)
            points = set()
            with trio.fail_after(TIMEOUT_S):
                while len(points - {None}) < 3:
                    points.add(getattr(self._site_state(cluster), "moment", None))
                    await trio.sleep(0.3)
        if len(self._copied) != cluster.shape.shards or self._resumed < 2:
            self.violate(f"full copies of groups {self._copied}; {self._resumed} were resumed")


def main(seeds: list[int]) -> int:
    run.SitesRun = RestartsRun  # type: ignore[misc]
    failed = False
    for report in run_all(run.Options(seed=seed, sites=True, schedule=[]) for seed in seeds):
        acts = [name for name in report.counts if name.startswith("sites:")]
        sys.stdout.write(f"seed {report.seed} {acts}: {report.violations or 'passed'}\n")
        failed |= bool(report.violations)
    return failed


if __name__ == "__main__":
    sys.exit(main([int(seed) for seed in sys.argv[1:]]))
