"""Tests `cfs node rebuild-meta` while the other nodes elect a leader."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from cfs.cli import waiting
from cfs.cli.commands import rebuild_meta
from cfs.core.errors import Refused


def status(role: str, *voters: int) -> SimpleNamespace:
    """Return a cluster status with one shard, in which node 1 has the given Raft role."""
    heartbeat = SimpleNamespace(groups=[SimpleNamespace(group=2, term=7, role=role)])
    return SimpleNamespace(
        nodes=[SimpleNamespace(node_id=1, state="in", heartbeat=heartbeat)],
        map=SimpleNamespace(groups=[SimpleNamespace(group=2, voters=voters)]),
    )


def terms_after(*answers: SimpleNamespace) -> dict[int, int]:
    """Return the Raft terms chosen for a rebuilt metadata node, given fake status replies.

    The rebuilt node has id 2.
    """
    fetch = mock.Mock(side_effect=answers)
    with mock.patch.object(rebuild_meta, "fetch", fetch), mock.patch.object(waiting, "PAUSE_S", 0):
        return rebuild_meta.terms_after_elections(Path("meta2"), 2)


def test_an_election_is_waited_for() -> None:
    assert terms_after(status("candidate", 1, 2, 3), status("leader", 1, 2, 3)) == {2: 7}


def test_the_only_replica_is_refused_at_once() -> None:
    with pytest.raises(Refused, match="shard 1 has no other replica"):
        terms_after(status("follower", 2))
