"""Tests that a storage node's false index entries or fragments cannot corrupt new writes."""

from __future__ import annotations

import itertools

import msgspec
import pytest
from storage_twin import KEY, Cluster, noise, run

from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent
from cfs.core.api.store import ChunkRef, PutFragment
from cfs.core.data import chunking
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.segment import container
from cfs.fs.data.uploader import Run

DATA = noise(900_000, 9)
CIPHER = ChunkCipher({1: KEY}, 1)


async def _stored(cluster: Cluster, session: int) -> tuple[list[Extent], int]:
    """Upload test data as a new client, which may deduplicate it against stored chunks.

    Return its extents and the number of chunks that the client read.
    """
    uploader = cluster.uploader(session)
    [extents] = await uploader.write([Run(0, DATA)])
    assert await cluster.fetcher().read(extents, 0, len(DATA)) == DATA
    return extents, uploader.references.read


def _entries(cluster: Cluster) -> dict[bytes, ChunkRef]:
    return {c: ref for node in cluster.nodes.values() for c, ref in node.index.items()}


def test_reference_with_a_proof_is_used_without_reading_the_chunk() -> None:
    cluster = Cluster(3, Profile(2, 1))

    async def main() -> None:
        first, _ = await _stored(cluster, 1)
        assert all(CIPHER.is_proved(ref) for ref in _entries(cluster).values())
        assert await _stored(cluster, 2) == (first, 0)

    run(main)


@pytest.mark.parametrize("proof", [b"", bytes(16)])
def test_reference_without_a_proof_is_verified_once_and_republished(proof: bytes) -> None:
    cluster = Cluster(3, Profile(2, 1))

    async def main() -> None:
        first, _ = await _stored(cluster, 1)
        for node in cluster.nodes.values():
            node.index = {
                c: msgspec.structs.replace(ref, proof=proof) for c, ref in node.index.items()
            }
        assert await _stored(cluster, 2) == (first, len(first))
        assert await _stored(cluster, 3) == (first, 0)

    run(main)


def test_index_entry_with_a_wrong_location_is_rejected() -> None:
    """Test that a client rejects a deduplication index entry that points at the wrong chunk.

    A faulty dedupe index answers each query with the next chunk's location and tag.
    """
    cluster = Cluster(3, Profile(2, 1))

    async def main() -> None:
        first, _ = await _stored(cluster, 1)
        refs = list(_entries(cluster).values())
        forged = {
            ref.chunk_id: msgspec.structs.replace(other, chunk_id=ref.chunk_id)
            for ref, other in itertools.pairwise([*refs, refs[0]])
        }
        for node in cluster.nodes.values():
            node.index = forged
        again, _ = await _stored(cluster, 2)
        assert {e.segment for e in again}.isdisjoint(e.segment for e in first)

    run(main)


def test_forged_segment_is_rejected() -> None:
    """A forged segment on a storage node is rejected as a target for deduplication.

    The segment has a valid table but random data, which only decryption detects.
    """
    cluster = Cluster(3, Profile(2, 1))
    ends = itertools.accumulate(chunking.cut(DATA), initial=0)
    pieces = [DATA[a:b] for a, b in itertools.pairwise(ends)]
    chunks = [EncryptedChunk(CIPHER.chunk_id(p), 1, len(p), noise(len(p) + 34)) for p in pieces]
    segment, rows = container.build(chunks)
    name = b"\1" * 16
    length = len(segment)
    refs = {
        row.chunk_id: ChunkRef(
            chunk_id=row.chunk_id,
            segment=name,
            data=1,
            parity=1,
            segment_length=length,
            at=row.at,
            stored=row.stored,
            raw=row.raw,
            key_version=1,
            proof=bytes(16),
        )
        for row in rows
    }
    header = PutFragment(segment=name, index=0, data=1, parity=1, segment_length=length)

    async def main() -> None:
        for node in cluster.nodes.values():
            node.fragments[name, 0] = header, bytes(segment)
            node.index = dict(refs)
        extents, _ = await _stored(cluster, 1)
        assert name not in {e.segment for e in extents}

    run(main)


def test_proof_is_invalid_if_any_field_changes() -> None:
    ref = ChunkRef(
        chunk_id=bytes(32),
        segment=bytes(16),
        data=2,
        parity=1,
        segment_length=100,
        at=20,
        stored=40,
        raw=10,
        key_version=1,
    )
    proved = CIPHER.prove(ref)
    assert CIPHER.is_proved(proved)
    for name in ("data", "parity", "segment_length", "at", "stored", "raw"):
        for value in (-1, 7, 1 << 40):
            assert not CIPHER.is_proved(msgspec.structs.replace(proved, **{name: value}))
