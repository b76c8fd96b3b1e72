"""MACs ("proofs") showing that a holder of the volume encryption key published a chunk reference.

The dedupe index is kept by storage nodes, which have no key. Clients detect forged or damaged
entries with a 16-byte MAC over these fields of the reference:

    offset  size  field, big endian
    0       32    chunk id
    32      16    segment
    48      2     data fragments
    50      2     parity fragments
    52      4     segment length
    56      4     at
    60      4     stored
    64      4     raw
    68      4     key version

under the volume key of that version. Chunks that were published without a key (packed, compacted),
or by earlier releases, have no MAC. Decrypting the chunk itself verifies them equally well.
The frame index needs none, because a wrong one only makes readers fetch the whole chunk.
"""

from __future__ import annotations

import hmac
import struct

import msgspec

from cfs.core.api.store import ChunkRef
from cfs.core.data import digest
from cfs.core.data.digest import Subkeys

_REFERENCE = struct.Struct(">32s16sHHIIIII")


def prove(keys: Subkeys, ref: ChunkRef) -> ChunkRef:
    """Return the chunk reference with its MAC added."""
    return msgspec.structs.replace(ref, proof=_proof(keys, ref))


def is_proved(keys: Subkeys, ref: ChunkRef) -> bool:
    """Return whether a chunk reference has a valid MAC."""
    if not ref.proof:
        return False
    try:
        return hmac.compare_digest(_proof(keys, ref), ref.proof)
    except struct.error:  # a field is out of range
        return False


def _proof(keys: Subkeys, ref: ChunkRef) -> bytes:
    return digest.proof(
        keys,
        _REFERENCE.pack(
            ref.chunk_id,
            ref.segment,
            ref.data,
            ref.parity,
            ref.segment_length,
            ref.at,
            ref.stored,
            ref.raw,
            ref.key_version,
        ),
    )
