"""Tests for the cache limits while cached inodes are in use."""

from __future__ import annotations

import os

import pytest

from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.inodes.cache import Cache
from tests.unit.fs.client.world import World, run


def test_pinned_inodes_are_not_scanned_for_each_new_inode(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The inode cache does not scan for evictions on each new inode while its inodes are in use.

    A scan per new inode would take 10,000,000,000 steps with 100,000 open files.
    """
    scans: list[int] = []
    original = Cache._evict_oldest
    monkeypatch.setattr(
        Cache, "_evict_oldest", lambda cache: (scans.append(len(cache._inodes)), original(cache))
    )

    async def scenario(world: World) -> None:
        scans.clear()
        inodes = (await world.client("a", inodes=64)).client.inodes
        for ino in range(1000, 2000):
            inodes[ino].refs += 1
        assert all(inodes.get(ino) for ino in range(1000, 2000))
        assert len(scans) < 1000 // 8 + 10
        for ino in range(1000, 2000):
            inodes[ino].refs -= 1
        for ino in range(2000, 2100):
            inodes[ino]
        assert sum(inodes.get(ino) is not None for ino in range(1000, 2100)) <= 64

    run(scenario)


def test_closing_a_file_does_not_scan_all_open_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scans: list[int] = []
    original = Ownership._release_oldest
    monkeypatch.setattr(
        Ownership,
        "_release_oldest",
        lambda ownership: (scans.append(len(ownership.files)), original(ownership)),
    )

    async def scenario(world: World) -> None:
        scans.clear()
        a = await world.client("a", writable=64)
        created = [await a.create_file(1, b"%d" % n, 0o644, os.O_RDWR) for n in range(400)]
        for fh, _ in created:
            await a.release(fh)
        assert 0 < len(scans) <= 400 // 8
        await a.sync()
        assert len(a.client.ownership.files) <= 64 + 8

    run(scenario)
