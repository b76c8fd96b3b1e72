"""Checks that backups can be restored, using nothing but the repository and a key.

All metadata is read and authenticated. Every extent must lie in a pack that the backup accounts
for, and have its volume key. Each pack is compared with the digest that was computed from its
authenticated chunks. A corrupt object gets a mark, if the repository is writable, so that no prune
relies on it and no backup builds on it. The mark goes when the object has been repaired.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress

from blake3 import blake3
from msgspec.structs import replace

from cfs.core.api.backup import Expected, ReportBackup, Target
from cfs.core.errors import CfsError, Corrupt
from cfs.fs.backup import manifest, marks, packs, reconcile
from cfs.fs.backup.manifest import Keyring, Manifest
from cfs.fs.backup.packs import PACK, Pack
from cfs.fs.backup.store import PACKS, TREES, Damaged, Store, gather, id_of, name_of
from cfs.fs.backup.tree import END, Tree


class Verifier:
    """Verifies backups, checking the packs that they share once."""

    def __init__(self, store: Store, keyring: Keyring, *, read_data: bool = True) -> None:
        self._store = store
        self._keyring = keyring
        self._read_data = read_data
        self._verdicts: dict[bytes, str] = {}
        self._marked: dict[bytes, str] | None = None
        """The names of the marks of damage that existed at the start, by the object's id."""
        self._newest = 0
        self.lost: reconcile.Findings = {}
        self.results: dict[int, list[str]] = {}
        """The problems of each backup that `verify` has checked."""

    async def verify(
        self, choose: Callable[[list[int]], Collection[int]], expected: Expected
    ) -> AsyncIterator[int]:
        """Check the backups that `choose` selects, and yield each number once it is in `results`.

        Backups that have disappeared come first, whatever is chosen, and then the newest.
        """
        store = self._store
        await reconcile.require_repository(store, expected)
        listing = await marks.read_listing(store)
        self._newest = listing.newest
        self.lost = await reconcile.lost_backups(store, self._keyring, listing, expected)
        for number, fault in self.lost.items():
            self.results[number] = [fault]
            yield number
        if not listing.numbers and not self.lost:
            await manifest.select(store)
        for number in sorted({*choose(listing.numbers)} - self.lost.keys(), reverse=True):
            if number not in listing.numbers:
                await manifest.select(store, number)
            problems = await self.damage(number)
            if not problems or not await self._was_pruned(number):
                self.results[number] = problems
                yield number

    def report(self, target: Target, numbers: Collection[int]) -> ReportBackup:
        """Return the report of these backups' results for the cluster."""
        findings = {number: self.results[number][0] for number in numbers if self.results[number]}
        intact = {*numbers} - findings.keys() if self._read_data else set()
        report = reconcile.report_of(target, findings, intact)
        if findings and max(findings) >= self._newest:
            report = replace(report, damaged=True)
        else:  # the next backup can build on the newest
            report = replace(report, error="")
        return replace(report, verified=self._read_data and self._newest in numbers)

    async def damage(self, number: int) -> list[str]:
        """Describe the missing and corrupt objects of a backup."""
        try:
            backup = await manifest.read(self._store, number, self._keyring)
            return await self._check(backup) or await self._review_marks(backup)
        except Damaged as error:
            await self._mark(error)
            return [str(error)]

    async def _was_pruned(self, number: int) -> bool:
        """Return whether a prune has deleted a backup while it was read."""
        is_gone = await self._store.size(manifest.manifest_name(number)) is None
        return is_gone and number != self._newest

    async def _mark(self, error: Damaged) -> None:
        """Mark a corrupt object. A missing one shows in every listing, and needs no mark."""
        name = error.detail.get("name", "")
        with suppress(CfsError):  # the credentials may allow only reading
            if id_of(name) and await self._store.size(name) is not None:
                await self._store.create(name + marks.DAMAGED, b"")

    async def _review_marks(self, backup: Manifest) -> list[str]:
        """Remove the marks of an intact backup's objects, or report them if no data was read."""
        store, usage = self._store, reconcile.Usage(self._store)
        if self._marked is None:
            pattern = rf".*\{marks.DAMAGED}"
            names = [*await store.names(TREES, pattern), *await store.names(PACKS, pattern)]
            self._marked = {object_id: name for name in names if (object_id := id_of(name))}
        if self._marked:
            await usage.add(backup.body.root)
        problems = []
        for object_id in sorted(self._marked.keys() & usage.sizes.keys()):
            name = self._marked[object_id]
            if self._read_data or name.startswith(TREES):
                await store.delete(self._marked.pop(object_id))
            else:
                name = name.removesuffix(marks.DAMAGED)
                problems.append(f"{store.location}/{name} has failed verification")
        return problems

    async def _check(self, backup: Manifest) -> list[str]:
        problems: list[str] = []
        references: Counter[bytes] = Counter()
        ends: Counter[bytes] = Counter()
        versions: set[int] = set()
        async for page in Tree(self._store, backup.body.root).pages(b"", END):
            listed = {}
            for key, value in page:  # the records of packs sort after all extents
                for extent in filter(packs.has_data, packs.extents_of(key, value)):
                    references[extent.segment] += 1
                    ends[extent.segment] = max(ends[extent.segment], extent.at + extent.stored)
                    versions.add(extent.key_version)
                if key.startswith(PACK):
                    listed[key[len(PACK) :]] = packs.decode_pack(value)
            for pack_id, pack in listed.items():
                if references.pop(pack_id, 0) != pack.references or ends[pack_id] > pack.size:
                    problems.append(f"pack {pack_id.hex()} does not match the extents that use it")
            problems += filter(None, await gather(self._check_pack, listed.items()))
        problems += [f"pack {pack_id.hex()} is used but not listed" for pack_id in references]
        missing = versions - backup.body.volume_keys.keys()
        return problems + [f"volume key {version} is missing" for version in sorted(missing)]

    async def _check_pack(self, listed: tuple[bytes, Pack]) -> str:
        pack_id, pack = listed
        name = name_of(PACKS, pack_id)

        def compare(data: bytes) -> None:
            if blake3(data).digest() != pack.digest:
                raise Corrupt(f"{name} does not match its digest")

        if pack_id not in self._verdicts:
            verdict = ""
            if self._read_data:
                try:
                    await self._store.read(name, compare, (0, pack.size))
                except Damaged as error:
                    verdict = str(error)
                    await self._mark(error)
            elif await self._store.size(name) != pack.size:
                verdict = f"{self._store.location}/{name} is missing or has the wrong size"
            self._verdicts[pack_id] = verdict
        return self._verdicts[pack_id]
