"""Uses the other features on few machines: `python -m tests.sim.stacked_features [SCENE LAYOUT]`.

After each step, the disks themselves must show the full redundancy of every segment, with no two
of its fragments on one disk.
"""

from __future__ import annotations

import dataclasses
import itertools
import multiprocessing
import sys
from collections import defaultdict
from typing import Any

import trio

from cfs.core.api.cluster import Profile
from cfs.fs.store.jobs import Delete
from tests.sim import checks, truth
from tests.sim.engine import inside, simulate
from tests.sim.pairs import mishaps, steps, survey
from tests.sim.pairs.rig import TINY, Rig
from tests.sim.pairs.shell import S3_OPTIONS
from tests.sim.pairs.site import MASTER_KEY, REPOSITORY, Site
from tests.sim.run import tracing

DISK = (256 << 20,)
LAYOUTS = {
    "one": dataclasses.replace(TINY, storages=1, disks=(DISK * 4,), profile=Profile(2, 1)),
    "three": dataclasses.replace(TINY, storages=3, disks=(DISK * 2,) * 3, profile=Profile(4, 2)),
}
SETTLE_S = 120
RUN_S = 1800


def disks_of(site: Site) -> list[tuple[Any, Any]]:
    """Return each machine with the committer of each of its disks."""
    machines = site.cluster.storages()
    return [(machine, each) for machine in machines for each in machine.node.service.committers()]


def weaknesses(site: Site, parity: int) -> list[str]:
    """Describe the referenced segments that would not survive that many disks, or one machine."""
    places = defaultdict(list)
    for machine, committer in disks_of(site):
        for segment, index, entry in committer.disk.index.after(b"", 0):
            places[segment].append((machine.name, committer.disk.name, index, entry.data))
    found = []
    for segment in truth.referenced(checks.leaders(site.cluster)):
        held = places[segment]
        needed, machines = held[0][3] if held else 1, [m.name for m in site.cluster.storages()]
        is_apart = len({place[:2] for place in held}) == len(held)
        left = [{p[2] for p in held if p[0] != lost} for lost in machines if len(machines) > 1]
        is_enough = len({place[2] for place in held}) >= needed + parity
        if not (is_apart and is_enough and all(len(indexes) >= needed for indexes in left)):
            found.append(f"{segment.hex()}: {held}")
    return found


async def protected(rig: Rig, *sites: Site) -> None:
    """Wait for the full redundancy of some sites, or of all, and compare every file."""
    for site in sites or rig.sites:
        for _ in range(SETTLE_S):
            if not (found := weaknesses(site, rig.shape.profile.parity)):
                break
            await trio.sleep(1)
        rig.require(not found, f"{site.name} is not protected: {found}")
    await rig.check()


async def write(rig: Rig) -> None:
    """Write an erasure-coded file and a replicated one."""
    for blocks in (48, 3):
        await steps.write(rig, blocks)


async def lose_all_fragments(rig: Rig) -> None:
    await rig.check()
    for machine, committer in disks_of(rig.primary):
        segments = tuple(segment for segment, _, _ in committer.disk.index.after(b"", 0))
        with inside(machine):
            await committer.submit(Delete(segments=segments))


async def repair(rig: Rig, *options: object) -> None:
    command = await rig.primary.cfs("admin", "repair", *options)
    rig.require(
        not command.code and '"chunks_lost": 0' not in "".join(command.lines), str(command.lines)
    )


async def classes_and_tiering(rig: Rig) -> None:
    """In a volume: move the files to a class on some of the disks, to the tier, and back."""
    site, parity = rig.primary, rig.shape.profile.parity
    await write(rig)
    per_machine = itertools.groupby(disks_of(site), key=lambda pair: pair[0])
    count = 2 if parity == 1 else 1
    fast = [pair for _, pairs in per_machine for pair in itertools.islice(pairs, count)]
    for machine, committer in fast:
        disks = [committer.disk.name]
        await site.command("disks_label", node=machine.name, disks=disks, disk_class="nvme")
    await site.command("class_create", name="fast", disks="nvme", profile=[1, parity])
    rig.require(await site.job("class_assign", path=rig.oracle.top, name="fast"), "not assigned")
    await write(rig)
    await protected(rig)
    await steps.add_tier(rig, site)
    for command in ("tier_evict", "tier_recall", "tier_evict"):
        rig.require(await site.job(command, path=rig.oracle.top), f"{command} failed")
        await protected(rig)
    rig.require(rig.objects(f"{site.tier}segments/"), "nothing was evicted")
    rig.require(await steps.remove_tier(rig), "the tier is not removed")
    await protected(rig)
    used = truth.referenced(checks.leaders(site.cluster))
    for pair in disks_of(site):
        rows = [row for row in pair[1].disk.index.after(b"", 0) if row[0] in used]
        rig.require(bool(rows) == (pair in fast), f"{pair[1].disk.name} has {len(rows)} fragments")
        rig.require(not any(entry.stub for _, _, entry in rows), "a stub is left")


async def backups(rig: Rig) -> None:
    """Repair from a full backup, restore it to a new cluster, and restore a metadata backup."""
    await write(rig)
    await steps.back_up(rig)
    await lose_all_fragments(rig)
    await repair(rig, "--from-backup", f"s3://{REPOSITORY}", *S3_OPTIONS)
    await protected(rig)
    site = rig.new_site("new.", rig.shape)
    await site.start(rig.nursery)
    command = await site.backup("restore", "--master-key", MASTER_KEY)
    live, _ = await survey.of_site(site, rig.oracle)
    files = {path: tuple(blocks) for path, blocks in live.items()}
    rig.require(not command.code and files == rig.promises.live, f"restored: {command.lines}")
    await protected(rig, site)
    site.stop()
    rig.require(await mishaps.restore_after(rig, steps.write), "the metadata is not restored")
    await protected(rig)


async def second_site(rig: Rig) -> None:
    """Replicate, repair from the secondary, and fail over and back, planned and forced."""
    await write(rig)
    await rig.add_secondary()
    await protected(rig)
    await lose_all_fragments(rig)
    await repair(rig)
    await protected(rig)
    rig.require(await steps.fail_over_and_back(rig), "no planned failover")
    rig.require(await steps.force_failover_and_fail_back(rig), "no failback")
    await protected(rig)


SCENES = {scene.__name__: scene for scene in (classes_and_tiering, backups, second_site)}


def run(name: str, layout: str) -> None:
    async def main(clock: Any) -> None:
        rig = Rig(f"{name}/{layout}", LAYOUTS[layout], clock, tracing(clock, show=False))
        async with rig.running(in_volume=True):
            with trio.fail_after(RUN_S):
                await SCENES[name](rig)
            print("held:", name, layout, flush=True)

    simulate(main, 0)


if __name__ == "__main__":
    failed = False
    for case in [sys.argv[1:]] if sys.argv[1:] else itertools.product(SCENES, LAYOUTS):
        child = multiprocessing.get_context("fork").Process(target=run, args=case)
        child.start()
        child.join()
        failed |= bool(child.exitcode)
    sys.exit(failed)
