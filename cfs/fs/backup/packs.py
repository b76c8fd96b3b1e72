"""Packs, which hold a backup's file data, and the records of a backup's tree.

A pack is a concatenation of encrypted chunks, exactly as the cluster stores them. The tree has:

    shard2 key                a record of a shard (`cfs.core.meta.keys`: d, e, i and x)
    ff "p" pack16             `Pack`
    ff "s" segment16 pack16   the pack's chunks from a cluster segment: [[chunk id, stored, at]]
    ff "z" pack16             in a checkpoint: a pack that may have lost its last reference

In extent map pages, every extent is a hole or a chunk, and the segment id is that of a pack.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Corrupt
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import keys, pages

PACK, SEGMENT, UNUSED = b"\xffp", b"\xffs", b"\xffz"
SHARDS_END = b"\xff\0"
"""A key after the records of all shards, and before all other records."""
LOST = bytes(16)
"""The pack id of extents whose data the cluster could not read. No segment has it either."""
GAP_BYTES_MAX = 256 << 10
"""The most unwanted bytes between two chunks that are read to save a request."""


class Pack(msgspec.Struct, array_like=True):
    """The size, BLAKE3 digest and use of a pack."""

    size: int
    digest: bytes
    segments: list[bytes]
    """The cluster segments under which its chunks are indexed."""
    references: int = 0
    """The number of extents that refer to it."""


decode_pack = msgspec.msgpack.Decoder(Pack).decode


def shard_prefix(shard: int) -> bytes:
    """Return the prefix of a shard's keys in a backup's tree."""
    return shard.to_bytes(2, "big")


def tree_key(key: bytes) -> bytes:
    """Return the key that a shard's record has in a backup's tree."""
    return shard_prefix(shard_of(Ino(keys.number_at(key, 1)))) + key


def kind_of(key: bytes) -> bytes:
    """Return the kind of shard record under a key of the tree; empty for other records."""
    return b"" if key >= PACK else key[2:3]


def extents_of(key: bytes, value: bytes) -> list[Extent]:
    """Decode the extent map page under a key of the tree; other records have no extents."""
    extents: list[Extent] = []
    if value and kind_of(key) == b"e":
        pages.decode_into(extents, keys.number_at(key, 11), value)
    return extents


def has_data(extent: Extent) -> bool:
    """Return whether an extent of a backup refers to a pack."""
    return extent.kind is ExtentKind.CHUNK and extent.segment != LOST


def cipher_of(volume_keys: Mapping[int, bytes]) -> ChunkCipher:
    """Return a cipher that decrypts with any of these volume keys."""
    return ChunkCipher(volume_keys, max(volume_keys))


def authentic(cipher: ChunkCipher, extent: Extent, blob: memoryview) -> memoryview:
    """Return an extent's encrypted chunk after authenticating it. Raises Corrupt."""
    ref = ChunkRef(
        chunk_id=extent.chunk_id,
        raw=extent.raw,
        key_version=extent.key_version,
        stored=extent.stored,
        segment=b"",
        data=0,
        parity=0,
        segment_length=0,
        at=0,
    )
    if len(blob) != extent.stored or not cipher.authenticates(ref, blob):
        raise Corrupt(f"chunk {extent.chunk_id.hex()[:16]} fails authentication")
    return blob


def runs(extents: Iterable[Extent]) -> list[list[Extent]]:
    """Group extents into runs that one read of a segment or pack covers."""
    groups: list[list[Extent]] = []
    segment, end = b"", 0
    for extent in sorted(extents, key=lambda extent: (extent.segment, extent.at)):
        if extent.segment != segment or extent.at > end + GAP_BYTES_MAX:
            groups.append([])
        groups[-1].append(extent)
        segment, end = extent.segment, extent.at + extent.stored
    return groups


def span(run: list[Extent]) -> tuple[int, int]:
    """Return the offset and length of the bytes that cover a run."""
    return run[0].at, run[-1].at + run[-1].stored - run[0].at


def slices(run: list[Extent], data: memoryview) -> list[tuple[Extent, memoryview]]:
    """Pair each extent of a run with its chunk in the bytes that cover the run."""
    return [(extent, data[extent.at - run[0].at :][: extent.stored]) for extent in run]
