"""The encrypted chunk format, the only form in which file data leaves a client.

    offset  size  field
    0       1     version, 1
    1       1     codec of the body (`compression.Codec`)
    2       4     plain length, big endian
    6       12    nonce
    18      n     ciphertext of the body, AES-256-GCM
    18 + n  16    tag

The key is derived from the chunk id, so equal chunks share a key and different ones do not. The
nonce is a keyed hash of the header (the first 6 bytes) and the exact body encrypted: whatever a
later compressor makes of the same chunk gets a nonce of its own, and equal bytes give an equal
blob. Additional data are the header and the chunk id: neither can be exchanged.

Moving a blob needs no key; reading or making one does. Every byte of it is covered by the tag: the
nonce enters the computation, the rest is authenticated. Every later version or codec keeps header,
nonce, cipher and tag, so that the tag distinguishes a newer chunk from a damaged one.
"""

from __future__ import annotations

import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core.data import compression, digest
from cfs.core.data.digest import NONCE_BYTES, Subkeys
from cfs.core.errors import Corrupt
from cfs.core.formats import Format

_FORMAT = Format("an encrypted chunk", "reading that part of the file fails (EOPNOTSUPP)")
VERSION = _FORMAT.version
TAG_BYTES = 16
_HEADER = struct.Struct(">BBI")
_BODY_AT = _HEADER.size + NONCE_BYTES
OVERHEAD_BYTES = _BODY_AT + TAG_BYTES


def encrypt(
    keys: Subkeys,
    chunk_id: bytes,
    plain: bytes | bytearray | memoryview,
    *,
    fast: bool = False,
) -> bytes:
    """Compress a chunk if that saves space, encrypt it, and prepend the header and nonce."""
    codec, body = compression.compress(plain, fast=fast)
    header = _HEADER.pack(VERSION, codec, len(plain))
    nonce = digest.nonce(keys, header, body)
    ciphertext = AESGCM(digest.chunk_key(keys, chunk_id)).encrypt(nonce, body, header + chunk_id)
    return b"".join((header, nonce, ciphertext))


def decrypt(
    keys: Subkeys, chunk_id: bytes, raw: int, blob: bytes | bytearray | memoryview
) -> bytes:
    """Verify, decrypt and decompress a chunk of `raw` bytes. Raises Corrupt, Newer."""
    codec, body = verify(keys, chunk_id, raw, blob)
    return compression.expand(codec, body, raw)


def verify(
    keys: Subkeys, chunk_id: bytes, raw: int, blob: bytes | bytearray | memoryview
) -> tuple[int, bytes]:
    """Authenticate and decrypt a chunk; return (codec, body). Raises Corrupt, Newer."""
    if len(blob) < OVERHEAD_BYTES:
        raise Corrupt(
            f"chunk {chunk_id.hex()[:16]}: {len(blob)} bytes are too few for an encrypted chunk"
        )
    view = memoryview(blob)
    version, codec, plain_length = _HEADER.unpack_from(view)
    if plain_length != raw:
        raise Corrupt(
            f"chunk {chunk_id.hex()[:16]}: plaintext has {plain_length} bytes, expected {raw}"
        )
    header = bytes(view[: _HEADER.size])
    cipher = AESGCM(digest.chunk_key(keys, chunk_id))
    try:
        body = cipher.decrypt(view[_HEADER.size : _BODY_AT], view[_BODY_AT:], header + chunk_id)
    except InvalidTag:
        raise Corrupt(
            f"chunk {chunk_id.hex()[:16]}: the authentication tag does not match"
        ) from None
    if version != VERSION or codec not in compression.CODECS:
        raise _FORMAT.later(version if version != VERSION else f"codec {codec}")
    return codec, body
