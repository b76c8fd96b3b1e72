"""`cfs node own` safely transfers a node's files from root to the service user."""

import functools
import os
import pwd

import pytest

from cfs.cli.commands import debug, own
from cfs.cli.commands.rebuild_meta import rebuild_meta
from cfs.cli.commands.replace_disk import replace_disk
from cfs.cli.commands.restore import recover_meta
from cfs.core.errors import Refused
from cfs.fs.disk.whole import write_whole
from cfs.fs.node.configuration import FILE_NAME

NOBODY = pwd.getpwnam("nobody")
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def node(tmp_path):
    """A storage node's state directory and separate disk directory, both created by root."""
    directory = tmp_path / "closed" / "storage"
    disk = tmp_path / "disks" / "one"
    for path in (directory / "identity", disk / "index"):
        path.mkdir(parents=True, mode=0o700)
    (tmp_path / "closed").chmod(0o700)
    (directory / FILE_NAME).write_text(
        f'[node]\nname = "s"\nrole = "storage"\n[storage]\ndisks = ["{disk}"]\n'
    )
    (disk / "00000001.volume").write_bytes(b"x")
    return directory, disk


def test_all_files_of_root_are_transferred(node):
    directory, disk = node
    own.own(directory, "nobody")
    for place in (directory, disk):
        assert {p.stat().st_uid for p in (place, *place.rglob("*"))} == {NOBODY.pw_uid}
    assert directory.parent.stat().st_mode & 0o777 == 0o701
    (directory / "left").write_text("by a command that root ran")
    own.own(directory, "nobody")
    assert (directory / "left").stat().st_uid == NOBODY.pw_uid


def test_linked_and_foreign_files_keep_their_owner(node, tmp_path):
    directory, disk = node
    kept = [tmp_path / name for name in ("linked", "pointed-to", "anothers")]
    for path in kept:
        path.write_text("not the node's")
    os.chown(kept[2], 1234, 1234)
    (directory / "hard").hardlink_to(kept[0])
    (disk / "soft").symlink_to(kept[1])
    kept[2].rename(directory / "anothers")
    own.own(directory, "nobody")
    assert kept[0].stat().st_uid == kept[1].stat().st_uid == 0
    assert (directory / "anothers").stat().st_uid == 1234


@pytest.mark.parametrize("has_data", [True, False])
def test_only_a_disk_with_data_is_taken_from_its_former_owner(node, has_data):
    directory, disk = node
    if has_data:
        (disk / "cfs-disk.json").touch()
    paths = (disk, *disk.rglob("*"))
    for path in paths:
        os.chown(path, 1234, 1234)
    own.own(directory, "nobody")
    assert {path.stat().st_uid for path in paths} == {NOBODY.pw_uid if has_data else 1234}


def test_an_unknown_user_is_refused(node):
    with pytest.raises(Refused, match="no user nobody-at-all"):
        own.own(node[0], "nobody-at-all")


@pytest.fixture
def private(tmp_path):
    """Create a directory with a secret that only root may read, outside any node's directory."""
    directory = tmp_path / "private" / "etc"
    directory.mkdir(parents=True, mode=0o700)
    directory.parent.chmod(0o700)
    (directory / "shadow").write_text("root's secret")
    (directory / "shadow").chmod(0o600)
    return directory


def configure(directory, *disks):
    """Rewrite the disk list in a storage node's configuration file, as its service user can."""
    (directory / FILE_NAME).write_text(f"[storage]\ndisks = {[str(disk) for disk in disks]}\n")


def rights(top):
    return {p: (p.lstat().st_uid, p.lstat().st_mode) for p in (top, *top.rglob("*"))}


@pytest.mark.parametrize("way", ["absolute", "relative", "link", "link above", "missing", "proc"])
def test_the_configuration_gives_nothing_away_after_the_first_start(node, private, way):
    directory, disk = node
    own.own(directory, "nobody")
    (disk / "link").symlink_to(private)
    named = {
        "absolute": private,
        "relative": "../../private/etc",
        "link": disk / "link",
        "link above": disk / "link/..",
        "missing": private / "new",
        "proc": f"/proc/1/root{private}",
    }
    configure(directory, named[way])
    before = rights(private.parent)
    own.own(directory, "nobody")
    assert rights(private.parent) == before


def test_a_directory_of_the_user_is_not_entered_unless_root_gave_it_as_a_disk(node, private):
    directory, disk = node
    own.own(directory, "nobody")
    os.chown(private, NOBODY.pw_uid, NOBODY.pw_gid)
    (disk / "left").write_text("by a node that root ran")
    configure(directory, disk, private)
    own.own(directory, "nobody")
    assert (private / "shadow").stat().st_uid == 0
    assert (disk / "left").stat().st_uid == NOBODY.pw_uid


def test_a_configuration_that_others_can_write_is_not_trusted_at_the_first_start(node):
    directory, disk = node
    (directory / FILE_NAME).chmod(0o666)
    own.own(directory, "nobody")
    assert disk.stat().st_uid == 0


def test_root_does_not_read_what_the_configuration_links_to(node, private):
    directory, _ = node
    own.own(directory, "nobody")
    (directory / FILE_NAME).unlink()
    (directory / FILE_NAME).symlink_to(private / "shadow")
    with pytest.raises(PermissionError):
        own.own(directory, "nobody")
    assert os.geteuid() == 0


def test_an_added_disk_is_given_when_root_names_it(node, tmp_path, capsys):
    directory, disk = node
    own.own(directory, "nobody")
    added = tmp_path / "added"
    added.mkdir()
    configure(directory, disk, added)
    own.own(directory, "nobody")
    assert f"--disk {added}" in capsys.readouterr().err
    own.own(directory, "nobody", disk=[added])
    assert added.stat().st_uid == NOBODY.pw_uid
    assert capsys.readouterr().err == ""


def test_links_of_root_are_followed_and_a_first_disk_is_created(node, tmp_path):
    directory, disk = node
    (tmp_path / "srv").symlink_to("disks")
    (tmp_path / "node").symlink_to(directory)
    configure(directory, tmp_path / "srv/one", tmp_path / "srv/two")
    own.own(tmp_path / "node", "nobody")
    assert {p.stat().st_uid for p in (directory, disk, disk.with_name("two"))} == {NOBODY.pw_uid}


@pytest.mark.parametrize("swap", ["link", "rename"])
def test_the_owner_of_a_parent_cannot_swap_the_directory(node, private, swap):
    directory, _ = node
    (private / FILE_NAME).write_text("")
    os.chown(directory.parent, NOBODY.pw_uid, NOBODY.pw_gid)
    directory.rename(directory.with_name("aside"))
    if swap == "link":
        directory.symlink_to(private)
    else:
        private.rename(directory)
    with pytest.raises(Refused, match="other users"):
        own.own(directory, "nobody")
    assert (directory / "shadow").stat().st_uid == 0


def test_root_neither_writes_nor_bundles_files_through_links_of_the_user(node, private):
    directory, _ = node
    own.own(directory, "nobody")
    (directory / f"map.{os.getpid()}.new").symlink_to(private / "shadow")
    write_whole(directory / "map", b"a map", mode=0o644)
    assert (private / "shadow").read_text() == "root's secret"
    (directory / "log").mkdir()
    (directory / "log/node.log").write_text("a line")
    (directory / "log/linked.log").symlink_to(private / "shadow")
    logs = {name: data for name, data in debug._node_files(directory) if name.endswith(".log")}
    assert logs == {"storage/log/node.log": b"a line"}


def test_commands_on_a_node_run_as_its_owner(node, private):
    directory, _ = node
    own.own(directory, "nobody")
    identity = os.geteuid(), os.getegid(), os.getgroups()
    (directory / "identity/member").symlink_to(private / "shadow")
    for command in (rebuild_meta, recover_meta, functools.partial(replace_disk, disk=private)):
        with pytest.raises(PermissionError):
            command(directory)
        assert (os.geteuid(), os.getegid(), os.getgroups()) == identity


def test_a_bare_mount_point_is_not_taken_for_an_added_disk(node, capsys):
    directory, disk = node
    own.own(directory, "nobody")
    disk.rename(disk.with_name("unmounted"))
    disk.mkdir()
    own.own(directory, "nobody")
    assert "has failed or is not mounted" in capsys.readouterr().err
    assert disk.stat().st_uid == 0
