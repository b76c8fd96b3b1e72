"""Sequences of steps that expose deliberate bugs (`bugs`), and that a seed seldom draws."""

from __future__ import annotations

from functools import partial

import trio

from cfs.fs.recovery import path_restore
from tests.sim.pairs import mishaps, steps
from tests.sim.pairs.oracle import BACKUPS
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.site import REPOSITORY
from tests.sim.pairs.timers import SCHEDULE_S
from tests.sim.stage import held


async def _overwrite_after_backup(rig: Rig) -> bool:
    """Back the metadata up while a file's chunks are half used, which rechunking then replaces."""
    await steps.write(rig, 32)
    await steps.overwrite(rig, list(rig.promises.live)[-1])
    return await mishaps.back_up_metadata(rig)


async def _damage_primary_tier(rig: Rig) -> bool:
    return await mishaps.damage_tier(rig, rig.primary, share=1)


async def _require_complete_secondary(rig: Rig) -> bool:
    assert rig.secondary is not None
    for _ in range(10):
        await steps.wait(rig)
        await rig.check()
        if rig.oracle.intact[rig.secondary.name] >= rig.promises.current():
            return True
    rig.require(False, "the secondary does not fetch what the primary can read again")
    return False


async def _restore_from_expiring_backup(rig: Rig) -> bool:
    path = next(iter(rig.promises.live))

    async def restore() -> None:
        command = await rig.primary.backup("restore", "--path", path, "--to", f"{path}.restored")
        rig.require(not command.code, f"a running restore has lost its backup: {command.lines}")
        rig.oracle.set_file(f"{path}.restored", rig.promises.live[path])

    async with (
        trio.open_nursery() as nursery,
        held(path_restore, "restore_path", lambda: nursery.start_soon(restore)),
    ):
        await steps.back_up(rig, full=True)
        await rig.primary.backup("prune", "--keep", "last=1")
    return True


async def _lose_newest_manifest(rig: Rig) -> bool:
    await rig.check()
    rig.had_mishap = True
    del rig.s3.objects[max(rig.objects(f"{REPOSITORY}backups/"))]
    command = await rig.primary.backup("verify", "--all")
    rig.require(command.code, "verify misses a lost manifest")
    await rig.accept_damage(BACKUPS)
    return True


RECHUNK_AND_RESTORE = (_overwrite_after_backup, steps.wait, steps.wait, mishaps.restore_metadata)
REENCRYPT_AND_RESTORE = (
    mishaps.back_up_metadata,
    steps.rotate_key,
    steps.retire_keys,
    steps.wait,
    mishaps.restore_metadata,
)
REPLICATE_DAMAGED_TIER = (
    steps.evict,
    _damage_primary_tier,
    steps.add_secondary,
    steps.wait,
    mishaps.put_back,
    _require_complete_secondary,
)
PRUNE_DURING_RESTORE = (steps.back_up, _restore_from_expiring_backup)
LOSE_MANIFEST = (steps.back_up, steps.back_up, _lose_newest_manifest)
HIDE_REPOSITORY = (steps.back_up, mishaps.hide_repository)
BACK_UP_IN_THE_FUTURE = (
    steps.schedule_backups,
    partial(mishaps.set_wrong_clock, error_ns=3 * mishaps.DAY_NS, role="all"),
    partial(steps.wait, seconds=2 * SCHEDULE_S),
)
