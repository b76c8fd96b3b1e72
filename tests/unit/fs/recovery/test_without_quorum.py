"""A node recovers a lost quorum only if it holds all of the metadata."""

import pytest

from cfs.core.errors import Refused
from cfs.fs.recovery.quorum import require_all_groups


@pytest.mark.parametrize(("held", "missing"), [({0, 1}, "2"), ({1, 2}, "0"), ({0}, "1, 2")])
def test_a_survivor_that_lacks_a_group_is_refused(held, missing):
    with pytest.raises(Refused, match=f"meta4 has no replica of group {missing}, so"):
        require_all_groups("meta4", held, shard_count=2)
