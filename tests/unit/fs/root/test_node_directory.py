"""Tests the persistent state that a node keeps in its local directory."""

from __future__ import annotations

from cfs.fs.membership.directory import NodeDirectory


def test_a_node_without_replicas_may_begin_empty_too(tmp_path):
    node_directory = NodeDirectory(tmp_path)
    assert not node_directory.begins_empty()
    node_directory.write_rebuilding({}, begins_empty=True)
    assert node_directory.begins_empty()
    assert node_directory.rebuilding() == {}
    node_directory.write_rebuilding({2: 7})
    assert node_directory.begins_empty()
    node_directory.write_rebuilding({})
    assert not node_directory.begins_empty()
