"""The body of a version 2 chunk: frames that can be read without the rest of the chunk.

The plaintext is cut into n frames of 32 KiB, of which the last may be shorter:

    size   field
    2 * n  the stored length of each frame, big endian, XORed with GCM's key stream
    then, for each frame:
    l      its plaintext if that has l bytes, else its plaintext compressed with zstd
    16     its tag: a MAC of these l bytes, the chunk's header and id, and the frame's number

`encryption` encrypts this body like any other. That applies the key stream to the table a second
time, so processes without a key can read it. The nonce and the table are the *frame index*.

A reader of the whole chunk verifies only GCM's tag. A reader that has the index fetches some
frames, decrypts them with AES-CTR, which is how GCM encrypts, and verifies their tags before it
decompresses. Extents carry the index as a hint: a wrong one fails that verification.

The nonce is a keyed hash of the header and the frames' tags, which cover every stored byte. So two
different bodies get different nonces, whichever compressor made them.
"""

from __future__ import annotations

import hmac
import struct
from itertools import accumulate

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from cfs.core.data import compression, digest
from cfs.core.data.compression import Codec
from cfs.core.data.digest import FRAME_TAG_BYTES, NONCE_BYTES, Subkeys
from cfs.core.errors import Corrupt

FRAME_BYTES = 32 << 10
_BLOCK_BYTES = 16
_FIRST_COUNTER = 2
"""The counter of the first block that GCM encrypts (NIST SP 800-38D, 7.1)."""

Bytes = bytes | bytearray | memoryview


def covering(start: int, stop: int) -> range:
    """Return the numbers of the frames that hold plaintext `[start, stop)`."""
    return range(start // FRAME_BYTES, -(-stop // FRAME_BYTES))


def index_bytes(raw: int) -> int:
    """Return the size of the frame index of a chunk with `raw` bytes of plaintext."""
    return NONCE_BYTES + 2 * -(-raw // FRAME_BYTES)


def body_bytes(index: bytes) -> int:
    """Return the length of the body that a frame index describes."""
    high, low = index[NONCE_BYTES::2], index[NONCE_BYTES + 1 :: 2]
    return (sum(high) << 8) + sum(low) + len(low) * (2 + FRAME_TAG_BYTES)


def offsets(index: bytes) -> list[int]:
    """Return the offset of each frame in the body, then the body's length."""
    table = index[NONCE_BYTES:]
    sizes = (length + FRAME_TAG_BYTES for (length,) in struct.iter_unpack(">H", table))
    return list(accumulate(sizes, initial=len(table)))


def build(
    keys: Subkeys, chunk_id: bytes, header: bytes, plain: Bytes, *, fast: bool
) -> tuple[bytes, bytes]:
    """Return the nonce and the unencrypted body of a chunk."""
    view = memoryview(plain)
    stored = [
        compression.compress(view[at : at + FRAME_BYTES], fast=fast)[1]
        for at in range(0, len(view), FRAME_BYTES)
    ]
    tags = [digest.frame_tag(keys, chunk_id, header, *numbered) for numbered in enumerate(stored)]
    nonce = digest.nonce(keys, header, b"".join(tags))
    table = struct.pack(f">{len(stored)}H", *map(len, stored))
    parts: list[Bytes] = [_apply_key_stream(keys, chunk_id, nonce, 0, table)]
    for tagged in zip(stored, tags, strict=True):
        parts += tagged
    return nonce, b"".join(parts)


def expand(index: bytes, raw: int, body: bytes) -> bytes:
    """Return the plaintext of a whole body that GCM has verified. Raises Corrupt."""
    at = offsets(index)
    return b"".join(
        _expand(raw, number, body[at[number] : at[number + 1] - FRAME_TAG_BYTES])
        for number in covering(0, raw)
    )


def decrypt(
    keys: Subkeys,
    chunk_id: bytes,
    header: bytes,
    index: bytes,
    raw: int,
    wanted: range,
    data: Bytes,
) -> list[bytes]:
    """Return the plaintext of the frames `wanted`, whose ciphertext is `data`. Raises Corrupt."""
    at = offsets(index)
    first = at[wanted.start]
    body = _apply_key_stream(keys, chunk_id, index[:NONCE_BYTES], first, data)
    plains = []
    for number in wanted:
        tag_at = at[number + 1] - first - FRAME_TAG_BYTES
        frame, tag = body[at[number] - first : tag_at], body[tag_at : tag_at + FRAME_TAG_BYTES]
        if not hmac.compare_digest(tag, digest.frame_tag(keys, chunk_id, header, number, frame)):
            raise Corrupt(f"chunk {chunk_id.hex()[:16]}: the tag of frame {number} does not match")
        plains.append(_expand(raw, number, frame))
    return plains


def _expand(raw: int, number: int, frame: bytes) -> bytes:
    size = min(FRAME_BYTES, raw - number * FRAME_BYTES)
    return frame if len(frame) == size else compression.expand(Codec.ZSTD, frame, size)


def _apply_key_stream(keys: Subkeys, chunk_id: bytes, nonce: bytes, at: int, data: Bytes) -> bytes:
    """XOR `data` with the key stream that GCM uses at offset `at` of the body."""
    block, skip = divmod(at, _BLOCK_BYTES)
    counter = modes.CTR(nonce + (_FIRST_COUNTER + block).to_bytes(4, "big"))
    stream = Cipher(algorithms.AES(digest.chunk_key(keys, chunk_id)), counter).encryptor()
    stream.update(bytes(skip))
    return stream.update(data)
