"""Steps that assign storage classes, and that recover directories which have one."""

from __future__ import annotations

import posixpath
from typing import Any

from cfs.core.errors import Refused
from tests.sim.pairs import mishaps, protections, steps
from tests.sim.pairs.rig import Rig

NARROW, SAFE = "narrow", "safe"
"""A class on two of the three nodes, and one with more parity than the default class."""


async def assign(rig: Rig, directory: str = "") -> bool:
    """Assign a class to the directory of a file, after creating it if necessary."""
    site, name = rig.primary, rig.rng.choice((NARROW, SAFE))
    if not directory and not rig.promises.live:
        return False
    directory = directory or posixpath.dirname(rig.rng.choice(sorted(rig.promises.live)))
    for storage in site.cluster.storages()[1:] if name == NARROW else ():
        await site.command("disks_label", node=storage.name, disk_class="nvme")
    disks, parity = ("nvme", 1) if name == NARROW else ("any", 2)
    try:
        await site.command("class_create", name=name, disks=disks, profile=[1, parity])
    except Refused as error:
        return rig.succeeded(False, error)
    job = (await site.command("class_assign", path=directory, name=name))["id"]
    rig.promises.classes[directory] = name
    return rig.succeeded(await site.follow(job), f"the assignment of {name}")


async def assign_new(rig: Rig) -> bool:
    """Write a file in a new directory, and give that a class."""
    directory = f"{rig.oracle.top}/{rig.new_name('d')}"
    await steps.write_file(rig, f"{directory}/{rig.new_name('f')}", rig.oracle.new_blocks(6))
    return await assign(rig, directory)


async def assign_after_backup(rig: Rig) -> bool:
    """Restore metadata that is older than a class, once the old copies of its data are freed."""

    async def change(rig: Rig) -> bool:
        return await assign(rig) and await steps.wait(rig)

    return await mishaps.restore_after(rig, change)


async def diverge(rig: Rig) -> bool:
    """Fail back a directory that got its class, unknown at the other site, after the failover."""
    return await mishaps.diverge_and_fail_back(rig, assign_new)


async def delete_and_recover(rig: Rig) -> bool:
    """Delete a directory that has a class, and bring it back from the trash or from a snapshot."""
    if rig.had_mishap or not await assign_new(rig):
        return False
    directory, name = list(rig.promises.classes.items())[-1]
    (path,) = (path for path in rig.promises.live if path.startswith(f"{directory}/"))
    from_trash = protections.TRASH in rig.promises.protections
    if not from_trash:
        await steps.take_snapshot(rig)

    async def remove(files: Any) -> None:
        for each, call in ((path, files.unlink), (directory, files.rmdir)):
            parent, last = posixpath.split(each)
            await call((await files.walk(parent)).ino, last.encode())

    await rig.primary.client(remove)
    if from_trash:
        (await steps.undelete_path(rig.primary, directory)).check()
    else:
        source = f"/.snapshots/{list(rig.promises.snapshots)[-1]}{directory}"
        is_restored = await steps.copy_tree(rig, source, directory, restore=True)
        rig.require(is_restored, f"{directory} is not restored")
    await protections.check_class(rig, rig.primary, directory, name)
    return True
