"""An `fsync` of a directory returns when its changes are committed, or in a durable record."""

import errno
from unittest import mock

import outcome
import pytest
import trio

from cfs.core.api.journal import OPERATIONS_MAX, RecordKept
from cfs.core.api.meta import Release, Unlink
from cfs.core.errors import FsError, Refused, Unavailable
from cfs.core.meta import entries
from cfs.fs.client.buffers.journal import AGE_S_MAX
from cfs.fs.client.leases.queue_journal import SKIPS_MAX
from cfs.fs.client.limits import Limits
from tests.unit.fs.client.test_programs import JOB, running
from tests.unit.fs.client.test_recovery import Mount, errors_of, memory  # noqa: F401 - a fixture
from tests.unit.fs.client.world import Group, Pool, run

LINGERING = Limits(linger_s=1000.0)


class Scene:
    """A mount with an open, delegated directory, and replicas that keep or refuse all records."""

    def __init__(self):
        self.records, self.sent, self.refuses, self.reply_s = {}, 0, False, 0.001

    async def start(self, world, descriptor):
        self.world, self.mount = world, Mount(world, descriptor)
        self.files = await self.mount.start()
        self.top = (await self.files.mkdir(1, b"top", 0o755)).ino
        await self.files.write_file("/top/first", b"old", sync=True)
        self.handle = await self.files.opendir(self.top)
        await self.files.sync()
        world.log.clear()

    def start_call(self, node, _method, record, on_reply, **_options):
        async def answer():
            await trio.sleep(self.reply_s)
            kept = outcome.Value((RecordKept(term=1, voters=(1, 2) if node == 1 else ()), b""))
            on_reply(outcome.Error(Unavailable("commit")) if self.refuses else kept)

        self.sent += node == 1
        if not self.refuses:
            self.records[self.sent] = record
        self.world.nursery.start_soon(answer)

    async def change(self, name):
        with running(JOB):
            await self.files.mknod(self.top, name, 0o644)
            await self.files.fsyncdir(self.handle)
        recorded = (op.name for record in self.records.values() for op in record.commit.ops)
        assert self.is_committed(name) or name in recorded

    def is_committed(self, name):
        return entries.find(self.world.shared.state, self.top, name) is not None

    def commits(self):
        return sum(method == "meta.mutate" and sent.chained for method, _, sent in self.world.log)


@pytest.fixture
def play(memory, monkeypatch):  # noqa: F811
    def start(scenario):
        async def main(world):
            scene = Scene()  # one for each task order
            monkeypatch.setattr(Pool, "start_call", scene.start_call)
            monkeypatch.setattr(Group.journals, "by_serial", lambda: scene.records)
            await scene.start(world, memory)
            with trio.fail_after(120):
                await scenario(scene)

        run(main)

    return start


@pytest.mark.parametrize(("programs", "commits"), [(1, {3}), (4, {3, 4, 5})])
def test_one_commit_covers_many_calls(play, programs, commits):
    """Concurrent calls that overflow a full batch take one more, in some task orders."""

    async def scenario(scene):
        async def work(program):
            for number in range((2 * OPERATIONS_MAX + 12) // programs):
                await scene.change(b"%d.%d" % (program, number))

        async with trio.open_nursery() as tasks:
            for program in range(programs):
                tasks.start_soon(work, program)
        await trio.sleep(2 * scene.files.client.limits.linger_s)
        assert scene.commits() in commits
        assert not scene.files.client.queue.length

    play(scenario)


def test_a_journal_shares_the_commit_of_the_next_synced_file(play):
    async def scenario(scene):
        for number in range(5):
            await scene.change(b"%d" % number)
            await scene.files.write_file(f"/top/mail{number}", b"text", sync=True)
        assert (scene.sent, scene.commits()) == (5, 5)

    play(scenario)


@pytest.mark.parametrize("refuses", [False, True])
def test_wasted_records_become_rare_until_one_pays(play, refuses):
    async def scenario(scene):
        scene.refuses = refuses
        for number in range(3 * SKIPS_MAX):
            await scene.change(b"%d" % number)
            await scene.files.sync()
        assert scene.sent == 8
        scene.refuses = False
        for number in range(SKIPS_MAX):
            await scene.change(b"later%d" % number)
        assert scene.sent > SKIPS_MAX // 2

    play(scenario)


def test_a_silent_replica_delays_a_call_only_until_the_commit(play):
    async def scenario(scene):
        scene.reply_s = 5.0
        with trio.fail_after(AGE_S_MAX + 0.1):
            await scene.change(b"name")
        assert scene.is_committed(b"name")

    play(scenario)


def test_a_journal_ends_when_another_request_takes_a_number(play):
    async def scenario(scene):
        await scene.change(b"one")
        await scene.files.client.session.mutate(0, Release(inos=(999,)), deadline=1e9)
        await scene.change(b"two")
        assert (scene.sent, scene.is_committed(b"one")) == (1, True)

    play(scenario)


@pytest.mark.parametrize(
    ("taken", "error", "records"), [("", 0, 1), ("/top/name", errno.EIO, 0), ("/apart/file", 0, 0)]
)
def test_no_record_acknowledges_an_operation_that_was_queued_before_a_lost_lease(
    play, taken, error, records
):
    async def scenario(scene):
        world, client = scene.world, scene.files.client
        rival = await world.client("b")
        await scene.files.make_directories("/apart")
        await scene.files.write_file("/apart/file", b"old", sync=True)
        await scene.files.sync()
        with mock.patch.object(client.session.data_lane_of(0), "_limits", LINGERING):
            await scene.files.mknod(scene.top, b"name", 0o644)
            world.cut.add("a")
            await trio.sleep(15)
            if taken:
                await rival.write_file(taken, b"theirs", sync=True)
            world.cut.clear()
            await trio.sleep(15)
            assert client.session.trusted(0)
            assert client.queue.length == 1
            scene.sent = 0
            assert await errors_of(scene.files.fsyncdir(scene.handle)) == [error]
        assert scene.sent == records

    play(scenario)


@pytest.mark.parametrize("first", ["cancelled", "unchecked", "unleased", "no change of a name"])
def test_an_operation_that_no_replay_may_apply_is_not_recorded(play, first):
    async def scenario(scene):
        if first == "cancelled":
            with running(JOB):
                await scene.files.mknod(scene.top, b"cancelled", 0o644)
            scene.files.client.programs.fence(JOB)
        elif first == "unchecked":
            lane = scene.files.client.session.data_lane_of(0)
            lane.enqueue(Unlink(parent=scene.top, name=b"first"), chained=True, lazy=True)
        elif first == "unleased":
            ino = (await scene.files.mknod(scene.top, b"file", 0o644)).ino
            scene.files.client.inodes[ino].lease.lose(0)
        else:
            ino = (await scene.files.mknod(scene.top, b"file", 0o644)).ino
            await scene.files.setxattr(ino, b"user.name", b"value", 0)
        await scene.files.mknod(scene.top, b"later", 0o644)
        await errors_of(scene.files.fsyncdir(scene.handle))
        assert not scene.sent
        assert scene.is_committed(b"later")

    play(scenario)


def test_a_fence_cancels_only_the_operations_that_are_not_durable(play):
    async def scenario(scene):
        async def fence():
            await trio.sleep(scene.reply_s / 2)
            scene.files.client.programs.fence(JOB)

        await scene.change(b"synced")
        scene.world.nursery.start_soon(fence)
        assert await errors_of(scene.change(b"in doubt")) == [errno.EIO]
        assert (scene.is_committed(b"synced"), scene.is_committed(b"in doubt")) == (True, False)

    play(scenario)


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (Refused("too many sessions"), False),
        (Refused("revoked", reason="revoked"), True),
        (FsError(errno.EROFS), True),
    ],
)
def test_a_durable_operation_outlasts_the_refusal_of_its_request(play, error, is_final):
    async def scenario(scene):
        def refuse(method, _request):
            if method == "meta.mutate" and trio.current_time() < until:
                raise error
            return 0

        await scene.change(b"synced")
        until, scene.world.call_delay = trio.current_time() + 0.5, refuse
        await scene.files.client.queue.drained()
        assert scene.files.client.queue.lost_count == is_final
        assert is_final or scene.is_committed(b"synced")

    play(scenario)


@pytest.mark.parametrize("is_doubtful", [False, True])
def test_no_request_of_a_successor_ends_a_journal_before_its_replay(play, is_doubtful):
    async def scenario(scene):
        await scene.change(b"synced")
        if is_doubtful:
            scene.files.client.session.queue_log.doubt()
        state = scene.mount.kill()
        files = await scene.world.client("a", session=state.session)
        files.take_over(state)
        await files.client.session.mutate(0, Release(inos=(999,)), deadline=1e9)
        assert not scene.is_committed(b"synced")
        await files.recover()
        assert scene.is_committed(b"synced")
        assert is_doubtful or not files.client.queue.lost_count

    play(scenario)


def test_lost_data_of_a_killed_process_does_not_block_its_synced_directory(play):
    async def scenario(scene):
        await scene.files.write_file("/top/first", b"dirty")
        await scene.files.client.queue.drained()
        await scene.change(b"synced")
        assert not scene.is_committed(b"synced")
        files = await scene.mount.replace("kill")
        await files.fsyncdir(scene.handle)
        assert scene.is_committed(b"synced")

    play(scenario)
