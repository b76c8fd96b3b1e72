"""Tests when another storage node may overwrite a local fragment."""

from __future__ import annotations

import pytest
import trio

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused, Unavailable
from cfs.fs.store.committer import Committer
from cfs.fs.store.replacing import Replacements
from tests.unit.fs.store.rig import Rig, make_put, segment_of, store

PAYLOAD = bytes(range(256)) * 300


class Threads:
    async def run(self, function, *args):
        return function(*args)


class Node:
    def __init__(self, node_id, name):
        self.node_id, self.name, self.role = node_id, name, Role.STORAGE


class Map:
    epoch = 5
    nodes = (Node(4, "storage1"), Node(5, "storage2"))


class Leader:
    """A fake cluster leader that names the storage node allowed to repair, or raises an error."""

    def __init__(self, repairer):
        self.repairer = repairer
        self.asked = []

    async def call(self, method, request, *, timeout_s):
        assert (method, timeout_s > 0) == ("root.map", True)
        self.asked.append(request.repairing)
        if isinstance(self.repairer, Exception):
            raise self.repairer
        return root.GetMapReply(map=None, repairer=self.repairer)


def judge(disk, repairer):
    """Run the check of whether a peer storage node may overwrite a local fragment.

    The peer is storage1. Return the segments about which the leader was queried.
    """
    leader = Leader(repairer)
    check = Replacements(leader=leader, cluster_map=Map).check
    trio.run(check, Committer(disk, Threads()), segment_of(1), 0, "storage1")
    return leader.asked


def stored():
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, PAYLOAD))
    return rig, disk


def test_an_intact_fragment_is_replaced_only_by_the_assigned_repairer():
    _, disk = stored()
    assert judge(disk, 4) == [segment_of(1)]
    for other in (0, 5):
        with pytest.raises(Refused):
            judge(disk, other)
    with pytest.raises(Unavailable):
        judge(disk, Unavailable("no leader"))


def test_replacement_is_allowed_under_an_older_root_leader():
    _, disk = stored()
    judge(disk, root.NOT_REPORTED)


def test_any_storage_node_may_write_a_damaged_or_missing_fragment():
    rig, disk = stored()
    rig.directory.flip("00000001.volume", 64 + 16 + 70_000)
    assert judge(disk, 0) == []
    assert judge(Rig().open(), 0) == []
