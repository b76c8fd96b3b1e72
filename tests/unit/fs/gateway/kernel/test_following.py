"""A GETATTR waits until a moved directory's entry is in place, or fails if that is stuck."""

import errno
import stat
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from cfs.core.errors import DeadlineExceeded, FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.fuse.kernel import moved_directories
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.lull import HOLD_S, Lull
from cfs.fs.gateway.fuse.kernel.moved_directories import ATTEMPTS, BLOCKED_S, FOLLOW_S, PAUSE_S
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode

JOB, TODO, DOING, DONE = 9, 10, 11, 12
NAMES = {JOB: "job", TODO: "todo", DOING: "doing", DONE: "done"}
CALLER, CHILD = 100, 4242


def run(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


class Stage:
    """A cluster in which `job` has moved from `todo` to `doing`, and a kernel that lags behind."""

    def __init__(self):
        self.parent, self.kernel_parent, self.mode = DOING, TODO, 0o700
        self.cluster_s, self.child_s, self.is_blocked = 0, 0, False
        self.errors, self.lulls, self.is_moving = [], [], False
        self.client = SimpleNamespace(root=ROOT_INO)
        self.aliases = Aliases()
        self.aliases.given(self.attr(JOB), TODO, b"job")
        self.moves = moved_directories.MovedDirectories(self, self.aliases)

    def attr(self, ino):
        parent = self.parent if ino == JOB else ROOT_INO
        attr = SimpleNamespace(ino=ino, parent=parent, nlink=2, uid=0, gid=0, volume=0)
        attr.mode, attr.ctime_ns = stat.S_IFDIR | self.mode, len(self.lulls)
        attr.mtime_ns = -1 if self.is_moving else attr.ctime_ns
        return attr

    async def getattr(self, ino):
        return self.attr(ino)

    async def lookup(self, parent, name):
        if parent != self.parent and name == b"job":
            raise FsError(errno.ENOENT)
        return self.attr(next(ino for ino in NAMES if NAMES[ino] == name.decode()))

    async def pages(self, parent, plain):
        await trio.sleep(self.cluster_s)
        inos = [ino for ino in NAMES if self.attr(ino).parent == parent]
        yield [SimpleNamespace(ino=ino, name=NAMES[ino].encode()) for ino in inos]

    async def run_child(self, _statement, route, children):
        children.add(CHILD)
        self.lulls.append(self.moves.lull.users)
        parent = self.parent
        if route != f"/mnt\0{NAMES[parent]}\0job":
            return errno.ENOENT
        if self.errors and self.errors[0] != errno.ESTALE:
            return self.errors.pop(0)
        self.aliases.given(self.attr(parent), ROOT_INO, NAMES[parent].encode())
        self.aliases.given(self.attr(JOB), parent, b"job")
        await trio.sleep(self.child_s)
        if self.errors:
            return self.errors.pop(0)
        self.kernel_parent = parent
        return 0

    async def catch_up(self, thread=CALLER):
        await self.moves.run("/mnt", ROOT_INO)
        await self.moves.catch_up(JOB, thread)

    async def fail_to_catch_up(self):
        with pytest.raises(FsError) as raised:
            await self.catch_up()
        assert raised.value.errno == errno.ESTALE
        assert self.is_due

    @property
    def is_due(self):
        return self.moves.is_due(self.attr(JOB))


@pytest.fixture
def stage(monkeypatch):
    async def run_sync(function, *arguments, **_options):
        result = function(*arguments)
        return result if arguments else await result

    stage = Stage()
    monkeypatch.setattr(moved_directories, "device_of", lambda _mountpoint: None)
    monkeypatch.setattr(moved_directories, "run_child", stage.run_child)
    monkeypatch.setattr(moved_directories, "is_blocked", lambda _pid: stage.is_blocked)
    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    return stage


@pytest.mark.parametrize("slow", ["cluster_s", "child_s"])
def test_a_slow_lookup_is_awaited(stage, slow):
    setattr(stage, slow, 4 * BLOCKED_S)
    run(stage.catch_up)
    assert (stage.kernel_parent, stage.lulls) == (DOING, [0])


@pytest.mark.parametrize(
    ("slow", "is_blocked", "limit_s"),
    [("cluster_s", False, FOLLOW_S), ("child_s", False, FOLLOW_S), ("child_s", True, BLOCKED_S)],
)
def test_a_call_fails_rather_than_wait_for_ever_or_use_the_old_parent(
    stage, slow, is_blocked, limit_s
):
    async def main():
        await stage.fail_to_catch_up()
        assert trio.current_time() == limit_s

    setattr(stage, slow, 2 * FOLLOW_S)
    stage.is_blocked = is_blocked
    run(main)


@pytest.mark.parametrize("error", [DeadlineExceeded("no leader"), FsError(errno.EIO)])
def test_an_outage_does_not_put_a_path_out_of_reach(stage, error):
    stage.pages = Mock(side_effect=error)
    run(stage.fail_to_catch_up)


def test_a_move_that_the_kernel_refuses_stays_due_and_is_repeated_in_a_lull(stage):
    async def main():
        await stage.fail_to_catch_up()
        await stage.catch_up()
        assert (stage.kernel_parent, stage.is_due) == (DOING, False)

    stage.errors = [errno.ESTALE] * ATTEMPTS
    run(main)
    assert stage.lulls == [*range(ATTEMPTS), 0]


@pytest.mark.parametrize("is_opened_up", [False, True])
@pytest.mark.parametrize("errors", [[errno.EACCES], [errno.ENOENT] * ATTEMPTS])
def test_a_path_that_is_out_of_reach_is_tried_again_after_a_change_or_a_pause(
    stage, errors, is_opened_up
):
    async def main():
        for _ in range(3):
            await stage.catch_up()
        assert (stage.kernel_parent, len(stage.lulls)) == (TODO, len(errors))
        if is_opened_up:
            stage.mode = 0o755
        else:
            await trio.sleep(PAUSE_S)
        await stage.catch_up()
        assert stage.kernel_parent == DOING

    stage.errors = list(errors)
    run(main)


def test_a_programs_own_lookup_counts_if_the_path_is_out_of_reach(stage):
    stage.aliases.given(stage.attr(JOB), DOING, b"job")
    stage.errors = [errno.EACCES]
    run(stage.catch_up)
    assert not stage.is_due


@pytest.mark.parametrize(
    ("point", "device", "is_covered"),
    [("/mnt/doing", "0:2", True), ("/mnt/do", "0:2", False), ("/mnt/doing", "0:1", False)],
)
def test_no_child_enters_another_file_system(stage, monkeypatch, point, device, is_covered):
    async def main():
        with trio.move_on_after(0):
            await stage.moves.run("/mnt", ROOT_INO)
        await stage.moves.catch_up(JOB, CALLER)

    inner = [SimpleNamespace(point=point, device=device)]
    monkeypatch.setattr(moved_directories, "device_of", lambda _mountpoint: "0:1")
    monkeypatch.setattr(moved_directories, "below", lambda _mountpoint: inner)
    run(main)
    assert (stage.lulls, stage.kernel_parent) == (([], TODO) if is_covered else ([0], DOING))


def test_a_path_that_is_left_and_resumed_many_times_is_not_out_of_reach(stage):
    stage.errors, stage.is_moving = [errno.ENOENT] * 3 * ATTEMPTS, True
    run(stage.catch_up)
    assert stage.kernel_parent == DOING


def test_a_second_move_during_the_search_for_the_path_is_followed(stage):
    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stage.catch_up)
            await trio.sleep(1)
            stage.parent = DONE

    stage.cluster_s = 2
    run(main)
    assert stage.kernel_parent == DONE


@pytest.mark.parametrize("is_first_killed", [False, True])
def test_a_call_does_not_rely_on_a_lookup_from_before_it(stage, is_first_killed):
    async def first():
        with trio.move_on_after(1.5 if is_first_killed else FOLLOW_S):
            await stage.catch_up()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first)
            await trio.sleep(1)
            stage.parent = DONE
            await stage.catch_up(CALLER + 1)
            assert stage.kernel_parent == DONE

    stage.child_s = 2
    run(main)


def test_a_child_does_not_wait_for_a_lookup(stage):
    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stage.catch_up)
            await trio.sleep(1)
            await stage.catch_up(CHILD)
            assert trio.current_time() == 1

    stage.child_s = 2
    run(main)


@pytest.mark.parametrize(
    ("changer", "asker", "lull_s", "held_s"),
    [(7, 7, 1, 1), (7, 7, 9, HOLD_S), (7, 8, 1, 0), (0, 0, 1, 0)],
)
def test_a_lull_holds_only_a_thread_that_has_made_a_change(changer, asker, lull_s, held_s):
    lull = Lull()
    mkdir = lull.watching(dict.fromkeys(Opcode, lambda _request: b"made"))[Opcode.MKDIR]

    async def ask():
        await lull.hold(asker)
        assert trio.current_time() == held_s

    async def main():
        mkdir(SimpleNamespace(pid=asker))  # before the lull
        async with trio.open_nursery() as nursery:
            with lull.kept():
                assert mkdir(SimpleNamespace(pid=changer, node=TODO)) == b"made"
                nursery.start_soon(ask)
                await trio.sleep(lull_s)

    run(main)
