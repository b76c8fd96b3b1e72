"""Tests that a cancelled flush leaves the metadata store ready for the next flush."""

import pytest
import trio

from cfs.fs.meta.log.disk_space import DiskSpace
from cfs.net.system import TrioThreads


class State:
    """A fake metadata store that counts flushes and checks that they do not overlap."""

    def __init__(self):
        self.flushing = False
        self.flushed = 0

    def begin_flush(self):
        assert not self.flushing
        self.flushing = True
        return True

    def commit_flush(self):
        self.flushed += 1

    def end_flush(self):
        self.flushing = False

    undo_flush = end_flush


def test_a_node_that_stops_as_a_flush_begins_flushes_once_more():
    state, space = State(), DiskSpace(1, writer=None)

    async def run():
        threads = TrioThreads()
        with trio.CancelScope() as stopping:
            stopping.cancel()
            await space.flush(state, threads)
            pytest.fail("the flush was not cancelled")
        assert state.flushed == 0
        await space.flush(state, threads)

    trio.run(run)
    assert state.flushed == 1
