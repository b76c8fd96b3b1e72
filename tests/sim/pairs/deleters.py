"""Runs each deleter of docs/design/deletion.md under each kind of doubt.

Usage: `python -m tests.sim --deleters [DELETER...] [--doubts DOUBT...]`.

A scenario prepares the data, brings about the doubt, and provokes the deleter. It then ends the
doubt and provokes it again. The checks are those of every run of this package. In addition, the
deleter must act when there is no doubt, and must not act while restored metadata is on hold.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.root import audit, snapshots
from cfs.core.root.records import get_counters
from tests.sim.pairs import mishaps, steps
from tests.sim.pairs.mishaps import DAY_NS
from tests.sim.pairs.rig import MIRRORED, Rig, Violation
from tests.sim.pairs.run import RUN_S, Step, finish
from tests.sim.pairs.s3 import S3
from tests.sim.pairs.site import REPOSITORY, Site
from tests.sim.pairs.timers import SCHEDULE_S
from tests.sim.trace import Trace

if TYPE_CHECKING:
    from tests.sim.run import Options, Report

Victims = Callable[[Rig], Awaitable[set[Any]]]

# --- what deleters delete


async def _segments(rig: Rig, site: Site | None = None) -> set[Any]:
    return {segment for _, segment, _ in (site or rig.primary).fragments()}


async def _secondary_segments(rig: Rig) -> set[Any]:
    return await _segments(rig, rig.secondary)


async def _local_fragments(rig: Rig) -> set[Any]:
    return {segment for _, segment, entry in rig.primary.fragments() if not entry.stub}


async def _tier_objects(rig: Rig) -> set[Any]:
    return set(rig.objects(f"{rig.primary.tier}segments/"))


async def _packs(rig: Rig) -> set[Any]:
    return set(rig.objects(f"{REPOSITORY}packs/"))


async def _keys(rig: Rig) -> set[Any]:
    server = rig.primary.cluster.root_server()
    return set(server.vault.volume_keys(server.replica.state))


async def _snapshots(rig: Rig) -> set[Any]:
    return {snapshot.name for snapshot in snapshots.ready(rig.primary.cluster.root().state)}


async def _trash(rig: Rig) -> set[Any]:
    entries = await rig.primary.client(lambda files: files.list_directory("/.snapshots/.trash"))
    return {entry.ino for entry in entries}


async def _versions(rig: Rig) -> set[Any]:
    listing = await rig.primary.client(lambda files: S3(files).require("GET", "", "versions="))
    return {part.partition(b"<")[0] for part in listing.body.split(b"<VersionId>")[1:]}


async def _audit_entries(rig: Rig) -> set[Any]:
    head = audit.read_head(rig.primary.cluster.root().state)
    return set(range(head.first, head.last + 1))


async def _live_blocks(rig: Rig) -> set[Any]:
    return rig.promises.current()


async def _inode_numbers(rig: Rig) -> set[Any]:
    return set((await steps.inodes(rig)).values())


async def _chunks_of_writers(rig: Rig) -> set[Any]:
    """Deduplication discards the writer's copy, so a scenario is done once it has written one."""
    return set() if len(set(rig.promises.live.values())) < len(rig.promises.live) else {"copy"}


# --- steps that only these scenarios take


def _first(step: Callable[[Rig, str], Awaitable[bool]]) -> Step:
    """Return a step that applies another to the oldest file, if there is one."""

    async def apply(rig: Rig) -> bool:
        return bool(rig.promises.live) and await step(rig, next(iter(rig.promises.live)))

    return apply


async def _abandon_upload(rig: Rig) -> bool:
    """Store a segment that no commit follows, as a writer that dies does."""

    async def work(files: Any) -> None:
        uploader = files.client.uploads
        await uploader.pack([uploader.cipher.encrypt(rig.rng.randbytes(100_000))])

    await rig.primary.client(work)
    return True


async def _overwrite_most(rig: Rig, path: str) -> bool:
    return await steps.write_blocks(rig, path, range(len(rig.promises.live[path]) * 3 // 4))


async def _overwrite_all(rig: Rig) -> bool:
    for path in list(rig.promises.live):
        await steps.overwrite(rig, path)
    return True


async def _write_again(rig: Rig, path: str) -> bool:
    """Write a file's bytes again under a new name, as a user who repairs it from a copy does."""
    await steps.write_file(rig, f"{path}.{rig.new_name('again')}", rig.promises.live[path])
    return True


async def _change_profile(rig: Rig) -> bool:
    cluster = rig.primary.cluster
    if len(cluster.storages()) < 3:
        await cluster.admit("storage", f"{cluster.name}storage3")
        await cluster.wait_healthy(60)
    await rig.primary.command("profile_set", data=2, parity=1)
    return True


async def _keep_days(rig: Rig) -> bool:
    await rig.primary.command("set", name="audit_days", value=1)
    return True


async def _write_dated(rig: Rig) -> bool:
    """Write through a mount, whose clock must not make the file look old to a lifecycle rule."""

    async def work(files: Any) -> int:
        await files.write_file("/dated", b"new", sync=True)
        return (await files.walk("/dated")).mtime_ns

    age_s = steps.true_time_s(rig) - await rig.primary.client(work) / 1e9
    rig.require(age_s < 60, f"a new file is {age_s:.0f} s old")
    return True


async def _replicate_slowly(rig: Rig) -> bool:
    """Replicate a file over a link on which one read takes longer than any timeout."""
    assert rig.secondary is not None
    hosts = product(rig.primary.cluster.machines, rig.secondary.cluster.machines)
    rig.network.rates = dict.fromkeys(hosts, 8 << 10)
    await steps.write(rig, 20)
    rig.require(await rig.catch_up(90), "the secondary does not catch up over a slow link")
    rig.network.rates = {}
    return True


async def _restore_twice(rig: Rig) -> bool:
    """Restore a metadata backup again after the first restore has given out newer maps."""
    await mishaps.back_up_metadata(rig)
    await mishaps.restore_metadata(rig)
    await steps.add_shard(rig)
    await mishaps.restore_metadata(rig)
    root = rig.primary.cluster.root_server().replica.state
    followed = {node.node.process.view.epoch for node in rig.primary.cluster.storages()}
    rig.require(max(followed) <= get_counters(root).epoch, "the nodes follow the first restore")
    return await mishaps.release(rig)


# --- the other copy


async def _damage_tier(rig: Rig) -> bool:
    return await steps.evict(rig) and await mishaps.damage_tier(rig, rig.primary, share=1)


async def _damage_secondary(rig: Rig) -> bool:
    return await steps.evict(rig) and await mishaps.damage_tier(rig, rig.secondary, share=1)


async def _cut_off_tier(rig: Rig) -> bool:
    return await steps.evict(rig) and await mishaps.cut_off(rig, rig.primary.tier)


async def _damage_unused_objects(rig: Rig) -> bool:
    return await mishaps.damage_tier(rig, rig.primary, share=1)


async def _damage_disks_below_tier(rig: Rig) -> bool:
    await mishaps.damage_disks(rig)
    rig.last_objects = await _tier_objects(rig)
    return True


@dataclasses.dataclass(frozen=True)
class Deleter:
    """How to make one deleter act, and how to spoil the copy that it relies on."""

    prepare: tuple[Step, ...]
    provoke: tuple[Step, ...]
    victims: Victims = _segments
    damage: Step = _damage_tier
    cut_off: Step = _cut_off_tier
    newer: tuple[Step, ...] = ()
    """Further changes that a metadata restore rolls back."""
    expires: bool = False
    """Whether it acts only after days have passed."""
    waits_for_release: bool = True
    event: str = ""
    """The log event that tells it from other deleters of the same victims."""


_FILE = partial(steps.write, count=6)
_VERSION = partial(steps.put_version, key="a", locked=False)
_LOCKED = partial(steps.put_version, key="a", locked=True)
_FULL_BACKUP = partial(steps.back_up, full=True)
_NEXT_PERIOD = partial(steps.wait, seconds=SCHEDULE_S)
_TWO_SITES = (_FILE, steps.add_secondary, _FILE, steps.add_secondary)

DELETERS = {
    "garbage collection": Deleter(
        (steps.write, steps.write, steps.clone), (_first(steps.delete),) * 2
    ),
    "orphans": Deleter((steps.write, _abandon_upload), ()),
    "deduplication": Deleter(
        (_FILE,),
        (_first(_write_again),),
        _chunks_of_writers,
        damage=mishaps.damage_disks,
        waits_for_release=False,
    ),
    "compaction": Deleter(
        (partial(steps.write, count=32),), (_first(_overwrite_most),), event="compacted"
    ),
    "compaction at the secondary": Deleter(
        (steps.add_secondary, partial(steps.write, count=32), steps.add_secondary),
        (_first(_overwrite_most), steps.add_secondary, steps.wait),
        _secondary_segments,
        damage=_damage_secondary,
    ),
    "rechunking": Deleter((_FILE,), (_first(steps.overwrite),), event="rechunked"),
    "re-encoding": Deleter((_FILE,), (_change_profile,)),
    "key retirement": Deleter((_FILE,), (steps.retire_keys,), _keys),
    "eviction": Deleter(
        (_FILE, steps.evict, steps.recall),
        (steps.evict,),
        _local_fragments,
        damage=_damage_unused_objects,
        cut_off=mishaps.cut_off,
        waits_for_release=False,
    ),
    "tier objects": Deleter((_FILE, _FILE, steps.evict), (_first(steps.delete),), _tier_objects),
    "tier removal": Deleter(
        (_FILE, steps.evict, steps.recall),
        (steps.remove_tier,),
        _tier_objects,
        damage=_damage_disks_below_tier,
        cut_off=mishaps.cut_off,
    ),
    "tier removal after rechunking": Deleter(
        (_FILE, steps.overwrite, mishaps.back_up_metadata, steps.evict, steps.wait),
        (steps.remove_tier,),
        _tier_objects,
    ),
    "replication": Deleter(
        _TWO_SITES,
        (_first(steps.delete), _first(steps.append), steps.add_secondary),
        _secondary_segments,
    ),
    "replication over a slow link": Deleter(
        (steps.add_secondary, _replicate_slowly), (_first(steps.delete),), _secondary_segments
    ),
    "replication of keys": Deleter(
        _TWO_SITES,
        (_first(steps.delete), steps.add_secondary, steps.add_secondary, steps.rotate_key),
        _secondary_segments,
        newer=(steps.rotate_key,),
    ),
    "planned failover": Deleter(
        _TWO_SITES,
        (_first(steps.delete), steps.fail_over_and_back),
        _secondary_segments,
        damage=_damage_secondary,
    ),
    "failback": Deleter(
        _TWO_SITES,
        (_first(steps.delete), steps.force_failover_and_fail_back),
        damage=_damage_secondary,
    ),
    "prune": Deleter(
        (_FILE, _FULL_BACKUP, _FULL_BACKUP),
        (steps.prune,),
        _packs,
        damage=partial(mishaps.damage_backup, folder="packs"),
        cut_off=mishaps.cut_off,
    ),
    "scheduled prune": Deleter(
        (_FILE, _FILE, _FULL_BACKUP, steps.schedule_backups),
        (_first(steps.delete), _FULL_BACKUP, _NEXT_PERIOD),
        _packs,
    ),
    "snapshot expiry": Deleter(
        (_FILE, steps.take_snapshot, steps.schedule_snapshots, _NEXT_PERIOD),
        (_NEXT_PERIOD,),
        _snapshots,
    ),
    "snapshot restore": Deleter(
        (_FILE, _VERSION, steps.take_snapshot, _LOCKED, steps.delete_object, steps.overwrite),
        (steps.restore_snapshot,),
        _live_blocks,
        waits_for_release=False,
    ),
    "aborted snapshot restore": Deleter(
        (*[_FILE] * 5, steps.take_snapshot, _overwrite_all, _FILE),
        (steps.abort_restore,),
        _inode_numbers,
        waits_for_release=False,
    ),
    "path restore": Deleter(
        (_FILE, _FULL_BACKUP),
        (steps.restore_path,),
        _chunks_of_writers,
        damage=partial(mishaps.damage_backup, folder="packs"),
        cut_off=mishaps.cut_off,
        waits_for_release=False,
    ),
    "second metadata restore": Deleter((_FILE, _FILE, _restore_twice), (_first(steps.delete),)),
    "trash expiry": Deleter(
        (_FILE, _FILE, steps.enable_trash), (steps.delete,), _trash, expires=True
    ),
    "lifecycle rules": Deleter(
        (_FILE, _VERSION, _VERSION, _VERSION),
        (_VERSION, _write_dated, steps.apply_lifecycle),
        _versions,
        expires=True,
    ),
    "end of retention": Deleter(
        (_FILE, _VERSION, _LOCKED, _LOCKED),
        (_LOCKED, mishaps.check_locks, steps.apply_lifecycle),
        _versions,
        expires=True,
    ),
    "audit log": Deleter(
        (steps.write, _keep_days),
        (steps.take_snapshot,),
        _audit_entries,
        expires=True,
        waits_for_release=False,
    ),
}


async def _wrong_clock(rig: Rig, _deleter: Deleter, *, error_ns: int) -> None:
    await mishaps.set_wrong_clock(rig, error_ns, "meta")
    rig.primary.client_clock_ns = error_ns


async def _restore(rig: Rig, deleter: Deleter) -> None:
    """Restore a metadata backup that lacks a file which the other copies have."""
    await mishaps.back_up_metadata(rig)
    for step in (*deleter.newer, _FILE):
        await step(rig)
    await rig.catch_up()
    if rig.has_backups:
        await steps.back_up(rig, full=True)
    await mishaps.restore_metadata(rig)


DOUBTS: dict[str, Callable[[Rig, Deleter], Awaitable[object]]] = {
    "none": lambda rig, _: steps.wait(rig, 0),
    "damaged": lambda rig, deleter: deleter.damage(rig),
    "unreachable": lambda rig, deleter: deleter.cut_off(rig),
    "clock ahead": partial(_wrong_clock, error_ns=800 * DAY_NS),
    "clock behind": partial(_wrong_clock, error_ns=-800 * DAY_NS),
    "all clocks ahead": lambda rig, _: mishaps.set_wrong_clock(rig, 800 * DAY_NS, "all"),
    "all clocks behind": lambda rig, _: mishaps.set_wrong_clock(rig, -800 * DAY_NS, "all"),
    "restored": _restore,
}


class DeleterRun:
    """One deleter under one doubt; `options.focus` names both."""

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.report, self.trace = report, trace
        self._name, self._doubt = options.focus
        report.name = ", ".join(options.focus)
        self.rig = Rig(f"{options.seed}/deleters", MIRRORED, clock, trace)
        self._events: set[str] = set()
        trace.listener = lambda event, _fields: self._events.add(event)

    async def run(self) -> None:
        async with self.rig.running():
            try:
                with trio.fail_after(RUN_S):
                    await self._run(self.rig, DELETERS[self._name], self._doubt)
            except steps.StaysFailedOver:
                await self.rig.check()
            except Violation as violation:
                self.report.violations.append(str(violation))

    async def _run(self, rig: Rig, deleter: Deleter, doubt: str) -> None:
        await self._take(deleter.prepare)
        rig.require(await DOUBTS[doubt](rig, deleter) is not False, "the doubt did not arise")
        victims = await deleter.victims(rig)
        if deleter.expires and doubt in ("none", "restored"):
            await mishaps.let_days_pass(rig)
        await self._take((*deleter.provoke, steps.wait, steps.wait))
        has_acted = bool(victims - await deleter.victims(rig))
        if doubt == "none":
            rig.require(has_acted, "the deleter has not acted")
            rig.require(deleter.event in ("", *self._events), f"no {deleter.event} in the log")
        elif doubt == "restored":
            rig.require(not has_acted or not deleter.waits_for_release, "the hold was ignored")
        if doubt != "none":
            await rig.check()
            await self._take((mishaps.correct_clocks, mishaps.put_back, mishaps.release))
            await self._take((steps.wait, *deleter.provoke))
        await finish(rig)

    async def _take(self, some: tuple[Step, ...]) -> None:
        for step in some:
            self.trace.line(f"step {getattr(step, 'func', step).__name__}")
            self.report.operations += 1
            self.report.checked += await step(self.rig)
            self.rig.oracle.release_unpromised()
