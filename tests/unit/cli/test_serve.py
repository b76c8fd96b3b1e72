"""Disk errors at node startup are reported in one line, and a lost disk can be replaced."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from cfs.cli.commands import serve
from cfs.cli.commands.add_disk import add_disk
from cfs.cli.commands.replace_disk import disk_at, replace_disk
from cfs.core.errors import NotFound, Refused
from cfs.fs.disk.advice import one_line
from cfs.fs.disk.media import FileSystem
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.membership.directory import Membership
from cfs.fs.node.ports import SystemPorts
from cfs.fs.node.processes import ProcessError
from cfs.fs.store.disk_list import FILE_NAME, DiskList, OwnedDisk
from cfs.fs.store.identity import Identity
from cfs.fs.store.layout import lock_disk
from tests.contract import offers


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        (errno.EROFS, "mount it for writing"),
        (errno.ENOSPC, "free some space there"),
        (errno.EACCES, "chown"),
        (errno.ENOTDIR, "a file is where a directory should be"),
        (errno.EIO, "replace it"),
    ],
)
def test_a_disk_error_is_reported_in_one_line(tmp_path: Path, monkeypatch, code: int, remedy: str):
    def fail(*_: object, **__: object) -> None:
        inner = OSError(code, os.strerror(code), "/mnt/a/x")
        raise ExceptionGroup("nursery", [ExceptionGroup("nursery", [inner])])

    monkeypatch.setattr(serve, "_require", lambda *_: None)
    monkeypatch.setattr(serve, "_apply_address", lambda *_: None)
    monkeypatch.setattr(serve, "run_until_signal", fail)
    for role in (serve.storage, serve.meta):
        with pytest.raises(ProcessError) as caught:
            role(tmp_path)
        message = str(caught.value)
        assert message.startswith(
            f"the node in {tmp_path} cannot run ({os.strerror(code)}: /mnt/a/x:"
        )
        assert remedy in message


def test_a_fault_of_the_program_is_not_blamed_on_a_disk():
    bug = ExceptionGroup("nursery", [OSError(errno.EROFS, "x"), ValueError("bug")])
    assert one_line(bug) == ""
    assert one_line(OSError(errno.EBADF, "x")) == ""


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """Create a minimal storage node directory whose disk `b` is missing."""
    member = Membership(node_id=1, name="s1", role="storage", cluster_id=b"c" * 16)
    (tmp_path / "identity").mkdir()
    (tmp_path / "identity" / "member").write_bytes(b"\x01" + msgspec.msgpack.encode(member))
    (tmp_path / "cfs.toml").write_text('[storage]\ndisks = ["a", "b"]\n')
    identity = b'{"format":1,"cluster_id":"%s","node_id":1,"disk_id":"aa","check":%d}'
    place = lock_disk(tmp_path / "a")
    text = identity % ((b"c" * 16).hex().encode(), 0)
    check = _check_of(text)
    place.directory.write_whole("cfs-disk.json", text.replace(b'"check":0', b'"check":%d' % check))
    place.directory.close()  # type: ignore[attr-defined]
    return tmp_path


def _check_of(text: bytes) -> int:
    return msgspec.json.decode(text, type=Identity).checksum()


def test_only_a_missing_disk_can_be_replaced(node: Path, capsys):
    disk_list = DiskList(RealStateFile(node / FILE_NAME), str(node))
    with pytest.raises(NotFound, match=r"it has .*/a, .*/b"):
        replace_disk(node, Path("c"))
    with pytest.raises(Refused, match=r"/a \(id aa\) is still present"):
        replace_disk(node, node / "a")
    assert disk_list.read() is None
    replace_disk(node, node / "b", as_json=True)
    message = capsys.readouterr().out
    assert msgspec.json.decode(message)["disk"] == f"{node}/b"
    offers.check_answers("cfs node replace-disk", message)
    kept = [(Path(d.path).name, d.disk_id, d.given_up) for d in disk_list.read() or ()]
    assert kept == [("a", "aa", False), ("b", "", True)]


@pytest.mark.parametrize("configured", ['"a", "b"', '"a"'])
def test_a_disk_is_added_at_the_path_of_a_drained_one(node: Path, capsys, configured: str):
    (node / "cfs.toml").write_text(f"[storage]\ndisks = [{configured}]\n")
    disk_list = DiskList(RealStateFile(node / FILE_NAME), str(node))
    kept = OwnedDisk(disk_id="aa", path=f"{node}/a")
    disk_list.write(listed := (kept, OwnedDisk(disk_id="bb", path=f"{node}/b", removed=True)))
    (node / "b").mkdir()
    with pytest.raises(Refused, match="mount the disk there"):
        add_disk(node, node / "b")
    assert disk_list.read() == listed
    add_disk(node, node / "b", unmounted=True)
    assert "will use" in capsys.readouterr().out
    assert disk_list.read() == (kept,)
    assert [place.path for place in SystemPorts(node).disks()] == [f"{node}/a", f"{node}/b"]


def test_no_read_only_disk_is_added(node: Path, monkeypatch):
    (node / "c").mkdir()
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(Refused, match="mount it for writing"):
        add_disk(node, node / "c", unmounted=True)


def test_no_cfs_mount_is_added_as_a_disk(node: Path, monkeypatch):
    (node / "c").mkdir()
    found = FileSystem("fuse.cfs", "0:99")
    monkeypatch.setattr("cfs.cli.commands.add_disk.mounted", lambda _device: found)
    with pytest.raises(Refused, match="is on a CFS mount"):
        add_disk(node, node / "c", unmounted=True)


def test_no_disk_is_added_in_place_of_a_missing_one(node: Path, capsys):
    listed = [OwnedDisk(disk_id=name * 2, path=f"{node}/{name}") for name in "ab"]
    DiskList(RealStateFile(node / FILE_NAME), str(node)).write(listed)
    (node / "b").mkdir()
    with pytest.raises(Refused, match=f"cfs node replace-disk --dir {node} --disk {node}/b"):
        add_disk(node, node / "b", unmounted=True)
    add_disk(node, node / "a")
    assert "already" in capsys.readouterr().out


def test_a_replacement_must_be_mounted_if_the_lost_disk_was(node: Path, capsys):
    disk_list = DiskList(RealStateFile(node / FILE_NAME), str(node))
    lost = OwnedDisk(disk_id="bb", path=f"{node}/b", mount_point=f"{node}/b")
    disk_list.write([lost])
    (node / "b").mkdir()
    with pytest.raises(Refused, match=f"nothing is mounted at {node}/b"):
        replace_disk(node, node / "b")
    assert disk_list.read() == (lost,)
    replace_disk(node, node / "b", unmounted=True)
    assert disk_list.read() == (OwnedDisk(disk_id="bb", path=lost.path, given_up=True),)
    assert "mount" not in capsys.readouterr().out.replace(str(node), "")


def test_a_replacement_gets_a_warning_if_the_former_mount_point_is_unknown(node: Path, capsys):
    replace_disk(node, node / "b")
    assert "if it needs a disk, mount that now" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("factor", "fields", "is_warned"),
    [(2, {}, True), (1.01, {}, False), (0.5, {}, False), (2, {"removed": True}, False)],
)
def test_a_smaller_replacement_gets_a_warning(node: Path, capsys, factor, fields, is_warned):
    (node / "b").mkdir()
    with contextlib.closing(RealDirectory(node / "b")) as directory:
        former = int(factor * directory.usage()[0])
    lost = OwnedDisk(disk_id="bb", path=f"{node}/b", size=former, **fields)
    DiskList(RealStateFile(node / FILE_NAME), str(node)).write([lost])
    replace_disk(node, node / "b", unmounted=True)
    assert ("and the old one had" in capsys.readouterr().out) == is_warned


def test_the_disk_of_another_node_is_reported_with_the_name_of_its_machine(node: Path):
    owner = SimpleNamespace(node_id=1, name="s1", host="first.example")
    with pytest.raises(Refused, match=r"which is s1 at first\.example: put the disk back"):
        disk_at(f"{node}/a", b"c" * 16, 2, SimpleNamespace(node={1: owner}.get))


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_dead_disk_that_is_still_mounted_bars_only_its_own_path(
    node: Path, monkeypatch, *, is_drained: bool
):
    def dead(call):
        def failing(path, *args, **options):
            if str(path).startswith(f"{node}/a"):  # as on an XFS that has shut down
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return call(path, *args, **options)

        return failing

    disk_list = DiskList(RealStateFile(node / FILE_NAME), str(node))
    disk_list.write(listed := (OwnedDisk(disk_id="aa", path=f"{node}/a", removed=is_drained),))
    (node / "c").mkdir()
    monkeypatch.setattr(os, "stat", dead(os.stat))
    monkeypatch.setattr(os, "open", dead(os.open))
    with pytest.raises(Refused, match=r"is still present, but cannot be read .* unmount it"):
        replace_disk(node, node / "a")
    assert disk_list.read() == listed
    with pytest.raises(Refused, match="mount the disk there"):
        add_disk(node, node / "c")
    add_disk(node, node / "c", unmounted=True)
    assert f"{node}/c" in [place.path for place in SystemPorts(node).disks()]
