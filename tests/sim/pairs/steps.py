"""The steps of users and administrators. Each step keeps the oracle up to date.

A step returns whether it took effect. It does nothing if its preconditions do not hold.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import posixpath
import time
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from cfs.core.api.quota import TREE
from cfs.core.api.trees import CloneTree
from cfs.core.api.volumes import path_of, split_path
from cfs.core.errors import CfsError, FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.root import restore_hold
from cfs.fs.trash.calls import Place
from cfs.fs.trash.client_calls import ClientCalls
from cfs.fs.trash.undelete import Outcome, undelete_at
from tests.sim.clocks import EPOCH_NS
from tests.sim.pairs import protections, survey
from tests.sim.pairs.oracle import BACKUPS, BLOCK, Blocks, Tree, Version
from tests.sim.pairs.rig import TINY, Rig
from tests.sim.pairs.s3 import BUCKET, S3
from tests.sim.pairs.shell import call_blocking
from tests.sim.pairs.site import MASTER_KEY, Site
from tests.sim.pairs.timers import SCHEDULE_S, SETTLE_S

DAY_S = 86_400
RETENTION = ("last=1", "daily=7,monthly=12")
FILES_MAX = 6
_EXPIRY = (
    "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>"
)
_XMLNS = 'xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'

# --- files


async def write(rig: Rig, count: int = 0) -> bool:
    """Write a new file, in a new directory or beside another file."""
    if len(rig.promises.live) >= FILES_MAX:
        return False
    directories = [
        f"{rig.oracle.top}/{rig.new_name('d')}",
        *map(posixpath.dirname, rig.promises.live),
    ]
    directory = rig.rng.choice(directories[:2])
    path = f"{directory}/{rig.new_name('f')}"
    await write_file(rig, path, rig.oracle.new_blocks(count or rig.rng.choice((1, 6, 6, 10))))
    return True


async def write_file(rig: Rig, path: str, blocks: Blocks) -> None:
    async def work(files: Any) -> None:
        await files.make_directories(posixpath.dirname(path))
        await files.write_file(path, rig.oracle.data(blocks), sync=True)

    await rig.primary.client(work)
    rig.oracle.set_file(path, blocks)
    rig.stored(rig.primary.name, blocks)


async def append(rig: Rig, path: str = "") -> bool:
    path = path or _any_file(rig)
    return bool(path) and await write_blocks(rig, path, [len(rig.promises.live[path])])


async def overwrite(rig: Rig, path: str = "") -> bool:
    """Overwrite every other block of a file, which leaves its chunks half used."""
    path = path or _any_file(rig)
    return bool(path) and await write_blocks(rig, path, range(0, len(rig.promises.live[path]), 2))


async def rename(rig: Rig) -> bool:
    if not (path := _any_file(rig)):
        return False
    directory, name = posixpath.split(path)
    new = rig.new_name("f")

    async def work(files: Any) -> None:
        parent = (await files.walk(directory)).ino
        await files.rename(parent, name.encode(), parent, new.encode())

    await rig.primary.client(work)
    rig.oracle.set_file(f"{directory}/{new}", rig.promises.live[path])
    rig.oracle.set_file(path, None)
    return True


async def delete(rig: Rig, path: str = "") -> bool:
    if not (path := path or _any_file(rig)):
        return False

    async def work(files: Any) -> int:
        directory, name = posixpath.split(path)
        ino = (await files.walk(path)).ino
        await files.unlink((await files.walk(directory)).ino, name.encode())
        return ino

    ino = await rig.primary.client(work)
    if protections.TRASH in rig.promises.protections:
        rig.promises.trash[ino] = rig.promises.live[path]
    rig.oracle.set_file(path, None)
    return True


async def wait(_rig: Rig, seconds: float = SETTLE_S) -> bool:
    """Let the background workers and the schedules act."""
    await trio.sleep(seconds)
    return True


def _any_file(rig: Rig) -> str:
    """Choose a file. Damaged ones are preferred, because they have the fewest copies."""
    live, damaged = rig.promises.live, rig.oracle.damaged[rig.primary.name]
    paths = [*live, *(path for path in live if damaged.intersection(live[path]))]
    return rig.rng.choice(paths) if paths else ""


async def write_blocks(rig: Rig, path: str, indexes: Any) -> bool:
    new = dict(zip(indexes, rig.oracle.new_blocks(len(indexes)), strict=True))

    async def work(files: Any) -> None:
        handle = await files.open((await files.walk(path)).ino, os.O_WRONLY)
        for index, block in new.items():
            await files.write(handle, index * BLOCK, rig.oracle.data([block]))
        await files.fsync(handle)
        await files.release(handle)

    await rig.primary.client(work)
    rig.oracle.set_file(path, tuple((dict(enumerate(rig.promises.live[path])) | new).values()))
    rig.stored(rig.primary.name, new.values())
    return True


# --- tiering


async def evict(rig: Rig) -> bool:
    """Evict everything at each site, which gets a tier first if it has none."""
    await rig.catch_up(5)
    done = False
    for site in rig.sites:
        if await add_tier(rig, site):
            done |= rig.succeeded(await site.job("tier_evict", path="/"), "eviction")
    return done


async def add_tier(rig: Rig, site: Site) -> bool:
    if not site.has_tier and site.tier not in rig.s3.unreachable:
        policy = {"recall_reads": 0, "after_s": rig.rng.choice((0, 0, 5))}
        await site.command("tier_add", target={"url": f"s3://{site.tier}"}, policy=policy)
        site.has_tier = True
    return site.has_tier


async def recall(rig: Rig) -> bool:
    site = rig.rng.choice(rig.sites)
    return site.has_tier and rig.succeeded(await site.job("tier_recall", path="/"), "recall")


async def remove_tier(rig: Rig) -> bool:
    site = rig.rng.choice(rig.sites)
    if not site.has_tier:
        return False
    done = await site.job("job_start", kind="tier-remove")
    site.has_tier = not done
    await trio.sleep(2)  # a new tier is refused while the last heartbeats still count stubs
    return rig.succeeded(done, "the removal of the tier")


# --- backups


async def back_up(rig: Rig, *, full: bool | None = None) -> bool:
    full = rig.rng.random() < 0.4 if full is None else full
    if not await _backup_command(rig, "create", *["--full"] * full):
        return False
    rig.stored(BACKUPS, rig.promises.current() & rig.oracle.intact[rig.primary.name])
    rig.has_whole_backup = True
    return True


async def prune(rig: Rig) -> bool:
    keep = rig.rng.choice(RETENTION)
    return rig.has_backups and await _backup_command(rig, "prune", "--keep", keep)


async def schedule_backups(rig: Rig) -> bool:
    options = ("--every", f"{SCHEDULE_S}s", "--keep", rig.rng.choice(RETENTION))
    if protections.BACKUP_SCHEDULE in rig.promises.protections:
        return False
    if not await _backup_command(rig, "schedule", *options):
        return False
    rig.promises.protections.add(protections.BACKUP_SCHEDULE)
    return True


async def restore_path(rig: Rig, *options: str) -> bool:
    """Restore a file from the newest backup, and check that it is one that was written."""
    if not rig.has_backups or not (path := _any_file(rig)):
        return False
    name = rig.new_name("restored")
    target = f"{posixpath.dirname(path)}/{name}"
    command = await rig.primary.backup("restore", "--path", path, "--to", target, *options)
    if command.code:
        rig.succeeded(f"has no {path}" in command.lines[-1], command.lines)
        return False
    blocks = rig.oracle.identify(await rig.primary.client(lambda files: files.read_file(target)))
    rig.require(blocks and all(blocks), f"{path} was restored as {blocks}")
    rig.oracle.set_file(target, blocks)
    return True


async def restore_path_during_prune(rig: Rig) -> bool:
    """Restore slowly from a backup that expires meanwhile."""

    async def expire() -> None:
        await trio.sleep(0.5)
        await back_up(rig, full=True)
        await prune(rig)

    if not await back_up(rig):
        return False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expire)
        return await restore_path(rig, "--max-rate", "32K")


async def restore_everything(rig: Rig) -> bool:
    """Take a backup, restore it into a new cluster, and compare its files and protections."""
    if not await back_up(rig):
        return False
    backups = await rig.backups()
    number = max(backups, default=0)
    if not number or not backups[number][1]:
        return False
    shape = dataclasses.replace(TINY, shards=rig.primary.cluster.newest_map().shard_count)
    site = rig.new_site(rig.new_name("new") + ".", shape)
    await site.start(rig.nursery)
    command = await site.backup("restore", "--backup", number, "--master-key", MASTER_KEY)
    if not command.code:
        live, _ = await survey.of_site(site, rig.oracle)
        files = {path: tuple(blocks) for path, blocks in live.items()}
        rig.require(files == rig.promises.live, f"restored {files}, not {rig.promises.live}")
        await protections.check_settings(rig, site)
    site.stop()
    pruned = number not in await rig.backups() if command.code else 0
    rig.require(pruned or not command.code, f"an intact backup is not restored: {command.lines}")
    return not command.code


async def _backup_command(rig: Rig, *words: object) -> bool:
    command = await rig.primary.backup(*words)
    return rig.succeeded(not command.code, command.lines)


# --- snapshots, clones and the trash


async def take_snapshot(rig: Rig) -> bool:
    name = rig.new_name("s")
    await rig.primary.command("snapshot_create", name=name)
    rig.promises.snapshots[name] = dict(rig.promises.live)
    return True


async def delete_snapshot(rig: Rig) -> bool:
    if not rig.promises.snapshots:
        return False
    name = rig.rng.choice(list(rig.promises.snapshots))
    await rig.primary.command("snapshot_delete", name=name)
    del rig.promises.snapshots[name]
    return True


async def schedule_snapshots(rig: Rig) -> bool:
    await rig.primary.command("snapshot_schedule", keep={"minutely": 1})
    rig.promises.protections.add(protections.SNAPSHOT_SCHEDULE)
    return True


async def restore_snapshot(rig: Rig, *, abort: bool = False) -> bool:
    """Roll the files back to a snapshot, and then the S3 bucket, whose versions must survive."""
    if not rig.promises.snapshots:
        return False
    name, tree = rig.rng.choice(list(rig.promises.snapshots.items()))
    remove = rig.rng.random() < 0.5
    before = await inodes(rig)
    source, rate = f"/.snapshots/{name}{rig.oracle.top}", 2048 if abort else None
    job = await _start_copy(rig, source, rig.oracle.top, restore=True, remove=remove, rate=rate)
    if abort or not await rig.primary.wait_for(job):
        rig.require(abort or rig.s3.unreachable, f"the restore of {name} failed")
        if await _aborted(rig, job, before):
            return abort
    after, old = await inodes(rig), dict(rig.promises.live)
    changed = [path for path in tree if path in old and old[path] != tree[path]]
    spared = {path: old[path] for path in changed if before[path] == after[path]}
    if remove:  # a directory that the snapshot lacks is gone, and its class with it
        kept = {posixpath.dirname(path) for path in tree}
        rig.promises.classes = {d: name for d, name in rig.promises.classes.items() if d in kept}
    _replace_files(rig, (tree if remove else old | tree) | spared)
    damaged = rig.oracle.damaged[rig.primary.name]
    rig.require(damaged or not spared, f"{sorted(spared)} are not restored")
    if damaged and not rig.s3.unreachable:
        live = await rig.primary.client(
            lambda files: survey.read_tree(files, rig.oracle, rig.oracle.top)
        )
        for path in set(changed) - spared.keys():
            lost = {b for b, found in zip(tree[path], live[path], strict=True) if found is None}
            rig.require(lost <= set(old[path]), f"{path} was replaced with unreadable data")
    if protections.S3_BUCKET in rig.promises.protections:
        # As a write through a mount does, the restore replaces a current version that has no lock.
        rig.promises.versions[:] = [version for version in rig.promises.versions if version.locked]
        await copy_tree(rig, f"/.snapshots/{name}/{BUCKET}", f"/{BUCKET}", restore=True)
    return True


async def abort_restore(rig: Rig) -> bool:
    """Abort the rollback to a snapshot halfway, after which the files must be as they were."""
    return await restore_snapshot(rig, abort=True)


async def _aborted(rig: Rig, job: int, before: dict[str, int]) -> bool:
    """Abort a restore once it has changed a file or stalled; return False if it ends first."""
    site = rig.primary
    for _ in range(10):
        if await inodes(rig) != before or site.job_state(job) != "running":
            break
        await trio.sleep(0.5)
    with contextlib.suppress(Refused):
        abort = (await site.command("job_control", id=job, action="abort"))["job"]["id"]
        rig.require(await site.follow(abort) or site.job_state(job) == "done", "the abort failed")
    return site.job_state(job) != "done"


async def inodes(rig: Rig) -> dict[str, int]:
    """Return the inode numbers of the expected files that exist."""

    async def work(files: Any) -> dict[str, int]:
        found = {}
        for path in rig.promises.live:
            with contextlib.suppress(FsError):
                found[path] = (await files.walk(path)).ino
        return found

    return await rig.primary.client(work)


async def clone(rig: Rig) -> bool:
    if len(rig.promises.live) >= FILES_MAX or not (path := _any_file(rig)):
        return False
    source, target = posixpath.dirname(path), f"{rig.oracle.top}/{rig.new_name('clone')}"
    rig.require(await copy_tree(rig, source, target), f"the clone of {source} failed")
    for original, blocks in list(rig.promises.live.items()):
        if posixpath.dirname(original) == source:
            rig.oracle.set_file(target + original.removeprefix(source), blocks)
    return True


async def enable_trash(rig: Rig) -> bool:
    if protections.TRASH in rig.promises.protections:
        return await delete(rig)
    await rig.primary.command("trash_keep", keep_s=DAY_S)
    rig.promises.protections.add(protections.TRASH)
    return await delete(rig)


async def undelete(rig: Rig) -> bool:
    if not rig.promises.trash:
        return False
    ino, name = rig.rng.choice(list(rig.promises.trash)), rig.new_name("undeleted")
    directory = f"{rig.oracle.top}/{rig.new_name('d')}"

    async def work(files: Any) -> bool:
        trash = await files.walk(rig.oracle.trash)
        entries = [e for e in await files.list_directory(rig.oracle.trash) if e.ino == ino]
        if entries:
            parent = await files.make_directories(directory)
            await files.rename(trash.ino, entries[0].name, parent.ino, name.encode())
        return bool(entries)

    try:
        rig.require(await rig.primary.client(work), f"inode {ino} has left the trash")
    except CfsError:  # EXDEV, since a quota was set
        return False
    rig.oracle.set_file(f"{directory}/{name}", rig.promises.trash.pop(ino))
    return True


async def undelete_path(site: Site, path: str) -> Outcome:
    """Restore a path from the trash of its volume, as `cfs undelete` does."""
    volume, inside = split_path(path)

    async def work(files: Any) -> Outcome:
        root = await files.walk("/" if inside == path else path_of(volume))
        place = Place(ClientCalls(files, root.ino), inside)
        return await call_blocking(lambda: undelete_at(place))

    return await site.client(work)


async def copy_tree(rig: Rig, source: str, target: str, *, restore: bool = False) -> bool:
    try:
        return await rig.primary.follow(await _start_copy(rig, source, target, restore=restore))
    except CfsError as error:
        rig.trace.line(f"{source} is not copied: {error}")
        return False


async def _start_copy(
    rig: Rig,
    source: str,
    target: str,
    *,
    restore: bool,
    remove: bool = False,
    rate: int | None = None,
) -> int:
    async def start(files: Any) -> int:
        directory, name = posixpath.split(target)
        request = CloneTree(
            source=(await files.walk(source)).ino,
            parent=(await files.walk(directory)).ino if directory != "/" else ROOT_INO,
            name=name.encode(),
            path=target,
            restore=restore,
            remove=remove,
            caller=None,
            rate=rate,
        )
        return (await files.take_tree(request))["id"]

    return await rig.primary.client(start)


def _replace_files(rig: Rig, tree: Tree) -> None:
    for path in sorted(rig.promises.live.keys() | tree.keys()):
        if rig.promises.live.get(path) != tree.get(path):
            rig.oracle.set_file(path, tree.get(path))


# --- quotas, keys, shards and sites


async def set_quota(rig: Rig) -> bool:
    site = rig.primary
    ino = (await site.command("resolve", path=rig.oracle.top))["ino"]
    limit = protections.QUOTA_BYTES
    job = (
        await site.command("quota_set", kind=TREE, id=ino, name=rig.oracle.top, bytes=limit)
    ).get("job")
    rig.require(not job or await site.follow(job), "the quota is not set")
    rig.promises.protections.add(protections.QUOTA)
    return True


async def rotate_key(rig: Rig) -> bool:
    try:
        await rig.primary.command("key_rotate")
    except Refused as error:
        return rig.succeeded(False, error)
    await trio.sleep(0.5)
    return await write(rig) or await append(rig)


async def retire_keys(rig: Rig) -> bool:
    """Re-encrypt everything, which a cluster with a second site refuses."""
    return await rig.primary.job("job_start", kind="reseal")


async def add_shard(rig: Rig) -> bool:
    cluster = rig.primary.cluster
    count = cluster.newest_map().shard_count + 1
    if not rig.succeeded(await rig.primary.job("shard_count_set", count=count), "adding a shard"):
        return False
    cluster.shape = dataclasses.replace(cluster.shape, shards=count)
    await write(rig)
    return True


async def add_secondary(rig: Rig) -> bool:
    if rig.secondary is None and not rig.is_held:
        await rig.add_secondary()
        return True
    return await rig.catch_up(5)


async def fail_over_and_back(rig: Rig) -> bool:
    """Work at the other site for a while. A planned failover may be refused, but loses nothing."""
    if rig.secondary is None or not await _fail_over(rig):
        return False
    await append(rig)
    if not await _fail_over(rig):
        rig.require(any(rig.oracle.damaged.values()), "the failover back is refused")
        raise StaysFailedOver
    return True


async def force_failover_and_fail_back(
    rig: Rig, change: Callable[[Rig], Awaitable[bool]] | None = None
) -> bool:
    """Promote the secondary while the primary, which it cannot reach, gets a new file."""
    new = rig.secondary
    if new is None or not await rig.catch_up():
        return False
    # A restored primary refuses a merge until the secondary's next request confirms its first copy.
    if restore_hold.is_rolled_back(rig.primary.cluster.root().state) and not await rig.catch_up():
        return False
    await rig.check()
    with rig.partitioned():
        path = f"{rig.oracle.top}/{rig.new_name('d')}/diverged"
        await write_file(rig, path, rig.oracle.new_blocks(6))
        if change is not None:
            await change(rig)
        await new.command("site_failover", site=new.name, accept_loss=True)
    await trio.sleep(SETTLE_S)
    if not rig.succeeded(await new.job("site_failback"), "the failback"):
        raise StaysFailedOver
    return True


class StaysFailedOver(Exception):
    """The sites have swapped roles permanently, so the first site's steps cannot continue."""


async def _fail_over(rig: Rig) -> bool:
    old, new, oracle = rig.primary, rig.secondary, rig.oracle
    assert new is not None
    await rig.check()
    try:
        await new.command("site_failover", site=new.name)
    except CfsError as error:
        rig.trace.line(f"no failover: {error}")
        was_cut_off = rig.had_mishap and "initial sync" in str(error)
        excused = rig.is_held or was_cut_off or any(oracle.damaged.values())
        rig.require(excused, f"no failover: {error}")
        with contextlib.suppress(Refused):  # restored metadata may not know the other site
            await old.command("site_failover", site=old.name)  # makes sure that it accepts writes
        return False
    rig.primary, rig.secondary = new, old
    oracle.intact[new.name] |= oracle.intact[old.name] - oracle.damaged[new.name]
    return True


# --- S3


async def put_version(rig: Rig, *, key: str = "", locked: bool | None = None) -> bool:
    """Store a version of an object. The first call only creates the bucket, without settings."""
    on = rig.promises.protections
    if protections.S3_BUCKET not in on:
        await rig.primary.command("s3_key_create", user="root", uid=0, gid=0)
        await rig.primary.client(lambda files: S3(files).require("PUT"))
        on.add(protections.S3_BUCKET)
        return False
    key, blocks = key or rig.rng.choice("ab"), rig.oracle.new_blocks(1)
    locked = rig.rng.random() < 0.6 if locked is None else locked
    until = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(true_time_s(rig) + DAY_S))
    lock = {"x_amz_object_lock_mode": "COMPLIANCE", "x_amz_object_lock_retain_until_date": until}

    async def work(files: Any) -> str:
        s3 = S3(files)
        if protections.OBJECT_LOCK not in on:
            await _configure_bucket(s3)
            on.add(protections.OBJECT_LOCK)
        reply = await s3.request("PUT", key, "", rig.oracle.data(blocks), **lock if locked else {})
        return reply.headers.get("x-amz-version-id", "") if reply.status == 200 else ""

    if version := await rig.primary.client(work):
        rig.promises.versions.append(Version(key, version, blocks[0], locked))
        rig.stored(rig.primary.name, blocks)
    return rig.succeeded(bool(version), "PutObject")


async def delete_object(rig: Rig) -> bool:
    """Hide an object behind a delete marker."""
    if not rig.promises.versions:
        return False
    key = rig.rng.choice(rig.promises.versions).key
    return (await rig.primary.client(lambda files: S3(files).request("DELETE", key))).status < 300


async def apply_lifecycle(rig: Rig) -> bool:
    """Let a gateway apply the bucket's rule, under which nothing has expired yet."""
    if not rig.promises.versions:
        return False

    async def work(files: Any) -> None:
        s3 = S3(files)
        await s3.start()
        await s3.gateway.expiry.run_once()

    await rig.primary.client(work)
    return True


async def _configure_bucket(s3: S3) -> None:
    for query, element, contents in (
        ("versioning=", "VersioningConfiguration", "<Status>Enabled</Status>"),
        (
            "object-lock=",
            "ObjectLockConfiguration",
            "<ObjectLockEnabled>Enabled</ObjectLockEnabled>",
        ),
        (
            "lifecycle=",
            "LifecycleConfiguration",
            f"<Rule><ID>old</ID><Status>Enabled</Status><Filter/>{_EXPIRY}</Rule>",
        ),
    ):
        await s3.require("PUT", "", query, f"<{element} {_XMLNS}>{contents}</{element}>".encode())


def true_time_s(rig: Rig) -> float:
    return EPOCH_NS / 1e9 + rig.clock.now + rig.skipped_s
