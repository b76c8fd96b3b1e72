"""Compares what a repository should contain with what its storage lists.

Every create, verify and prune starts here. The cluster knows the newest backup, each manifest names
the backups before it, and each tree names its objects. No file data is read; `verify` does that,
and marks what it finds for the next comparison.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress

from cfs.core.api.backup import Expected, ReportBackup, Target
from cfs.core.errors import NotFound, Refused
from cfs.fs.backup import manifest, packs
from cfs.fs.backup.manifest import Keyring
from cfs.fs.backup.marks import DAMAGED, Listing, pruned_name
from cfs.fs.backup.packs import PACK, SEGMENT
from cfs.fs.backup.store import OWNER, PACKS, TREES, Damaged, Store, gather, id_of, name_of
from cfs.fs.backup.tree import END, Tree, is_leaf, node_id

Findings = dict[int, str]
"""The faults of backups, by their numbers."""
_NODE = -1
"""Stands for the size of a tree node, which no backup records."""


async def require_repository(store: Store, expected: Expected) -> None:
    """Raise NotFound if the cluster has written backups here, and the repository is gone."""
    if expected.newest and await store.size(OWNER) is None:
        raise NotFound(
            f"{store.location} held backup {expected.newest} and is now empty: mount its disk or "
            "share, or run cfs backup forget to start afresh"
        )


async def lost_backups(
    store: Store, keyring: Keyring, listing: Listing, expected: Expected
) -> Findings:
    """Return the backups whose manifests have disappeared without being pruned."""
    wanted = {expected.newest} - {0}
    if listing.newest:
        with suppress(Damaged, Refused):  # the caller finds that out when it needs the manifest
            earlier = (await manifest.read(store, listing.newest, keyring)).body.earlier
            # A later backup knows better than a reverted cluster: old marks of prunes are deleted.
            wanted = {*earlier, *(number for number in wanted if number > listing.newest)}
    wanted.update(expected.damaged)
    lost = ((wanted - listing.pruned) | listing.holds.keys()) - set(listing.numbers)
    names = {number: manifest.manifest_name(number) for number in sorted(lost)}
    # A backup may have been committed, or pruned, since the listing.
    return {
        number: f"{store.location}/{name} is missing"
        for number, name in names.items()
        if await store.size(name) is None
        and (number in listing.holds or await store.size(pruned_name(number)) is None)
    }


def report_of(target: Target, findings: Findings, cleared: Collection[int] = ()) -> ReportBackup:
    """Return the report that tells the cluster about damaged backups, and about repaired ones."""
    newest = max(findings, default=0)
    return ReportBackup(
        target=target,
        findings=findings,
        cleared=tuple(cleared),
        error=f"backup {newest} is damaged: {findings[newest]}" if findings else "",
    )


class Usage:
    """Collects the objects that backups use, reading shared subtrees once."""

    def __init__(self, store: Store) -> None:
        self.sizes: dict[bytes, int] = {}
        """The size that each object must have, by its id."""
        self._store = store
        self._tree = Tree(store)

    async def add(self, root: bytes) -> None:
        """Add the objects of a backup's tree. Raises Damaged."""
        if root:
            await self._visit((root, b"", END))

    async def faults(self) -> dict[bytes, str]:
        """List the storage; describe the objects that are missing, cut short or marked damaged."""
        faults: dict[bytes, str] = {}
        unseen = set(self.sizes)
        for folder in (TREES, PACKS):
            async for page in self._store.pages(folder):
                for row in page:
                    if (object_id := id_of(row.name)) is None or object_id not in self.sizes:
                        continue
                    if row.name.endswith(DAMAGED):
                        faults[object_id] = "has failed verification"
                    elif row.name == self._name(object_id):
                        unseen.discard(object_id)
                        if self.sizes[object_id] not in (_NODE, row.size):
                            faults[object_id] = "has the wrong size"

        async def confirm(object_id: bytes) -> None:  # a listing can be stale
            if await self._store.size(self._name(object_id)) is None:
                faults[object_id] = "is missing"

        await gather(confirm, sorted(unseen))
        location = self._store.location
        return {i: f"{location}/{self._name(i)} {fault}" for i, fault in faults.items()}

    def first_of(self, faults: Mapping[bytes, str]) -> str:
        """Describe one of the faults that concern these objects; empty if none does."""
        return next((fault for i, fault in faults.items() if i in self.sizes), "")

    def _name(self, object_id: bytes) -> str:
        return name_of(TREES if self.sizes[object_id] == _NODE else PACKS, object_id)

    async def _visit(self, subtree: tuple[bytes, bytes, bytes]) -> None:
        ref, start, end = subtree
        if node_id(ref) in self.sizes:
            return
        self.sizes[node_id(ref)] = _NODE
        if not is_leaf(ref):
            node = await self._tree.node(ref)
            ends = [*node.keys[1:], end]
            await gather(self._visit, zip(node.values, node.keys, ends, strict=True))
        elif start < SEGMENT and end > PACK:
            node = await self._tree.node(ref)
            for key, value in zip(node.keys, node.values, strict=True):
                if key.startswith(PACK):
                    self.sizes[key[len(PACK) :]] = packs.decode_pack(value).size


async def fault_of(store: Store, root: bytes, known: Mapping[bytes, str] | None = None) -> str:
    """Describe a fault of one backup's objects; empty if there is none.

    `known` is the result of an earlier `Usage.faults` that covered this backup.
    """
    usage = Usage(store)
    try:
        await usage.add(root)
    except Damaged as error:
        return str(error)
    return usage.first_of(await usage.faults() if known is None else known)
