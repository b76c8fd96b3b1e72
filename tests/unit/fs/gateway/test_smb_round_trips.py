"""Reading permissions over SMB and writing them again gives nobody more access."""

import stat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.core.api.meta import Caller
from cfs.core.meta import access, acl
from cfs.fs.gateway.smb.permissions import descriptors as sd
from cfs.fs.gateway.smb.permissions.descriptors import Ace
from tests.system.cluster import full
from tests.unit.fs.gateway.windows import (
    GIDS,
    MODIFY,
    NEEDS,
    READ,
    ROOT,
    UIDS,
    USERS,
    Tree,
    allows,
    entries,
    group,
    user,
)

BITS = st.sampled_from([0, 0, 4, 5, 6, 7, 7, 1, 2, 3])
KINDS = st.sampled_from([stat.S_IFREG, stat.S_IFDIR, stat.S_IFDIR | stat.S_ISVTX])


def named(ids):
    return st.dictionaries(st.sampled_from(ids), BITS).map(lambda rows: tuple(sorted(rows.items())))


ACLS = st.builds(acl.Acl, owner=BITS, group=BITS, other=BITS) | st.builds(
    acl.Acl, owner=BITS, group=BITS, other=BITS, mask=BITS, users=named(UIDS), groups=named(GIDS)
)
ENTRIES = st.lists(
    st.builds(
        Ace,
        st.sampled_from([sd.EVERYONE, sd.CREATOR_OWNER, *map(user, UIDS), *map(group, GIDS)]),
        st.sampled_from([sd.FULL_CONTROL, MODIFY, READ, sd.WRITE_ALL, sd.APPEND_DATA, sd.DELETE]),
        st.sampled_from([sd.TO_BOTH] * 3 + [0, sd.TO_FILES, sd.TO_BOTH | sd.ONE_LEVEL]),
        st.sampled_from([True, True, False]),
    ),
    max_size=6,
)
READER = Ace(user(50), READ)


@st.composite
def posix_inodes(draw):
    """Draw an inode that was created on a mount in any folder, and perhaps changed there."""
    tree = Tree()
    folder = tree.mkdir(ROOT, uid=9)
    if (listed := draw(st.none() | ENTRIES)) is not None:
        tree.write(folder, listed)
    ino = tree.create(folder, draw(KINDS) | draw(st.sampled_from([0o777, 0o666, 0o644, 0o700])))
    if draw(st.booleans()):
        tree.set_acl(ino, draw(ACLS))
    else:
        tree.setfacl(ino, users=draw(named(UIDS)), groups=draw(named(GIDS)))
    if stat.S_ISDIR(tree.attrs[ino].mode) and (default := draw(st.none() | ACLS)):
        tree.change(ino, default_acl=acl.encode_default(default))
    return tree, ino


def gains(before, after):
    return {one: bits & ~before[one] for one, bits in after.items() if bits & ~before[one]}


def others(found):
    """Leave out the owner, who can change the permissions in every protocol."""
    return {one: bits for one, bits in found.items() if one.uid != 1}


@pytest.mark.slow
@settings(max_examples=full(3000, 150))
@given(posix_inodes())
def test_posix_permissions_are_shown_exactly_and_writing_them_back_changes_nothing(drawn):
    tree, ino = drawn
    shown, before = tree.read(ino), (dict(tree.attrs), dict(tree.xattrs))
    assert tree.over_smb(ino) == tree.on_mount(ino)
    for one, bits in others(tree.on_mount(ino)).items():
        assert bits == sum(bit for bit, rights in NEEDS.items() if allows(shown, one, rights))
        assert bits & access.READ or not allows(shown, one, sd.WRITE_DAC)
        assert bits & access.READ or not allows(shown, one, sd.WRITE_OWNER)
    tree.copy_permissions(ino, ino)
    assert (tree.attrs, tree.xattrs) == before


@pytest.mark.slow
@settings(max_examples=full(3000, 150))
@given(posix_inodes())
def test_adding_a_reader_changes_no_other_users_access(drawn):
    tree, ino = drawn
    before, deletes = others(tree.on_mount(ino)), tree.attrs[ino].mode & stat.S_ISVTX
    tree.copy_permissions(ino, ino, lambda listed: [*listed, READER])
    assert others(tree.over_smb(ino)) == before
    assert not gains(before, others(tree.on_mount(ino)))
    if not tree.attrs[tree.parents[ino]].acl:  # a folder's denials of deletion narrow the floor
        assert others(tree.on_mount(ino)) == before
    for one, bits in before.items():
        if stat.S_ISDIR(tree.attrs[ino].mode) and not bits:
            assert not access.permits(tree.in_kernel(ino), one, access.SEARCH)
        if deletes and bits & access.WRITE:
            assert tree.attrs[ino].mode & stat.S_ISVTX


@pytest.mark.slow
@settings(max_examples=full(3000, 150))
@given(posix_inodes(), st.sampled_from(GIDS), st.booleans())
def test_a_successor_with_the_same_descriptor_grants_no_more(drawn, gid, sorts):
    """Office saves in this way. Other clients sort the entries as Windows expects them."""
    tree, ino = drawn
    before = others(tree.on_mount(ino))
    successor = tree.create(tree.parents[ino], tree.attrs[ino].mode | 0o777, uid=60, gid=gid)

    def order(entry):
        return (entry.flags & sd.INHERITED, entry.allows) if sorts else 0

    tree.copy_permissions(ino, successor, lambda listed: sorted(listed, key=order))
    assert not gains(before, others(tree.on_mount(successor)))
    assert not gains(before, others(tree.over_smb(successor)))
    assert sorts or others(tree.over_smb(successor)) == before


@given(ACLS, st.booleans())
def test_a_default_acl_passes_on_no_more_after_a_reader_is_added(default, setgid):
    tree = Tree()
    folder = tree.mkdir(ROOT)
    tree.change(folder, default_acl=acl.encode_default(default))
    tree.chmod(folder, 0o777 | stat.S_ISGID * setgid)
    earlier = tree.create(folder, stat.S_IFREG | 0o777, uid=60)
    tree.copy_permissions(folder, folder, lambda listed: [*listed, READER])
    later = tree.create(folder, stat.S_IFREG | 0o777, uid=60)
    assert not gains(tree.on_mount(earlier), tree.on_mount(later))


@pytest.mark.slow
@settings(max_examples=full(3000, 150))
@given(ENTRIES, KINDS)
def test_a_descriptor_is_enforced_exactly_and_writing_it_back_changes_nothing(listed, kind):
    tree = Tree()
    ino = tree.create(ROOT, kind | 0o666)
    tree.write(ino, listed)
    shown, in_kernel, floor = tree.read(ino), tree.in_kernel(ino), tree.attrs[ino]
    assert entries(shown) == listed
    for one in USERS:
        for bit, rights in NEEDS.items():
            exact = allows(shown, one, rights)
            assert access.permits(floor, one, bit) <= exact <= access.permits(in_kernel, one, bit)
    tree.chmod(ino, stat.S_IMODE(floor.mode) | kind & stat.S_ISVTX)
    before = tree.attrs[ino]
    tree.copy_permissions(ino, ino)
    assert (tree.attrs[ino], entries(tree.read(ino))) == (before, listed)


def test_an_excluded_user_stays_out_when_his_group_is_added():
    tree, bob = Tree(), Caller(2, 12)
    ino = tree.create(ROOT, stat.S_IFREG | 0o600)
    tree.setfacl(ino, users={2: 0})
    tree.copy_permissions(ino, ino, lambda listed: [*listed, Ace(group(12), READ)])
    expected = {bob: 0, Caller(3, 12): 5}
    assert tree.on_mount(ino, expected) == tree.over_smb(ino, expected) == expected


def test_the_largest_acls_fit_and_keep_their_denials():
    tree, ids = Tree(), range(1000, 1000 + acl.ENTRIES_MAX - 4)
    tree.trustees.user_sid = lambda uid: f"S-1-5-21-1-2-3-{uid}"
    ino = tree.mkdir(ROOT)
    largest = acl.Acl(owner=7, group=7, other=7, mask=7, users=tuple((uid, 5) for uid in ids))
    tree.set_acl(ino, largest)
    tree.change(ino, default_acl=acl.encode_default(largest))
    assert sum(not entry.allows for entry in entries(tree.read(ino))) == 2 * len(ids)


@pytest.mark.parametrize("mode", [stat.S_IFREG | 0o744, stat.S_IFDIR | 0o755])
def test_only_the_owner_can_open_a_new_inode_for_full_control(mode):
    tree = Tree()
    shown = tree.read(tree.create(tree.mkdir(ROOT), mode))
    assert {one.uid for one in USERS if allows(shown, one, sd.FULL_CONTROL)} == {1}
