"""The Python and native chunk codecs behind one interface, with no fallback between them."""

from __future__ import annotations

import random

import cfs_engine

from cfs.core.data import digest, encryption, frames
from cfs.core.errors import Corrupt

KEY = bytes(range(32))
KEYS = digest.derive(KEY)


class Python:
    @staticmethod
    def encrypt(name: bytes, plain: bytes, *, framed: bool, fast: bool = False) -> bytes:
        return encryption.encrypt(KEYS, name, plain, fast=fast, framed=framed)

    @staticmethod
    def read(name: bytes, raw: int, blob: bytes, index: bytes, start: int, stop: int) -> bytes:
        data = _frames_of(raw, blob, index, start, stop)
        if data is None:
            return encryption.decrypt(KEYS, name, raw, blob)[start:stop]
        wanted = frames.covering(start, stop)
        plain = b"".join(encryption.decrypt_frames(KEYS, name, raw, index, wanted, data))
        return plain[start % frames.FRAME_BYTES :][: stop - start]


class Engine:
    key = cfs_engine.VolumeKey(KEY)

    @classmethod
    def encrypt(cls, name: bytes, plain: bytes, *, framed: bool, fast: bool = False) -> bytes:
        return cls.key.encrypt([(plain, name)], fast=fast, framed=framed)[0]

    @classmethod
    def read(cls, name: bytes, raw: int, blob: bytes, index: bytes, start: int, stop: int) -> bytes:
        data = _frames_of(raw, blob, index, start, stop) or blob
        try:
            return cls.key.decrypt((name, raw, len(blob), index), start, stop, data)
        except ValueError as error:
            raise Corrupt(str(error)) from error


def mixed(size: int, seed: int) -> bytes:
    """Return data of which some frames compress and others do not."""
    rng = random.Random(seed)
    runs = (b"some text " * 2000 + rng.randbytes(80_000) for _ in range(0, size, 100_000))
    return b"".join(runs)[:size]


def _frames_of(raw: int, blob: bytes, index: bytes, start: int, stop: int) -> bytes | None:
    """Return the ciphertext of a range's frames, or None if a reader needs the whole chunk."""
    wanted = frames.covering(start, stop)
    if not encryption.index_fits(index, raw, len(blob)) or wanted == frames.covering(0, raw):
        return None
    at, size = encryption.locate_frames(index, wanted)
    return blob[at : at + size]
