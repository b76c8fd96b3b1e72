"""Scenarios in which a client leaves an fsync journal open: `python -m tests.sim.journals`.

Replay by age is disabled here, because it would mask the behaviour that each scenario tests.
"""

from __future__ import annotations

import errno
import math
import os
import random
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.insight import ExportState
from cfs.core.api.journal import JournalRecord
from cfs.core.api.meta import Commit, Release
from cfs.core.api.quota import USER
from cfs.core.errors import FsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, read
from cfs.core.raft.message import Transfer
from cfs.fs.meta.journal import replayer
from cfs.fs.meta.journal.records import MEMBER_BYTES_MAX
from cfs.fs.meta.replicas.rebuild import rebuild
from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.run import tracing

GROUP = 1
PAGES = [random.Random(number).randbytes(4096) for number in range(6)]
CONTENTS = b"".join(PAGES)
Then = Callable[[Any, int], Awaitable[None]]


class Scene:
    """A simulated one-shard cluster with one file, `log`, for fsync journal scenarios."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.writer = cluster.new_client("writer")
        self.ino = 0

    async def write(self, then: Then | None = None) -> None:
        """Write and fsync a test file, then by default kill the client before it closes it.

        Write and fsync data, then run `then` or kill the writer with its fsync journal open.
        """

        async def work(files: Any, _life: Any) -> None:
            fh, attr = await files.create_file(ROOT_INO, b"log", 0o644, os.O_RDWR | os.O_APPEND)
            self.ino = attr.ino
            for page in PAGES:
                await files.write(fh, 0, page)
                await files.fsync(fh)
            if then is None:
                assert self.committed() == len(PAGES[0])
                self.writer.kill()
            else:
                await then(files, fh)

        await self.cluster.client(self.writer, work)
        assert not self.writer.failures, self.writer.failures

    async def as_another(self, work: Callable[[Any], Awaitable[Any]]) -> Any:
        machine, results = self.cluster.new_client(f"other{len(self.cluster.machines)}"), []

        async def live(files: Any, _life: Any) -> None:
            results.append(await work(files))
            await files.close()

        await self.cluster.client(machine, live)
        assert not machine.failures, machine.failures
        return results[0]

    async def read(self) -> bytes:
        return await self.as_another(lambda files: files.read_file("/log"))

    def metas_by_records(self) -> list[Any]:
        """Return the metadata machines, leader first, then by their number of journal records."""
        running = [machine for machine in self.cluster.metas() if machine.node]
        return sorted(running, key=lambda m: (not replica(m).is_leader, -len(records(m))))

    def shard_leader(self) -> Any:
        return self.metas_by_records()[0].node.service.shard_leader(0)

    def committed(self) -> int:
        return read.attr(self.shard_leader().group.state, self.ino).size


def replica(machine: Any) -> Any:
    return machine.node.host.groups[GROUP]


def records(machine: Any) -> list[JournalRecord]:
    return list(replica(machine).journals.by_serial().values())


async def below_its_level_every_fsync_commits(scene: Scene) -> None:
    async def then(_files: Any, _fh: int) -> None:
        assert scene.committed() == len(CONTENTS)
        assert not any(map(records, scene.metas_by_records()))

    await scene.write(then)


async def session_expiry_replays_and_drops_records(scene: Scene) -> None:
    await scene.write()
    assert await scene.read() == CONTENTS
    await trio.sleep(1.0)
    assert not any(map(records, scene.metas_by_records()))


async def a_release_replays_only_the_journals_of_its_inodes(scene: Scene) -> None:
    async def then(files: Any, fh: int) -> None:
        async def release(*inos: int) -> None:
            await files.client.session.mutate(0, Release(inos=inos), deadline=math.inf)

        await release(ROOT_INO)
        await files.write(fh, 0, b"more")
        await files.fsync(fh)
        assert scene.committed() == len(PAGES[0])
        await release(ROOT_INO, scene.ino)
        assert scene.committed() == len(CONTENTS) + 4
        scene.writer.kill()

    await scene.write(then)
    assert await scene.read() == CONTENTS + b"more"


async def an_empty_release_replays_all_journals_of_its_session(scene: Scene) -> None:
    async def then(files: Any, _fh: int) -> None:
        await files.client.session.mutate(0, Release(inos=()), deadline=math.inf)
        assert scene.committed() == len(CONTENTS)
        scene.writer.kill()

    await scene.write(then)


async def all_lose_power_and_the_leader_never_returns(scene: Scene) -> None:
    await scene.write()
    leader, *others = scene.metas_by_records()
    scene.cluster.lose(leader)
    for machine in others:
        machine.cut_power(None)
    await trio.sleep(5.0)
    assert await scene.read() == CONTENTS


async def the_lead_goes_to_a_replica_without_the_records(scene: Scene) -> None:
    await scene.write()
    leader, _, third = scene.metas_by_records()
    assert len(records(third)) == 1
    await replica(leader).transfer(third.node.host.node)
    await trio.sleep(0.5)
    assert scene.committed() == len(CONTENTS)


async def a_replica_that_lost_its_records_does_not_count(scene: Scene) -> None:
    """Test that journaled fsync data is recovered although one replica has lost its copy.

    A new leader that reaches only an emptied replica waits for one with the fsync journal.
    """
    await scene.write()
    leader, second, third = scene.metas_by_records()
    service = leader.node.journals
    service._group = _unavailable
    replica(second).journals._entries.clear()
    await rebuild(second.node.host, GROUP, second.home)
    with trio.fail_after(20.0):
        while replica(second).machine.doubtful or not replica(third).ready:
            if (group := replica(scene.metas_by_records()[0])).ready and group is not replica(
                third
            ):
                group.enqueue(Transfer(peer=third.node.host.node))
            await trio.sleep(0.1)
    await trio.sleep(1.0)
    assert replica(second).doubtful
    del service._group
    assert await scene.read() == CONTENTS
    with trio.fail_after(10.0):
        while replica(second).doubtful:  # noqa: ASYNC110 - polls the replica
            await trio.sleep(0.1)


def _unavailable(_group: int) -> None:
    raise Unavailable("not now")


async def voters_change(scene: Scene) -> None:
    await scene.write()
    leader, _, third = scene.metas_by_records()
    await replica(leader).change_config((leader.node.host.node, third.node.host.node), ())
    assert scene.committed() == len(CONTENTS)


async def a_backup_begins(scene: Scene) -> None:
    await scene.write()
    await scene.metas_by_records()[0].node.exporter._begin(ExportState(group=GROUP))
    assert scene.committed() == len(CONTENTS)


async def a_recovery_point_is_marked(scene: Scene) -> None:
    await scene.write()
    leader = scene.shard_leader()
    await leader.freezer.hold(leader, 7)
    await leader.freezer.mark_recovery_point(7)
    assert scene.committed() == len(CONTENTS)


async def the_encryption_key_is_retired(scene: Scene) -> None:
    await scene.write()
    await scene.shard_leader().propose(commands.RetireKeys(below=2))
    assert scene.committed() == len(CONTENTS)


async def the_quota_is_full(scene: Scene) -> None:
    async def then(files: Any, fh: int) -> None:
        assert scene.committed() < len(CONTENTS)
        assert files.try_write(fh, 0, b"x") is None
        scene.writer.kill()

    operator = scene.cluster.operator
    limit = len(CONTENTS) + 1  # the file name counts too
    begun = await operator.command("quota_set", kind=USER, id=0, name="user", bytes=limit)
    assert not begun["job"] or await operator.follow(begun["job"]) == "done"
    await scene.write(then)
    assert await scene.read() == CONTENTS


async def _while_stopped(scene: Scene, other: Callable[[], Awaitable[Any]], then: Then) -> None:
    """Suspend a client that has unsynced writes until its session has been expired.

    Another client causes the expiry.
    """
    stopped = trio.Event()

    async def stop(files: Any, fh: int) -> None:
        await files.write(fh, 0, b"more")
        stopped.set()
        await trio.sleep(0.1)
        await then(files, fh)
        await files.sync()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.write, stop)
        await stopped.wait()
        scene.writer.freeze()
        await other()
        scene.writer.thaw()


async def a_frozen_writer_resumes(scene: Scene) -> None:
    await _while_stopped(scene, scene.read, lambda files, fh: files.fsync(fh))
    assert await scene.read() == CONTENTS + b"more"


async def a_writer_that_was_stopped_overwrites_nothing(scene: Scene) -> None:
    async def then(files: Any, fh: int) -> None:
        with pytest.raises(FsError) as lost:
            await files.fsync(fh)
        assert lost.value.errno == errno.EIO

    async def replace_it() -> None:
        await scene.as_another(lambda files: files.setattr(scene.ino, size=4000))

    await _while_stopped(scene, replace_it, then)
    assert await scene.read() == CONTENTS[:4000]


async def a_first_record_that_was_never_answered_is_no_loss(scene: Scene) -> None:
    network, cut = scene.cluster.network, trio.Event()
    metas = [machine.name for machine in scene.cluster.metas()]

    async def then(files: Any, fh: int) -> None:
        await trio.sleep(1.0)  # the journal is committed
        await files.write(fh, 0, b"more")
        for meta in metas:
            network.block(meta, "writer")
        cut.set()
        await files.fsync(fh)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.write, then)
        await cut.wait()
        await trio.sleep(0.1)
        for meta in metas:
            network.block("writer", meta)
        assert scene.committed() == len(CONTENTS)
        assert await scene.read() == CONTENTS + b"more"
        for meta in metas:
            network.unblock(meta, "writer")
            network.unblock("writer", meta)


async def a_member_adds_to_no_other_journal_and_takes_only_its_share(scene: Scene) -> None:
    async def send_records(files: Any) -> int:
        async def send(machine: Any, record: JournalRecord) -> None:
            node = machine.node.host.node
            await files.client.router.call_node(node, "meta.journal", record, timeout_s=1.0)

        theirs = records(scene.metas_by_records()[0])[-1]
        for machine in scene.metas_by_records():
            with pytest.raises(Refused):
                await send(machine, replace(theirs, number=theirs.number + 1))
        fh, attr = await files.create_file(ROOT_INO, b"own", 0o644, os.O_RDWR)
        await files.fsync(fh)
        await trio.sleep(0.5)
        session = files.client.session
        own = replace(
            theirs.journal,
            session=session.id,
            opened=session.shard_state(0).opened,
            ino=attr.ino,
            data_version=attr.data_version,
        )
        extent = files.client.uploads.inline(0, random.Random(0).randbytes(60_000))
        record = replace(theirs, journal=own, commit=Commit(ino=attr.ino, extents=(extent,)))
        for count in range(100):
            try:
                await send(scene.metas_by_records()[1], replace(record, number=count))
            except Unavailable:
                break
        return count

    await scene.write()
    assert await scene.as_another(send_records) == MEMBER_BYTES_MAX // 60_000
    assert await scene.read() == CONTENTS


async def a_burst_that_ends_in_doubt_is_committed(scene: Scene) -> None:
    """Test the client's side of a native burst, given an outcome in place of the engine."""
    durable = {"offset": len(CONTENTS), "data": b"durable", "time_ns": 1}
    doubtful = {"offset": len(CONTENTS) + 7, "data": b"doubtful", "time_ns": 2}
    outcome = mock.Mock(durable=[durable], pending=doubtful, in_doubt=True, error="timed out")
    expected = CONTENTS + b"durabledoubtful"

    async def then(files: Any, fh: int) -> None:
        journal, bursts = files.handle(fh).file.journal, files.bursts(mock.MagicMock())
        bursts._links = mock.Mock(idle=list)
        files.client.router.send_record = lambda *_: False
        with mock.patch("cfs_engine.serve_burst", return_value=outcome) as engine:
            assert bursts.serve(-1, fh, b"", may_cache=True) is outcome
            assert bursts.serve(-1, fh, b"", may_cache=True) is None
        _, _, grant, _, quorum, _ = engine.call_args.args
        assert (grant.number, grant.size, len(quorum)) == (len(PAGES) - 1, len(CONTENTS), 2)
        assert (journal.durable_count, journal.whole) == (len(PAGES), False)
        await files.fsync(fh)
        assert (scene.committed(), files.client.buffer.used) == (len(expected), 0)
        scene.writer.kill()

    await scene.write(then)
    assert await scene.read() == expected


async def a_burst_that_sends_nothing_leaves_the_data_dirty(scene: Scene) -> None:
    pending = {"offset": len(CONTENTS), "data": b"dirty", "time_ns": 1}
    outcome = mock.Mock(durable=[], pending=pending, in_doubt=False, error=None)

    async def then(files: Any, fh: int) -> None:
        file, bursts = files.handle(fh).file, files.bursts(mock.MagicMock())
        bursts._links = mock.Mock(idle=list)
        files.client.router.send_record = lambda *_: False
        await files.write(fh, len(CONTENTS), b"dirty")
        with mock.patch("cfs_engine.serve_burst", return_value=outcome) as engine:
            assert bursts.serve(-1, fh, b"", may_cache=True) is outcome
        assert engine.call_args.args[2].dirty[:2] == (len(CONTENTS), b"dirty")
        assert (file.dirty.size, file.flushing.end) == (5, len(CONTENTS))
        await files.fsync(fh)
        scene.writer.kill()

    await scene.write(then)
    assert await scene.read() == CONTENTS + b"dirty"


SCENARIOS = (
    below_its_level_every_fsync_commits,
    session_expiry_replays_and_drops_records,
    a_release_replays_only_the_journals_of_its_inodes,
    an_empty_release_replays_all_journals_of_its_session,
    all_lose_power_and_the_leader_never_returns,
    the_lead_goes_to_a_replica_without_the_records,
    a_replica_that_lost_its_records_does_not_count,
    voters_change,
    a_burst_that_ends_in_doubt_is_committed,
    a_burst_that_sends_nothing_leaves_the_data_dirty,
    a_backup_begins,
    a_recovery_point_is_marked,
    the_encryption_key_is_retired,
    the_quota_is_full,
    a_frozen_writer_resumes,
    a_writer_that_was_stopped_overwrites_nothing,
    a_first_record_that_was_never_answered_is_no_loss,
    a_member_adds_to_no_other_journal_and_takes_only_its_share,
)
SHAPES = {"below_its_level_every_fsync_commits": {"level": levels.JOURNALS - 1}}


def run_scenario(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario on a new cluster; raises if it fails."""

    async def main(clock: Any) -> None:
        trace = tracing(clock, show=False)
        shape = Shape(shards=1, **SHAPES.get(scenario.__name__, {}))
        cluster = Cluster(seed="journals", shape=shape, clock=clock, trace=trace)
        async with trio.open_nursery() as nursery:
            await cluster.make(nursery)
            with trio.fail_after(120):
                await scenario(Scene(cluster))
            nursery.cancel_scope.cancel()

    simulate(main, 1)


if __name__ == "__main__":
    replayer.POLL_S = 1000.0
    for case in SCENARIOS:
        run_scenario(case)
        print("held:", case.__name__, flush=True)
