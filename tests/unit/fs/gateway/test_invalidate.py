"""Tests of when a lease may be released during kernel cache invalidation."""

from __future__ import annotations

import threading

import pytest
import trio
import trio.testing

from cfs.fs.gateway.fuse.invalidate import ARRIVAL_S, Invalidator
from cfs.fs.gateway.fuse.known_inodes import UNKNOWN_COUNT, Inodes
from tests import idle_clock


class Kernel:
    """A fake kernel that drops attributes immediately, and pages once they are unlocked."""

    def __init__(self) -> None:
        self.calls: list[tuple[int, bool]] = []
        self.unlocked = threading.Event()

    def notify(self, ino: int, attributes_only: bool) -> None:  # noqa: FBT001
        self.calls.append((ino, attributes_only))
        if not attributes_only:
            assert self.unlocked.wait(10)


async def begin(*more: int) -> tuple[Kernel, Inodes, Invalidator]:
    kernel, inodes = Kernel(), Inodes()
    for ino in (7, *more):
        inodes.looked_up(ino)
        inodes.may_keep(ino, 1)
    return kernel, inodes, Invalidator(inodes, kernel.notify)


def test_waits_for_pages_unless_a_write_holds_one() -> None:
    async def main() -> None:
        kernel, _, invalidator = await begin()
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            released = trio.Event()

            async def release() -> None:
                await invalidator.invalidate(7)
                released.set()

            nursery.start_soon(release)
            while (7, False) not in kernel.calls:  # noqa: ASYNC110 a thread makes the call
                await trio.sleep(0.001)
            assert not released.is_set()
            assert invalidator.pending(7)
            invalidator.write_begins(7)
            await released.wait()  # the write may be waiting for the lease: attributes are enough
            assert kernel.calls[0] == (7, True)
            settled = trio.Event()

            async def read() -> None:
                await invalidator.settled(7)
                settled.set()

            nursery.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
            assert not settled.is_set()  # attributes are withheld until the pages are gone
            invalidator.write_ends(7)
            kernel.unlocked.set()
            await settled.wait()
            assert not invalidator.pending(7)

    trio.run(main)


def test_attributes_are_dropped_without_waiting_for_pages() -> None:
    async def main() -> None:
        kernel, _, invalidator = await begin(*range(10, 30))
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            for ino in range(10, 30):  # more than there are threads, all held up by pages
                nursery.start_soon(invalidator.invalidate, ino)
            while sum(not only for _, only in kernel.calls) < 8:  # noqa: ASYNC110 as above
                await trio.sleep(0.001)
            await invalidator.drop_attributes([7])
            assert kernel.calls[-1] == (7, True)
            await invalidator.drop_attributes([8])
            assert kernel.calls[-1] == (7, True)
            kernel.unlocked.set()

    trio.run(main)


def test_unknown_inodes_and_a_stopped_mount_need_nothing() -> None:
    async def main() -> None:
        kernel, inodes, invalidator = await begin()
        kernel.unlocked.set()
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            await invalidator.invalidate(8)
            assert kernel.calls == []
            inodes.forget([(7, 1)])
            await invalidator.invalidate(7)
            assert kernel.calls == []
            inodes.looked_up(7)
            inodes.may_keep(7, None)
            await invalidator.invalidate(7)
            assert kernel.calls == [(7, True), (7, False)]
            await invalidator.stop(lambda: None)
            await invalidator.invalidate(7)
            assert len(kernel.calls) == 2

    trio.run(main)


def test_closed_files_are_invalidated_in_a_batch_and_keep_their_pages() -> None:
    async def main() -> None:
        kernel, _, invalidator = await begin(*range(10, 30))
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            nursery.start_soon(invalidator.invalidate, 10)
            while (10, False) not in kernel.calls:  # noqa: ASYNC110 a thread makes the call
                await trio.sleep(0.001)
            kernel.calls.clear()
            released = trio.Event()

            async def release() -> None:
                await invalidator.let_go([*range(10, 30), 99])
                released.set()

            nursery.start_soon(release)
            while (29, True) not in kernel.calls:  # noqa: ASYNC110 as above
                await trio.sleep(0.001)
            assert kernel.calls == [(ino, True) for ino in range(11, 30)]
            assert not released.is_set()  # the recall of inode 10 is still in flight
            kernel.unlocked.set()
            await released.wait()
            await invalidator.stop(lambda: None)
            await invalidator.let_go([11])
            assert len(kernel.calls) == 19

    trio.run(main)


def test_pages_are_kept_under_one_lease_only() -> None:
    inodes = Inodes()
    inodes.looked_up(7)
    assert not inodes.may_keep(7, 1)
    assert inodes.may_keep(7, 1)
    assert not inodes.may_keep(7, 2)
    assert not inodes.may_keep(7, None)
    assert not inodes.may_keep(7, 2)
    inodes.tainted.add(7)
    assert not inodes.may_keep(7, 2)


def test_invalidation_waits_for_an_in_flight_store() -> None:
    async def main() -> None:
        kernel, inodes, _ = await begin()
        arriving = threading.Event()
        calls: list[str] = []

        def store(ino: int, offset: int, data: bytes) -> None:
            assert (ino, offset, data) == (7, 4096, b"x")
            assert arriving.wait(10)
            calls.append("stored")

        kernel.unlocked.set()
        invalidator = Invalidator(inodes, kernel.notify, store=store)
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            nursery.start_soon(invalidator.store, 7, 4096, b"x")
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(invalidator.invalidate, 7)
            while (7, True) not in kernel.calls:  # noqa: ASYNC110 a thread makes the call
                await trio.sleep(0.001)
            await trio.testing.wait_all_tasks_blocked()
            assert (7, False) not in kernel.calls
            arriving.set()
            await invalidator.settled(7)
            assert calls == ["stored"]
            assert (7, False) in kernel.calls

    trio.run(main)


def test_an_in_flight_padded_page_is_dropped_before_a_larger_size_is_reported():
    """A zero-padded page being cached is invalidated before a larger file size is reported.

    A page invalidated before its store arrived would stay cached with its zero padding.
    """
    done, proceed = [], threading.Event()

    def store(_ino, _offset, _data):
        assert proceed.wait(20)
        done.append("stored")

    async def main():
        inodes = Inodes()
        inodes.looked_up(7)
        invalidator = Invalidator(inodes, lambda *_: done.append("dropped"), store=store)
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            nursery.start_soon(invalidator.store, 7, 0, b"x" * 100)
            await idle_clock.all_blocked()
            assert invalidator.padding_hides(7, 200)
            nursery.start_soon(invalidator.before_size, 7, 200)
            await idle_clock.all_blocked()
            proceed.set()
        assert not invalidator.padding_hides(7, 200)

    trio.run(main)
    assert done == ["stored", "dropped"]


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ("looked up", ["attributes"]),
        ("opened", ["attributes", "pages in a thread"]),
        ("inherited", ["attributes", "pages in a thread"]),
        ("with entries", ["attributes", "pages in a thread", "entries"]),
        ("just changed", ["attributes in a thread", "pages in a thread"]),
        ("write-back cache", ["attributes in a thread", "pages in a thread"]),
    ],
)
def test_the_notifications_and_threads_of_a_recall(state: str, expected: list[str]) -> None:
    inodes, calls, loop = Inodes(), [], threading.current_thread()
    inodes.looked_up(7)
    inodes.writes_back = state == "write-back cache"
    if state == "opened":
        inodes.may_keep(7, None)
    elif state == "inherited":
        inodes.restore({7: 1}, ())
    elif state == "just changed":
        inodes.set_here.add(7)

    def notify(_ino, attributes_only):
        place = "" if threading.current_thread() is loop else " in a thread"
        calls.append(("attributes" if attributes_only else "pages") + place)

    def has_names(_ino):
        return state == "with entries"

    async def end_names(ino):
        calls.extend(["entries"] * has_names(ino))

    async def main() -> None:
        invalidator = Invalidator(inodes, notify, end_names, has_names=has_names)
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            with (
                trio.testing.assert_checkpoints()
                if expected[1:]
                else trio.testing.assert_no_checkpoints()
            ):
                await invalidator.invalidate(7)

    trio.run(main)
    assert calls == expected


@pytest.mark.parametrize("method", ["invalidate", "let_go", "drop_attributes"])
@pytest.mark.parametrize("late_s", [0.01, 8.0])
def test_an_inode_that_reaches_the_kernel_late_is_still_invalidated(
    method: str, late_s: float
) -> None:
    inodes, dropped = Inodes(), []
    inodes.looked_up(7)
    clock = trio.testing.MockClock(autojump_threshold=0)

    def notify(ino, _attributes_only):
        if clock.current_time() < late_s:
            raise FileNotFoundError
        dropped.append(ino)

    async def main() -> None:
        invalidator = Invalidator(inodes, notify)
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            await getattr(invalidator, method)(7 if method == "invalidate" else [7])
            assert 7 in dropped
            assert inodes.may_cache_reply(7)

    trio.run(main, clock=clock)


def test_an_inode_that_never_arrives_is_waited_for_once_and_then_not_cached() -> None:
    inodes = Inodes()
    inodes.looked_up(7)

    def notify(_ino, _attributes_only):
        raise FileNotFoundError

    async def main() -> None:
        invalidator = Invalidator(inodes, notify)
        for _ in range(2):
            await invalidator.let_go([7])
            assert ARRIVAL_S <= trio.current_time() < ARRIVAL_S + 1
        assert inodes.is_cached(7)
        assert not inodes.may_cache_reply(7)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_an_evicted_inode_is_not_waited_for() -> None:
    inodes, calls = Inodes(), []
    inodes.restore({7: 1, 8: UNKNOWN_COUNT - 3}, ())

    def notify(ino, _attributes_only):
        calls.append(ino)
        inodes.forget([(ino, 1)])
        raise FileNotFoundError

    trio.run(Invalidator(inodes, notify).let_go, [7, 8])
    assert calls == [7, 8]
