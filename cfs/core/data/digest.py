"""Derivation of chunk ids, chunk keys, nonces and MACs from a volume encryption key.

A volume key (32 bytes) is never used directly. BLAKE3's key derivation produces its subkeys, each
under its own context, and BLAKE3's keyed hash does the rest:

    chunk id   = keyed(chunk-id key, plaintext)                32 bytes, the dedupe key
    chunk key  = keyed(encryption key, chunk id)               32 bytes, AES-256-GCM
    nonce      = keyed(nonce key, header, body), first 12      see `encryption`
    frame tag  = keyed(frame key, frame, header, chunk id, number), first 16; see `frames`
    proof      = keyed(reference key, reference), first 16     see `proof`

Equal data has equal ids only under the same volume key, so ids reveal nothing to an outsider.
"""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3

from cfs.core.ids import ChunkId

VOLUME_KEY_BYTES = 32
NONCE_BYTES = 12
PROOF_BYTES = 16
FRAME_TAG_BYTES = 16
_CONTEXT = "cfs 2026 volume key: "


@dataclass(frozen=True, slots=True, kw_only=True)
class Subkeys:
    """The subkeys of one volume encryption key."""

    chunk_id: bytes
    encryption: bytes
    nonce: bytes
    reference: bytes
    frame: bytes


def derive(volume_key: bytes) -> Subkeys:
    """Derive the subkeys of a volume encryption key."""
    assert len(volume_key) == VOLUME_KEY_BYTES
    return Subkeys(
        chunk_id=_derive(volume_key, "chunk id"),
        encryption=_derive(volume_key, "sealing"),
        nonce=_derive(volume_key, "nonce"),
        reference=_derive(volume_key, "reference"),
        frame=_derive(volume_key, "frame"),
    )


def chunk_id(keys: Subkeys, plain: bytes | bytearray | memoryview) -> ChunkId:
    """Compute a chunk's id from its plaintext."""
    return ChunkId(blake3(plain, key=keys.chunk_id).digest())


def chunk_key(keys: Subkeys, name: bytes) -> bytes:
    """Derive a chunk's encryption key from its id."""
    return blake3(name, key=keys.encryption).digest()


def nonce(keys: Subkeys, header: bytes, body: bytes | bytearray | memoryview) -> bytes:
    """Derive the nonce for a chunk from its exact header and body."""
    hasher = blake3(header, key=keys.nonce)
    hasher.update(body)
    return hasher.digest(NONCE_BYTES)


def frame_tag(
    keys: Subkeys, name: bytes, header: bytes, number: int, frame: bytes | bytearray | memoryview
) -> bytes:
    """Return the MAC that binds a stored frame to its position in the chunk `name`."""
    hasher = blake3(frame, key=keys.frame)
    hasher.update(header + name + bytes([number]))
    return hasher.digest(FRAME_TAG_BYTES)


def proof(keys: Subkeys, reference: bytes) -> bytes:
    """Return the MAC of an encoded chunk reference."""
    return blake3(reference, key=keys.reference).digest(PROOF_BYTES)


def _derive(volume_key: bytes, purpose: str) -> bytes:
    return blake3(volume_key, derive_key_context=_CONTEXT + purpose).digest()
