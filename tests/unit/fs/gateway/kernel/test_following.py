"""A GETATTR waits for a slow lookup of a moved directory, but not for one that it may block."""

import stat
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.fuse.kernel import moved_directories
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.moved_directories import BLOCKED_S, FOLLOW_S, PAUSE_S

OLD_PARENT, CHILD = 7, 4242
MOVED = SimpleNamespace(ino=9, parent=ROOT_INO, mode=stat.S_IFDIR, nlink=2, volume=0)


def follow(monkeypatch, *, cluster_s=0.0, child_s=0.0, blocked=False):
    """Return the length of the wait, and whether the kernel's entry had moved by its end."""
    aliases = Aliases()
    aliases.given(MOVED, OLD_PARENT, b"job")

    async def getattr_(_ino):
        return MOVED

    async def lookup(_parent, _name):
        await trio.sleep(cluster_s)
        return MOVED

    async def call_own_mount(_statement, path, children):
        assert path == "/mnt/job"
        children.add(CHILD)
        await trio.sleep(child_s)
        aliases.given(MOVED, ROOT_INO, b"job")
        return True

    async def main():
        files = SimpleNamespace(getattr=getattr_, lookup=lookup, client=SimpleNamespace(root=1))
        moves = moved_directories.MovedDirectories(files, aliases)
        await moves.run("/mnt", ROOT_INO)
        assert moves.is_due(MOVED)
        await moves.follow(MOVED.ino)
        result = trio.current_time(), aliases.name_of(MOVED.ino)[0] == ROOT_INO
        assert not moves.is_due(MOVED)
        await trio.sleep(PAUSE_S + 1)
        assert moves.is_due(MOVED) != result[1]
        return result

    monkeypatch.setattr(moved_directories, "device_of", lambda _mountpoint: None)
    monkeypatch.setattr(moved_directories, "call_own_mount", call_own_mount)
    monkeypatch.setattr(moved_directories, "is_blocked", lambda pid: blocked and pid == CHILD)
    monkeypatch.setattr(trio.to_thread, "run_sync", lambda call, **_options: call())
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("slow", ["cluster_s", "child_s"])
def test_a_slow_lookup_is_awaited(monkeypatch, slow):
    assert follow(monkeypatch, **{slow: 4 * BLOCKED_S}) == (4 * BLOCKED_S, True)


def test_a_lookup_that_waits_for_a_lock_is_given_up_soon(monkeypatch):
    assert follow(monkeypatch, child_s=4 * BLOCKED_S, blocked=True) == (BLOCKED_S, False)


@pytest.mark.parametrize("slow", ["cluster_s", "child_s"])
def test_no_lookup_is_awaited_for_ever(monkeypatch, slow):
    assert follow(monkeypatch, **{slow: 2 * FOLLOW_S}) == (FOLLOW_S, False)
