"""ACL formats, inheritance, and permission checks against a simple model of acl(5)."""

from __future__ import annotations

import errno
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, Malformed
from cfs.core.meta import access, acl

BITS = st.integers(0, 7)
IDS = st.integers(1, 4)
NAMED = st.lists(st.tuples(IDS, BITS), max_size=4, unique_by=lambda entry: entry[0]).map(tuple)
CALLERS = st.builds(Caller, uid=IDS, gid=IDS, groups=st.lists(IDS, max_size=3).map(tuple))


@st.composite
def lists(draw: st.DrawFn) -> acl.Acl:
    users, groups = draw(NAMED), draw(NAMED)
    mask = draw(BITS if users or groups else st.none() | BITS)
    return acl.Acl(
        owner=draw(BITS), group=draw(BITS), other=draw(BITS), mask=mask, users=users, groups=groups
    )


def inode(mode: int, uid: int, gid: int, stored: bytes = b"") -> Attr:
    return Attr(
        ino=9,
        mode=mode,
        nlink=1,
        uid=uid,
        gid=gid,
        rdev=0,
        size=0,
        allocated=0,
        atime_ns=0,
        mtime_ns=0,
        ctime_ns=0,
        btime_ns=0,
        generation=0,
        version=1,
        data_version=1,
        acl=stored,
    )


def naive(sample: acl.Acl, uid: int, gid: int, caller: Caller, want: int) -> bool:
    """Apply the access check algorithm of acl(5), with Linux's rule for an empty mask."""
    groups = {caller.gid, *caller.groups}
    mask = 7 if sample.mask is None else sample.mask
    if caller.uid == uid:
        return sample.owner & want == want
    if sample.mask == 0:  # Linux then ignores the ACL
        return (0 if gid in groups else sample.other) & want == want
    matching = [bits for number, bits in sample.users if number == caller.uid]
    if matching:
        return matching[0] & mask & want == want
    entries = [(gid, sample.group), *sample.groups]
    mine = [bits & mask for number, bits in entries if number in groups]
    if mine:
        return any(bits & want == want for bits in mine)
    return sample.other & want == want


@given(lists(), IDS, IDS, CALLERS, st.integers(1, 7))
def test_permission_checks_match_the_acl_man_page(
    sample: acl.Acl, uid: int, gid: int, caller: Caller, want: int
) -> None:
    attr = inode(0o100000 | sample.bits, uid, gid, acl.encode_access(sample))
    assert access.permits(attr, caller, want) is naive(sample, uid, gid, caller, want)


@given(lists())
def test_acls_round_trip_through_both_formats(sample: acl.Acl) -> None:
    assert acl.from_xattr(acl.to_xattr(sample)) == sample
    assert acl.decode(acl.encode_default(sample)) == sample
    assert acl.of_mode(sample.bits, acl.encode_access(sample)) == sample


@given(lists(), st.integers(0, 0o777))
def test_a_mode_set_later_changes_owner_mask_and_other(sample: acl.Acl, mode: int) -> None:
    shown = acl.of_mode(mode, acl.encode_access(sample))
    assert shown.bits == mode
    assert (shown.users, shown.groups) == (sample.users, sample.groups)
    assert shown.group == (sample.group if sample.extended else mode >> 3 & 7)


@given(lists(), st.integers(0, 0o7777), st.sampled_from([0o100000, 0o040000]))
def test_a_new_inode_inherits_the_default_acl_restricted_by_its_mode(
    sample: acl.Acl, mode: int, kind: int
) -> None:
    after, stored = acl.inherit(acl.encode_default(sample), kind | mode)
    got = acl.of_mode(after, stored)
    assert after & ~0o777 == (kind | mode) & ~0o777
    assert (got.owner, got.other) == (sample.owner & mode >> 6, sample.other & mode)
    assert (got.users, got.groups) == (sample.users, sample.groups)
    if sample.mask is None:
        assert (got.group, got.mask) == (sample.group & mode >> 3, None)
    else:
        assert (got.group, got.mask) == (sample.group, sample.mask & mode >> 3)


def entries(*rows: tuple[int, int, int], version: int = 2) -> bytes:
    return struct.pack("<I", version) + b"".join(struct.pack("<HHI", *row) for row in rows)


MINIMAL = ((1, 6, 0), (4, 4, 0), (32, 4, 0))


@pytest.mark.parametrize(
    ("value", "number"),
    [
        (b"abc", errno.EINVAL),
        (entries(*MINIMAL) + b"x", errno.EINVAL),
        (entries(*MINIMAL, version=1), errno.EOPNOTSUPP),
        (entries((1, 8, 0), *MINIMAL[1:]), errno.EINVAL),
        (entries(*MINIMAL[1:]), errno.EINVAL),
        (entries(MINIMAL[0], *MINIMAL), errno.EINVAL),
        (entries(*reversed(MINIMAL)), errno.EINVAL),
        (entries(MINIMAL[0], (2, 7, 5), *MINIMAL[1:]), errno.EINVAL),  # named, and no mask
        (entries(MINIMAL[0], (2, 7, 0xFFFFFFFF), (4, 4, 0), (16, 7, 0), (32, 4, 0)), errno.EINVAL),
        (entries((3, 7, 0), *MINIMAL[1:]), errno.EINVAL),
        (entries(*[(2, 7, n) for n in range(600)]), errno.E2BIG),
    ],
)
def test_an_invalid_acl_is_refused(value: bytes, number: int) -> None:
    with pytest.raises(FsError) as refused:
        acl.from_xattr(value)
    assert refused.value.errno == number


def test_empty_and_damaged_acls() -> None:
    assert acl.from_xattr(b"") is None
    assert acl.from_xattr(entries()) is None
    for stored in (b"", b"\0\0", b"\0\0\0\0\1"):
        with pytest.raises(Malformed):
            acl.decode(stored)


def test_golden_acl_bytes() -> None:
    sample = acl.Acl(owner=7, group=5, other=1, mask=6, users=((258, 6),), groups=((3, 4),))
    assert acl.encode_access(sample).hex() == "00050000" + "0600000102" + "0c00000003"
    assert acl.encode_default(sample).hex() == "07050106" + "0600000102" + "0c00000003"
    assert acl.encode_default(acl.Acl(owner=7, group=5, other=1)).hex() == "07050108"
    assert acl.encode_access(acl.Acl(owner=7, group=5, other=1)) == b""
