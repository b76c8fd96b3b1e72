"""`cfs node own` safely transfers a node's files from root to the service user."""

import errno
import functools
import os
import pwd
import re
import shlex
import subprocess
import time
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from cfs.cli import handover, units
from cfs.cli.commands import debug, own
from cfs.cli.commands.rebuild_meta import rebuild_meta
from cfs.cli.commands.replace_disk import chown_new_disk, replace_disk
from cfs.cli.commands.restore import recover_meta
from cfs.core.errors import Refused
from cfs.fs.disk.whole import write_whole
from cfs.fs.node.configuration import FILE_NAME
from tests.unit.cli.places import create, mount, rights, tmp_path

__all__ = ["mount", "tmp_path"]
TOP = Path(__file__).parents[3]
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


def test_a_disk_is_transferred_again_only_when_root_names_it(node):
    directory, disk = node
    own.own(directory, "nobody")
    renamed = disk / "00000002.volume"
    renamed.write_text("root's, under a name that the disk's owner can give to any file")
    own.own(directory, "nobody")
    assert renamed.stat().st_uid == 0
    own.own(directory, "nobody", disk=[disk])
    assert renamed.stat().st_uid == NOBODY.pw_uid


def test_a_configuration_that_others_can_write_is_not_trusted_at_the_first_start(node):
    directory, disk = node
    (directory / FILE_NAME).chmod(0o666)
    own.own(directory, "nobody")
    assert disk.stat().st_uid == 0


def test_a_configuration_that_the_smb_unit_has_given_to_root_is_not_trusted(node, monkeypatch):
    directory, disk = node
    monkeypatch.setattr(units, "BASE_DIRECTORY", directory.parent)
    gateway = directory.rename(directory.with_name("gateway"))
    own.own(gateway, "nobody")
    assert (owned_by(0, gateway), owned_by(NOBODY.pw_uid, disk)) == (set(), set())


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
    assert added.stat().st_uid == 0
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


def test_a_bare_mount_point_is_not_taken_for_an_added_disk(node):
    directory, disk = node
    own.own(directory, "nobody")
    disk.rename(disk.with_name("unmounted"))
    disk.mkdir()
    own.own(directory, "nobody")
    assert disk.stat().st_uid == 0


# --- other contents

OWN = (
    "cfs-disk.json",
    "cfs-disk.copy.json",
    "cfs-history.json",
    "cfs-probe",
    ".cfs-tmp-cfs-disk.json",
    "123456789.volume",
    "index/fragments.db-wal",
    "index/data.mdb",
    "metadata-mirror/1-0123456789abcdef.current",
    "metadata-mirror/2-1800000000.moved",
)
OTHERS = (
    "backup/etc/shadow",
    "backup/00000001.volume",
    "backup/index/data.mdb",
    "lost+found/#12",
    "index/notes.txt",
    "metadata-mirror/1-backup.current",
    "metadata-mirror/saved/1-0123456789abcdef.current",
    "my.volume",
    "probe",
    "cfs-notes.json",
)


def owned_by(uid, top):
    return {path for path in (top, *top.rglob("*")) if path.lstat().st_uid == uid}


@pytest.mark.parametrize("former", [0, 1234])
@pytest.mark.parametrize("place", ["apart", "in the node's directory"])
def test_only_the_own_names_of_a_disk_change_owner(node, former, place):
    directory, disk = node
    if place != "apart":
        disk = disk.rename(directory / "data")
        configure(directory, "data")
    create(disk, OWN)
    wanted = owned_by(0, disk)
    create(disk, OTHERS)
    for path in owned_by(0, disk):
        os.chown(path, former, former)
    (disk / OTHERS[0]).chmod(0o4755)
    for named in ([], [], [disk]):
        own.own(directory, "nobody", disk=named)
        assert owned_by(NOBODY.pw_uid, disk) == wanted
    assert (disk / OTHERS[0]).stat().st_mode & 0o7777 == 0o4755


@pytest.mark.parametrize(("group", "wanted"), [(0, NOBODY.pw_gid), (4321, 4321)])
@pytest.mark.parametrize("is_added", [False, True])
def test_a_group_that_root_has_admitted_to_a_disk_keeps_its_access(node, group, wanted, is_added):
    directory, disk = node
    os.chown(disk, 0, group)
    if is_added:
        os.chown(directory, NOBODY.pw_uid, NOBODY.pw_gid)
        chown_new_disk(disk, directory.stat())
    else:
        own.own(directory, "nobody")
    assert (disk.stat().st_uid, disk.stat().st_gid) == (NOBODY.pw_uid, wanted)


def test_the_directories_of_an_unused_disk_are_not_taken(node):
    directory, disk = node
    (disk / "00000001.volume").unlink()
    create(disk, ["index/data.mdb", "metadata-mirror/notes"])
    own.own(directory, "nobody")
    assert owned_by(NOBODY.pw_uid, disk) == {disk}


def test_links_and_set_id_files_under_own_names_stay(node, private, capsys):
    directory, disk = node
    create(private, ["data.mdb", "program"])
    (disk / "index").rmdir()
    (disk / "index").symlink_to(private)
    (disk / "metadata-mirror").symlink_to(private)
    (disk / "00000002.volume").symlink_to(private / "shadow")
    (disk / "00000003.volume").hardlink_to(private / "program")
    program = create(directory, ["program"])[0]
    program.chmod(0o4755)
    before = rights(private), rights(program)
    own.own(directory, "nobody")
    assert (rights(private), rights(program)) == before
    assert owned_by(NOBODY.pw_uid, disk) == {disk, disk / "00000001.volume"}
    assert "00000003.volume: it has a set-id bit or another hard link" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["file system", "bind mount"])
def test_other_mounts_stay_as_they_are(node, private, mount, kind):
    directory, disk = node
    points = [disk / "metadata-mirror", disk / "index", directory / "backup"]
    for point in (*points, directory / "wal"):
        point.mkdir(exist_ok=True)
        is_bound = kind == "bind mount" and point in points
        mount(*(("--bind", private) if is_bound else ("-t", "tmpfs", "tmpfs")), point)
        create(point, ["data.mdb"])
    own.own(directory, "nobody")
    assert [owned_by(NOBODY.pw_uid, point) for point in points] == [set()] * 3
    assert owned_by(0, directory / "wal") == set()


def test_a_private_parent_is_opened_only_if_it_protects_nothing_else(node, capsys):
    directory, disk = node
    disk.parent.chmod(0o700)
    (other,) = create(disk.parent, ["payroll"])
    own.own(directory, "nobody")
    assert f"{disk.parent} is private" in capsys.readouterr().err
    assert (disk.parent.stat().st_mode & 0o777, disk.stat().st_uid) == (0o700, 0)
    other.unlink()
    own.own(directory, "nobody", disk=[disk])
    assert (disk.parent.stat().st_mode & 0o777, disk.stat().st_uid) == (0o701, NOBODY.pw_uid)


def test_a_directory_of_the_system_is_not_given_away(node, monkeypatch):
    directory, disk = node
    monkeypatch.setattr(handover, "_SYSTEM", [str(disk)])
    with pytest.raises(Refused, match="is a directory of the system"):
        own.own(directory, "nobody", disk=[disk])
    assert owned_by(NOBODY.pw_uid, disk) == set()


def test_a_new_disk_is_not_given_away_through_a_link_of_another_user(node, private):
    directory, disk = node
    own.own(directory, "nobody")
    (disk / "link").symlink_to(private)
    with pytest.raises(Refused, match="other users"):
        chown_new_disk(disk / "link", directory.stat())
    assert owned_by(NOBODY.pw_uid, private) == set()
    chown_new_disk(private, directory.stat())
    assert owned_by(NOBODY.pw_uid, private) == {private}


def test_the_smb_unit_takes_back_only_the_files_of_the_service_user(tmp_path, private, mount):
    unit = (TOP / "packaging/systemd/cfs-smb-gateway.service").read_text()
    (command,) = re.findall(r"ExecStartPre=/usr/bin/(.*)", unit)
    assert command in (TOP / "deploy/ansible/roles/cfs/tasks/units.yml").read_text()
    gateway = tmp_path / "gateway"
    (gateway / "other").mkdir(parents=True)
    mount("-t", "tmpfs", "tmpfs", gateway / "other")
    key, foreign, mounted = create(gateway, ["identity/key", "foreign", "other/file"])
    (gateway / "link").symlink_to(private / "shadow")
    for path in (gateway, key.parent, key, mounted, gateway / "link", private / "shadow"):
        os.lchown(path, NOBODY.pw_uid, NOBODY.pw_gid)
    os.chown(foreign, 1234, 1234)
    command = command.replace("/var/lib/cfs", str(tmp_path)).replace("-user cfs", "-user nobody")
    subprocess.run(shlex.split(command), check=True, env={"PATH": os.defpath})
    assert owned_by(NOBODY.pw_uid, tmp_path) == {mounted, private / "shadow"}
    assert foreign.stat().st_uid == 1234


def test_the_documented_command_lists_the_files_that_earlier_releases_took(node, mount):
    _, disk = node
    create(disk, OWN)
    of_cfs = owned_by(0, disk)
    (disk / "other disk").mkdir()
    mount("-t", "tmpfs", "tmpfs", disk / "other disk")
    create(disk, [*OTHERS, "other disk/a file"])
    taken = owned_by(0, disk)
    for path in taken:
        os.chown(path, NOBODY.pw_uid, NOBODY.pw_gid)
    create(disk, ["still root's"])
    page = (TOP / "docs/security.md").read_text()
    (command,) = re.findall(r"^    (cd /srv/a && find (?:.*\\\n)*.*)", page, re.MULTILINE)
    command = command.replace("/srv/a", str(disk)).replace("-user cfs", "-user nobody")
    listed = subprocess.run(["sh", "-c", command], check=True, capture_output=True, text=True)
    assert {disk / line for line in listed.stdout.splitlines()} == taken - of_cfs


# --- faults of one disk


@pytest.mark.parametrize("broken", ["one", "index", "00000001.volume"])
@pytest.mark.parametrize("fault", ["error", "hang", "crash"])
def test_the_fault_of_one_disk_stops_nothing_else(node, monkeypatch, capsys, broken, fault):
    directory, disk = node
    other = disk.with_name("two")
    create(other, ["00000007.volume"])
    configure(directory, disk, other)
    real_open, test, hung = os.open, os.getpid(), disk.with_name("hung")

    def faulty_open(name, *arguments, **options):
        if name == broken:
            assert os.getpid() != test
            if fault == "crash":
                os._exit(1)
            if fault == "hang":
                hung.mkdir()
                time.sleep(600)
            raise OSError(errno.EUCLEAN, os.strerror(errno.EUCLEAN))
        return real_open(name, *arguments, **options)

    def poll(receiver, _seconds):
        """Time out at once when the child sleeps, and never for a child that is only slow."""
        while not real_poll(receiver, 0.01):
            if hung.exists() and not real_poll(receiver, 0):
                hung.rmdir()
                return False
        return True

    real_poll = Connection.poll
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", faulty_open)
        patch.setattr(Connection, "poll", poll)
        own.own(directory, "nobody")
        assert f"cfs node own --dir {directory} --disk {disk}" in capsys.readouterr().err
        assert owned_by(0, other) == owned_by(0, directory) == set()
        if fault == "error" and broken != "one":
            assert owned_by(0, disk) == {disk / broken}
        own.own(directory, "nobody")
        assert capsys.readouterr().err == ""
        with pytest.raises(Refused, match="was not given to nobody completely"):
            own.own(directory, "nobody", disk=[disk])
    own.own(directory, "nobody", disk=[disk])
    assert owned_by(0, disk) == set()
