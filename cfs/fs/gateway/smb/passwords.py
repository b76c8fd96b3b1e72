"""The NT hash, which NTLM authentication needs: MD4 of the UTF-16LE password.

MD4 (RFC 1320) is implemented here because OpenSSL 3 no longer offers it by default.
"""

from __future__ import annotations

import struct

_MASK = 0xFFFF_FFFF
_ROUNDS = (
    (0, (3, 7, 11, 19), tuple(range(16))),
    (0x5A827999, (3, 5, 9, 13), (0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15)),
    (0x6ED9EBA1, (3, 9, 11, 15), (0, 8, 4, 12, 2, 10, 6, 14, 1, 9, 5, 13, 3, 11, 7, 15)),
)
"""The additive constant, the rotations and the word order of each round of the MD4 hash."""


def nt_hash(password: str) -> bytes:
    """Return the 16-byte NT hash of a password."""
    return md4(password.encode("utf-16-le"))


def md4(data: bytes) -> bytes:
    """Return the MD4 digest of `data`."""
    padded = data + b"\x80" + bytes((55 - len(data)) % 64) + struct.pack("<Q", 8 * len(data))
    state = [0x67452301, 0xEFCDAB89, 0x98BADCFE, 0x10325476]
    for words in struct.iter_unpack("<16I", padded):
        a, b, c, d = state
        for number, (constant, rotations, order) in enumerate(_ROUNDS):
            for index, rotation in zip(order, rotations * 4, strict=True):
                mixed = (b & c | ~b & d, b & c | b & d | c & d, b ^ c ^ d)[number]
                total = (a + mixed + words[index] + constant) & _MASK
                a, b, c, d = d, (total << rotation | total >> (32 - rotation)) & _MASK, b, c
        state = [(old + new) & _MASK for old, new in zip(state, (a, b, c, d), strict=True)]
    return struct.pack("<4I", *state)
