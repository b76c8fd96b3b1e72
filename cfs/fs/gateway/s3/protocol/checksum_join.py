"""The checksum of bytes that came in parts, from the checksums of the parts.

Appending `n` bytes multiplies what a cyclic sum has so far by x^(8n), modulo its polynomial, and
adds the sum of the new bytes. All three sums are reflected: their highest bit stands for x^0.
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
"""Algorithms whose sum of the whole follows from those of the parts."""


def joined(name: str, parts: Iterable[tuple[bytes, int]]) -> bytes:
    """Give the sum of the whole, from the sums and lengths of its parts."""
    width, polynomial = _POLYNOMIALS[name]
    total = 0
    for digest, length in parts:
        shifted = _multiply(_shift(length, width, polynomial), total, width, polynomial)
        total = shifted ^ int.from_bytes(digest, "big")
    return total.to_bytes(width // 8, "big")


def composite(name: str, parts: Iterable[bytes]) -> bytes:
    """Give the checksum of the parts' checksums."""
    digest = digests.make(name)
    digest.update(b"".join(parts))
    return digest.digest()


def joined_etag(etags: list[str]) -> str:
    """Give the ETag of an object in parts: the MD5 of the parts' MD5s, and how many there are."""
    digest = hashlib.md5(usedforsecurity=False)
    for etag in etags:
        try:
            digest.update(bytes.fromhex(etag))
        except ValueError:  # of a part that was copied by reference
            digest.update(etag.encode())
    return f"{digest.hexdigest()}-{len(etags)}"


@lru_cache(maxsize=64)
def _shift(length: int, width: int, polynomial: int) -> int:
    """Give x^(8 * length): parts are mostly of one length."""
    result, base, exponent = 1 << (width - 1), 1 << (width - 2), 8 * length
    while exponent:
        if exponent & 1:
            result = _multiply(base, result, width, polynomial)
        base = _multiply(base, base, width, polynomial)
        exponent >>= 1
    return result


def _multiply(one: int, other: int, width: int, polynomial: int) -> int:
    product, bit = 0, 1 << (width - 1)
    while one:
        if one & bit:
            product ^= other
            one ^= bit
        bit >>= 1
        other = other >> 1 ^ polynomial if other & 1 else other >> 1
    return product
