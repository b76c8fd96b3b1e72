"""A large shard neither stalls its node nor is flushed a page for each change."""

from __future__ import annotations

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core.kv import MemoryStore
from cfs.core.meta import keys
from cfs.core.meta.records import INODE
from cfs.core.raft.message import Config
from cfs.fs.meta.state import flush_delay
from cfs.fs.meta.state.flush_delay import DELAY_S, LARGE_ENTRIES, FlushDelay
from cfs.fs.meta.state.state import State
from cfs.fs.meta.transactions.leaders import Leaders
from tests.model.shard_world import World


def test_a_call_to_a_local_leader_lets_other_tasks_run():
    async def main():
        handlers = {"meta.internal": lambda *_: "page"}
        leaders = Leaders(node=1, pool=None, cluster_map=lambda: None, handlers=handlers)
        with trio.testing.assert_checkpoints():
            assert await leaders.call(1, "meta.internal", None, timeout_s=600) == "page"

    trio.run(main)


def changed_directory(entries):
    state = State(MemoryStore())
    group = state.create(1, Config(voters=(1,)))
    inode = replace(INODE.decode(World().kvs[0].get(keys.inode(1))), size=entries)
    group.fold({keys.inode(1): INODE.encode(inode, 0), keys.entries(1, 7): b"entry"})
    return FlushDelay(state), group


def test_a_small_directory_delays_no_flush():
    delay, _ = changed_directory(LARGE_ENTRIES)
    assert not delay.should_wait(0, urgent=False)


@pytest.mark.parametrize("end", ["time", "urgent", "scans"])
def test_a_large_directory_delays_the_flush_within_limits(end, monkeypatch):
    monkeypatch.setattr(flush_delay, "SKIPPED_MAX", 1)
    delay, group = changed_directory(LARGE_ENTRIES + 1)
    assert delay.should_wait(0, urgent=False)
    group.fold({keys.entries(1, 7): None})
    assert delay.should_wait(1, urgent=False)
    if end == "scans":
        assert list(group.scan(b"d", b"e")) == []
    assert not delay.should_wait(DELAY_S if end == "time" else 2, urgent=end == "urgent")
