"""Checks that backups can be restored, using nothing but the repository and a key.

All metadata is read and authenticated. Every extent must lie in a pack that the backup accounts
for, and have its volume key. Each pack is compared with the digest that was computed from its
authenticated chunks.
"""

from __future__ import annotations

from collections import Counter

from blake3 import blake3

from cfs.core.errors import Corrupt
from cfs.fs.backup import manifest, packs
from cfs.fs.backup.manifest import Keyring, Manifest
from cfs.fs.backup.packs import PACK, Pack
from cfs.fs.backup.store import PACKS, Damaged, Store, gather, name_of
from cfs.fs.backup.tree import END, Tree


class Verifier:
    """Verifies backups, checking the packs that they share once."""

    def __init__(self, store: Store, keyring: Keyring, *, read_data: bool = True) -> None:
        self._store = store
        self._keyring = keyring
        self._read_data = read_data
        self._verdicts: dict[bytes, str] = {}

    async def damage(self, number: int) -> list[str]:
        """Describe the missing and corrupt objects of a backup."""
        try:
            return await self._check(await manifest.read(self._store, number, self._keyring))
        except Damaged as error:
            return [str(error)]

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
            elif await self._store.size(name) != pack.size:
                verdict = f"{self._store.location}/{name} is missing or has the wrong size"
            self._verdicts[pack_id] = verdict
        return self._verdicts[pack_id]
