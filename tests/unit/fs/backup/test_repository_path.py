"""Symbolic links in the path of a repository."""

import os
from pathlib import Path

import pytest

from cfs.cli.repository import open_repository
from cfs.core.errors import Refused
from cfs.fs.backup.directory import LINKS_MAX
from cfs.fs.backup.store import OWNER


def objects_at(path):
    return open_repository(str(path), None, "", "", None, None).objects


@pytest.mark.skipif(os.geteuid() != 0, reason="changing a link's owner needs root")
@pytest.mark.parametrize("below", ["", "new/repository"])
def test_the_callers_links_are_followed_and_those_of_other_users_are_not(tmp_path, below):
    disk, link = tmp_path / "disk", tmp_path / "link"
    disk.mkdir()
    link.symlink_to(disk if below else "disk")
    os.lchown(link, 4001, 4001)
    objects = objects_at(link / below)
    with pytest.raises(Refused, match="another user"):
        objects.create(OWNER, b"owner")
    assert list(disk.iterdir()) == []
    os.lchown(link, 0, 0)
    objects.create(OWNER, b"owner")
    os.lchown(link, 4001, 4001)
    with pytest.raises(Refused, match="another user"):
        objects.delete([OWNER])
    assert (disk / below / OWNER).read_bytes() == b"owner"


def test_a_path_may_have_as_many_links_as_the_kernel_follows(tmp_path):
    (tmp_path / "0").mkdir()
    for number in range(LINKS_MAX):
        (tmp_path / str(number + 1)).symlink_to(str(number))
    objects_at(tmp_path / str(LINKS_MAX)).put("file", b"data")
    assert (tmp_path / "0/file").read_bytes() == b"data"


def test_new_parents_get_the_usual_mode_and_no_descriptor_stays_open(tmp_path):
    objects, descriptors = objects_at(tmp_path / "parent/repository"), Path("/proc/self/fd")
    (tmp_path / "usual").mkdir()
    objects.create(OWNER, b"owner")
    assert (tmp_path / "parent").stat().st_mode == (tmp_path / "usual").stat().st_mode
    assert not any(link.resolve().is_relative_to(tmp_path) for link in descriptors.iterdir())


def test_a_loop_is_refused(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(Refused, match="loop"):
        objects_at(tmp_path / "loop").get(OWNER)
