"""Tests that small files are replaced atomically despite concurrent writers."""

import os

from cfs.fs.disk.whole import write_whole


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
