"""Fuzzes every decoder of untrusted bytes: it succeeds or raises its documented error.

An unexpected exception would crash the process for all its clients. So each decoder gets random
bytes and corrupted valid messages.
"""

from __future__ import annotations

import base64

import msgspec
import pytest
from crc32c import crc32c
from hypothesis import example, given
from hypothesis import strategies as st

from cfs.core.api import meta, root
from cfs.core.api.methods import METHODS
from cfs.core.data import compression
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError, Corrupt, Malformed, Refused, from_wire
from cfs.core.formats import UNREADABLE
from cfs.core.levels import Newer
from cfs.core.meta import acl
from cfs.core.raft import message as raft
from cfs.core.segment import container
from cfs.core.segment.record import decode_header
from cfs.fs.meta.replicas.applier import decode_outcome
from cfs.net import hello
from cfs.net.frame import HEADER_BYTES, Kind, encode, parse_header
from cfs.net.handlers import DECODE_REPLY, DECODE_REQUEST
from cfs.net.peer import _read_error
from cfs.net.token import PREFIX, SEVERAL_PREFIX, decode_token, decode_tokens
from tests.unit.damage import examples, seeded

pack = msgspec.msgpack.encode
DEEP = b"\x91" * 50_000 + b"\xc0"
"""A malicious msgpack input of 50,000 nested arrays, to test decoders' recursion limits."""

plain = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.binary() | st.text()
values = st.recursive(plain, lambda v: st.lists(v) | st.dictionaries(st.text(), v), max_leaves=8)
packed = st.binary(max_size=200) | values.map(pack)


def damaged(good: bytes) -> st.SearchStrategy[bytes]:
    """Return a Hypothesis strategy that changes, truncates or extends a valid message."""
    places = st.lists(st.tuples(st.integers(0, len(good) - 1), st.integers(0, 255)), max_size=4)

    def damage(drawn: tuple[list[tuple[int, int]], int, bytes]) -> bytes:
        changed = bytearray(good)
        for at, byte in drawn[0]:
            changed[at] = byte
        return bytes(changed[: drawn[1]]) + drawn[2]

    return st.tuples(places, st.integers(0, len(good)), st.binary(max_size=8)).map(damage)


@seeded
@given(st.binary(min_size=HEADER_BYTES, max_size=80) | damaged(bytes(encode(Kind.PING))))
def test_headers(data: bytes) -> None:
    if len(data) >= HEADER_BYTES:
        _read(parse_header, data, Malformed)


@seeded
@given(packed | damaged(pack(hello.OURS)))
@example(b"\x96\x01\x01\x01\x01" + DEEP)
def test_hellos(data: bytes) -> None:
    theirs = _read(hello.decode, data, Malformed)
    if theirs is not None:
        _read(hello.agree, theirs, Refused)


@seeded
@given(packed | damaged(pack([2, 5, "no", {"reason": "x"}])))
@example(pack([2, 5, "no", {"message": 1, "errno": 2, "self": 3}]))
@example(b"\x94\x01\x01\xa0\x81\xa1a" + DEEP)
def test_errors(data: bytes) -> None:
    error = _read(_read_error, data, Malformed)
    assert error is None or isinstance(error, CfsError)


@seeded
@given(st.lists(values, max_size=5))
@example([2, 5, "no", {"message": 1}])
@example([])
def test_errors_in_answers(wire: list[object]) -> None:
    assert str(from_wire(wire)) or wire
    assert isinstance(from_wire(wire).detail, dict)


@pytest.mark.parametrize("table", [DECODE_REQUEST, DECODE_REPLY], ids=["requests", "replies"])
def test_messages_of_every_method(table: dict[int, object]) -> None:
    @examples(30)
    @given(packed)
    @example(b"\x92\xa1a\x81\xa1a" + DEEP)
    @example(b"\x91" + DEEP)
    def check(data: bytes) -> None:
        for method in METHODS:
            _read(table[method.number], data, UNREADABLE)

    check()


@seeded
@given(
    damaged(
        pack(
            meta.Mutate(
                shard=0,
                session=1,
                first_seq=1,
                acked=1,
                ops=(
                    meta.Commit(ino=5, extents=(meta.Extent(offset=0, length=9),), size=9),
                    meta.Rename(parent=1, name=b"a", new_parent=2, new_name=b"b"),
                ),
            )
        )
    )
)
def test_damaged_operations(data: bytes) -> None:
    _read(msgspec.msgpack.Decoder(meta.Mutate).decode, data, UNREADABLE)


@seeded
@given(packed | damaged(pack(root.Admin(command="revoke", arguments={"name": "x"}))))
def test_messages_between_replicas(data: bytes) -> None:
    _read(raft.decode, data, UNREADABLE)
    _read(decode_outcome, data, Malformed)


@seeded
@given(st.text(max_size=90), st.sampled_from([PREFIX, SEVERAL_PREFIX, ""]))
@example("\udcff", PREFIX)
@example("cfs" + "9" * 5000 + ".a", "")
@example("eNprYFhSklmSk6pXUlGSCAAdPAVe", SEVERAL_PREFIX)
def test_tokens(text: str, prefix: str) -> None:
    _read(decode_tokens, prefix + text, Malformed)


@seeded
@given(st.integers(0, 7), values)
def test_tokens_and_invitations_whose_checksum_matches(at: int, value: object) -> None:
    fields: list[object] = [1, b"cluster", "site", b"id", [["host", 1]], b"ca", b"own", b"key"]
    fields[at] = value
    text = base64.urlsafe_b64encode(pack([*fields, crc32c(pack(fields))])).decode()
    _read(decode_token, PREFIX + text, (Malformed, Newer))


PLAIN = b"plain " * 50
CIPHER = ChunkCipher({1: bytes(32)}, 1)
ENCRYPTED = CIPHER.encrypt(PLAIN)


@seeded
@given(damaged(ENCRYPTED.blob) | st.binary(), damaged(bytes(compression.compress(PLAIN)[1])))
def test_encrypted_chunks(blob: bytes, body: bytes) -> None:
    opened = _read(
        lambda data: CIPHER.decrypt(ENCRYPTED.chunk_id, 1, ENCRYPTED.raw, data), blob, Corrupt
    )
    assert opened in {None, PLAIN}
    for codec in compression.Codec:  # as a member with the key could encrypt it
        plain = _read(lambda data, c=codec: compression.expand(c, data, len(PLAIN)), body, Corrupt)
        assert plain is None or len(plain) == len(PLAIN)


@seeded
@given(st.binary(max_size=200))
def test_segment_tables_and_record_headers(data: bytes) -> None:
    _read(container.parse_table, container.MAGIC + data, Corrupt)
    _read(container.parse_table, data, Corrupt)
    assert decode_header(data, b"") is None


@seeded
@given(st.binary(max_size=60) | damaged(acl._XATTR_HEAD.pack(2) + acl._XATTR_ENTRY.pack(1, 7, 0)))
def test_acls(data: bytes) -> None:
    _read(acl.from_xattr, data, CfsError)


def _read(decode, data, expected):
    """Run a decoder on fuzzed bytes; return None if it raises its documented error."""
    try:
        return decode(data)
    except expected:
        return None
