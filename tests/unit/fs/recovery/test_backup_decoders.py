"""Malformed backup files are refused with a proper error, even if their digests match."""

from __future__ import annotations

import json
import tracemalloc
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any

import pytest
import zstandard
from hypothesis import example, given
from hypothesis import strategies as st

from cfs.core.errors import Corrupt, Malformed
from cfs.core.levels import Newer
from cfs.fs.meta.state.snapshot import piece_of
from cfs.fs.recovery.directory import Directory
from cfs.fs.recovery.format import UNPACKED_BYTES_MAX, read_manifest, read_records, root_state
from tests.unit.damage import json_values, seeded, spliced

PIECE = piece_of([(b"key", b"value" * 20), (b"other", b"")])
NAME = blake2b(PIECE, digest_size=32).hexdigest()
GROUP = {"index": 1, "term": 1, "digest": "00", "records": 2, "pieces": [NAME]}
MANIFEST = {
    "version": 1,
    "cluster": "c",
    "cluster_id": "00",
    "shards": 0,
    "made_ms": 1,
    "groups": {"0": GROUP},
}


def put(top: Path, name: str, data: bytes) -> Directory:
    (top / name).parent.mkdir(parents=True, exist_ok=True)
    (top / name).write_bytes(data)
    return Directory(top)


def manifest(changes: dict[str, Any]) -> bytes:
    return json.dumps(MANIFEST | changes).encode()


def of_root(changes: dict[str, Any]) -> bytes:
    return manifest({"groups": {"0": GROUP | changes}})


def test_manifests(tmp_path: Path) -> None:
    put(tmp_path, f"pieces/{NAME[:2]}/{NAME}", zstandard.compress(PIECE))
    place = put(tmp_path, "manifests/a.json", manifest({}))
    assert root_state(place, read_manifest(place)).get(b"other") == b""

    @seeded
    @given(
        spliced(manifest({}))
        | st.dictionaries(st.sampled_from(list(MANIFEST)), json_values, max_size=1).map(manifest)
        | st.dictionaries(st.sampled_from(list(GROUP)), json_values, max_size=1).map(of_root)
    )
    @example(b"[" * 50_000)
    @example(manifest({"groups": {}}))
    @example(manifest({"groups": {"0": GROUP, "x": GROUP}}))
    @example(manifest({"version": float("nan"), "groups": 1}))
    @example(manifest({"made_ms": 10**400}))
    @example(of_root({"pieces": ["\0"]}))
    @example(of_root({"pieces": ["../manifests"]}))
    @example(of_root({"index": -1}))
    def check(data: bytes) -> None:
        put(tmp_path, "manifests/a.json", data)
        with suppress(Corrupt, Newer):
            parsed = read_manifest(place)
            root_state(place, parsed)
            for number, group in parsed["groups"].items():
                for value in (int(number), group["index"], group["term"], parsed["made_ms"]):
                    assert 0 <= value < 1 << 64

    check()


def test_pieces(tmp_path: Path) -> None:
    @seeded
    @given(spliced(zstandard.compress(PIECE)), spliced(PIECE))
    def check(packed: bytes, plain: bytes) -> None:
        place = put(tmp_path, f"pieces/{NAME[:2]}/{NAME}", packed)
        with suppress(Corrupt):
            assert piece_of(next(read_records(place, [NAME]))) == PIECE
        name = blake2b(plain, digest_size=32).hexdigest()
        put(tmp_path, f"pieces/{name[:2]}/{name}", zstandard.compress(plain))
        with suppress(Malformed):
            assert piece_of(next(read_records(place, [name]))) == plain

    check()


@pytest.mark.parametrize(
    "size", [-1, UNPACKED_BYTES_MAX + (1 << 20)], ids=["undeclared", "declared"]
)
def test_a_decompression_bomb_is_refused_with_bounded_memory(tmp_path: Path, size: int) -> None:
    packer = zstandard.ZstdCompressor(level=1).compressobj(size)
    packed = b"".join(
        packer.compress(bytes(1 << 20)) for _ in range((UNPACKED_BYTES_MAX >> 20) + 1)
    )
    place = put(tmp_path, f"pieces/{NAME[:2]}/{NAME}", packed + packer.flush())
    tracemalloc.start()
    try:
        with pytest.raises(Corrupt):
            list(read_records(place, [NAME]))
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
