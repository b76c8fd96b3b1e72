"""The POSIX permissions that stand for Windows permissions never grant more than those do."""

import itertools
import stat
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.smb import Table, User
from cfs.core.api.smb_domain import Domain
from cfs.core.errors import FsError
from cfs.core.meta import access, acl
from cfs.fs.gateway.smb.permissions import descriptors as sd
from cfs.fs.gateway.smb.permissions import overlay
from cfs.fs.gateway.smb.permissions.descriptors import Ace
from cfs.fs.gateway.smb.permissions.posix_view import PosixView
from cfs.fs.gateway.smb.permissions.translation import Permissions
from cfs.fs.gateway.smb.permissions.trustees import Kind, Trustee, Trustees

DOMAIN = Domain(
    realm="A.B", name="A", sid="S-1-5-21-1-2-3", computer="C", first_id=100_000, last_id=199_999
)
OWNER, GROUP, FOREIGN = 1, 11, "S-1-5-21-7-8-9-1000"
UIDS, GIDS = (1, 2, 3), (11, 12, 13)
SIDS = [
    sd.EVERYONE,
    FOREIGN,
    *(f"S-1-22-1-{uid}" for uid in UIDS),
    *(f"S-1-22-2-{gid}" for gid in GIDS),
]
NEEDS = {4: sd.READ_DATA, 2: sd.WRITE_DATA | sd.APPEND_DATA, 1: sd.EXECUTE}
MODIFY = sd.FULL_CONTROL & ~(sd.DELETE_CHILD | sd.WRITE_DAC | sd.WRITE_OWNER)
BOTH = sd.TO_FILES | sd.TO_DIRECTORIES
RIGHTS = [sd.FULL_CONTROL, MODIFY, sd.READ_ALL, sd.WRITE_ALL, sd.APPEND_DATA, sd.DELETE, 0x3F]
ENTRIES = st.lists(
    st.builds(
        Ace,
        st.sampled_from(SIDS),
        st.sampled_from(RIGHTS),
        st.sampled_from([0, BOTH, BOTH, BOTH | sd.INHERIT_ONLY, BOTH | sd.ONE_LEVEL, sd.TO_FILES]),
        st.booleans(),
    ),
    max_size=6,
)
CALLERS = [
    Caller(uid, 99, groups)
    for uid in (*UIDS, 4)
    for count in range(4)
    for groups in itertools.combinations(GIDS, count)
]
TRUSTEES = Trustees(bytes(range(16)), directory=None)
TRUSTEES.follow(Table(users=(User(name="ann", uid=4001, gid=1, nt_hash=b""),), domain=DOMAIN))
_NUMBERS = "ino nlink rdev size allocated atime_ns mtime_ns ctime_ns btime_ns generation version"
DIRECTORY = Attr(
    mode=stat.S_IFDIR, uid=OWNER, gid=GROUP, data_version=0, **dict.fromkeys(_NUMBERS.split(), 0)
)


def read(entries):
    decoded = sd.entries_of(sd.encode(SIDS[2], SIDS[5], entries))
    return Permissions(DIRECTORY, decoded, {one.sid: TRUSTEES.guess(one.sid) for one in decoded})


def with_acl(value):
    assert acl.from_xattr(acl.to_xattr(value)) == value
    return replace(DIRECTORY, mode=stat.S_IFDIR | value.bits, acl=acl.encode_access(value))


def windows_grants(entries, caller, wanted, more=()):
    """The access check of [MS-DTYP] 2.5.3.2."""
    token = {
        sd.EVERYONE,
        f"S-1-22-1-{caller.uid}",
        *(f"S-1-22-2-{g}" for g in caller.groups),
        *more,
    }
    for entry in entries:
        if entry.sid in token and not entry.flags & sd.INHERIT_ONLY:
            if not entry.allows and entry.rights & wanted:
                return False
            wanted &= ~entry.rights
    return not wanted


@settings(max_examples=120)
@given(ENTRIES)
def test_windows_permissions_lie_between_the_floor_and_the_ceiling(entries):
    permissions = read(entries)
    ceiling, blind = with_acl(permissions.ceiling()), with_acl(permissions.floor(None))
    for caller, (bit, rights) in itertools.product(CALLERS, NEEDS.items()):
        floor = with_acl(permissions.floor(frozenset(caller.groups))) if caller.uid == 1 else blind
        surely = all(windows_grants(entries, caller, rights, more) for more in ((), (FOREIGN,)))
        assert surely or not (
            access.permits(floor, caller, bit) or access.permits(blind, caller, bit)
        )
        assert access.permits(ceiling, caller, bit) or not windows_grants(entries, caller, rights)
        if caller.uid == OWNER and FOREIGN not in {entry.sid for entry in entries}:
            assert access.permits(floor, caller, bit) == surely


@given(ENTRIES, st.sampled_from(GIDS))
def test_a_file_from_a_mount_grants_other_users_no_more_than_it_would_inherit(entries, gid):
    mode, stored = acl.inherit(acl.encode_default(read(entries).default_floor()), 0o777)
    file = replace(DIRECTORY, mode=mode, acl=stored, uid=50, gid=gid)
    child = [entry._replace(flags=0) for entry in entries if entry.flags & sd.TO_FILES]
    grandchild = [e._replace(flags=0) for e in entries if e.flags and not e.flags & sd.ONE_LEVEL]
    for caller, (bit, rights) in itertools.product(CALLERS, NEEDS.items()):
        if access.permits(file, caller, bit):
            assert windows_grants(child, caller, rights)
            assert windows_grants(grandchild, caller, rights)


@given(ENTRIES, ENTRIES)
def test_a_directory_is_sticky_if_a_writer_may_not_delete_a_child(entries, of_child):
    directory = read(entries)
    if not directory.needs_sticky_bit(read(of_child)):
        floor = with_acl(directory.floor(None))
        for caller in CALLERS:
            if caller.uid != OWNER and access.permits(floor, caller, access.WRITE):
                assert windows_grants(entries, caller, sd.DELETE_CHILD) or windows_grants(
                    of_child, caller, sd.DELETE
                )


def test_a_usual_team_folder_loses_nothing():
    team = read(
        [
            Ace("S-1-22-1-3", sd.WRITE_DATA, BOTH, allows=False),
            Ace("S-1-5-18", sd.FULL_CONTROL, BOTH),
            Ace("S-1-22-2-12", MODIFY, BOTH),
            Ace("S-1-22-2-13", sd.READ_ALL | sd.EXECUTE, BOTH),
        ]
    )
    floor = team.floor(frozenset({12}))
    assert (floor.owner, floor.users, floor.groups) == (7, ((0, 0), (3, 0)), ((12, 7), (13, 5)))
    assert team.default_floor().groups == floor.groups
    assert not team.needs_sticky_bit()


def test_posix_permissions_let_only_the_owner_change_them_and_survive_a_round_trip():
    before = acl.Acl(owner=7, group=5, other=1, mask=7, users=((2, 7),), groups=((12, 7),))
    attr = replace(with_acl(before), default_acl=acl.encode_default(before))
    entries = sd.entries_of(PosixView(attr, TRUSTEES).descriptor(with_default=True))
    for caller in CALLERS:
        assert windows_grants(entries, caller, sd.WRITE_DAC) == (caller.uid == OWNER)
    after = read(entries)
    assert after.floor(frozenset()) == replace(before, users=((0, 0), (2, 7)))
    assert after.default_floor() == before


@pytest.mark.parametrize(
    ("sid", "trustee"),
    [
        ("S-1-5-21-50462976-117835012-185207048-9002", Trustee(Kind.USER, 4001)),
        ("S-1-5-21-1-2-3-1103", Trustee(Kind.ACCOUNT, 101_103)),
        ("S-1-22-1-7", Trustee(Kind.USER, 7)),
    ],
)
def test_sids_and_ids_correspond(sid, trustee):
    assert (TRUSTEES.guess(sid), TRUSTEES.user_sid(trustee.id)) == (trustee, sid)


def test_a_rid_beyond_the_range_has_no_id():
    assert TRUSTEES.guess("S-1-5-21-1-2-3-100000") == Trustee(Kind.UNKNOWN)


def test_a_descriptor_is_ignored_if_it_is_newer_or_the_posix_permissions_have_changed():
    attr, descriptor = with_acl(read([]).floor(None)), sd.encode(SIDS[2], SIDS[5], [])

    def shown(now, stored):
        files = Mock(getattr=AsyncMock(return_value=now), find_xattr=AsyncMock(return_value=stored))
        return trio.run(overlay.WindowsPermissions(files, TRUSTEES).getxattr, 1, overlay.SAMBAS, 1)

    stored, derived = overlay.header(attr) + descriptor, shown(attr, None)
    assert shown(attr, stored) == sd.to_samba(descriptor) != derived
    assert shown(attr, b"\x02" + stored[1:]) == derived
    for change in {"uid": 2}, {"gid": 2}, {"mode": attr.mode | 4}:
        assert shown(replace(attr, **change), stored) == shown(replace(attr, **change), None)


def test_golden_descriptors():
    """The bytes are from Samba 4.17, for O:S-1-22-1-5 G:S-1-22-2-6 D:(A;OICI;0x1f01ff;;;WD)."""
    tail = (
        "0102000000000016010000000500000001020000000000160200000006000000"
        "04001c000100000000031400ff011f00010100000000000100000000"
    )
    written = (
        f"0300030000000200040002000100{'00' * 66}0100048064000000740000000000000084000000{tail}"
    )
    descriptor = sd.from_samba(bytes.fromhex(written))
    assert descriptor.hex() == f"0100048014000000240000000000000034000000{tail}"
    assert sd.entries_of(descriptor) == (Ace(sd.EVERYONE, sd.FULL_CONTROL, BOTH),)
    assert sd.to_samba(descriptor).hex() == (
        f"0100010000000200010004801c0000002c000000000000003c000000{tail}"
    )
    assert overlay.header(DIRECTORY).hex() == "014dc7ce8b7d6e62edc9c2db3c6b397b16"
    for size in range(len(descriptor)):
        with pytest.raises(FsError):
            sd.entries_of(descriptor[:size])
