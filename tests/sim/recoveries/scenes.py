"""Performs the recoveries, and compares the readings of every row with its declared outcome."""

from __future__ import annotations

import dataclasses
import posixpath
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from cfs.core.recoveries import STATES, Outcome, Recovery
from cfs.core.root import records, restore_hold, restore_review
from cfs.fs.client.tree_removal import empty_tree
from tests.sim.pairs import mishaps, steps
from tests.sim.pairs.rig import TINY, Rig
from tests.sim.pairs.shell import S3_OPTIONS
from tests.sim.pairs.site import MASTER_KEY, Site
from tests.sim.recoveries.probes import PROBES, Reading, Stage

Readings = dict[str, Reading]
SETTLE_S = 5.0
"""How long schedules and pins take to find a restored directory."""
LISTS_ADDITIONS = {"NFS exports, SMB shares and users", "OIDC providers and rules"}
"""The rows of which a failback carries over only the old primary's removals and changes."""


async def change(stage: Stage, rows: Callable[[str], bool] = lambda _row: True) -> None:
    for row, probe in PROBES.items():
        if rows(row):
            await probe.change(stage)


async def read(site: Site, *directories: str) -> Readings:
    return {row: await probe.read(site, directories) for row, probe in PROBES.items()}


def judge(
    rig: Rig,
    recovery: Recovery,
    *,
    copy: Readings,
    present: Readings,
    after: Readings,
    later: Readings | None = None,
    common: Readings | None = None,
) -> None:
    """Check a recovery's cell of every row, and that the readings can tell the outcomes apart.

    `present` was read at the destination just before. If that is not the source of the copy,
    `later` was read at the source. `common` is the state from which two sites have diverged.
    """
    wrong = []
    for state in STATES:
        row, outcome = state.name, state.outcome(recovery)
        old, now, found = copy[row], present[row], after[row]
        if outcome == Outcome.KEPT:
            is_right = found == now != old
        elif outcome == Outcome.ROLLED_BACK:
            is_right = found == old != (later or present)[row]
        elif outcome == Outcome.MERGED:
            base = common and common[row]
            is_right = old != found == _merged(recovery, row, old, now, base) != now
        else:
            is_new = [value not in (old.get(key), now.get(key)) for key, value in found.items()]
            is_right = any(is_new) or (not found and bool(old and now))
        if not is_right:
            wrong.append(
                f"{recovery} is declared to leave '{row}' {outcome}, but the copy had {old}, the "
                f"destination had {now}, and the result is {found}"
            )
        rig.trace.counts["cells"] += 1
    rig.require(not wrong, "\n".join(wrong))


def _merged(recovery: Recovery, row: str, old: Reading, now: Reading, base: Any) -> Reading:
    if recovery != Recovery.FAILBACK:
        return old | now
    changed = {key for key in (*base, *now) if base.get(key) != now.get(key)}
    changed &= base.keys() if row in LISTS_ADDITIONS else changed
    kept = {key: value for key, value in old.items() if key not in changed}
    return kept | {key: now[key] for key in changed if key in now}


async def _add_tier(site: Site) -> None:
    policy = {"recall_reads": 0, "after_s": 0}
    await site.command("tier_add", target={"url": f"s3://{site.tier}"}, policy=policy)
    site.has_tier = True


def _pair(top: str) -> tuple[str, str]:
    """Return the directory that stays after the copy, and the one that is deleted."""
    return f"{top}/stays", f"{top}/gone"


async def remove(site: Site, path: str) -> None:
    async def work(files: Any) -> None:
        async def ignore(_count: int) -> None:
            pass

        await empty_tree(files, (await files.walk(path)).ino, ignore)
        parent, name = posixpath.split(path)
        await files.rmdir((await files.walk(parent)).ino, name.encode())

    await site.client(work)


async def _succeed(rig: Rig, running: Awaitable[Any]) -> list[str]:
    command = await running
    rig.require(not command.code, f"cfs {' '.join(command.words)} failed: {command.lines}")
    return command.lines


async def one_site(rig: Rig) -> None:
    """Recover from the trash, a snapshot, a full backup and a metadata backup."""
    site, data, volume = rig.primary, _pair("/data"), _pair("/.volumes/main")
    await _add_tier(site)
    await site.command("volume_create", name="main")
    await change(Stage(site, "a", (*data, *volume)))
    await _succeed(rig, site.backup("create"))
    await _succeed(rig, site.cfs("admin", "backup", mishaps.METADATA, *S3_OPTIONS))
    of_data, of_gone, of_volume = [await read(site, *each) for each in (data, data[1:], volume)]
    await change(Stage(site, "b", data[:1]))
    rig.require(await site.job("volume_remove", name="main"), "the volume is not removed")

    async def check(recovery: Recovery, copy: Readings, where: tuple[str, ...], run: Any) -> None:
        present = await read(site, *where)
        await run
        await trio.sleep(SETTLE_S)
        judge(rig, recovery, copy=copy, present=present, after=await read(site, *where))

    await remove(site, data[1])
    await check(Recovery.UNDELETE, of_gone, data[1:], _undelete(site, data[1]))
    await remove(site, data[1])
    snapshot = "/.snapshots/mark-a/data"
    await check(Recovery.SNAPSHOT, of_data, data, _roll_back(rig, snapshot))
    await check(Recovery.CLONE, of_data, _pair("/clone"), steps.copy_tree(rig, snapshot, "/clone"))
    restore = site.backup("restore", "--path", "/data", "--to", "/path")
    await check(Recovery.PATH, of_data, _pair("/path"), _succeed(rig, restore))
    restore = site.backup("restore", "--path", "/.volumes/main")
    await check(Recovery.VOLUME, of_volume, volume, _succeed(rig, restore))
    await _restore_cluster(rig, of_data, data)
    await remove(site, data[1])
    await check(Recovery.METADATA, of_data, data, _restore_metadata(rig))
    _check_declared(rig, site)


async def _undelete(site: Site, path: str) -> None:
    (await steps.undelete_path(site, path)).check()


async def _roll_back(rig: Rig, snapshot: str) -> None:
    rig.require(await steps.copy_tree(rig, snapshot, "/data", restore=True), "no restore")


async def _restore_cluster(rig: Rig, copy: Readings, where: tuple[str, ...]) -> None:
    site = rig.new_site("new.", dataclasses.replace(TINY, shards=3))
    await site.start(rig.nursery)
    await _add_tier(site)
    present = await read(site, *where)
    output = "".join(await _succeed(rig, site.backup("restore", "--master-key", MASTER_KEY)))
    judge(rig, Recovery.CLUSTER, copy=copy, present=present, after=await read(site, *where))
    for words in ("the storage class mark-a", "S3 key until-b", "SMB user until-b"):
        rig.require(words in output, f"the restore of the cluster does not list {words}: {output}")
    rig.require(await has_review(site), "the restored cluster asks for no review")
    site.stop()


async def _restore_metadata(rig: Rig) -> None:
    await trio.sleep(SETTLE_S)
    await mishaps.first_start(rig, await mishaps.lose_and_restore(rig))
    await mishaps.resume(rig, rig.primary)
    rig.require(not await has_review(rig.primary), "the storage nodes knew the newer rights")


async def has_review(site: Site) -> bool:
    return any(restore_review.COMMAND in problem for problem in await site.problems())


async def two_sites(rig: Rig) -> None:
    """Fail over without the primary's last changes, change both sites, and fail back."""
    old = rig.primary
    where = stays, gone, added, promoted = "/stays", "/gone", "/added", "/promoted"
    await _add_tier(old)
    await rig.add_secondary()
    new = rig.secondary
    assert new is not None
    await change(Stage(old, "a", (stays, gone)))
    rig.require(await rig.catch_up(), "the secondary does not catch up")
    lacking = [problem for problem in await new.problems() if "storage class mark-a" in problem]
    rig.require(lacking, "the secondary does not warn of the class that it lacks")
    common, present = await read(old, *where), await read(new, *where)
    with rig.partitioned():
        await change(Stage(old, "b", (stays, added)))
        later = await read(old, *where)
        await new.command("site_failover", site=new.name, accept_loss=True)
        after = await read(new, *where)
        judge(rig, Recovery.FAILOVER, copy=common, present=present, after=after, later=later)
        rig.require(await has_review(new), "the promoted site asks for no review")
        merged = {s.name for s in STATES if s.outcome(Recovery.FAILBACK) == Outcome.MERGED}
        await change(Stage(new, "c", (promoted,)), merged.__contains__)
    copy = await read(new, *where)
    await trio.sleep(SETTLE_S)
    planned = await fail_back(rig, new, dry_run=True)
    for words in ("/added gets the storage class", "quota:tree:/added", "schedule:/added", "smb-"):
        rig.require(words in str(planned), f"the dry run does not list {words}: {planned}")
    await fail_back(rig, new)
    await trio.sleep(SETTLE_S)
    after = await read(old, *where)
    judge(rig, Recovery.FAILBACK, copy=copy, present=later, after=after, common=common)
    rig.require(not await has_review(new), "the failback does not end the review")
    await _check_trash(rig, old)
    for site in rig.sites:
        _check_declared(rig, site)


async def fail_back(rig: Rig, site: Site, **options: Any) -> dict[str, Any]:
    number = (await site.command("site_failback", **options))["id"]
    is_done = await site.wait_for(number) or await site.wait_for(number)
    job = site.cluster.root_server().jobs.find(number)
    rig.require(is_done, f"the failback is {job.state}: {job.last_error or job.message}")
    if not options.get("dry_run"):
        primary = next(each for each in rig.sites if each.name == job.result["site"])
        is_held = restore_hold.is_held(primary.cluster.root().state)
        rig.require(job.result["held"] == is_held, f"the hold is misreported: {job.result}")
    return job.result


async def _check_trash(rig: Rig, site: Site) -> None:
    """Check that the failback has left none of its files in the trash."""
    entries = await site.client(lambda files: files.list_directory("/.snapshots/.trash"))
    names = {entry.name.split(b".", 2)[2].decode() for entry in entries}
    rig.require(names == {"mark-a"}, f"the trash has {sorted(names)}")


def _check_declared(rig: Rig, site: Site) -> None:
    """Check the root group itself for keys and secrets that the sources did not reveal."""
    state = site.cluster.root().state
    keys = {chr(key[0]) for key, _ in state.scan(b"\0", b"\xff")} - {records.SECRET_PREFIX.decode()}
    secrets = {"".join(name.partition("/")[:2]) for name in records.read_secrets(state)}
    unknown = keys - set("".join(s.keys for s in STATES))
    unknown |= secrets - {name for s in STATES for name in s.secrets}
    rig.require(not unknown, f"add {sorted(unknown)} to a row of STATES in cfs/core/recoveries.py")
