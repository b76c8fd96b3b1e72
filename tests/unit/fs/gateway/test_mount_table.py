"""Tests that mounts are found by any equivalent path, containing any bytes."""

import os

import pytest

from cfs.cli import mounted
from cfs.core.errors import Refused
from cfs.fs.gateway.fuse import mount_table, user_table
from cfs.fs.gateway.fuse.mount_table import below, mount_at, resolved, stack

NAMES = [
    b"plain",
    "Größe".encode(),
    b"a b\tc",
    b"new\nline",
    b"back\\slash\\040",
    b"lat\xe9n",
    b"-dash",
    "\u2028\x85".encode(),
    b"#1",
    b" - ",
    "日本".encode(),
]


def escaped(path: bytes) -> bytes:
    """Escape a path like `mangle` in Linux's fs/proc_namespace.c."""
    return b"".join(b"\\%03o" % c if c in b" \t\n\\#" else bytes([c]) for c in path)


@pytest.fixture
def place(tmp_path, monkeypatch):
    """A directory, and a function that writes a fake kernel mount table."""
    table = tmp_path / "mountinfo"
    monkeypatch.setattr(mount_table, "TABLE", table)

    def write(*mounts):
        lines = [b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n"]
        for number, (parent, path, kind) in enumerate(mounts, 2):
            lines.append(
                b"%d %d 0:%d / %s rw,relatime shared:%d master:1 - %s cfs:a\\040b rw,user_id=0\n"
                % (number, parent, number + 40, escaped(os.fsencode(path)), number, kind)
            )
        table.write_bytes(b"".join(lines))

    write()
    (tmp_path / "p").mkdir()
    monkeypatch.chdir(tmp_path / "p")
    yield tmp_path / "p", write
    monkeypatch.undo()


@pytest.mark.parametrize("name", NAMES)
def test_a_mount_is_found_by_any_spelling_of_its_path(place, name):
    directory, write = place
    point = directory / os.fsdecode(name)
    (point / "in").mkdir(parents=True)
    (directory / "link").symlink_to(point)
    (directory / "far").mkdir()
    (directory / "far" / "up").symlink_to("../link/in")
    write((1, point, b"fuse.cfs"))
    text = os.fsdecode(name)
    ways = [point, text, f"./{text}/", f"far//../{text}", "link", "link/", f"../p/{text}/in/.."]
    for way in (*ways, "far/up/.."):
        mount = mount_at(way)
        assert mount is not None, way
        assert (mount.point, mount.device, mount.kind) == (str(point), "0:42", "fuse.cfs")
        assert mount.source == "cfs:a b"
    assert mount_at(point / "in") is None
    assert mount_at("far") is None
    for inside, shown in (("link/in", "/in"), ("link/new/file", "/new/file"), ("link/", "/")):
        location = mounted.locate(inside)
        assert (location.root, location.inside) == (point, shown)
    with pytest.raises(Refused, match="not on a mounted CFS"):
        mounted.locate("far/up")  # the link itself, not where it leads


def test_stacked_mounts_and_submounts(place):
    directory, write = place
    point = directory / "m"
    (point / "inner" / "most").mkdir(parents=True)
    write(
        (4, point, b"fuse.cfs"),
        (4, point / "inner", b"ext4"),
        (1, point, b"fuse.cfs"),
        (2, point / "other", b"tmpfs"),
        (5, point / "other" / "x", b"ext4"),
    )
    assert [mount.number for mount in stack(point)] == [4, 2]
    assert [mount.number for mount in below(point)] == [6, 5]


def test_symlink_loops_and_a_removed_working_directory(place, monkeypatch):
    directory, _ = place
    (directory / "a").symlink_to("b")
    (directory / "b").symlink_to("a")
    with pytest.raises(Refused, match="too many levels of symbolic links"):
        resolved("a/c")
    gone = directory / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(Refused, match="was removed"):
        resolved("x")
    assert resolved(directory / "x" / ".." / "y") == str(directory / "y")


@pytest.mark.parametrize("name", NAMES)
def test_the_client_directory_is_found_in_utab(tmp_path, monkeypatch, name):
    table = tmp_path / "utab"
    monkeypatch.setattr(user_table, "TABLE", table)
    point = b"/mnt/" + name
    assert user_table.client_of(os.fsdecode(point)) is None
    target = b"".join(b"\\%03o" % c if c in b" \t\n\\" else bytes([c]) for c in point)
    table.write_bytes(
        b"SRC=cfs:a TARGET=%s ROOT=/ OPTS=_netdev,x-cfs.client=/var/a%%20b%%E9\n"
        b"SRC=/var/a TARGET=%s ROOT=/ OPTS=_netdev\nSRC=cfs:b TARGET=%sx ROOT=/ OPTS=x\n"
        % (target, target, target)
    )
    assert user_table.client_of(os.fsdecode(point)) == tmp_path.__class__("/var/a b\udce9")
