"""Scripts for orders of events that random faults seldom produce.

Each exposes a deliberate bug (`bugs`) in any seed. `python -m tests.sim --bugs NAME` runs it with
that bug and without.
"""

from __future__ import annotations

import contextlib
import os
import random
import stat
from functools import partial
from typing import Any
from unittest import mock

import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, read
from cfs.fs.client import programs
from cfs.fs.disk.memory import MemoryFile
from cfs.fs.meta.transactions import participant
from tests.sim import checks, space
from tests.sim.engine import inside
from tests.sim.stage import SETTLE_S, Mount, Scene, held, replica, until
from tests.sim.versions import NEXT, set_in_all_versions
from tests.sim.workload import name_in

FILE = stat.S_IFREG | 0o644
DATA = random.Random(0).randbytes(300_000)
"""Too much to be stored inline, or replicated."""
COLLECTOR = "cfs.fs.root.storage.segments.collector"
SHAPES = {
    "a_release_is_sent_late": {"level": levels.NUMBERED_GRANTS - 1},
    "the_metadata_node_loses_power": {"metas": 1},
    "a_sync_fails_before_a_power_loss": {"metas": 1},
    "a_name_is_removed_during_its_rename": {"shards": 2},
    "a_directory_is_moved_into_itself": {"shards": 2},
    "a_finished_job_returns_to_one_shard_first": {"shards": 2},
}
"""How the clusters of some scripts differ from three metadata nodes with one shard."""


async def _create(mount: Mount, name: bytes, parent: int = ROOT_INO) -> tuple[int, int]:
    """Return the handle and the inode of a new file."""
    fh, attr = await mount.create_file(parent, name, 0o644, os.O_RDWR)
    return fh, attr.ino


async def _delegated_directory(mount: Mount) -> int:
    """Create a directory in which the client's next changes are only queued."""
    directory: int = (await mount.mkdir(ROOT_INO, b"directory", 0o755)).ino
    await mount.mknod(directory, b"first", FILE)
    await mount.sync()
    assert mount.client.delegations.is_delegated(directory)
    return directory


# --- the log and its leader


async def a_sync_fails_before_a_power_loss(scene: Scene) -> None:
    """The restarted node must not build on a record that only the page cache has."""
    mount, machine = await scene.mount(delegate=False), scene.leader()
    await mount.mkdir(ROOT_INO, b"before", 0o755)
    machine.disk.fail_sync()
    with mock.patch.object(MemoryFile, "truncate", side_effect=OSError):  # nor is it cut off
        creating = scene.begin(mount.mkdir(ROOT_INO, b"during", 0o755))
        await until(lambda: not machine.up)
    assert await creating.outcome() == "ok"
    await mount.mkdir(ROOT_INO, b"after", 0o755)
    machine.cut_power(None)
    await until(lambda: checks.leaders(scene.cluster) and scene.cluster.root())
    names = {entry.name for entry in await (await scene.mount()).list_directory("/")}
    assert names == {b"before", b"during", b"after"}, f"acknowledged names are lost: {names}"


async def the_metadata_node_loses_power(scene: Scene) -> None:
    """An acknowledged change must survive, although only the log has it."""
    await (await scene.mount(delegate=False)).mkdir(ROOT_INO, b"name", 0o755)
    scene.leader().cut_power(None)
    with trio.move_on_after(10.0):
        await until(lambda: checks.leaders(scene.cluster))
    shard = checks.leaders(scene.cluster).get(0)
    assert shard, "the log is lost"
    assert read.lookup(shard.state, ROOT_INO, b"name"), "the name is lost"


async def a_deposed_leader_resumes(scene: Scene) -> None:
    """It must not read its own state, even if its wall clock has gone back meanwhile."""
    old, others = scene.leader(), scene.followers()
    old.freeze()
    old.wall.offset_ns -= 20 * 10**9
    with scene.cut_off(old):
        await until(lambda: any(replica(machine).ready for machine in others))
        old.thaw()
        await trio.sleep(SETTLE_S)
        with inside(old), trio.move_on_after(SETTLE_S), contextlib.suppress(CfsError):
            await replica(old).read_barrier()
            raise AssertionError("a deposed leader reads")


# --- leases


async def a_release_is_sent_late(scene: Scene) -> None:
    """Below level 8 it would end a later grant, so the client must accept none until then."""
    mount = await scene.mount()
    client, nursery = mount.client, mock.Mock()
    fh, ino = await _create(mount, b"file")
    await mount.release(fh)
    client.ownership.release([client.inodes.file(ino)])
    client.leases.send(nursery)
    client.session.drops.drop_pin(ino)
    client.session.renew_now()
    await trio.sleep(SETTLE_S)

    async def write() -> None:
        await mount.write(await mount.open(ino, os.O_WRONLY), 0, b"data")

    writing = scene.begin(write())
    await trio.sleep(SETTLE_S)
    with inside(mount.machine):
        client.nursery.start_soon(*nursery.start_soon.call_args.args)
    assert await writing.outcome() == "ok"


async def a_recall_overtakes_its_grant(scene: Scene) -> None:
    """The client must not use that grant."""
    slow, rival = await scene.mount(), await scene.mount()
    rival_fh, ino = await _create(rival, b"file")
    fh = await slow.open(ino, os.O_WRONLY)
    async with held(
        slow.client.session,
        "mutate",
        lambda: scene.begin(slow.write(fh, 0, b"slow")),
        lambda _shard, op: isinstance(op, meta.Acquire),
        after=True,
    ) as writing:
        await rival.write(rival_fh, 0, b"rival")
    assert await writing.outcome() == "ok"


async def a_reader_resumes_after_a_revocation(scene: Scene) -> None:
    """Its next renewal must not make it trust its cache again."""
    reader, writer = await scene.mount(), await scene.mount()
    files = [await _create(writer, name) for name in (b"recalled", b"not recalled")]
    for _, ino in files:
        await reader.getattr(ino)
    reader.machine.freeze()
    for fh, _ in files:
        await writer.write(fh, 0, b"data")
    reader.machine.thaw()
    await trio.sleep(1.5)
    assert (await reader.getattr(files[1][1])).size, "a stale size is read"


async def a_client_watches_a_growing_file(scene: Scene) -> None:
    """Its recalls leave the writer a READ lease, which must be on record."""
    writer, watcher = await scene.mount(), await scene.mount()
    fh, ino = await _create(writer, b"file")
    for size in range(1, 6):
        await writer.write(fh, size - 1, b"x")
        assert (await watcher.getattr(ino)).size == size


async def the_leader_changes_between_two_turns(scene: Scene) -> None:
    """The client must see the entries that the new leader does not remember as changed."""
    mount, rival = await scene.mount(), await scene.mount()
    directory = await _delegated_directory(mount)
    await rival.mknod(directory, b"rival", FILE)
    assert directory in mount.client.delegations.kept
    await scene.elect(scene.followers()[0])
    with inside(mount.machine):
        take = partial(mount.client.delegations.directory, directory, mount.client.deadline())
        while not await take():  # noqa: ASYNC110 - the client decides when to take a turn
            await trio.sleep(0.01)
    assert await scene.outcome(mount.lookup(directory, b"rival")) == "ok", "an entry is missing"


# --- exactly once, transactions


async def a_reply_is_lost(scene: Scene) -> None:
    """The repeated request must get the result of the first."""
    mount = await scene.mount(delegate=False)
    await mount.getattr(ROOT_INO)
    with scene.cut_off(mount.machine, sends=True):
        creating = scene.begin(mount.mkdir(ROOT_INO, b"directory", 0o755))
        await trio.sleep(SETTLE_S)
        scene.cluster.network.break_connections(mount.machine.name, reset=True, part=False)
    outcome = await creating.outcome()
    assert outcome == "ok", f"the repeated request gives {outcome}"


async def _directory_in_each_shard(mount: Mount) -> list[int]:
    return [(await mount.mkdir(ROOT_INO, name_in(n, 2, b"top"), 0o755)).ino for n in range(2)]


async def a_name_is_removed_during_its_rename(scene: Scene) -> None:
    """Only one of the two may succeed: the removal if the coordinator loses its leadership."""
    mount, rival = await scene.mount(delegate=False), await scene.mount(delegate=False)
    source, target = await _directory_in_each_shard(mount)
    await mount.mknod(source, b"file", FILE)
    renaming = partial(mount.rename, source, b"file", target, b"file")
    async with held(participant, "decide", lambda: scene.begin(renaming())) as rename:
        # `Files.unlink` would first look the name up, which waits for the transaction too.
        op, client = meta.Unlink(parent=source, name=b"file"), rival.client
        with inside(rival.machine):
            unlink = scene.begin(client.session.mutate(0, op, deadline=client.deadline()))
        await trio.sleep(SETTLE_S)
        assert unlink.result is None, "a locked name is removed"
    outcomes = await rename.outcome(), await unlink.outcome()
    assert set(outcomes) == {"ok", "ENOENT"}, f"the rename and the removal give {outcomes}"


async def a_directory_is_moved_into_itself(scene: Scene) -> None:
    """That must fail, within a shard and across two."""
    mount = await scene.mount(delegate=False)
    for shard, top in enumerate(await _directory_in_each_shard(mount)):
        middle = (await mount.mkdir(top, b"middle", 0o755)).ino
        bottom = (await mount.mkdir(middle, b"bottom", 0o755)).ino
        for source in (top, b"middle"), (ROOT_INO, name_in(shard, 2, b"top")):
            outcome = await scene.outcome(mount.rename(*source, bottom, b"cycle"))
            assert outcome == "EINVAL", f"a move into a subdirectory gives {outcome}"


async def a_file_is_opened_while_it_is_reclaimed(scene: Scene) -> None:
    """The open must fail, or the file must stay."""
    mount, late = await scene.mount(delegate=False), await scene.mount()
    ino = (await mount.mknod(ROOT_INO, b"file", FILE)).ino
    async with held(
        scene.leader().node.service.shard_leader(0),
        "propose",
        lambda: scene.begin(mount.unlink(ROOT_INO, b"file")),
        lambda *batch: any(isinstance(command, commands.Reclaim) for command in batch),
    ):
        opening = scene.begin(late.open(ino, os.O_RDONLY))
        await trio.sleep(SETTLE_S)
    await trio.sleep(SETTLE_S)
    if await opening.outcome() != "ENOENT":
        assert await scene.outcome(late.setattr(ino, mode=0o600)) == "ok", "an open file is gone"


# --- the crash of a client


async def _crash_after_fsyncdir(mount: Mount, directory: int) -> None:
    await mount.fsyncdir(await mount.opendir(directory))
    mount.machine.kill()


async def a_client_dies_after_fsync_of_a_directory(scene: Scene) -> None:
    """Its queued changes of that directory must survive."""
    mount, reader = await scene.mount(), await scene.mount()
    directory = await _delegated_directory(mount)
    await mount.mknod(directory, b"synced", FILE)
    await _crash_after_fsyncdir(mount, directory)
    assert await scene.outcome(reader.lookup(directory, b"synced")) == "ok", "a synced name is lost"


async def a_client_dies_after_fsync(scene: Scene) -> None:
    """The file's data must survive."""
    mount, reader = await scene.mount(), await scene.mount()
    fh, _ = await _create(mount, b"file")
    await mount.write(fh, 0, b"data")
    await mount.fsync(fh)
    mount.machine.kill()
    assert await reader.read_file("/file") == b"data", "synced data is lost"


async def a_client_dies_after_a_rename(scene: Scene) -> None:
    """The new name must not survive without the data, although the file is still open."""
    mount, reader = await scene.mount(), await scene.mount()
    directory = await _delegated_directory(mount)
    fh, _ = await _create(mount, b"new", directory)
    await mount.write(fh, 0, b"data")
    await mount.rename(directory, b"new", directory, b"file")
    await _crash_after_fsyncdir(mount, directory)
    assert await reader.read_file("/directory/file") == b"data", "a renamed file lacks its data"


# --- locks


async def _flock(mount: Mount, ino: int, fh: int, kind: int = LockKind.WRITE, **how: bool) -> None:
    how.setdefault("wait", False)
    await mount.setlk(ino, fh, 0, OFFSET_MAX, kind, 1, flock=True, fh=fh, **how)


async def _locked_file(mount: Mount, name: bytes, program: int) -> tuple[int, int]:
    """Continue as a program that has locked a new file; return its handle and inode."""
    programs.CURRENT.set(program)
    fh, ino = await _create(mount, name)
    await _flock(mount, ino, fh)
    return fh, ino


async def a_silent_client_loses_a_lock(scene: Scene) -> None:
    """Its program must stop in time and permanently, and its other locks must stay."""
    # Outdated figures of free space would stop the writes too.
    set_in_all_versions("cfs.fs.client.buffers.space", STALE_S=60.0)
    await scene.configure(lock_grace_s=0.0)
    silent, rival = await scene.mount(space_age_s=60.0), await scene.mount()
    _, other = await _locked_file(silent, b"other", program=1)
    _, ino = await _locked_file(silent, b"lock", program=2)
    rival_fh, other_fh = await rival.open(ino, os.O_RDWR), await rival.open(other, os.O_RDWR)
    fh, _ = await _create(silent, b"guarded")
    await silent.write(fh, 0, b"data")
    is_taken = False

    async def keep_writing() -> None:
        while True:
            await silent.write(fh, 0, b"data")
            assert not is_taken, "a program writes under a lock that another client holds"
            await trio.sleep(0.1)

    with scene.cut_off(silent.machine):
        writing = scene.begin(keep_writing())
        await _flock(rival, ino, rival_fh, wait=True)
        is_taken = True
        await trio.sleep(SETTLE_S)
    assert await writing.outcome() == "EIO"
    outcome = await scene.outcome(_flock(rival, other, other_fh))
    assert outcome == "EAGAIN", "a lock is lost without a rival"


async def a_client_returns_without_its_lock(scene: Scene) -> None:
    """The program that held it must change no other file."""
    await scene.configure(lock_grace_s=0.0)
    silent, rival = await scene.mount(), await scene.mount()
    _, ino = await _locked_file(silent, b"lock", program=1)
    fh = await rival.open(ino, os.O_RDWR)
    with scene.cut_off(silent.machine):
        await _flock(rival, ino, fh, wait=True)
    outcome = await scene.outcome(silent.mknod(ROOT_INO, b"result", FILE))
    assert outcome == "EIO", "a program goes on without its lock"


async def a_client_returns_with_a_queued_lock_file(scene: Scene) -> None:
    """Another client has held that lock meanwhile, so the program must change nothing more."""
    await scene.configure(lock_grace_s=0.0)
    silent, rival = await scene.mount(), await scene.mount()
    directory = await _delegated_directory(silent)
    programs.CURRENT.set(1)
    with scene.cut_off(silent.machine):
        await silent.mknod(directory, b"lock", FILE)
        await rival.mknod(directory, b"lock", FILE)
        await rival.unlink(directory, b"lock")
        await rival.sync()
        scene.cluster.network.break_connections(silent.machine.name, reset=True, part=False)
    outcome = await scene.outcome(silent.mknod(ROOT_INO, b"result", FILE))
    assert outcome == "EIO", "a program goes on without its lock"


async def a_finished_job_returns_to_one_shard_first(scene: Scene) -> None:
    """Its queued operations must wait for the shard of its lock, which has a new holder."""
    await scene.configure(lock_grace_s=0.0)
    silent, rival = await scene.mount(), await scene.mount()
    work, locks = await _directory_in_each_shard(silent)
    programs.CURRENT.set(1)
    fh, ino = await _create(silent, b"lock", locks)
    await _flock(silent, ino, fh)
    await silent.list_directory(f"/{name_in(0, 2, b'top').decode()}")
    await silent.mknod(work, b"first", FILE)
    await silent.sync()
    session, is_back = silent.client.session, trio.Event()
    send_opening = session._send_opening

    async def delayed(request: meta.OpenSession, deadline: float) -> Any:
        if request.shard:
            await is_back.wait()
        return await send_opening(request, deadline)

    with mock.patch.object(session, "_send_opening", delayed):
        with scene.cut_off(silent.machine):
            await silent.mknod(work, b"claim", FILE)
            scene.begin(silent.release(fh))
            await _flock(rival, ino, await rival.open(ino, os.O_RDWR), wait=True)
            assert await scene.outcome(rival.lookup(work, b"claim")) == "ENOENT"
            scene.cluster.network.break_connections(silent.machine.name, reset=True, part=False)
        await until(lambda: session.trusted(0))
        await trio.sleep(SETTLE_S)
        is_back.set()
    assert await scene.outcome(silent.sync()) == "EIO", "a name appears under another's lock"
    assert await scene.outcome(rival.lookup(work, b"claim")) == "ENOENT"


async def a_silent_gateway_has_granted_a_lock_itself(scene: Scene) -> None:
    """A gateway loses its WRITE leases long before its locks, and that lock must stay too."""
    gateway, rival = await scene.mount(serves_programs=False), await scene.mount()
    fh, ino = await _create(gateway, b"lock")
    while not gateway.client.locks.is_local(ino):
        await _flock(gateway, ino, fh)
        await _flock(gateway, ino, fh, LockKind.NONE)
    await _flock(gateway, ino, fh)
    with scene.cut_off(gateway.machine):
        rival_fh = await rival.open(ino, os.O_RDWR)
        await rival.write(rival_fh, 0, b"data")
        outcome = await scene.outcome(_flock(rival, ino, rival_fh))
        assert outcome == "EAGAIN", "two clients hold one lock"


# --- data on storage nodes


async def the_storage_nodes_lose_power_after_fsync(scene: Scene) -> None:
    """Every fragment must survive."""
    await (await scene.mount()).write_file("/file", DATA, sync=True)
    for machine in scene.cluster.storages():
        machine.cut_power(None)
    await trio.sleep(1.0)
    scene.check_fragments()


async def a_storage_node_dies_before_a_write(scene: Scene) -> None:
    """The client, which does not know yet, must store the data on the others."""
    mount, machine = await scene.mount(), scene.cluster.storages()[0]
    machine.kill()
    await mount.write_file("/file", DATA, sync=True)
    await until(lambda: machine.node)
    scene.check_fragments()  # before the repair that follows the node's unclean stop


async def _commit_during_collection(scene: Scene, phase: str) -> None:
    """Let the commit of a new segment arrive when the collector is about to enter a phase."""
    set_in_all_versions(COLLECTOR, GRACE_S=0.0)
    mount, collector = await scene.mount(), scene.cluster.root_server().storage.collector
    fh, _ = await _create(mount, b"file")
    await mount.write(fh, 0, DATA)

    def collect() -> None:
        (committer,) = scene.cluster.storages()[0].node.service.committers()
        collector.free(segment for segment, *_ in committer.disk.index.after(b"", 0))
        collector.wake()

    async with contextlib.AsyncExitStack() as round_:
        with scene.cut_off(mount.machine):
            syncing = scene.begin(mount.fsync(fh))
            await trio.sleep(SETTLE_S)
            await round_.enter_async_context(held(collector, phase, collect))
        assert await syncing.outcome() == "ok"
    await trio.sleep(SETTLE_S)
    scene.check_fragments()


async def a_commit_arrives_before_the_condemnation(scene: Scene) -> None:
    """The collector must spare its segment."""
    await _commit_during_collection(scene, "_condemn")


async def a_commit_arrives_before_the_deletion(scene: Scene) -> None:
    """The shard must refuse it, so that the client stores the data again."""
    await _commit_during_collection(scene, "_delete")


async def an_early_upload_stalls_until_it_is_collected(scene: Scene) -> None:
    """Its first segments look like orphans. The file must be whole, and so must a joined one."""
    set_in_all_versions(COLLECTOR, GRACE_S=0.0)
    set_in_all_versions("cfs.fs.client.early_upload", START_BYTES=1 << 20)
    mount, collector = await scene.mount(), scene.cluster.root_server().storage.collector
    data, first = random.Random(0).randbytes(3 << 20), 2 << 20
    whole = Mount(mount.machine, mount.files)
    whole.files = mount.files.whole_files
    (committer,) = scene.cluster.storages()[0].node.service.committers()

    def segments() -> list[bytes]:
        return [segment for segment, *_ in committer.disk.index.after(b"", 0)]

    async def store(name: bytes, contents: Any) -> Any:
        ino = await whole.new_number(ROOT_INO)
        op = meta.Store(parent=ROOT_INO, name=name, ino=ino, mode=0o644, uid=0, gid=0)
        return await whole.store(op, contents)

    async def send() -> None:
        with inside(mount.machine):
            async with whole.files.uploading(upload):
                await whole.files.received(upload, first)
                await resumed.wait()
                await whole.files.received(upload, len(data) - first)

    new, resumed = meta.Create(parent=ROOT_INO, name=b"", mode=0, uid=0, gid=0), trio.Event()
    upload = await whole.begin(len(data), new)
    upload.data[:] = data
    sending = scene.begin(send())
    await until(lambda: upload.offset)
    collector.free(segments())
    collector.wake()
    await until(lambda: not segments())
    resumed.set()
    assert await sending.outcome() == "ok"
    part = await store(b"part", upload)
    await store(b"joined", await whole.join([part, part], None))
    await trio.sleep(SETTLE_S)
    scene.check_fragments()
    assert await (await scene.mount()).read_file("/joined") == 2 * data


async def most_of_a_segment_is_overwritten(scene: Scene) -> None:
    """The rest must move to a smaller segment, and stay readable."""
    set_in_all_versions(COLLECTOR, GRACE_S=0.0, PERIOD_S=1.0)
    set_in_all_versions(
        "cfs.fs.root.storage.segments.compactor", PERIOD_S=0.5, STILL_S=0.0, BRIEF_S=0.0
    )
    mount, data = await scene.mount(), random.Random(0).randbytes(3 << 20)
    zeroes = bytes(len(data) * 3 // 4)
    fh, _ = await _create(mount, b"file")
    for contents in data, zeroes:
        await mount.write(fh, 0, contents)
        await mount.fsync(fh)
    await mount.close()

    def excess() -> str | None:
        return space.excess(scene.cluster, checks.leaders(scene.cluster))

    assert excess()
    with trio.move_on_after(40.0):
        await until(lambda: not excess())
    assert not excess(), f"space is not reclaimed: {excess()}"
    assert await (await scene.mount()).read_file("/file") == zeroes + data[len(zeroes) :]


# --- two versions


async def _upgraded_leader(scene: Scene) -> Any:
    """Upgrade only the leader of the shard; return a client of the new version."""
    set_in_all_versions("cfs.fs.meta.replicas.applier", OWN_EVERY=1)  # adopt no leader's outcome
    machine = scene.leader()
    scene.cluster.version = machine.version = NEXT
    machine.kill()
    await until(lambda: machine.node and replica(machine))
    await scene.elect(machine)
    return await scene.mount(delegate=False)


async def a_new_field_is_used_during_an_upgrade(scene: Scene) -> None:
    """The old replicas would drop it, so it must be refused."""
    mount = await _upgraded_leader(scene)
    with contextlib.suppress(Refused):
        await mount.set_label(ROOT_INO, 1)
    await trio.sleep(SETTLE_S)
    assert not (differences := checks.replicas(scene.cluster)), differences


async def a_new_command_is_used_during_an_upgrade(scene: Scene) -> None:
    """The old replicas could not apply it, so it must be refused."""
    mount = await _upgraded_leader(scene)
    with contextlib.suppress(Refused):
        await mount.note(0, b"name", b"text")
    await trio.sleep(SETTLE_S)
    assert not (differences := checks.replicas(scene.cluster)), differences
