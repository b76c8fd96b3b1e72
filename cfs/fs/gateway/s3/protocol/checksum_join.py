"""Computes a multipart object's checksum from the checksums of its parts.

Appending `n` bytes multiplies the CRC so far by x^(8n), modulo its polynomial, and adds the CRC of
the new bytes. All three CRCs are reflected: their highest bit represents x^0.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import lru_cache

from cfs.fs.gateway.s3.protocol import digests

_POLYNOMIALS = {
    "crc32": (32, 0xEDB88320),
    "crc32c": (32, 0x82F63B78),
    "crc64nvme": (64, 0x9A6C9329AC4BC9B5),
}
JOINED = frozenset(_POLYNOMIALS)
"""The algorithms whose full-object checksum can be derived from the parts' checksums."""


def joined(name: str, parts: Iterable[tuple[bytes, int]]) -> bytes:
    """Return the full-object CRC, given the CRC and length of each part."""
    width, polynomial = _POLYNOMIALS[name]
    total = 0
    for digest, length in parts:
        shifted = _multiply(_shift(length, width, polynomial), total, width, polynomial)
        total = shifted ^ int.from_bytes(digest, "big")
    return total.to_bytes(width // 8, "big")


def composite(name: str, parts: Iterable[bytes]) -> bytes:
    """Return the composite checksum: the checksum of the parts' concatenated checksums."""
    digest = digests.make(name)
    digest.update(b"".join(parts))
    return digest.digest()


def joined_etag(etags: list[str]) -> str:
    """Return a multipart object's ETag: the MD5 of the parts' MD5s, plus the part count."""
    digest = hashlib.md5(usedforsecurity=False)
    for etag in etags:
        try:
            digest.update(bytes.fromhex(etag))
        except ValueError:  # a part copied by reference has no MD5
            digest.update(etag.encode())
    return f"{digest.hexdigest()}-{len(etags)}"


@lru_cache(maxsize=64)
def _shift(length: int, width: int, polynomial: int) -> int:
    """Return x^(8 * length) modulo a CRC polynomial; cached, as most parts are equally long."""
    result, base, exponent = 1 << (width - 1), 1 << (width - 2), 8 * length
    while exponent:
        if exponent & 1:
            result = _multiply(base, result, width, polynomial)
        base = _multiply(base, base, width, polynomial)
        exponent >>= 1
    return result


def _multiply(left: int, right: int, width: int, polynomial: int) -> int:
    product, bit = 0, 1 << (width - 1)
    while left:
        if left & bit:
            product ^= right
            left ^= bit
        bit >>= 1
        right = right >> 1 ^ polynomial if right & 1 else right >> 1
    return product
