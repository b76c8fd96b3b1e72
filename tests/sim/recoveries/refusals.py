"""The metadata restores for which the storage nodes are stopped, restarted or not asked."""

from __future__ import annotations

import trio

from cfs.core.errors import Refused
from cfs.core.root.records import JobState
from tests.sim.pairs import mishaps, rights, steps
from tests.sim.pairs.rig import Rig
from tests.sim.recoveries.scenes import has_review


async def stopped_storage(rig: Rig) -> None:
    """The node refuses to start without the storage nodes, and then asks for a review."""
    site, cluster = rig.primary, rig.primary.cluster
    await rights.grant(rig)
    await rights.grant(rig)
    await mishaps.back_up_metadata(rig)
    await rights.withdraw(rig)
    for storage in cluster.storages():  # at once, so the withdrawal must have been durable
        cluster.held_down.add(storage.name)
        storage.cut_power(None)
    machine = await mishaps.lose_and_restore(rig)
    try:
        await mishaps.first_start(rig, machine)
    except Refused as error:
        rig.require(storage.name in str(error) and "--map-from" in str(error), str(error))
    else:
        rig.require(False, "the restored node has started without a storage node")
    cluster.held_down.intersection_update({machine.name})
    await mishaps.first_start(rig, machine)
    await mishaps.resume(rig, site)
    rights.check(rig)
    (kept,), (withdrawn,) = rig.granted, rig.withdrawn
    listed = "".join((await site.cfs("admin", "review")).lines)
    rig.require(f"S3 key {kept}" in listed and f"key {withdrawn}" not in listed, listed)
    await site.cfs("admin", "release")
    rig.require(await has_review(site), "the review has ended with the release")
    await site.cfs("admin", "review", "--done")
    await trio.sleep(2)
    rig.require(not await has_review(site), "the review does not end")


async def unknown_class(rig: Rig) -> None:
    """Without the newer map, data in a newer class is neither linked nor declared lost."""
    site = rig.primary
    await steps.write(rig, 6)
    await mishaps.back_up_metadata(rig)
    await site.command("class_create", name="later", disks="any", profile=[1, 1])
    rig.require(await site.job("class_assign", path="/data", name="later"), "no assignment")
    await steps.wait(rig, 12)
    await mishaps.first_start(rig, await mishaps.lose_and_restore(rig, "--no-newer-map"))
    with trio.fail_after(mishaps.RELINK_S):
        while (server := site.cluster.root_server()) is None or not any(  # noqa: ASYNC110
            job.state == JobState.FAILED for job in server.jobs.active("relink")
        ):
            await trio.sleep(0.5)
    problems = await site.problems()
    rig.require(any("storage class" in p and "--map-from" in p for p in problems), str(problems))
