"""Tests the persistent state that a node keeps in its local directory."""

from __future__ import annotations

from cfs.fs.membership.directory import NodeDirectory


def test_a_node_without_replicas_may_begin_empty_too(tmp_path):
    home = NodeDirectory(tmp_path)
    assert not home.begins_empty()
    home.write_rebuilding({}, begins_empty=True)
    assert home.begins_empty()
    assert home.rebuilding() == {}
    home.write_rebuilding({2: 7})
    assert home.begins_empty()
    home.write_rebuilding({})
    assert not home.begins_empty()
