"""Inode numbers of a cluster from before feature level 6, before and after its upgrade."""

import os

import pytest

from tests.system.cluster import cfs, until

pytestmark = [pytest.mark.acceptance, pytest.mark.old_level]

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 3, "--level", 5)


def populate(top):
    top.mkdir()
    os.setxattr(top, "user.cfs.spread", b"1")
    for name in map(str, range(12)):
        (top / name).mkdir()
        (top / name / "file").write_text(name)
        os.link(top / name / "file", top / name / "link")


def numbers(*trees):
    """Return the inode numbers in some trees, which listings must agree with."""
    found = set()
    for directory in (path for tree in trees for path in (tree, *tree.glob("*/"))):
        for entry in os.scandir(directory):
            assert entry.inode() == entry.stat().st_ino
            found.add(entry.inode())
    return found


def survive(inos):
    return max(inos) < 1 << 53 and len({ino % (1 << 32) for ino in inos}) == len(inos)


def test_old_files_keep_their_numbers_unless_a_mount_renumbers_them(cluster, tmp_path):
    admin, old = ("--dir", cluster.state / "admin"), cluster.mount / "old"
    populate(old)
    before = numbers(old)
    for name in "ab":
        cfs("snapshot", "create", name, *admin)
    assert survive(numbers(old / ".snapshots/a", old / ".snapshots/b"))
    until(
        lambda: not cfs("admin", "upgrade", "finish", *admin, check=False).returncode,
        seconds=60,
        what="the level is raised",
    )
    populate(cluster.mount / "reserved")  # the client may still hold earlier numbers
    populate(cluster.mount / "new")
    assert numbers(old) == before
    for binding in ("kernel", "pyfuse3"):
        options = ("--renumber-inodes", "--binding", binding)
        with cluster.mounted(tmp_path / binding, *options) as mount:
            top = mount / "old"
            assert survive(numbers(top, mount / "new", top / ".snapshots/a"))
            moved = next(d for d in top.iterdir() if d.stat().st_ino not in before)
            cfs("snapshot", "create", binding, moved, *admin)
            (moved / "file").write_text(binding)
            changes = cfs("snapshot", "diff", moved, binding, "--json").stdout
            assert "file" in changes
            cfs("snapshot", "restore", binding, moved)
            assert (old / moved.name / "file").read_text() == moved.name
