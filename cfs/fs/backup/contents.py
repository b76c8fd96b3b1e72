"""Reads the files of one backup: directory entries, inodes, attributes and data."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.errors import Corrupt, NotFound
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO
from cfs.core.kv import prefix_end
from cfs.core.meta import acl, keys
from cfs.core.meta.records import ENTRIES, INODE, XATTR, Inode
from cfs.fs.backup import packs
from cfs.fs.backup.manifest import Manifest
from cfs.fs.backup.packs import tree_key
from cfs.fs.backup.store import PACKS, Damaged, Store, gather, name_of
from cfs.fs.backup.tree import Record, Tree

_T = TypeVar("_T")
Entry = tuple[bytes, int, Inode]
"""The name, inode number and inode of a directory entry."""


@dataclass(slots=True)
class Restored:
    """The totals and the losses of one run of a restore."""

    inodes: int = 0
    bytes: int = 0
    lost_extents: int = 0
    left_out: list[str] = field(default_factory=list)
    """The files that the restore of a path omitted, because some of their data is lost."""
    not_restored: list[str] = field(default_factory=list)
    """The classes, quotas, schedules and pins that could not come back, each with the reason."""


class Contents:
    """The file system in a backup. Reads raise Damaged; with `salvage`, only those of metadata."""

    def __init__(self, store: Store, manifest: Manifest, *, salvage: bool = False) -> None:
        self.manifest = manifest
        self.tree = Tree(store, manifest.body.root)
        self.cipher = packs.cipher_of(manifest.body.volume_keys)
        self._store = store
        self.salvage = salvage

    async def resolve(self, path: str) -> tuple[int, Inode]:
        """Find an absolute path, without following symbolic links. Raises NotFound."""
        ino: int = ROOT_INO
        for name in filter(None, os.fsencode(path).split(b"/")):
            found = await self.tree.get([tree_key(keys.entries(ino, keys.name_hash(name)))])
            slots = (slot for value in found.values() for slot in ENTRIES.decode(value).slots)
            ino = next((slot.ino for slot in slots if slot.name == name), 0)
        inode = (await self.inodes([ino])).get(ino)
        if inode is None or self.is_removed(inode.volume):
            number = self.manifest.header.number
            raise NotFound(f"backup {number} has no {path}; see cfs backup list --path DIRECTORY")
        return ino, inode

    async def inodes(self, inos: Iterable[int]) -> dict[int, Inode]:
        """Return those of the inodes that exist and are not deleted."""
        found = await self.tree.get(tree_key(keys.inode(ino)) for ino in inos)
        decoded = ((keys.number_at(key, 3), INODE.decode(value)) for key, value in found.items())
        return {ino: inode for ino, inode in decoded if inode.nlink}

    def is_removed(self, volume: int) -> bool:
        """Return whether a volume's keys had been destroyed when the backup was taken."""
        return volume not in (DEFAULT_VOLUME, ALL_VOLUMES) and not self.cipher.encrypts_for(volume)

    async def entries(self, directory: int) -> AsyncIterator[list[Entry]]:
        """Yield a directory's entries in batches, without the roots of removed volumes."""
        async for page in self._records(b"d", directory):
            slots = [slot for _, value in page for slot in ENTRIES.decode(value).slots]
            found = await self.inodes(slot.ino for slot in slots)
            inodes = {ino: each for ino, each in found.items() if not self.is_removed(each.volume)}
            yield [(slot.name, slot.ino, inodes[slot.ino]) for slot in slots if slot.ino in inodes]

    async def xattrs(self, ino: int, inode: Inode) -> dict[bytes, bytes]:
        """Return an inode's extended attributes, including its ACLs."""
        found = {
            key[11:]: XATTR.decode(value).value
            async for page in self._records(b"x", ino)
            for key, value in page
        }
        return found | acls_of(inode)

    async def extents(self, ino: int, inode: Inode) -> AsyncIterator[list[Extent]]:
        """Yield the extents of a file other than holes, one page of its extent map at a time."""
        start, end = tree_key(keys.page(ino, 0)), tree_key(keys.page(ino, inode.size))
        async for page in self.tree.pages(start, end):
            for record in page:
                yield [e for e in packs.extents_of(*record) if e.kind is not ExtentKind.HOLE]

    async def data(
        self, ino: int, inode: Inode
    ) -> AsyncIterator[tuple[list[tuple[int, bytes]], int]]:
        """Yield a file's plaintext by offset, in batches, each with its number of lost extents."""

        def decrypt(extent: Extent, blob: memoryview) -> bytes:
            return self.cipher.decrypt(extent.chunk_id, extent.key_version, extent.raw, blob)

        async for extents in self.extents(ino, inode):
            chunks = await self.chunks(extents, decrypt)
            intact = [extent for extent in extents if extent.chunk_id in chunks]
            pieces = [(e.offset, chunks[e.chunk_id][e.skip : e.skip + e.length]) for e in intact]
            yield pieces, len(extents) - len(intact)

    async def chunks(
        self, extents: Iterable[Extent], decode: Callable[[Extent, memoryview], _T]
    ) -> dict[bytes, _T]:
        """Read one volume's chunks by id, except lost ones. `decode` must authenticate each."""

        async def read(run: list[Extent]) -> dict[bytes, _T]:
            intact: dict[bytes, _T] = {}

            def decode_run(data: bytes) -> None:
                for extent, blob in packs.slices(run, memoryview(data)):
                    with suppress(Corrupt):
                        intact[extent.chunk_id] = decode(extent, blob)
                if len(intact) < len(run):
                    raise Corrupt("a chunk fails authentication")

            try:
                await self._store.read(name_of(PACKS, run[0].segment), decode_run, packs.span(run))
            except Damaged as error:
                if not self.salvage:
                    raise Damaged(f"{error}; --skip-damaged restores everything else") from error
            return intact

        wanted = {extent.chunk_id: extent for extent in extents if packs.has_data(extent)}
        parts = await gather(read, packs.runs(wanted.values()))
        return {chunk_id: chunk for part in parts for chunk_id, chunk in part.items()}

    def _records(self, kind: bytes, ino: int) -> AsyncIterator[list[Record]]:
        prefix = tree_key(kind + keys.u64(ino))
        return self.tree.pages(prefix, prefix_end(prefix))


def acls_of(inode: Inode) -> dict[bytes, bytes]:
    """Return an inode's ACLs as extended attributes."""
    values = {
        n: acl.xattr_value(n, inode.mode, inode.acl, inode.default_acl) for n in sorted(acl.NAMES)
    }
    return {name: value for name, value in values.items() if value}
