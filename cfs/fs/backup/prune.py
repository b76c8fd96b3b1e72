"""Deletes expired backups, and then the objects that no remaining backup uses.

No lock is needed. A running backup uses only objects of the newest backup, which is never deleted,
and its own, whose ids have a higher number than any that is swept. Manifests go first, so an
interruption leaves only garbage. Nothing is deleted unless every retained backup can be read.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from cfs.core.errors import Refused
from cfs.fs.backup import manifest, retention
from cfs.fs.backup.manifest import Keyring
from cfs.fs.backup.packs import PACK, SEGMENT
from cfs.fs.backup.store import (
    PACKS,
    PROGRESS,
    TREES,
    Damaged,
    Store,
    backup_of,
    gather,
    id_of,
)
from cfs.fs.backup.tree import END, Tree, is_leaf, node_id
from cfs.fs.bucket.port import Listed


@dataclass(slots=True)
class Pruned:
    """The outcome of a prune."""

    kept: list[int] = field(default_factory=list)
    removed: list[int] = field(default_factory=list)
    locked: list[int] = field(default_factory=list)
    """The expired backups that the storage refused to delete. They stay complete."""
    deleted_bytes: int = 0
    """The size of the deleted objects. A versioned bucket keeps them as old versions."""
    locked_bytes: int = 0


async def prune(
    store: Store,
    keyring: Keyring,
    keep: Mapping[str, int],
    *,
    remove: Collection[int] = (),
    dry_run: bool = False,
) -> Pruned:
    """Delete the backups in `remove`, and those that a non-empty policy does not keep."""
    for number in remove or (None,):
        await manifest.select(store, number)
    numbers = await manifest.numbers(store)
    if numbers[-1] in remove:
        raise Refused(f"backup {numbers[-1]} is the newest, and the next one builds on it")
    used = _Used(store, keyring)
    headers = await gather(used.header, [number for number in numbers if number not in remove])
    kept = retention.retained(headers, keep or {"last": len(numbers)})
    result = Pruned(kept=sorted(kept))
    for number in kept:
        await used.add(number)
    for number in sorted(set(numbers) - kept):
        if dry_run or await store.delete(manifest.manifest_name(number)):
            result.removed.append(number)
        else:
            result.locked.append(number)
            await used.add(number)
    await _sweep(store, used.ids, numbers[-1], result, dry_run=dry_run)
    return result


async def _sweep(
    store: Store, used: set[bytes], newest: int, result: Pruned, *, dry_run: bool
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


class _Used:
    """Collects the ids of the objects that backups use, reading shared subtrees once."""

    def __init__(self, store: Store, keyring: Keyring) -> None:
        self.ids: set[bytes] = set()
        self._store = store
        self._keyring = keyring
        self._tree = Tree(store)

    async def header(self, number: int) -> manifest.Header:
        """Return an authenticated header: a forged one could make real backups expire."""
        try:
            return (await manifest.read(self._store, number, self._keyring)).header
        except Damaged as error:
            raise _obstacle(number, error) from error

    async def add(self, number: int) -> None:
        try:
            backup = await manifest.read(self._store, number, self._keyring)
            await self._visit((backup.body.root, b"", END))
        except Damaged as error:
            raise _obstacle(number, error) from error

    async def _visit(self, subtree: tuple[bytes, bytes, bytes]) -> None:
        ref, start, end = subtree
        if node_id(ref) in self.ids:
            return
        self.ids.add(node_id(ref))
        if not is_leaf(ref):
            node = await self._tree.node(ref)
            ends = [*node.keys[1:], end]
            await gather(self._visit, zip(node.values, node.keys, ends, strict=True))
        elif start < SEGMENT and end > PACK:
            node = await self._tree.node(ref)
            self.ids.update(key[len(PACK) :] for key in node.keys if key.startswith(PACK))


def _obstacle(number: int, error: Damaged) -> Damaged:
    return Damaged(
        f"backup {number} is damaged ({error}), so no data was deleted: run cfs backup create "
        f"--full, then cfs backup prune --remove {number}"
    )
