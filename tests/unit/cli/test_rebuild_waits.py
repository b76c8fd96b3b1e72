"""`cfs node rebuild-meta` while the other nodes elect a leader."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

from cfs.cli import rebuild_meta
from cfs.core.errors import Refused


def test_an_election_is_waited_for() -> None:
    terms = mock.Mock(side_effect=[Refused("shard 1 has no leader now"), {2: 7}])
    with mock.patch.multiple(rebuild_meta, begin_terms=terms, fetch=mock.Mock(), PAUSE_S=0):
        assert rebuild_meta.terms_once_led(Path("meta2"), 2) == {2: 7}
