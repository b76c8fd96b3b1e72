"""Checks that settings, locks, schedules and the audit log have survived."""

from __future__ import annotations

from typing import Any

import trio

from cfs.core.root import audit, sites, snapshots
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.s3 import S3
from tests.sim.pairs.site import REPOSITORY, Site
from tests.sim.pairs.survey import read_version
from tests.sim.pairs.timers import SCHEDULE_S, SETTLE_S

TRASH, QUOTA = "trash", "quota"
S3_BUCKET, OBJECT_LOCK = "bucket", "Object Lock"
BACKUP_SCHEDULE, SNAPSHOT_SCHEDULE = "backup schedule", "snapshot schedule"
QUOTA_BYTES = 100 << 20


async def check_settings(rig: Rig, site: Site) -> None:
    """Check the protections that every copy of the file system must have."""
    on = rig.promises.protections
    if TRASH in on:
        rig.require((await site.command("trash_keep"))["keep_s"], f"{site.name}: the trash is off")
    if QUOTA in on:
        limits = [row.get("bytes_hard") for row in (await site.command("quota_list"))["quotas"]]
        rig.require(QUOTA_BYTES in limits, f"{site.name}: the quota is gone")
    if SNAPSHOT_SCHEDULE in on:
        schedules = (await site.command("schedule_list"))["schedules"]
        rig.require(schedules, f"{site.name}: the snapshot schedule is gone")
    for directory, name in rig.promises.classes.items():
        await check_class(rig, site, directory, name)
    if OBJECT_LOCK in on:
        await check_locks(rig, site)


async def check_class(rig: Rig, site: Site, directory: str, name: str) -> None:
    """Check that a directory and its entries have a storage class."""

    async def work(files: Any) -> set[str]:
        inos = [(await files.walk(directory)).ino]
        inos += [entry.ino for entry in await files.list_directory(directory)]
        return {(await files.getattr(ino)).storage_class for ino in inos}

    found = await site.client(work)
    rig.require(found == {name}, f"{site.name}: {directory} has the classes {found}, not {name}")


async def check_locks(rig: Rig, site: Site) -> None:
    """Check the bucket's settings, that version ids keep their bytes, and that locks hold."""

    async def work(files: Any) -> list[str]:
        s3, violations = S3(files), []
        for setting in ("versioning", "object-lock"):
            if b">Enabled<" not in (await s3.request("GET", "", f"{setting}=")).body:
                violations += [f"{setting} is off"]
        for version in rig.promises.versions:
            if await read_version(s3, rig.oracle, version) not in (version.block, None):
                violations.append(f"{version} has other contents")
            if version.locked:
                reply = await s3.request("DELETE", version.key, f"versionId={version.id}")
                if reply.status < 300:
                    violations.append(f"{version} is not locked")
        return violations

    violations = await site.client(work)
    rig.require(not violations, f"{site.name}: {violations}")


async def check_schedules(rig: Rig) -> None:
    """Check that the schedules still produce backups and snapshots."""
    probes = {SNAPSHOT_SCHEDULE: _scheduled_snapshots, BACKUP_SCHEDULE: _manifests}
    before = {name: probes[name](rig) for name in probes if name in rig.promises.protections}
    with trio.move_on_after(3 * SCHEDULE_S):
        while before := {n: old for n, old in before.items() if not probes[n](rig) - old}:  # noqa: ASYNC110
            await trio.sleep(0.5)
    rig.require(not before, f"the {' and the '.join(before)} has stopped")


async def check_replica(rig: Rig) -> None:
    """Check that the secondary gets all that the primary can read, unless a problem is reported."""
    if (secondary := rig.secondary) is None:
        return
    intact, damaged = rig.oracle.intact, rig.oracle.damaged
    for _ in range(3):
        lacking = intact[rig.primary.name] - intact[secondary.name] - damaged[secondary.name]
        if not lacking:
            return
        await trio.sleep(SETTLE_S)
        await rig.check()
    problems = await secondary.problems()
    if rig.primary.oldest_key() < rig.oldest_shared_key:  # a restore has brought it back
        is_excused = any("differs from this site's" in problem for problem in problems)
    else:
        is_excused = any(damaged.values()) and bool(problems)
    rig.require(is_excused, f"{secondary.name} lacks blocks {sorted(lacking)}")


def check_audit(rig: Rig) -> None:
    """Check that no entry of an audit log has expired, since none is even a day old."""
    for site in () if rig.skipped_s else rig.sites:
        first = audit.read_head(site.cluster.root().state).first
        rig.require(first == 1, f"{site.name} has lost {first - 1} entries of its audit log")


def _scheduled_snapshots(rig: Rig) -> set[Any]:
    """Return those of the site that accepts writes, which a refused failback leaves promoted."""
    states = (site.cluster.root().state for site in rig.sites)
    writable = (state for state in states if not sites.follows(state))
    return {s.epoch for state in writable for s in snapshots.ready(state) if s.schedule}


def _manifests(rig: Rig) -> set[Any]:
    return set(rig.objects(f"{REPOSITORY}backups/"))
