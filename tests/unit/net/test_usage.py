"""Tests how requests are attributed to methods, clients, users and directories."""

from types import SimpleNamespace

import trio

from cfs.core.api import meta
from cfs.core.api.insight import GetUsage
from cfs.core.api.meta import Caller
from cfs.net.usage import Usage

PEER = SimpleNamespace(peer=SimpleNamespace(name="mount"))


def test_each_operation_counts_for_its_own_user_and_directory():
    """Test that load statistics count each batched operation for its own user and directory.

    One request can carry the operations of several users.
    """
    usage = Usage()
    handlers = usage.wrap({"meta.mutate": lambda *_: None, "meta.lookup": lambda *_: None})
    ops = (
        meta.Create(parent=7, name=b"a", mode=0o100644, uid=5, gid=5, caller=Caller(5, 5)),
        meta.Create(parent=7, name=b"b", mode=0o100644, uid=5, gid=5, caller=Caller(5, 5)),
        meta.Unlink(parent=8, name=b"c"),
    )
    batch = meta.Mutate(shard=1, session=1, first_seq=1, acked=0, ops=ops)
    lookup = meta.Lookup(shard=1, session=1, parent=8, name=b"c")

    async def main():
        handlers["meta.mutate"](PEER, batch, b"x" * 30)
        handlers["meta.lookup"](PEER, lookup, b"")
        return handlers["node.usage"](PEER, GetUsage(), b"")

    rows = {(r.dimension, r.key): (r.count, r.bytes_in) for r in trio.run(main).rows}
    assert rows["method", "meta.mutate"] == (1, 30)
    assert rows["client", "mount"] == (2, 30)
    assert rows["user", "5"] == (2, 20)
    assert rows["user", "0"] == (1, 10)
    assert rows["directory", "7"] == (2, 20)
    assert rows["directory", "8"] == (2, 10)
