"""One contract for chunking and encryption in Python and in the native engine.

The implementations are called directly, because `ChunkCipher` hides a failure of the engine.
"""

from __future__ import annotations

import base64
import hashlib
import random
from unittest import mock

import cfs_engine
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core.data import digest, encryption, frames
from cfs.core.data.chunking import CHUNK_BYTES_MAX
from cfs.core.data.frames import FRAME_BYTES
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import Corrupt, Refused
from cfs.net import native
from tests.unit.chunks import KEY, KEYS, Engine, Python, mixed

PATHS = [Python, Engine]
SIZES = [1, 63, 64, FRAME_BYTES, FRAME_BYTES + 1, 3 * FRAME_BYTES, 150_001, CHUNK_BYTES_MAX]
GOLDEN_PLAIN = b"first frame " * 2730 + b"second frame " * 2522
GOLDEN = {
    1: (
        "AQEAAQAK8D7KjD3NodmeGRpD2HvRUqXYUYfMQu7b5TW4tuI+Jz1BquGPOj1jQXaHbQxy9p34U3aLFjjo/Ue2"
        "ffCGGR1IISupBbJaOwZC"
    ),
    2: (
        "AgEAAQAKSsShxyguM+MfC4L+ACYAHwAKmwdCRbPT0CLsrAML4jE0mASnZ/4E1sXaV6Bt7EtV03SL4c4Obezt"
        "wK+dR45rZ0QKUd0c4zbtSoT0VbZ0qUb4eosShJMpZGIVcev0yXQZv/pV9Lmx30RfiTEU6khNR92Yjrj8YYuC"
        "Wn+PJlmyQnBXoG/DeXk0aRLQuyFnofYfuNwZg6Rg8mUVOWN5gzgzXvo="
    ),
}
GOLDEN_INCOMPRESSIBLE = "ac043efb52e69dc5e46925b666dfb3a65acb3c867ecac94d07b857b483e52a82"


@pytest.mark.parametrize("reader", PATHS)
@pytest.mark.parametrize("writer", PATHS)
@pytest.mark.parametrize("framed", [False, True])
def test_every_range_reads_back(writer, reader, framed) -> None:
    rng = random.Random(1)
    for size in SIZES:
        plain = mixed(size, size)
        name = digest.chunk_id(KEYS, plain)
        blob = writer.encrypt(name, plain, framed=framed, fast=size % 2 == 0)
        index = encryption.frame_index(blob)
        assert bool(index) == (blob[0] == 2) == (framed and size > FRAME_BYTES)
        ranges = [(0, size), *((at - 1, at + 1) for at in range(FRAME_BYTES, size, FRAME_BYTES))]
        ranges += [tuple(sorted(rng.sample(range(size + 1), 2))) for _ in range(8)]
        for start, stop in ranges:
            assert reader.read(name, size, blob, index, start, stop) == plain[start:stop]
            assert reader.read(name, size, blob, b"", start, stop) == plain[start:stop]


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("version", GOLDEN)
def test_golden_chunks_stay_readable(path, version) -> None:
    blob, raw = base64.b64decode(GOLDEN[version]), len(GOLDEN_PLAIN)
    name, index = digest.chunk_id(KEYS, GOLDEN_PLAIN), encryption.frame_index(blob)
    assert blob[0] == version
    for start, stop in (0, raw), (40_000, 44_096), (raw - 1, raw):
        assert path.read(name, raw, blob, index, start, stop) == GOLDEN_PLAIN[start:stop]


@pytest.mark.parametrize("path", PATHS)
def test_incompressible_data_has_golden_bytes(path) -> None:
    plain = hashlib.shake_128().digest(100_000)
    blob = path.encrypt(digest.chunk_id(KEYS, plain), plain, framed=True)
    assert hashlib.sha256(blob).hexdigest() == GOLDEN_INCOMPRESSIBLE


@pytest.mark.parametrize("path", PATHS)
def test_every_damaged_byte_is_detected(path) -> None:
    blob, raw = base64.b64decode(GOLDEN[2]), len(GOLDEN_PLAIN)
    name, index = digest.chunk_id(KEYS, GOLDEN_PLAIN), encryption.frame_index(blob)
    first, size = encryption.locate_frames(index, range(1, 2))
    for at in range(len(blob)):
        damaged = blob[:at] + bytes([blob[at] ^ 1]) + blob[at + 1 :]
        with pytest.raises(Corrupt):
            path.read(name, raw, damaged, index, 0, raw)
        if first <= at < first + size:
            with pytest.raises(Corrupt):
                path.read(name, raw, damaged, index, 40_000, 40_001)


@pytest.mark.parametrize("path", PATHS)
def test_frames_cannot_be_reordered_even_with_the_key_stream(path) -> None:
    plain = random.Random(2).randbytes(2 * FRAME_BYTES)
    name = digest.chunk_id(KEYS, plain)
    blob = path.encrypt(name, plain, framed=True)
    index = encryption.frame_index(blob)
    _, body = encryption.verify(KEYS, name, len(plain), blob)
    first, second, _ = frames.offsets(index)
    swapped = body[:first] + body[second:] + body[first:second]
    forged = blob[:18] + AESGCM(digest.chunk_key(KEYS, name)).encrypt(blob[6:18], swapped, None)
    with pytest.raises(Corrupt):
        path.read(name, len(plain), forged, index, 0, 1)


def test_different_encodings_of_a_chunk_never_share_a_nonce() -> None:
    rng = random.Random(3)
    plain = rng.randbytes(FRAME_BYTES) + b" ".join(b"%d" % rng.randrange(99) for _ in range(9000))
    name = digest.chunk_id(KEYS, plain)
    blobs = {
        path.encrypt(name, plain, framed=framed, fast=fast)
        for path in PATHS
        for framed in (False, True)
        for fast in (False, True)
    }
    assert len({blob[6:18] for blob in blobs}) == len(blobs) >= 4


@pytest.mark.parametrize("seed", [0, 1, 0xA5_5A_F0_0F_12_34_56, (1 << 56) - 1])
def test_both_paths_find_the_same_chunks(seed, monkeypatch) -> None:
    monkeypatch.setenv(native.SWITCH, "off")
    python = ChunkCipher({1: KEY}, 1, cuts=seed, engine=native.volume_key)
    assert not python.native
    data = memoryview(random.Random(seed).randbytes(8 << 20) + mixed(2 << 20, 1) + bytes(1 << 20))
    boundary = next(python.chunker.cut(data))
    sizes = [0, *SIZES, 65_536, 65_537, 131_073, *range(boundary - 2, boundary + 4), len(data)]
    pieces = [(data[:size], last) for size in sizes for last in (False, True)]
    assert cfs_engine.VolumeKey(KEY).split(pieces, seed) == python.split(pieces)


def test_python_repeats_a_call_that_panicked() -> None:
    with pytest.raises(RuntimeError) as panic:
        Engine.encrypt(bytes(32), b"", framed=True)
    cipher, plain = ChunkCipher({1: KEY}, 1), mixed(50_000, 1)
    fails = mock.Mock(side_effect=panic.value)
    cipher.native[1] = mock.Mock(split=fails, encrypt=fails, decrypt=fails)
    [[(raw, name)]] = cipher.split([(plain, True)])
    assert cipher.decrypt(name, 1, raw, cipher.encrypt(plain, framed=True).blob) == plain
    assert fails.call_count == 3


def test_the_engine_is_the_default_and_a_mistyped_switch_is_refused(monkeypatch) -> None:
    monkeypatch.delenv(native.SWITCH, raising=False)
    assert ChunkCipher({1: KEY}, 1, engine=native.volume_key).native
    monkeypatch.setenv(native.SWITCH, "of")
    with pytest.raises(Refused, match="set it to on or off"):
        native.available()
