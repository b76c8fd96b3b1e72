"""Damaged and unreachable buckets, wrong clocks, and the loss of the metadata node."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import trio

from cfs.core.api.cluster import NodeState
from cfs.core.errors import Refused
from cfs.fs.recovery import restore
from cfs.fs.recovery.first_start import take_newer_state
from cfs.fs.store import fragment_log
from tests.sim.disks import ProcessDirectory, SimStore
from tests.sim.machine import Machine, MemoryNote
from tests.sim.pairs import protections, steps
from tests.sim.pairs.oracle import BACKUPS, Promises
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.shell import S3_OPTIONS
from tests.sim.pairs.site import MASTER_KEY, REPOSITORY, Site

METADATA = "s3://bucket/metadata"
DAY_NS = steps.DAY_S * 10**9
CLOCK_ERRORS_NS = (3 * DAY_NS, 800 * DAY_NS, -3 * DAY_NS, -800 * DAY_NS)
RELINK_S = 60.0

# --- buckets


async def damage_tier(rig: Rig, site: Site | None = None, share: float = 0.7) -> bool:
    """Delete or corrupt objects of a tier. `put_back` can undo that."""
    site = site or rig.rng.choice((rig.primary, *rig.sites))
    if not rig.objects(f"{site.tier}segments/"):
        return False
    await _begin(rig)
    for name in rig.objects(f"{site.tier}segments/"):
        if rig.rng.random() < share:
            rig.removed.setdefault(name, rig.s3.objects[name])
            _spoil(rig, name, corrupt=rig.rng.random() < 0.3)
    await rig.accept_damage(site.name)
    return True


async def put_back(rig: Rig) -> bool:
    """Repair the tiers from the provider's own copies."""
    rig.s3.objects |= rig.removed
    return bool(rig.removed) and not rig.removed.clear()


async def damage_backup(rig: Rig, folder: str = "") -> bool:
    """Delete or corrupt the newest object of one kind in the repository.

    Only reading finds corruption, so the administrator verifies the backups after that.
    """
    folder = folder or rig.rng.choice(("packs", "packs", "packs", "trees", "backups"))
    if not rig.objects(f"{REPOSITORY}{folder}/"):
        return False
    await _begin(rig)
    before = await rig.backups()
    name = max(rig.objects(f"{REPOSITORY}{folder}/"), key=lambda name: name.rpartition("/")[2])
    corrupt = rig.rng.random() < 0.3
    _spoil(rig, name, corrupt=corrupt)
    after = await rig.backups()
    if corrupt or rig.rng.random() < 0.5:
        verified = await rig.primary.backup("verify", "--all")
        newest = max(before, default=0)
        is_hit = after.get(newest) != before.get(newest) and max(after, default=0) <= newest
        lost_manifest = folder == "backups" and not corrupt
        if is_hit and not verified.code and lost_manifest and rig.had_metadata_restore:
            # Without its manifest, a backup that a restored cluster has forgotten looks unfinished.
            status = await rig.primary.command("backup_status")
            is_hit = any(destination["number"] >= newest for destination in status["destinations"])
        rig.require(verified.code or not is_hit, f"verify misses the damage of backup {newest}")
    await rig.accept_damage(BACKUPS)
    return True


async def hide_repository(rig: Rig) -> bool:
    """Back up while the destination is empty, as one that is not mounted is."""
    status = await rig.primary.command("backup_status")
    if not any(destination["number"] for destination in status["destinations"]):
        return False
    await _begin(rig)
    hidden = {n: rig.s3.objects.pop(n) for n in list(rig.s3.objects) if n.startswith(REPOSITORY)}
    command = await rig.primary.backup("create")
    rig.require(command.code, "a backup to an empty destination has started again at number 1")
    rig.s3.objects |= hidden
    return True


async def damage_disks(rig: Rig) -> bool:
    """Corrupt the end of every fragment at the primary, which no parity can repair."""
    await _begin(rig)
    for machine, _, entry in rig.primary.fragments():
        machine.disk.flip(
            fragment_log._name(entry.log_file), entry.payload_at + entry.payload_length - 1
        )
    await rig.accept_damage(rig.primary.name)
    return True


async def cut_off(rig: Rig, prefix: str = "") -> bool:
    """Make a bucket unreachable until the next check."""
    prefixes = [site.tier for site in rig.sites if site.has_tier] + [REPOSITORY] * rig.has_backups
    if prefixes:
        rig.had_mishap = True
        rig.s3.unreachable.add(prefix or rig.rng.choice(prefixes))
    return bool(prefixes)


async def _begin(rig: Rig) -> None:
    """Check everything before a fault, so that it excuses only the damage that it does itself."""
    await rig.check()
    rig.had_mishap = True


def _spoil(rig: Rig, name: str, *, corrupt: bool) -> None:
    rig.held_data.discard(name)
    rig.trace.line(f"{name} is {'corrupted' if corrupt else 'lost'}")
    data = rig.s3.objects.pop(name)
    if corrupt:
        rig.s3.objects[name] = rig.rng.randbytes(len(data))


# --- clocks


async def set_wrong_clock(rig: Rig, error_ns: int = 0, role: str = "") -> bool:
    """Correct all clocks, and then make one wrong, or all those of one site."""
    await correct_clocks(rig)
    rig.had_mishap = True
    site = rig.primary if role else rig.rng.choice((rig.primary, *rig.sites))
    error_ns = error_ns or rig.rng.choice(CLOCK_ERRORS_NS)
    role = role or rig.rng.choice(("meta", "meta", "meta", "storage", "client", "all"))
    rig.trace.line(f"the clock of {site.name}'s {role} is off by {error_ns // DAY_NS} days")
    if role in ("client", "all"):
        site.client_clock_ns = error_ns
    machines = [m for m in site.cluster.machines.values() if role in (m.role, "all")]
    for machine in machines if role == "all" else machines[:1]:
        machine.wall.offset_ns += error_ns
    await trio.sleep(rig.rng.choice((0, 3)))
    return True


async def correct_clocks(rig: Rig) -> bool:
    was_wrong, right_ns = False, rig.skipped_s * 10**9
    for site in rig.sites:
        was_wrong |= bool(site.client_clock_ns)
        site.client_clock_ns, site.cluster.clocks_off_ns = 0, right_ns
        for machine in site.cluster.machines.values():
            was_wrong |= machine.wall.offset_ns != right_ns
            machine.wall.offset_ns = right_ns
    return was_wrong


async def let_days_pass(rig: Rig) -> None:
    """Skip three days, in which the trash, old versions, locks and audit entries expire."""
    rig.skipped_s += 3 * DAY_NS // 10**9
    await correct_clocks(rig)
    await trio.sleep(3)
    command = await rig.primary.cfs("admin", "clock", "--accept")
    rig.require(not command.code, f"the new time is not accepted: {command.lines}")
    rig.promises.trash.clear()
    rig.promises.versions.clear()
    rig.oracle.stranded.trash.clear()
    rig.oracle.stranded.versions.clear()


async def check_locks(rig: Rig) -> bool:
    if protections.OBJECT_LOCK not in rig.promises.protections:
        return False
    await protections.check_locks(rig, rig.primary)
    return True


# --- metadata


async def back_up_metadata(rig: Rig) -> bool:
    command = await rig.primary.cfs("admin", "backup", METADATA, *S3_OPTIONS)
    rig.require(not command.code, f"no metadata backup: {command.lines}")
    rig.saved = rig.oracle.save()
    return True


async def restore_metadata(rig: Rig) -> bool:
    """Lose the primary's metadata node, and follow docs/recovery.md."""
    assert rig.saved is not None
    await _begin(rig)
    site = rig.primary
    machine = await lose_and_restore(rig)
    await first_start(rig, machine)
    rig.oracle.roll_back(site.name, rig.saved)
    if any(name.startswith(site.tier) for name in rig.removed):
        rig.oracle.give_up(site.name)  # the damage may have hit what only this backup refers to
    rig.is_held, rig.held_data = True, _stored_data(rig)
    await resume(rig, site)
    await rig.check()
    return True


async def restore_after(rig: Rig, change: Callable[[Rig], Awaitable[bool]]) -> bool:
    """Make a change between a metadata backup and its restore, unless the seed is doing so too."""
    if rig.saved is not None or rig.is_held:
        return False
    await back_up_metadata(rig)
    is_changed = await change(rig)
    return await restore_metadata(rig) and await release(rig) and is_changed


async def diverge_and_fail_back(rig: Rig, change: Callable[[Rig], Awaitable[bool]]) -> bool:
    """Make a change at the primary that a forced failover misses, and fail back."""
    if rig.had_mishap or not await steps.add_secondary(rig):
        return False
    return await steps.force_failover_and_fail_back(rig, change)


async def lose_and_restore(rig: Rig, *options: object) -> Machine:
    """Lose the primary's metadata node, run `cfs admin restore`, and leave the node stopped."""
    site, machine = rig.primary, rig.primary.meta
    site.cluster.held_down.add(machine.name)
    machine.cut_power(None)
    machine.empty()
    _restore_onto(machine)
    words = ("admin", "restore", METADATA, "--master-key", MASTER_KEY, *options, *S3_OPTIONS)
    command = await site.cfs(*words, directory=rig.new_name("meta"))
    rig.require(not command.code, f"the metadata is not restored: {command.lines}")
    site.cluster.watch.commands.clear()  # the logs continue from the backup
    rig.had_metadata_restore = True
    return machine


async def first_start(rig: Rig, machine: Machine) -> None:
    """Start a restored node as `cfs serve meta` does. Raises Refused if it refuses to start."""
    cluster, refusals = rig.primary.cluster, []

    async def main(_machine: Machine, life: Any) -> None:
        try:
            await take_newer_state(life.process(machine, "process.Process"))
        except Refused as error:
            refusals.append(error)
        life.scope.cancel()  # the cluster starts the node's own process
        await trio.sleep_forever()

    await (await machine.start(cluster.nursery, main)).ended.wait()
    rig.require(not machine.failures, f"the restored node has failed: {machine.failures}")
    if refusals:
        raise refusals[0]
    cluster.held_down.discard(machine.name)


async def release(rig: Rig) -> bool:
    """Abandon the data that the restore has rolled back, and let the deleters continue."""
    if not rig.is_held:
        return False
    await rig.check()
    deleted = rig.held_data - _stored_data(rig)
    rig.require(not deleted, f"{len(deleted)} segments or objects were deleted during the hold")
    rig.require(
        any("cfs admin release" in p for p in await rig.primary.problems()), "no hold shows"
    )
    rig.require(not (await rig.primary.cfs("admin", "release")).code, "the release failed")
    rig.oracle.stranded, rig.is_held, rig.saved = Promises(), False, None
    rig.oracle.release_unpromised()
    count = max(site.cluster.newest_map().shard_count for site in rig.sites)
    if rig.primary.cluster.newest_map().shard_count < count:  # as the status then advises
        await rig.primary.job("shard_count_set", count=count)
    return True


def _stored_data(rig: Rig) -> set[object]:
    folders = (f"{rig.primary.tier}segments/", f"{REPOSITORY}packs/", f"{REPOSITORY}backups/")
    objects = {name for folder in folders for name in rig.objects(folder)}
    return objects | {segment for _, segment, _ in rig.primary.fragments()}


async def resume(rig: Rig, site: Site) -> None:
    """Wait until a restored site has located its data, for which it may need its tier again."""
    cluster = site.cluster
    with trio.fail_after(RELINK_S):
        while (root := cluster.root()) is None or any(  # noqa: ASYNC110 - polls the cluster
            record.node.state != NodeState.IN for record in root.nodes()
        ):
            await trio.sleep(0.5)
        cluster.shape = dataclasses.replace(cluster.shape, shards=root.cluster().shard_count)
        had_tier = site.has_tier
        site.has_tier = bool((await site.command("tier_status")).get("tier"))
        if had_tier:
            await steps.add_tier(rig, site)
        while cluster.root_server().jobs.active("relink"):  # noqa: ASYNC110 - polls the cluster
            await trio.sleep(0.5)


def _restore_onto(machine: Any) -> None:
    """Make `cfs admin restore` write to a simulated machine, which has no certificates."""

    def home(_directory: Any) -> Any:
        directory = machine.home
        directory.require_empty = directory.write_identity = lambda *_: None
        return directory

    disk = SimpleNamespace(alive=True)
    restore.LmdbStore = lambda _path: SimStore(machine.pairs, disk)
    restore.RealDirectory = lambda _path: ProcessDirectory(machine.disk, disk)
    restore.NodeDirectory = home
    restore.RealStateFile = lambda path: MemoryNote(machine.notes, path.name)
    restore.write_configuration = restore._issue_identity = lambda *_: None
