"""Deletes expired backups, and then the objects that no remaining backup uses.

Nothing is deleted unless every backup that should exist does, and every retained backup has all its
objects and no known damage. Held backups are retained (`marks`).

No lock is needed. A running backup uses only objects of the newest backup, which is never deleted,
and its own, whose ids have a higher number than any that is swept. Manifests go first, so an
interruption leaves only garbage.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from cfs.core.api.backup import Expected, FileSystemSettings, ReportBackup, Target
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.root import restore_hold
from cfs.fs.backup import manifest, marks, reconcile, retention
from cfs.fs.backup.manifest import Keyring, Manifest
from cfs.fs.backup.reconcile import Findings, Usage
from cfs.fs.backup.store import PACKS, PROGRESS, TREES, Damaged, Store, backup_of, gather, id_of
from cfs.fs.bucket.port import Listed

MANIFESTS_AT_ONCE = 64
NAMED_MAX = 5
"""The most damaged backups that an error names."""


class Doubt(Damaged):
    """A prune has deleted nothing, because backups that it would rely on are damaged or lost."""

    def __init__(self, findings: Findings) -> None:
        named = sorted(findings)[-NAMED_MAX:]
        options = " ".join(f"--remove {number}" for number in named)
        super().__init__(
            f"backup {named[-1]} is damaged ({findings[named[-1]]}), so nothing was deleted: "
            "repair the destination and run cfs backup verify --all, or run cfs backup create "
            f"and then cfs backup prune {options}"
        )
        self.findings = findings


@dataclass(slots=True)
class Pruned:
    """The outcome of a prune."""

    kept: list[int] = field(default_factory=list)
    removed: list[int] = field(default_factory=list)
    locked: list[int] = field(default_factory=list)
    """The expired backups that the storage refused to delete. They stay complete."""
    held: list[int] = field(default_factory=list)
    """Those of the kept backups that only a hold keeps."""
    deleted_bytes: int = 0
    """The size of the deleted objects. A versioned bucket keeps them as old versions."""
    locked_bytes: int = 0

    def report(self, target: Target, expected: Expected) -> ReportBackup:
        """Return the report for the cluster. No damaged backup is left, unless it is locked."""
        cleared = tuple(set(expected.damaged) - set(self.locked))
        return ReportBackup(target=target, retained=(*self.kept, *self.locked), cleared=cleared)


async def prune(
    store: Store,
    keyring: Keyring,
    keep: Mapping[str, int],
    *,
    remove: Collection[int] = (),
    dry_run: bool = False,
    expected: Expected = Expected(),  # noqa: B008 - frozen
) -> Pruned:
    """Delete the backups in `remove`, and those that a non-empty policy does not keep.

    `remove` also accepts the loss of a backup. Raises Doubt, Refused, NotFound.
    """
    if expected.restored and not dry_run:
        explain = restore_hold.doubt if expected.may_be_behind else restore_hold.refusal
        raise Refused(explain("pruning"))
    await reconcile.require_repository(store, expected)
    listing = await marks.read_listing(store)
    lost = await reconcile.lost_backups(store, keyring, listing, expected)
    _check_removable(store, listing, lost, remove)
    findings = {number: fault for number, fault in lost.items() if number not in remove}
    backups = await _open(store, keyring, set(listing.numbers) - set(remove), findings)
    if findings:
        raise Doubt(findings)
    await manifest.select(store)
    headers = [backup.header for backup in backups.values()]
    retained = retention.retained(headers, keep or {"last": len(headers)})
    held = listing.holds.keys() & backups.keys() - retained
    result = Pruned(kept=sorted(retained | held), held=sorted(held))
    usage = await _require_intact(store, {n: backups[n] for n in result.kept}, expected)
    expired = sorted({*listing.numbers, *lost} - {*result.kept})
    unmarked = []
    if dry_run:
        result.removed = expired
    else:
        unmarked = [number for number in expired if not await _mark_pruned(store, number)]
        await _delete_manifests(store, expired, result)
    for number in sorted({*result.locked, *result.held} - {*retained, *held}):
        await usage.add((await manifest.read(store, number, keyring)).body.root)
    await _sweep(store, usage.sizes, listing.newest, result, dry_run=dry_run)
    for number in unmarked:  # the sweep has made room
        await store.create(marks.pruned_name(number), b"")
    needed = {*backups[listing.newest].body.earlier, *listing.numbers, *expected.damaged}
    for number in () if dry_run else sorted(listing.pruned - needed):
        if number < listing.newest:
            await store.delete(marks.pruned_name(number))
    return result


def _check_removable(
    store: Store, listing: marks.Listing, lost: Findings, remove: Collection[int]
) -> None:
    for number in remove:
        if number not in listing.numbers and number not in lost:
            raise NotFound(f"{store.location} has no backup {number}; see cfs backup list")
        if number == listing.newest:
            raise Refused(f"backup {number} is the newest, and the next one builds on it")
        if number in listing.holds:
            raise Refused(f"backup {number} is held: see cfs backup list, and cfs backup release")


async def _open(
    store: Store, keyring: Keyring, numbers: Collection[int], findings: Findings
) -> dict[int, Manifest]:
    """Return authenticated manifests: a forged header could make real backups expire."""
    backups, newest = {}, max(numbers, default=0)

    async def read(number: int) -> None:
        try:
            backups[number] = backup = await manifest.read(store, number, keyring)
        except Damaged as error:
            findings[number] = str(error)
        else:
            backup.body.settings = FileSystemSettings()  # thousands of copies would fill the memory
            backup.body.earlier = backup.body.earlier if number == newest else []

    await gather(read, sorted(numbers))
    return backups


async def _require_intact(store: Store, kept: Mapping[int, Manifest], expected: Expected) -> Usage:
    """Return the objects of the retained backups. Raises Doubt."""
    usage, findings = Usage(store), {}
    for number, backup in kept.items():
        try:
            await usage.add(backup.body.root)
        except Damaged as error:
            findings[number] = str(error)
    if (faults := await usage.faults()) or findings:  # only now is it worth telling them apart
        for number, backup in kept.items():
            if fault := await reconcile.fault_of(store, backup.body.root, faults):
                findings[number] = fault
    findings = {n: fault for n, fault in expected.damaged.items() if n in kept} | findings
    if findings:
        raise Doubt(findings)
    return usage


async def _mark_pruned(store: Store, number: int) -> bool:
    """Record that a backup is deleted on purpose; False if a full disk does not allow it yet."""
    try:
        return await store.create(marks.pruned_name(number), b"")
    except Unavailable:
        return False


async def _delete_manifests(store: Store, expired: list[int], result: Pruned) -> None:
    """Delete manifests, and bring back any whose backup was held at the same moment."""
    for start in range(0, len(expired), MANIFESTS_AT_ONCE):
        saved: dict[int, bytes] = {}
        for number in expired[start : start + MANIFESTS_AT_ONCE]:
            name = manifest.manifest_name(number)
            data = await store.read(name, bytes) if await store.size(name) else b""
            if await store.delete(name):
                saved[number] = data
            else:
                result.locked.append(number)
        holds = (await marks.read_listing(store)).holds
        for number, data in saved.items():
            if data and number in holds:
                await store.create(manifest.manifest_name(number), data)
                result.held, result.kept = [*result.held, number], sorted([*result.kept, number])
            else:
                result.removed.append(number)


async def _sweep(
    store: Store, used: Collection[bytes], newest: int, result: Pruned, *, dry_run: bool
) -> None:
    """Delete the unused objects that the backups up to `newest` have written."""
    for name in () if dry_run else await store.names(PROGRESS, r"\d{10}-\d{10}"):
        if int(name[-21:-11]) <= newest:
            await store.delete(name)

    async def sweep(row: Listed) -> None:
        object_id = id_of(row.name)
        if object_id is None or object_id in used or backup_of(object_id) > newest:
            return
        if dry_run or await store.delete(row.name):
            result.deleted_bytes += row.size
        else:
            result.locked_bytes += row.size

    for folder in (TREES, PACKS):
        async for page in store.pages(folder):
            await gather(sweep, page)
