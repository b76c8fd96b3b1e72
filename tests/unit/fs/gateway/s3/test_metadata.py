"""Tests that S3 object metadata fits its extended attribute for any number of parts."""

import base64
import json
import random
import zlib

import pytest

from cfs.core.api.meta import Attr
from cfs.core.meta import change
from cfs.core.meta.xattrs import VALUE_BYTES_MAX
from cfs.fs.gateway.s3.objects.metadata import PARTS_MAX, ObjectMetadata, decode_metadata

MIB = 1 << 20


def file_of(size: int) -> Attr:
    return Attr(ino=5, **change.initial_fields(0, mode=0o100644, uid=0, gid=0) | {"size": size})


@pytest.mark.parametrize("longest", [8 * MIB, 5120 * MIB])
def test_the_lengths_of_all_parts_are_kept(longest: int) -> None:
    rng = random.Random(1)
    parts = [rng.randint(8 * MIB, longest) for _ in range(PARTS_MAX)]
    file = file_of(sum(parts))
    metadata = ObjectMetadata(
        version=file.data_version, etag="e-10000", parts=parts, meta={"m": "x" * 2048}
    )
    assert len(metadata.encoded()) <= VALUE_BYTES_MAX
    assert decode_metadata(file, metadata.encoded()) == metadata


def test_part_checksums_are_dropped_before_part_lengths() -> None:
    parts = [8 * MIB] * 8000
    metadata = ObjectMetadata(parts=parts, part_sums={"crc32": ["AAAAAA=="] * len(parts)})
    assert json.loads(metadata.encoded()) == {"parts": parts}


def test_checksums_that_do_not_match_the_part_count_are_ignored() -> None:
    file = file_of(9)
    metadata = ObjectMetadata(
        version=file.data_version, etag="e", parts=[4, 5], part_sums={"crc32": ["A"]}
    )
    assert decode_metadata(file, metadata.encoded()).part_sums == {}


def test_small_metadata_keeps_the_format_of_earlier_releases() -> None:
    parts = [8 * MIB] * 8000
    assert json.loads(ObjectMetadata(parts=parts).encoded()) == {"parts": parts}


@pytest.mark.parametrize("packed", [b"no zlib", zlib.compress(b"\1" * 10 * MIB)], ids=len)
def test_invalid_packed_parts_are_ignored(packed: bytes) -> None:
    file = file_of(9)
    record = {"version": file.data_version, "etag": "e"}
    record["packed_parts"] = base64.b64encode(packed).decode()
    metadata = decode_metadata(file, json.dumps(record).encode())
    assert (metadata.parts, metadata.etag) == ([], f"{5:032x}-{file.data_version}")
