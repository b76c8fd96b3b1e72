"""A change to a folder reaches the files that were created without Samba, and nothing else."""

import stat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cfs.core.api.meta import Caller
from cfs.core.api.smb import Table, User
from cfs.core.meta import acl
from cfs.fs.gateway.smb.permissions import descriptors as sd
from cfs.fs.gateway.smb.permissions import former_defaults, overlay
from cfs.fs.gateway.smb.permissions.descriptors import Ace
from cfs.fs.gateway.smb.permissions.former_defaults import FormerDefault
from tests.system.cluster import full
from tests.unit.fs.gateway.windows import (
    GIDS,
    MODIFY,
    READ,
    ROOT,
    UIDS,
    Tree,
    allows,
    entries,
    group,
    user,
)

BOSS, BOB, CAROL, AUDITOR = Caller(9, 99), Caller(2, 12), Caller(3, 12), Caller(4, 13)
MANAGES = Ace(user(BOSS.uid), sd.FULL_CONTROL, sd.TO_BOTH)
TEAM, READERS = (Ace(group(12), rights, sd.TO_BOTH) for rights in (MODIFY, READ))
AUDITORS = Ace(group(13), READ, sd.TO_BOTH)
NOT_BOB = Ace(user(BOB.uid), sd.FULL_CONTROL, sd.TO_BOTH, allows=False)
FOLDERS = st.lists(
    st.builds(
        Ace,
        st.sampled_from([sd.EVERYONE, *map(user, UIDS), *map(group, GIDS)]),
        st.sampled_from([sd.FULL_CONTROL, MODIFY, READ, sd.WRITE_ALL]),
        st.sampled_from([sd.TO_BOTH] * 3 + [0, sd.TO_FILES, sd.TO_BOTH | sd.ONE_LEVEL]),
        st.sampled_from([True, True, False]),
    ),
    max_size=5,
).map(lambda listed: [MANAGES, *listed])


def folder_with(*listed, level=None):
    tree = Tree(level)
    folder = tree.mkdir(ROOT, uid=BOSS.uid)
    tree.write(folder, listed)
    return tree, folder


def change(tree, folder, *listed):
    tree.write(folder, listed)
    tree.pass_on(folder, BOSS)


def bits_of(tree, ino, *callers):
    """Return the read and write bits of some users, on which all protocols agree."""
    assert tree.on_mount(ino, callers) == tree.over_smb(ino, callers)
    return [bits & 6 for bits in tree.on_mount(ino, callers).values()]


@pytest.mark.slow
@settings(max_examples=full(1000, 40))
@given(st.lists(FOLDERS, min_size=2, max_size=4), st.sampled_from([0o666, 0o644]))
def test_only_the_last_permissions_of_a_folder_remain_below_it(versions, mode):
    """The earlier changes were not passed on, as after an interruption."""
    tree, folder = folder_with()
    files = []
    for listed in versions[:-1]:
        tree.write(folder, listed)
        parents = folder, tree.mkdir(tree.mkdir(folder))
        files += [tree.create(parent, stat.S_IFREG | mode) for parent in parents]
    change(tree, folder, *versions[-1])
    for ino in files:
        reach = {sd.TO_BOTH, sd.TO_FILES} | {
            sd.TO_BOTH | sd.ONE_LEVEL * (tree.parents[ino] == folder)
        }
        expected = [e._replace(flags=sd.INHERITED) for e in versions[-1] if e.flags in reach]
        assert entries(tree.read(ino)) == expected


@pytest.mark.parametrize("had_descriptor", [False, True])
def test_a_files_own_entries_outlast_a_change_of_its_folder(had_descriptor):
    tree, folder = folder_with(MANAGES, TEAM)
    ino = tree.create(folder)
    if had_descriptor:
        tree.pass_on(folder, BOSS)
    tree.setfacl(ino, users={BOB.uid: 0}, groups={13: 4})
    change(tree, folder, MANAGES, READERS)
    assert bits_of(tree, ino, BOB, CAROL, AUDITOR) == [0, 4, 4]


def test_a_lifted_denial_is_told_from_the_same_denial_that_the_owner_sets_later():
    tree, folder = folder_with(NOT_BOB, MANAGES, TEAM)
    old = tree.create(folder)
    change(tree, folder, MANAGES, TEAM)
    assert bits_of(tree, old, BOB) == [6]
    for ino in old, (new := tree.create(folder)):
        tree.setfacl(ino, users={BOB.uid: 0})
    change(tree, folder, MANAGES, TEAM, AUDITORS)
    for ino in old, new:
        assert bits_of(tree, ino, BOB, CAROL, AUDITOR) == [0, 6, 4]


@pytest.mark.parametrize("how", ["created", "chmod", "setfacl", "moved"])
def test_a_file_that_locks_the_folders_readers_out_is_protected(how):
    tree, folder = folder_with(MANAGES, TEAM)
    mode = {"created": 0o600, "moved": 0o640}.get(how, 0o666)
    ino = tree.create(ROOT if how == "moved" else folder, stat.S_IFREG | mode)
    tree.move(ino, folder)
    if how == "chmod":
        tree.chmod(ino, 0o600)
    elif how == "setfacl":
        tree.setfacl(ino, groups={12: 0})
    change(tree, folder, MANAGES, TEAM, AUDITORS)
    assert bits_of(tree, ino, CAROL, AUDITOR) == [0, 0]
    assert not allows(tree.read(ino), BOSS, sd.WRITE_DAC)
    assert allows(tree.read(ino), BOSS, sd.INSPECT)  # or smbcacls would stop at this file


def test_the_first_windows_permissions_of_a_team_folder_reach_its_files():
    tree = Tree()
    folder = tree.mkdir(ROOT, uid=BOSS.uid, gid=12)
    tree.chmod(folder, 0o2770)
    team = acl.Acl(owner=7, group=7, other=0, mask=7, groups=((12, 7),))
    tree.change(folder, default_acl=acl.encode_default(team))
    ino = tree.create(tree.mkdir(folder, gid=12), gid=12)
    boss = User(name="boss", uid=BOSS.uid, gid=99, groups=(12,), nt_hash=b"")
    tree.trustees.follow(Table(users=(boss,)))
    change(tree, folder, MANAGES, READERS, AUDITORS)
    assert bits_of(tree, ino, CAROL, AUDITOR) == [4, 4]


def test_full_control_reaches_through_directories_but_not_to_a_file_with_other_names():
    tree, folder = folder_with(MANAGES, TEAM)
    ino = tree.create(tree.mkdir(tree.mkdir(folder)), stat.S_IFREG | 0o644)
    assert allows(tree.read(ino), BOSS, sd.ADMINISTER)
    assert not allows(tree.read(ino), CAROL, sd.WRITE_DAC)
    tree.change(ino, nlink=2)
    assert not allows(tree.read(ino), BOSS, sd.WRITE_DAC)


def test_full_control_ends_at_a_depth_and_access_to_the_data_does_not(monkeypatch):
    monkeypatch.setattr(overlay, "DEPTH_MAX", 2)
    tree, folder = folder_with(NOT_BOB, MANAGES, TEAM)
    below = tree.mkdir(folder)
    near, far = tree.create(below), tree.create(tree.mkdir(below))
    for ino, administrators in (near, [BOSS]), (far, []):
        users = BOSS, BOB, CAROL, AUDITOR
        assert [u for u in users if allows(tree.read(ino), u, sd.WRITE_DAC)] == administrators
        assert bits_of(tree, ino, *users) == [6, 0, 6, 0]


@pytest.mark.old_level
def test_level_7_records_nothing_and_still_passes_a_reduction_on():
    tree, folder = folder_with(MANAGES, TEAM, level=7)
    ino = tree.create(folder)
    change(tree, folder, MANAGES, READERS)
    assert (folder, former_defaults.NAME) not in tree.xattrs
    assert bits_of(tree, ino, CAROL) == [4]


def test_golden_former_defaults():
    first = FormerDefault(1, acl.Acl(owner=7, group=5, other=0))
    second = FormerDefault(2, acl.Acl(owner=7, group=0, other=0, mask=7, groups=((12, 7),)))
    value = former_defaults.added(former_defaults.added(None, first), second)
    assert value.hex() == "01929202c409070000070f0000000c9201c40407050008"
    assert former_defaults.decode(value) == [second, first]
    for unusable in b"\x02" + value[1:], *(value[:size] for size in range(len(value))):
        assert former_defaults.decode(unusable) == []
    for number in range(40):
        value = former_defaults.added(
            value, FormerDefault(number, replace(second.acl, users=((number, 0),)))
        )
    assert len(former_defaults.decode(value)) == former_defaults.COUNT_MAX
