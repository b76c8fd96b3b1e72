"""Tests the changes to paths; `contract/test_power_failures.py` tests their durability."""

import errno
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from cfs.fs.disk.whole import RealStateFile, move_directory, replacing, write_whole


def test_concurrent_writers_do_not_interfere(tmp_path, monkeypatch):
    path, process = tmp_path / "map", [1]

    def sync(_descriptor):
        if process[0] == 1:
            process[0] = 2
            write_whole(path, b"the other's", mode=0o600)
            assert path.read_bytes() == b"the other's"

    monkeypatch.setattr("threading.get_native_id", lambda: process[0])
    monkeypatch.setattr(os, "fsync", sync)
    write_whole(path, b"one's", mode=0o600)
    assert path.read_bytes() == b"one's"
    assert list(tmp_path.iterdir()) == [path]


def test_a_file_gets_its_mode_and_no_link_diverts_it(tmp_path, monkeypatch):
    monkeypatch.setattr("threading.get_native_id", lambda: 1)
    (tmp_path / "map.1.new").symlink_to(tmp_path / "elsewhere")
    descriptors, umask = len(list(Path("/proc/self/fd").iterdir())), os.umask(0o077)
    try:
        RealStateFile(tmp_path / "map").write(b"map")
    finally:
        os.umask(umask)
    assert [(p.name, p.stat().st_mode & 0o777) for p in tmp_path.iterdir()] == [("map", 0o644)]
    assert len(list(Path("/proc/self/fd").iterdir())) <= descriptors


def test_a_failed_write_leaves_the_old_file_and_no_other(tmp_path):
    def fill_the_disk():
        with replacing(tmp_path / "map", mode=0o600) as file:
            file.write(b"new")
            raise OSError("full")

    write_whole(tmp_path / "map", b"old", mode=0o600)
    with pytest.raises(OSError, match="full"):
        fill_the_disk()
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


def test_a_move_that_fails_is_not_tried_as_a_copy(tmp_path):
    with pytest.raises(FileNotFoundError):
        move_directory(tmp_path / "missing", tmp_path / "target")
    assert not list(tmp_path.iterdir())


def test_a_directory_is_private_while_it_is_copied_and_keeps_its_links(tmp_path, monkeypatch):
    source, target, modes, copy = tmp_path / "source", tmp_path / "target", [], shutil.copyfile
    source.mkdir(mode=0o755)
    (source / "key").touch()
    (source / "link").symlink_to("nowhere")

    def watched(*paths, **options):
        modes.append(target.stat().st_mode & 0o777)
        return copy(*paths, **options)

    monkeypatch.setattr(Path, "rename", mock.Mock(side_effect=OSError(errno.EXDEV, "")))
    monkeypatch.setattr(shutil, "copyfile", watched)
    move_directory(source, target)
    assert (modes, (target / "link").readlink()) == ([0o700], Path("nowhere"))
