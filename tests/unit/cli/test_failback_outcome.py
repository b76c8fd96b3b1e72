"""The summary of a failback says whether replication has resumed."""

from types import SimpleNamespace

import pytest

from cfs.cli.commands.site import _outcome


@pytest.mark.parametrize("hold", [{"held": True}, {"held": False}, {}])
def test_only_a_held_primary_is_told_to_release_its_hold(hold):
    text = _outcome(SimpleNamespace(result={"site": "a", "conflict_count": 0, **hold}))
    assert ("Replication is stopped" in text) == ("cfs admin release" in text) == any(hold.values())
