"""Tests of the kernel's directory entry timeouts, and their expiry on lease recall."""

from __future__ import annotations

import contextlib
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
    REFUSED_S,
    Entries,
)
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.reopening import Reopening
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


def test_a_cached_entry_is_looked_up_again_before_it_changes() -> None:
    """Test that the kernel is made to look up a cached dentry again before it is changed.

    A namespace change fails once with ESTALE; the kernel retries with the dentry uncached.
    """

    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        names = [(7, b"a"), (8, b"b")]
        await entries.begin_change(names, 5)
        assert give(entries, b"a") == 0.0
        entries.changed(names)
        assert give(entries, b"a") == ENTRY_S
        with pytest.raises(FsError) as refused:
            await entries.begin_change(names, 5)
        assert refused.value.errno == errno.ESTALE
        entries.changed(names)
        assert give(entries, b"a") == 0.0  # looked up again
        began = trio.current_time()
        await entries.begin_change(names, 5)
        assert trio.current_time() == began
        assert give(entries, b"a") == 0.0
        entries.changed(names)
        assert give(entries, b"a") == ENTRY_S
        clock.jump(ENTRY_S)

    run(scenario)


@pytest.mark.parametrize("refused", [b"", FsError(errno.EEXIST)])
def test_a_change_that_completes_immediately_counts_as_the_retry(refused: bytes | FsError) -> None:
    """Test that a FUSE request completed without waiting still counts as the retry after ESTALE.

    The thread's next change gets its own ESTALE instead of waiting for the timeout.
    """

    async def later() -> bytes:
        return b""

    answers: list[Any] = [later, refused, later]

    def handler(_: Any) -> Any:
        answer = answers.pop(0)
        if isinstance(answer, FsError):
            raise answer
        return answer() if callable(answer) else answer

    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        clock.autojump_threshold = 0
        handlers = with_revalidation(dict.fromkeys(Opcode, handler), entries, Reopening())
        began = trio.current_time()
        for name in (b"a", b"a", b"b"):
            request: Any = SimpleNamespace(node=7, names=(name,), pid=0, opcode=Opcode.MKDIR)
            give(entries, name)
            with contextlib.suppress(FsError):
                answer: Any = handlers[Opcode.MKDIR](request)
                if not isinstance(answer, bytes):
                    await answer
        assert trio.current_time() == began

    run(scenario)


@pytest.mark.filterwarnings("error")
def test_a_refused_change_never_starts_and_emits_no_warning() -> None:
    async def send() -> bytes:
        raise AssertionError("nothing is sent")

    async def change(sending: Awaitable[bytes]) -> bytes:
        return await sending

    def handler(_: Any) -> Any:
        return change(send())

    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel, clock
        request: Any = SimpleNamespace(node=7, names=(b"a",), pid=0, opcode=Opcode.MKDIR)
        handlers = with_revalidation(dict.fromkeys(Opcode, handler), entries, Reopening())
        give(entries, b"a")
        with pytest.raises(FsError) as refused:
            await handlers[Opcode.MKDIR](request)
        assert refused.value.errno == errno.ESTALE

    run(scenario)


def test_a_retry_without_a_lookup_waits_for_the_entry_timeout() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        clock.autojump_threshold = 0
        names = [(7, b"a")]
        give(entries, b"a")
        with pytest.raises(FsError):
            await entries.begin_change(names, 5)
        entries.changed(names)
        began = trio.current_time()
        await entries.begin_change(names, 5)
        assert trio.current_time() == began + ENTRY_S + MARGIN_S

    run(scenario)


@pytest.mark.parametrize("inside", [True, False])
def test_callers_inside_the_kernel_are_not_refused(inside: bool) -> None:  # noqa: FBT001
    """Test that file operations issued from inside the kernel are not failed with ESTALE.

    In-kernel callers never retry after ESTALE or, under overlayfs, retry with another name.
    """

    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        clock.autojump_threshold = 0
        if not inside:
            give(entries, b"#1")
            with pytest.raises(FsError):
                await entries.begin_change([(7, b"#1")], 5)
        give(entries, b"#2")
        began = trio.current_time()
        await entries.begin_change([(7, b"#2")], 5, retried=lambda _: not inside)
        assert trio.current_time() == began + ENTRY_S + MARGIN_S

    run(scenario)


def test_a_late_retry_is_not_refused_again() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        clock.autojump_threshold = 0
        names = [(7, b"a")]
        give(entries, b"a")
        with pytest.raises(FsError):
            await entries.begin_change(names, 5)
        entries.changed(names)
        clock.jump(2 * REFUSED_S)
        assert give(entries, b"a") == ENTRY_S
        await entries.begin_change(names, 5)

    run(scenario)


def test_a_long_wait_for_the_directory_lock_does_not_delay_other_callers() -> None:
    """A long wait for the kernel's directory lock does not delay other callers.

    The retried entry stays uncached, or the caller would hold the lock until it expired.
    """

    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        names = [(7, b"a")]
        give(entries, b"a")
        with pytest.raises(FsError):
            await entries.begin_change(names, 5)
        entries.changed(names)
        clock.jump(10 * ENTRY_S)
        assert give(entries, b"a") == 0
        began = trio.current_time()
        await entries.begin_change(names, 5)
        assert trio.current_time() == began

    run(scenario)


def test_estale_waits_for_another_threads_racing_lookup() -> None:
    async def scenario(kernel: Kernel, entries: Entries, clock: trio.testing.MockClock) -> None:
        del kernel
        clock.autojump_threshold = 0
        for name, pid, thread, waited in ((b"a", 5, 5, 0.0), (b"b", 7, 6, RACE_S)):
            give(entries, name, raced=thread)
            began = trio.current_time()
            with pytest.raises(FsError):
                await entries.begin_change([(7, name)], pid)
            assert trio.current_time() == began + waited

    run(scenario)
