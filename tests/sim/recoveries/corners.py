"""Recoveries whose result depends on more than one change, so that no probe shows it."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import trio

from cfs.core.api.quota import TREE, USER
from cfs.core.errors import Unavailable
from cfs.core.ids import ROOT_INO
from cfs.fs.root.sites.limit_merge import Setter
from cfs.fs.store.jobs import Delete
from tests.sim.engine import inside
from tests.sim.pairs import mishaps, protections, steps
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.site import Site
from tests.sim.recoveries.scenes import SETTLE_S, fail_back, remove

KIB = 1 << 10


async def _directory(site: Site, path: str) -> int:
    return (await site.client(lambda files: files.make_directories(path))).ino


async def _set(site: Site, command: str, **arguments: Any) -> None:
    job = (await site.command(command, **arguments))["job"]
    assert not job or await site.follow(job)


async def _protect(site: Site, path: str, count: int) -> None:
    """Set a quota of `count` KiB, and as many weekly snapshots."""
    ino = await _directory(site, path)
    await _set(site, "quota_set", kind=TREE, id=ino, name=path, bytes=count * KIB)
    await site.command("snapshot_schedule", scope=ino, path=path, keep={"weekly": count})


async def _rename(site: Site, old: bytes, new: bytes) -> None:
    await site.client(lambda files: files.rename(ROOT_INO, old, ROOT_INO, new))


async def _diverge(old: Site, new: Site) -> None:
    await old.command("volume_create", name="late")
    await _set(old, "volume_set", name="late", bytes=50 * KIB)
    await _set(old, "volume_set", name="main", bytes=90 * KIB)
    await _set(old, "quota_set", kind=USER, id=7, name="ann", bytes=KIB)
    await _set(old, "quota_remove", kind=TREE, id=await _directory(old, "/removed"))
    for path in ("/raised", "/both", "/aside/new", "/outer/inner", "/left", "/.volumes/late/new"):
        await _protect(old, path, 30)
    await _protect(old, "/lowered", 2)
    await _rename(old, b"before", b"renamed")
    for path in ("/raised/file", "/.volumes/main/file"):
        await old.client(
            lambda files, path=path: files.write_file(path, bytes(12 * KIB), sync=True)
        )
    await new.command("site_failover", site=new.name, accept_loss=True)
    for path in ("/both", "/outer", "/aside/other"):
        await _protect(new, path, 7)
    await _rename(new, b"left", b"right")


async def limits_at_failback(rig: Rig) -> None:
    """Change quotas and schedules at both sites, and interrupt the failback twice."""
    await rig.add_secondary()
    old, new = rig.sites
    await old.command("volume_create", name="main")
    await _set(old, "volume_set", name="main", bytes=5 * KIB)
    for path in ("/raised", "/lowered", "/both", "/removed", "/before/below"):
        await _protect(old, path, 5)
    for path in ("/aside", "/outer/inner", "/left"):
        await _directory(old, path)
    assert await rig.catch_up()
    with rig.partitioned():
        await _diverge(old, new)
    await trio.sleep(SETTLE_S)
    planned = (await fail_back(rig, new, dry_run=True))["changes"]
    set_limit, interrupted = Setter.set, {"/raised", "/renamed/below"}

    async def set_and_fail(setter: Setter, limit: Any) -> None:
        await set_limit(setter, limit)
        if limit.name in interrupted:
            interrupted.remove(limit.name)
            raise Unavailable("interrupted")

    with patch.object(Setter, "set", set_and_fail):
        conflicts = [path for path, _ in (await fail_back(rig, new))["conflicts"]]
    expected = ["/aside/new"]
    expected += [f"quota:tree:/{name}" for name in ("aside/new", "both", "outer/inner", "removed")]
    expected += [f"schedule:/{name}" for name in ("aside/new", "both", "lowered")]
    for listed in (conflicts, [row["path"] for row in planned if row["reason"]]):
        assert sorted(p for p in listed if not p.startswith("snapshot:")) == expected, listed
    alike = {"/raised": 30, "/right": 30, "/.volumes/late/new": 30, "/removed": 5}
    alike |= {"/both": 7, "/outer": 7, "/aside/other": 7, "/renamed/below": 5}
    rows = (await old.command("quota_list"))["quotas"]
    assert {row["state"] for row in rows} == {"active"}, rows
    sizes = {row["name"]: row["bytes_hard"] // KIB for row in rows}
    assert sizes == alike | {"/lowered": 2, "ann": 1, "volume main": 90, "volume late": 50}, sizes
    kept = {
        s["path"]: s["keep"]["weekly"] for s in (await old.command("schedule_list"))["schedules"]
    }
    assert kept == alike | {"/lowered": 5, "/outer/inner": 30}, kept


async def failback_after_restore(rig: Rig) -> None:
    """A primary whose metadata was restored is merged once the sites have been in step again."""
    await rig.add_secondary()
    assert await mishaps.restore_after(rig, steps.wait)
    assert await steps.force_failover_and_fail_back(rig)
    await rig.check()


async def backup_of_lost_data(rig: Rig) -> None:
    """A scheduled backup that misses fragments goes on, and reports them."""
    await steps.back_up(rig)
    await steps.write(rig, 6)
    for machine, segment, _ in rig.primary.fragments():
        with inside(machine):
            await machine.node.service.committers()[0].submit(Delete(segments=(segment,)))
    assert await steps.schedule_backups(rig)
    await protections.check_schedules(rig)
    await trio.sleep(SETTLE_S)
    assert any("data is lost" in problem for problem in await rig.primary.problems())


async def recreated_parents(rig: Rig) -> None:
    """Restore one file of a deleted tree, whose directories the command creates first."""
    site, directory = rig.primary, "/vault/deep/er"
    await site.command("class_create", name="safe", disks="any", profile=[1, 1])
    await _directory(site, directory)
    assert await site.job("class_assign", path="/vault", name="safe")
    await site.client(lambda files: files.write_file(f"{directory}/file", b"data", sync=True))
    await site.command("snapshot_create", name="monday")
    await remove(site, "/vault")
    await _directory(site, directory)
    source = f"/.snapshots/monday{directory}/file"
    assert await steps.copy_tree(rig, source, f"{directory}/file", restore=True)
    for each in ("/vault", directory):
        await protections.check_class(rig, site, each, "safe")
