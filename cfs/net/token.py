"""The format of join tokens, which an operator copies to a new machine.

A token is `cfs1.` followed by the unpadded base64url of a msgpack array

    [version, cluster_id, role, token_id, addresses, ca_bundle, certificate, key, checksum]

`addresses` are `[host, port]` of metadata nodes. `certificate` and `key` are a short-lived identity
of role `enrol`, so that even the first contact uses mutual TLS. `role` is the role that the holder
may join as. The checksum is the CRC-32C of the other fields' msgpack, which distinguishes a
truncated token from a wrong one. A token is secret until it is used or expires.

A machine needs one token per role. They are combined as `cfs2.` followed by the base64url of the
zlib stream of a msgpack array of packed tokens. Tokens share so much that the result is barely
longer than one, and fits a terminal's input line.

To be distinguishable from damage, a later token version must also start with the version and end
with the checksum, and a later text format must be `cfs`, its number, a dot and the base64url of a
zlib stream.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from crc32c import crc32c

from cfs.core.errors import CfsError, Malformed
from cfs.core.formats import UNREADABLE, Format
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.identity import Identity
from cfs.net.ports import Entropy

PREFIX = "cfs1."
SEVERAL_PREFIX = "cfs2."
SEVERAL_BYTES_MAX = 1 << 20
"""The maximum decompressed size of a cluster join token that covers several roles."""
TOKEN_VALID_S = 86_400
TOKEN_ID_BYTES = 16
_FORMAT = Format("the token", "the machine does not join")
_VERSION = _FORMAT.version
DAMAGED = "the token is damaged: copy it again in full"


class Token(NamedTuple):
    """The decoded contents of a join token."""

    cluster_id: bytes
    role: str
    token_id: bytes
    addresses: tuple[tuple[str, int], ...]
    identity: Identity

    @property
    def expires_s(self) -> int:
        """The wall time at which the token's certificate, and so the token, expires."""
        return self.identity.subject.not_after_s

    def encode(self) -> str:
        """Return the join token as text."""
        return PREFIX + _text(self.pack())

    def pack(self) -> bytes:
        """Return the join token as msgpack bytes with a checksum."""
        fields = (
            _VERSION,
            self.cluster_id,
            self.role,
            self.token_id,
            self.addresses,
            self.identity.ca_bundle,
            self.identity.certificate,
            self.identity.key,
        )
        checksum = crc32c(msgspec.msgpack.encode(fields))
        return msgspec.msgpack.encode((*fields, checksum))


_Wire = tuple[int, bytes, str, bytes, tuple[tuple[str, int], ...], bytes, bytes, bytes, int]


def issue_token(
    authority: Authority,
    *,
    role: str,
    addresses: tuple[tuple[str, int], ...],
    now_s: int,
    entropy: Entropy,
    valid_s: int = TOKEN_VALID_S,
) -> Token:
    """Create a token that lets one machine join as `role` within `valid_s`.

    The certificate's name is the token id in hex, so the connection identifies the token.
    """
    token_id = entropy.random_bytes(TOKEN_ID_BYTES)
    key = new_key()
    certificate = authority.issue(
        make_request(key), role="enrol", name=token_id.hex(), now_s=now_s, valid_s=valid_s
    )
    identity = Identity(key, certificate, authority.bundle)
    return Token(authority.cluster_id, role, token_id, addresses, identity)


def encode_tokens(tokens: Sequence[Token]) -> str:
    """Encode one or more join tokens as a single string."""
    if len(tokens) == 1:
        return tokens[0].encode()
    packed = msgspec.msgpack.encode([token.pack() for token in tokens])
    return SEVERAL_PREFIX + _text(zlib.compress(packed, level=9))


def decode_tokens(text: str) -> tuple[Token, ...]:
    """Decode a string that holds one or more join tokens. Raises Malformed or Newer."""
    text = "".join(text.split())
    if not text.startswith(SEVERAL_PREFIX):
        return (decode_token(text),)
    return _unpack_several(_inflated(text[len(SEVERAL_PREFIX) :]))


def decode_token(text: str) -> Token:
    """Decode a single join token. Raises Malformed or Newer."""
    text = "".join(text.split())
    if text.startswith(SEVERAL_PREFIX):
        raise Malformed("this token is for several roles; use it with 'cfs node join'")
    if not text.startswith(PREFIX):
        if numbered := re.fullmatch(r"cfs(\d{1,9})\.([\w-]+)", text):
            raise _unknown_prefix_error(int(numbered[1]), numbered[2])
        raise Malformed(f"this is not a token: a token starts with {PREFIX} or {SEVERAL_PREFIX}")
    try:
        packed = _bytes(text[len(PREFIX) :])
    except ValueError:
        raise Malformed(DAMAGED) from None
    return _unpack(packed)


def _unknown_prefix_error(number: int, body: str) -> CfsError:
    """Return the error for an unknown token prefix: a newer format, or damage."""
    try:
        packed = _inflated(body)
    except Malformed as damaged:
        return damaged
    try:
        _unpack_several(packed)
    except Malformed:
        return _FORMAT.later(number)
    return Malformed(DAMAGED)


def _inflated(body: str) -> bytes:
    decompressor = zlib.decompressobj()
    try:
        packed = decompressor.decompress(_bytes(body), SEVERAL_BYTES_MAX)
    except (zlib.error, ValueError):
        raise Malformed(DAMAGED) from None
    if not decompressor.eof or decompressor.unused_data:
        raise Malformed(DAMAGED)
    return packed


def _unpack_several(packed: bytes) -> tuple[Token, ...]:
    try:
        several = msgspec.msgpack.decode(packed, type=list[bytes])
    except UNREADABLE:
        raise Malformed(DAMAGED) from None
    if not several:
        raise Malformed(DAMAGED)
    return tuple(map(_unpack, several))


def _unpack(packed: bytes) -> Token:
    try:
        fields = msgspec.msgpack.decode(packed, type=list[Any])
        if not fields or fields[-1] != crc32c(msgspec.msgpack.encode(fields[:-1])):
            raise Malformed(DAMAGED)
        if fields[0] != _VERSION:
            raise _FORMAT.later(fields[0])
        wire = msgspec.convert(fields, _Wire)
    except UNREADABLE:
        raise Malformed(DAMAGED) from None
    _, cluster_id, role, token_id, addresses, bundle, certificate, key, _ = wire
    return Token(cluster_id, role, token_id, addresses, Identity(key, certificate, bundle))


def _text(packed: bytes) -> str:
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode("ascii")


def _bytes(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
