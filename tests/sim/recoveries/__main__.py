"""Runs scenes, each in a process of its own, and exits with 1 if one fails."""

from __future__ import annotations

import multiprocessing
import sys
from typing import Any

import trio

from tests.sim.engine import simulate
from tests.sim.pairs.rig import MIRRORED, Rig
from tests.sim.recoveries import corners, overruled, refusals, reverts, scenes
from tests.sim.run import tracing

SCENES = {
    scene.__name__: scene
    for scene in (
        scenes.one_site,
        scenes.two_sites,
        corners.limits_at_failback,
        corners.failback_after_restore,
        corners.backup_of_lost_data,
        corners.recreated_parents,
        refusals.stopped_storage,
        refusals.unknown_class,
        refusals.withdrawn_policy,
        refusals.withdrawn_since_full_backup,
        refusals.withdrawn_at_old_primary,
        reverts.outdated_rights,
        reverts.reused_volume,
        reverts.reused_removed_volume,
        reverts.reused_key,
        reverts.former_role,
        reverts.overruled_failover,
        overruled.overruled_withdrawals,
        overruled.overruled_after_review,
        overruled.overruled_during_review,
        overruled.overruled_twice,
        overruled.overruled_before_a_failover,
        overruled.forced_beside_an_old_review,
        overruled.overruled_one_way,
        overruled.overruled_sessions,
        overruled.overruled_without_a_seal,
        overruled.overruled_by_a_diverged_site,
        overruled.overruled_narrows_first,
        overruled.merged_promotion,
        overruled.merged_in_an_earlier_term,
        overruled.nothing_overruled,
    )
}
RUN_S = 1800.0


def run(name: str, *, show: bool) -> None:
    async def main(clock: Any) -> None:
        rig = Rig(name, MIRRORED, clock, tracing(clock, show=show))
        async with rig.running():
            with trio.fail_after(RUN_S):
                await SCENES[name](rig)
            rig.require(not rig.trace.alarms, str(rig.trace.alarms))
            cells = rig.trace.counts["cells"]
            print(f"{name}: {cells} cells hold" if cells else f"{name}: passed")

    simulate(main, 0)


if __name__ == "__main__":
    failed = False
    for scene in [word for word in sys.argv[1:] if word != "--trace"] or SCENES:
        options = {"show": "--trace" in sys.argv}
        child = multiprocessing.get_context("fork").Process(
            target=run, args=(scene,), kwargs=options
        )
        child.start()
        child.join()
        failed |= bool(child.exitcode)
    sys.exit(failed)
