"""Tests of the kernel's directory entry timeouts, and their expiry on lease recall."""

from __future__ import annotations

import errno
import threading
from collections.abc import Awaitable, Callable, Collection
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.kernel.entries import (
    ENTRY_S,
    MARGIN_S,
    PAUSE_S,
    RACE_S,
    Entries,
)
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.revalidation import with_revalidation


class Kernel:
    """A fake kernel that expires directory entries once the directory is unlocked."""

    def __init__(self) -> None:
        self.expired: list[tuple[int, list[bytes]]] = []
        self.unlocked = threading.Event()
        self.unlocked.set()
        self.asked = threading.Event()

    def expire(self, parent: int, names: Collection[bytes]) -> None:
        self.asked.set()
        assert self.unlocked.wait(10)
        self.expired.append((parent, sorted(names)))


def run(scenario: Callable[[Kernel, Entries, trio.testing.MockClock], Awaitable[None]]) -> None:
    clock = trio.testing.MockClock()

    async def main() -> None:
        kernel = Kernel()
        entries = Entries(kernel.expire)
        entries.enabled = True
        await scenario(kernel, entries, clock)

    trio.run(main, clock=clock)


def give(entries: Entries, name: bytes, *, raced: int | None = None, parent: int = 7) -> float:
    return entries.grant_timeout(parent, name, 3.0, raced=raced)


def test_a_recall_expires_entries_once_and_suspends_caching_with_backoff() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        assert give(entries, b"a") == give(entries, b"b") == ENTRY_S
        assert entries.grant_timeout(7, b"c", 0.25, raced=None) == 0.25
        await entries.end(7)
        assert kernel.expired == [(7, [b"a", b"b", b"c"])]
        await entries.end(7)
        assert len(kernel.expired) == 1
        assert give(entries, b"a") == 0.0
        assert give(entries, b"a", parent=8) == ENTRY_S
        clock.jump(PAUSE_S)
        assert give(entries, b"a") == ENTRY_S
        await entries.end(7)
        clock.jump(PAUSE_S)
        assert give(entries, b"a") == 0.0  # twice as long the second time
        clock.jump(PAUSE_S)
        assert give(entries, b"a") == ENTRY_S

    run(scenario)


def test_timed_out_entries_need_no_notification() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        clock.jump(ENTRY_S + MARGIN_S + 0.01)
        await entries.end(7)
        assert not kernel.expired

    run(scenario)


def test_a_locked_directory_delays_a_recall_by_at_most_the_entry_timeout() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        kernel.unlocked.clear()
        ended = trio.Event()

        async def end() -> None:
            await entries.end(7)
            ended.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end)
            await trio.testing.wait_all_tasks_blocked()
            assert kernel.asked.wait(10)
            clock.jump(ENTRY_S)
            await trio.testing.wait_all_tasks_blocked()
            assert not ended.is_set()
            clock.jump(MARGIN_S + 0.01)
            await ended.wait()
            kernel.unlocked.set()

    run(scenario)


def test_a_revalidated_entry_is_expired_twice() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        give(entries, b"b", raced=5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(entries.end, 7)
            while not kernel.expired:
                await trio.lowlevel.checkpoint()
            await trio.testing.wait_all_tasks_blocked()
            clock.jump(RACE_S)
        assert kernel.expired == [(7, [b"a", b"b"]), (7, [b"b"])]

    run(scenario)


def test_a_renamed_entry_keeps_its_timeout() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        assert entries.moved(7, b"never given", 8, b"x") == 0.0
        assert entries.moved(7, b"a", 8, b"b") > 0.0
        clock.jump(0.5)
        await entries.end(8)
        assert kernel.expired == [(8, [b"b"])]

    run(scenario)


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await trio.lowlevel.checkpoint()
    await trio.testing.wait_all_tasks_blocked()


class Rename:
    """A rename from directory 7 to 8 that waits for the shard, and a path walk that meets it."""

    def __init__(self, entries: Entries, nursery: trio.Nursery, error: FsError | None) -> None:
        self.sent, self.answered, self.walked = trio.Event(), trio.Event(), trio.Event()
        self._entries, self._error = entries, error
        table = dict.fromkeys(Opcode, lambda _: self._send())
        handler = with_revalidation(table, entries, nursery.start_soon)[Opcode.RENAME]
        request: Any = SimpleNamespace(node=7, fields=(8,), names=(b"a", b"b"), pid=5)
        nursery.start_soon(self._serve, handler(request))
        nursery.start_soon(self._walk)

    async def _send(self) -> bytes:
        self.sent.set()
        await self.answered.wait()
        if self._error is not None:
            raise self._error
        return b""

    async def _serve(self, reply: Any) -> None:
        if self._error is None:
            assert await reply == b""
        else:
            with pytest.raises(FsError) as raised:
                await reply
            assert raised.value is self._error

    async def _walk(self) -> None:
        await self.sent.wait()
        await self._entries.wait_for_changes(8)
        self.walked.set()


@pytest.mark.parametrize("error", [None, FsError(errno.EEXIST)])
def test_path_walks_wait_until_a_changed_entry_is_expired(error: FsError | None) -> None:
    async def scenario(kernel: Kernel, entries: Entries, _: trio.testing.MockClock) -> None:
        give(entries, b"a")
        kernel.unlocked.clear()
        async with trio.open_nursery() as nursery:
            rename = Rename(entries, nursery, error)
            await until(rename.sent.is_set)
            assert give(entries, b"a") == 0.0
            await entries.end(7)  # a recall need not wait for the lock
            rename.answered.set()
            await until(kernel.asked.is_set)
            assert not rename.walked.is_set()
            kernel.unlocked.set()
        assert kernel.expired == [(7, [b"a"]), (8, [b"b"])]
        assert not entries.guarded
        assert give(entries, b"a") == ENTRY_S

    run(scenario)


def test_a_change_of_uncached_entries_delays_nothing() -> None:
    async def scenario(kernel: Kernel, entries: Entries, _: trio.testing.MockClock) -> None:
        async with trio.open_nursery() as nursery:
            rename = Rename(entries, nursery, None)
            await rename.walked.wait()
            assert give(entries, b"a") == 0.0
            rename.answered.set()
        assert not kernel.expired
        assert give(entries, b"a") == ENTRY_S

    run(scenario)


def test_a_walk_that_holds_the_directory_lock_is_delayed_briefly_and_once() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        kernel.unlocked.clear()
        async with trio.open_nursery() as nursery:
            rename = Rename(entries, nursery, None)
            rename.answered.set()
            await until(kernel.asked.is_set)
            clock.jump(RACE_S)
            await rename.walked.wait()
            assert give(entries, b"other") == 0.0
            kernel.unlocked.set()
        assert kernel.expired == [(7, [b"a"]), (8, [b"b"])]

    run(scenario)


def test_a_slow_change_delays_walks_by_at_most_the_entry_timeout() -> None:
    async def scenario(_: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        give(entries, b"a")
        async with trio.open_nursery() as nursery:
            rename = Rename(entries, nursery, None)
            await until(rename.sent.is_set)
            clock.jump(ENTRY_S + MARGIN_S)
            await rename.walked.wait()
            rename.answered.set()
        assert not entries.guarded

    run(scenario)


def test_a_change_waits_for_another_threads_racing_lookup() -> None:
    async def scenario(_: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        clock.autojump_threshold = 0
        for name, pid, thread, waited in ((b"a", 5, 5, 0.0), (b"b", 7, 6, RACE_S)):
            give(entries, name, raced=thread)
            began = trio.current_time()
            await entries.wait_for_lookups([(7, name)], pid)
            assert trio.current_time() == began + waited

    run(scenario)


def test_a_series_of_changes_at_the_shard_has_no_entries_to_expire() -> None:
    async def main() -> None:
        entries = Entries(lambda *_: None, is_delegated=lambda ino: ino == 2)
        entries.enabled = True
        entries.resume_caching(entries.begin_change([(1, b"a"), (2, b"a")]))
        assert not entries.grant_timeout(1, b"b", 3, raced=None)
        assert not entries.begin_change([(1, b"b")]).until
        assert entries.grant_timeout(1, b"sub", 3, raced=None, is_directory=True)
        assert entries.grant_timeout(2, b"b", 3, raced=None)
        await trio.sleep(1)
        assert entries.grant_timeout(1, b"c", 3, raced=None)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
