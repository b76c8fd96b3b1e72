"""Finds the intact blocks of a site or a backup repository, by reading as a user would."""

from __future__ import annotations

import contextlib
import os
import stat
from collections import defaultdict
from typing import Any

import trio

from cfs.core.errors import CfsError
from cfs.core.ids import ROOT_INO
from cfs.fs.backup import manifest
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.store import Damaged, Store
from cfs.fs.root.cluster.keys.master import fingerprint
from tests.sim.buckets import SimBucket
from tests.sim.engine import CURRENT
from tests.sim.pairs.oracle import BLOCK, Oracle, Version
from tests.sim.pairs.s3 import S3, MissingKey
from tests.sim.pairs.site import REPOSITORY, Site

READ_S = 5.0

Listing = dict[str, list[int | None]]
"""The blocks of files by path, with None for an unreadable block."""


async def read_tree(files: Any, oracle: Oracle, top: str) -> Listing:
    """Read all files below a directory, which may be missing."""
    listing: Listing = {}

    async def read(path: str, attr: Any) -> None:
        blocks = listing[path] = [None] * -(-attr.size // BLOCK)
        with trio.move_on_after(READ_S), contextlib.suppress(CfsError):
            handle = await files.open(attr.ino, os.O_RDONLY | os.O_NOATIME)
            for index in range(len(blocks)):
                with contextlib.suppress(CfsError):
                    (blocks[index],) = oracle.identify(
                        await files.read(handle, index * BLOCK, BLOCK)
                    )
            await files.release(handle)

    async def visit(directory: str) -> None:
        with contextlib.suppress(CfsError):
            for entry in await files.list_directory(directory):
                path = f"{directory}/{entry.name.decode()}"
                attr = await files.getattr(entry.ino)
                if stat.S_ISDIR(attr.mode):
                    await visit(path)
                else:
                    nursery.start_soon(read, path, attr)

    async with trio.open_nursery() as nursery:
        await visit(top)
    return dict(sorted(listing.items()))


async def read_version(s3: S3, oracle: Oracle, version: Version) -> int | None:
    """Return the block that an S3 version id names; None if it cannot be read."""
    with trio.move_on_after(READ_S), contextlib.suppress(CfsError):
        reply = await s3.request("GET", version.key, f"versionId={version.id}")
        if reply.status == 200:
            return oracle.identify(reply.body)[0]
    return None


async def of_site(site: Site, oracle: Oracle) -> tuple[Listing, set[int]]:
    """Return a site's live files, and the promised blocks that it has anywhere."""
    wanted = oracle.promised(site.name)

    async def work(files: Any) -> tuple[Listing, set[int]]:
        live = await read_tree(files, oracle, oracle.top)
        found = _blocks(live)
        if versions := dict.fromkeys((*oracle.promises.versions, *oracle.stranded.versions)):
            s3 = S3(files)
            with contextlib.suppress(MissingKey):
                found.update([await read_version(s3, oracle, version) for version in versions])
            files.client.reaches_volumes = True  # the gateway has hidden them
        if wanted - found:
            found |= _blocks(await read_tree(files, oracle, oracle.trash))
            for entry in await files.list_directory("/.snapshots"):
                if wanted - found and not entry.name.startswith(b"."):
                    top = f"/.snapshots/{entry.name.decode()}"
                    found |= _blocks(await read_tree(files, oracle, top))
                    if wanted - found and oracle.top != "/data":  # no listing leads there
                        found |= _blocks(await read_tree(files, oracle, top + oracle.top))
        return live, found & wanted

    return await site.client(work)


async def of_backups(site: Site, oracle: Oracle, key: bytes) -> dict[int, tuple[set[int], bool]]:
    """Return the blocks of each backup, and whether it is whole. This needs only the master key."""
    keyring = {fingerprint(key): manifest.derive_key(key)}

    async def main() -> dict[int, tuple[set[int], bool]]:
        machine = CURRENT.get()
        store = Store(SimBucket(machine.network.s3, REPOSITORY, machine.life))
        found = {}
        for number in await manifest.numbers(store):
            reader = _BackupReader(oracle)
            try:
                backup = await manifest.read(store, number, keyring)
                await reader.visit(Contents(store, backup, salvage=True), ROOT_INO)
            except Damaged:
                reader.is_whole = False
            found[number] = reader.blocks, reader.is_whole
        return found

    return await site.process(main)


class _BackupReader:
    def __init__(self, oracle: Oracle) -> None:
        self.blocks: set[int] = set()
        self.is_whole = True
        self._oracle = oracle

    async def visit(self, contents: Contents, directory: int) -> None:
        def decrypt(extent: Any, blob: memoryview) -> bytes:
            return contents.cipher.decrypt(extent.chunk_id, extent.key_version, extent.raw, blob)

        sizes, extents = {}, defaultdict(list)
        async for entries in contents.entries(directory):
            for _, ino, inode in entries:
                if stat.S_ISDIR(inode.mode):
                    await self.visit(contents, ino)
                elif stat.S_ISREG(inode.mode):
                    sizes[ino] = inode.size
                    extents[ino] = [e async for page in contents.extents(ino, inode) for e in page]
        chunks = await contents.chunks((e for some in extents.values() for e in some), decrypt)
        for ino, size in sizes.items():
            data = bytearray(size)
            for e in extents[ino]:
                if e.chunk_id in chunks:
                    data[e.offset : e.offset + e.length] = chunks[e.chunk_id][e.skip :][: e.length]
                else:
                    self.is_whole = False
            self.blocks.update(self._oracle.identify(data))


def _blocks(listing: Listing) -> set[Any]:
    return {block for blocks in listing.values() for block in blocks}
