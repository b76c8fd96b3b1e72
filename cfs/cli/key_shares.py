"""Splits the master key into shares, and combines them.

The master key (32 bytes) decrypts the root group's secrets: the volume keys and the CA key. Each
half is split separately with pycryptodome's Shamir scheme over GF(2^128). Any `threshold` shares
reconstruct the key, and fewer reveal nothing. A share is one line of text, protected by a CRC-32C:

    cfs-share-1 THRESHOLD INDEX SPLIT HALVES CRC       numbers decimal, the rest hexadecimal

`SPLIT` is the key's 4-byte BLAKE2b digest. It prevents mixing shares of different keys, and detects
a wrongly reconstructed key.
"""

from __future__ import annotations

from hashlib import blake2b

from crc32c import crc32c
from Crypto.Protocol.SecretSharing import Shamir

from cfs.core.errors import Malformed, Refused
from cfs.net.wrapping import MASTER_KEY_BYTES

_TAG = "cfs-share-1"
_HALF = MASTER_KEY_BYTES // 2
KEEPERS_MAX = 255


def split_key(key: bytes, keepers: int, threshold: int) -> list[str]:
    """Split a key into shares, any `threshold` of which reconstruct it. Raises Malformed."""
    if len(key) != MASTER_KEY_BYTES:
        raise Malformed(f"a master key has {MASTER_KEY_BYTES} bytes, not {len(key)}")
    if not 2 <= threshold <= keepers <= KEEPERS_MAX:
        raise Malformed("choose a threshold between 2 and the number of keepers (at most 255)")
    halves = [
        Shamir.split(threshold, keepers, key[:_HALF]),
        Shamir.split(threshold, keepers, key[_HALF:]),
    ]
    name = fingerprint(key)
    shares = []
    for (index, first), (_, second) in zip(*halves, strict=True):
        body = f"{_TAG} {threshold} {index} {name} {(first + second).hex()}"
        shares.append(f"{body} {crc32c(body.encode()):08x}")
    return shares


def combine_key(shares: list[str]) -> bytes:
    """Reconstruct the master key from its shares. Raises Malformed, Refused."""
    parts: dict[int, bytes] = {}
    names: set[str] = set()
    needed = 0
    for share in shares:
        words = share.split()
        body, _, crc = " ".join(words).rpartition(" ")
        if len(words) != 6 or words[0] != _TAG or f"{crc32c(body.encode()):08x}" != crc:
            raise Malformed(
                f"'{body[:30]}...' is not a share, or was changed; copy the entire line"
            )
        needed = int(words[1])
        names.add(words[3])
        parts[int(words[2])] = bytes.fromhex(words[4])
    if len(names) != 1:
        raise Refused("these are shares of different keys; use shares from one 'cfs key split'")
    if len(parts) < needed:
        raise Refused(f"{len(parts)} different shares where {needed} are needed; add more")
    chosen = list(parts.items())[:needed]
    key = b"".join(
        Shamir.combine([(index, part[at : at + _HALF]) for index, part in chosen])
        for at in (0, _HALF)
    )
    if fingerprint(key) != names.pop():
        raise Refused("the combined key fails its checksum: one of the shares is wrong")
    return key


def fingerprint(key: bytes) -> str:
    """Return the digest by which a share names its key."""
    return blake2b(key, digest_size=4).hexdigest()
