"""The encrypted chunk format, the only form in which file data leaves a client.

    offset  size  field
    0       1     version, 1 or 2
    1       1     codec of the body (`compression.Codec`)
    2       4     plain length, big endian
    6       12    nonce
    18      n     ciphertext of the body, AES-256-GCM
    18 + n  16    tag

The key is derived from the chunk id, so equal chunks share a key and different ones do not. The
nonce is a keyed hash of the header (the first 6 bytes) and the exact body encrypted: whatever a
later compressor makes of the same chunk gets a nonce of its own, and equal bytes give an equal
blob. Additional data are the header and the chunk id: neither can be exchanged.

The body of version 1 is the whole plaintext, compressed or not. Version 2 is for chunks of more
than one frame: its codec is zstd, and `frames` describes its body and nonce.

Moving a blob needs no key; reading or making one does. Every byte of it is covered by the tag: the
nonce enters the computation, the rest is authenticated. Every later version or codec keeps header,
nonce, cipher and tag, so that the tag distinguishes a newer chunk from a damaged one.
"""

from __future__ import annotations

import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core import levels
from cfs.core.data import compression, digest, frames
from cfs.core.data.digest import NONCE_BYTES, Subkeys
from cfs.core.errors import Corrupt
from cfs.core.formats import Format
from cfs.core.ids import FRAME_INDEX_BYTES_MAX

_FORMAT = Format(
    "an encrypted chunk",
    "reading that part of the file fails (EOPNOTSUPP)",
    (levels.OLDEST, levels.FRAMES),
)
VERSION = _FORMAT.version
_WHOLE, _FRAMED = 1, 2
_CODECS = {_WHOLE: compression.CODECS, _FRAMED: frozenset({int(compression.Codec.ZSTD)})}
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
    framed: bool = False,
) -> bytes:
    """Compress a chunk if that saves space, encrypt it, and prepend the header and nonce."""
    body: frames.Bytes
    if framed and len(plain) > frames.FRAME_BYTES:
        header = _framed_header(len(plain))
        nonce, body = frames.build(keys, chunk_id, header, plain, fast=fast)
    else:
        codec, body = compression.compress(plain, fast=fast)
        header = _HEADER.pack(_WHOLE, codec, len(plain))
        nonce = digest.nonce(keys, header, body)
    ciphertext = AESGCM(digest.chunk_key(keys, chunk_id)).encrypt(nonce, body, header + chunk_id)
    return b"".join((header, nonce, ciphertext))


def decrypt(
    keys: Subkeys, chunk_id: bytes, raw: int, blob: bytes | bytearray | memoryview
) -> bytes:
    """Verify, decrypt and decompress a chunk of `raw` bytes. Raises Corrupt, Newer."""
    codec, body = verify(keys, chunk_id, raw, blob)
    if blob[0] == _WHOLE:
        return compression.expand(codec, body, raw)
    index = frame_index(blob)
    if not index:
        raise Corrupt(f"chunk {chunk_id.hex()[:16]}: its frames do not add up to its length")
    return frames.expand(index, raw, body)


def frame_index(blob: bytes | bytearray | memoryview) -> bytes:
    """Return the frame index of an encrypted chunk; empty if it has none. Needs no key."""
    if len(blob) < OVERHEAD_BYTES or blob[0] != _FRAMED:
        return b""
    _, _, raw = _HEADER.unpack_from(blob)
    index = bytes(blob[_HEADER.size : _HEADER.size + frames.index_bytes(raw)])
    return index if index_fits(index, raw, len(blob)) else b""


def index_fits(index: bytes, raw: int, stored: int) -> bool:
    """Return whether a frame index is well-formed for a chunk of these lengths."""
    return (
        NONCE_BYTES < len(index) == frames.index_bytes(raw) <= FRAME_INDEX_BYTES_MAX
        and frames.body_bytes(index) + OVERHEAD_BYTES == stored
    )


def locate_frames(index: bytes, wanted: range) -> tuple[int, int]:
    """Return the offset and length of some frames in their encrypted chunk."""
    at = frames.offsets(index)
    return _BODY_AT + at[wanted.start], at[wanted.stop] - at[wanted.start]


def decrypt_frames(
    keys: Subkeys, chunk_id: bytes, raw: int, index: bytes, wanted: range, data: frames.Bytes
) -> list[bytes]:
    """Return the plaintext of each frame in the range that `locate_frames` gave. Raises Corrupt."""
    return frames.decrypt(keys, chunk_id, _framed_header(raw), index, raw, wanted, data)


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
    if codec not in _CODECS.get(version, ()):
        raise _FORMAT.later(f"codec {codec}" if version in _CODECS else version)
    return codec, body


def _framed_header(raw: int) -> bytes:
    return _HEADER.pack(_FRAMED, compression.Codec.ZSTD, raw)
