"""Only members that may write can make a shard build a name index."""

from unittest.mock import Mock

import pytest

from cfs.core.api.cluster import Role
from cfs.core.api.sorted_names import SortedNames
from cfs.fs.meta.service import MetaService
from cfs.fs.meta.shard.sorted_names import NameIndexes


@pytest.mark.parametrize("role", [Role.GATEWAY, Role.READER, Role.SITE])
def test_a_listing_starts_a_build_only_for_a_writer(role):
    leader = Mock(serve_read=lambda read: read(), group=Mock(state={}))
    service = Mock(shard_leader=lambda _: leader, _name_indexes=NameIndexes(lambda _: False))
    request = SortedNames(shard=0, session=0, ino=1, first=b"", limit=1)
    reply = MetaService._sorted_names(service, Mock(peer=Mock(role=role)), request, b"")
    assert reply.entries is None
    assert leader.background.called == (role == Role.GATEWAY)
