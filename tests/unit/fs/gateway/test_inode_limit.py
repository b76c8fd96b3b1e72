"""Tests that the kernel is asked to forget inodes above the limit, and only then."""

import pytest
import trio

from cfs.fs.gateway.fuse import inode_limit
from cfs.fs.gateway.fuse.known_inodes import Inodes

LIMIT = 80
STEP = 20
"""The inodes that arrive between two checks."""


@pytest.mark.parametrize("can_prune", [True, False])
@pytest.mark.parametrize("in_use", [0, 5 * LIMIT])
def test_the_inodes_stay_within_a_bound(monkeypatch, can_prune, in_use):
    inodes, reconfigurations = Inodes(), []

    def evict(inos):
        inodes.forget([(ino, 1) for ino in inos if ino >= in_use])

    def prune(inos):
        if not can_prune:
            raise OSError
        evict(inos)

    def reconfigure(*_):
        reconfigurations.append(len(inodes))
        evict(inodes.counts())

    async def main():
        limit = inode_limit.InodeLimit(inodes, "/nowhere", prune)
        for ino in range(40 * LIMIT):
            inodes.looked_up(ino)
            if not ino % STEP:
                await limit.check()
                assert len(inodes) <= 2 * (in_use + LIMIT + STEP) + STEP
                assert ino >= LIMIT or len(inodes) == ino + 1

    monkeypatch.setattr(inode_limit, "INODES_MAX", LIMIT)
    monkeypatch.setattr(inode_limit, "call_own_mount", reconfigure)
    trio.run(main)
    assert len(reconfigurations) <= (0 if can_prune and not in_use else 20)
