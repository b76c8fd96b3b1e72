"""Tests that a mount saves the files that the cluster refuses, and no others."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import shutil
import stat
import tarfile

import pytest
import trio

from cfs.core.errors import FsError
from cfs.fs.client.buffers import salvage
from cfs.fs.csi.node import credentials
from cfs.fs.csi.node.state import VolumeState
from cfs.fs.gateway.fuse import lost_found
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.loss_queries import LOST_FOUND
from tests.unit.fs.client.test_fsync_journal import Log
from tests.unit.fs.client.test_returning_queue import clients
from tests.unit.fs.client.world import run


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """Save in the event loop, because virtual time runs ahead of a thread that waits for a disk."""

    async def run_sync(function, *arguments):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


class Mount:
    """A client with the parts of a mount that name and save its files, and a rival."""

    def __init__(self, world, files, rival, work, directory):
        self.world, self.files, self.rival, self.work = world, files, rival, work
        self.directory, self.inodes = directory / LOST_FOUND, Inodes()
        self.salvage = files.client.ownership.salvage
        self.inodes.report_to(files.client)
        self.note(work, 1, b"work")

    def note(self, ino, parent, name):
        self.inodes.looked_up(ino)
        self.inodes.named(ino, parent, name)

    async def write(self, name, pieces):
        fh, attr = await self.files.create_file(self.work, name, 0o4640, os.O_RDWR, uid=7, gid=8)
        self.note(attr.ino, self.work, name)
        for offset, data in pieces.items():
            await self.files.write(fh, offset, data)
        await self.files.release(fh)
        return attr.ino

    async def begin_conflict(self):
        self.world.cut.add("a")
        await self.files.mknod(self.work, b"taken", stat.S_IFSOCK | 0o600)

    async def end_conflict(self):
        await self.rival.mkdir(self.work, b"taken", 0o755)
        await self.rival.sync()
        await self.come_back()

    async def come_back(self):
        self.world.lead(2)
        self.world.cut.clear()
        with pytest.raises(FsError):
            await self.files.sync()

    async def members(self):
        found = []
        for path in sorted(self.directory.glob("*")):
            with tarfile.open(path) as archive:
                for member in archive:
                    top, _, member.name = member.name.partition("/")
                    assert top == path.stem  # so that no link leads out of another archive's tree
                    found.append((member, member.isreg() and archive.extractfile(member).read()))
        return found

    async def contents(self):
        found = ((member.name, data) for member, data in await self.members())
        return sorted(one for one in found if not one[0].rpartition("/")[2].startswith("inode-"))


def with_mount(directory, scenario):
    async def whole(world):
        mount = Mount(world, *await clients(world), directory)
        await mount.write(b"first write", {0: b"asks for the free space"})
        await mount.files.sync()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.salvage.run, lost_found.LostFound(directory, 1))
            await trio.lowlevel.checkpoint()
            await scenario(mount)
            nursery.cancel_scope.cancel()
        world.cut.clear()
        mount.files.client.ledger.inode_count = 0

    run(whole, seeds=1)


@pytest.mark.parametrize("size", [0, 5, 300_000])
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_file_behind_a_conflict_is_saved_with_its_path_and_owner(tmp_path, size, is_forgotten):
    data = b"x" * size

    async def scenario(mount):
        await mount.begin_conflict()
        ino = await mount.write(b"file", {0: data})
        if is_forgotten:
            mount.inodes.forget([(ino, 1), (mount.work, 1)])
        await mount.end_conflict()
        ((member, saved),) = await mount.members()
        assert (member.uid, member.gid, member.mode) == (7, 8, 0o640)
        assert (member.name, saved) == ("files/work/file", data)
        assert lost_found.LostFound(tmp_path, 1).location() == mount.directory
        assert {stat.S_IMODE(p.stat().st_mode) for p in tmp_path.rglob("*")} == {0o700, 0o600}

    with_mount(tmp_path, scenario)


def test_holes_take_no_space_and_an_unknown_directory_is_named_by_its_inode(tmp_path):
    async def scenario(mount):
        mount.inodes.forget([(mount.work, 1)])
        await mount.begin_conflict()
        await mount.write(b"n" * 255, {0: b"first", 1 << 40: b"last"})
        await mount.files.setattr(await mount.write(b"only a hole", {}), size=5000)
        await mount.end_conflict()
        name = f"parts/inode-{mount.work}/{'n' * 255}"
        assert await mount.contents() == [
            (f"{name}/at-0", b"first"),
            (f"{name}/at-{1 << 40}", b"last"),
            (f"{name}/size-{(1 << 40) + 4}", b""),
            (f"parts/inode-{mount.work}/only a hole/cut-5000", b""),
            (f"parts/inode-{mount.work}/only a hole/size-5000", b""),
        ]

    with_mount(tmp_path, scenario)


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("away_s", [0, 30])
@pytest.mark.parametrize("rival", ["writes", "removes", "replaces"])
def test_data_that_a_rival_has_not_seen_is_reported_and_saved(tmp_path, rival, away_s, is_queued):
    async def scenario(mount):
        await mount.write(b"log", {0: b"stored"})
        await mount.files.sync()
        mount.world.cut.add("a")
        await mount.write(b"log", {6: b"appended"})
        if is_queued:  # a removal takes the commit into the queue
            await mount.write(b"scratch", {})
            await mount.files.unlink(mount.work, b"scratch")
        if rival == "writes":
            await mount.rival.write_file("/work/log", b"other")
        elif rival == "removes":
            await mount.rival.unlink(mount.work, b"log")
        else:
            await mount.rival.rename(mount.work, b"old", mount.work, b"log")
        await mount.rival.sync()
        await trio.sleep(away_s)
        await mount.come_back()
        parts = [("parts/work/log/at-6", b"appended"), ("parts/work/log/size-14", b"")]
        assert await mount.contents() == parts

    with_mount(tmp_path, scenario)


def test_files_have_the_names_that_programs_saw_last(tmp_path):
    async def scenario(mount):
        files, work = mount.files, mount.work
        await mount.begin_conflict()
        linked = await mount.write(b"x", {0: b"x"})
        await files.link(linked, work, b"y")
        mount.note(linked, work, b"y")
        await files.unlink(work, b"y")
        await mount.write(b"y", {0: b"y"})
        directory = (await files.mkdir(work, b"a", 0o755)).ino
        moved = await mount.write(b"f", {0: b"f"})
        await files.rename(work, b"f", directory, b"g")
        mount.inodes.forget([(moved, 1)])
        await files.rename(work, b"a", work, b"z")
        await mount.end_conflict()
        assert await mount.contents() == [
            ("files/work/x", b"x"),
            ("files/work/y", b"y"),
            ("files/work/z", False),
            ("files/work/z/g", b"f"),
        ]

    with_mount(tmp_path, scenario)


@pytest.mark.parametrize("has_conflict", [False, True])
def test_stored_and_removed_files_are_not_saved(tmp_path, has_conflict):
    async def scenario(mount):
        mount.world.cut.add("a")
        await mount.write(b"stored", {0: b"data"})
        await mount.files.rename(mount.work, b"stored", mount.work, b"renamed")
        if has_conflict:
            await mount.begin_conflict()
        await mount.write(b"scratch", {0: b"secret"})
        await mount.files.unlink(mount.work, b"scratch")
        if has_conflict:
            await mount.end_conflict()
        else:
            mount.world.cut.clear()
            await mount.files.sync()
        assert await mount.rival.read_file("/work/renamed") == b"data"
        assert await mount.contents() == []

    with_mount(tmp_path, scenario)


@pytest.mark.parametrize("size", [0, 300_000])
def test_unstored_files_are_saved_when_the_mount_gives_up(tmp_path, size):
    async def scenario(mount):
        mount.world.cut.add("a")
        await mount.write(b"file", {0: b"x" * size})
        await trio.sleep(5)
        assert not mount.directory.exists()

    with_mount(tmp_path, scenario)
    (path,) = tmp_path.glob("*/*.tar")
    with tarfile.open(path) as archive:
        assert archive.extractfile(f"{path.stem}/files/work/file").read() == b"x" * size


def test_parts_name_their_inode_and_a_lost_truncation(tmp_path):
    async def scenario(mount):
        ino = await mount.write(b"image", {0: b"A" * 16})
        await mount.files.sync()
        await mount.begin_conflict()
        await mount.files.setattr(ino, size=0)
        await mount.write(b"image", {8: b"BB"})
        await mount.files.rename(mount.work, b"image", mount.work, b"renamed")
        await mount.end_conflict()
        names = {m.name.removeprefix("parts/work/renamed/") for m, _ in await mount.members()}
        assert names == {"cut-0", "at-8", "size-10", f"inode-{ino}"}
        fh = await mount.files.open(ino, os.O_WRONLY)
        await mount.files.write(fh, 2, b"later")
        with tarfile.open(await mount.salvage.save_all()) as archive:
            assert not [name for name in archive.getnames() if "/cut-" in name]

    with_mount(tmp_path, scenario)


def test_data_that_is_in_a_journal_is_not_saved(tmp_path):
    async def scenario(mount):
        Log(mount.world, mount.files, mount.rival, mount.work)  # the replicas take records
        fh = await mount.files.open(await mount.write(b"log", {}), os.O_WRONLY)
        for offset in range(4):
            await mount.files.write(fh, offset, b"s")
            await mount.files.fsync(fh)
        assert mount.files.handle(fh).file.journal is not None
        mount.world.cut.add("a")
        await mount.files.write(fh, 4, b"lost")
        await mount.salvage.save_all()
        assert [one for one in await mount.contents() if one[1]] == [
            ("parts/work/log/at-4", b"lost")
        ]

    with_mount(tmp_path, scenario)


def test_a_long_path_starts_at_its_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(lost_found, "PATH_BYTES_MAX", len("/work/fits"))

    async def scenario(mount):
        await mount.begin_conflict()
        for name in b"fits", b"longer":
            await mount.write(name, {})
        await mount.end_conflict()
        names = [name for name, _ in await mount.contents()]
        assert names == [f"files/inode-{mount.work}/longer", "files/work/fits"]

    with_mount(tmp_path, scenario)


@pytest.mark.parametrize("has_conflict", [False, True])
def test_a_closing_mount_keeps_a_copy_until_it_has_stored_everything(tmp_path, has_conflict):
    async def close(mount):
        with contextlib.suppress(FsError):
            await mount.files.close(patience_s=math.inf)

    async def scenario(mount):
        mount.files.client.ownership.losses.note(1, FsError(errno.EIO))  # long ago
        await mount.begin_conflict()
        await mount.write(b"file", {0: b"data"})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(close, mount)
            await trio.sleep(salvage.CLOSING_S + 1)
            await mount.salvage.flush()
            assert await mount.contents() == [("files/work/file", b"data")]
            if has_conflict:
                await mount.rival.mkdir(mount.work, b"taken", 0o755)
                await mount.rival.sync()
            mount.world.cut.clear()
        assert await mount.contents() == [("files/work/file", b"data")] * has_conflict

    with_mount(tmp_path, scenario)


def test_a_new_identity_of_a_kubernetes_node_keeps_the_archives(tmp_path):
    volume = VolumeState(tmp_path)
    identity = credentials.Credentials(volume, str(tmp_path / "token"), "node")
    identity._prepare = lambda _doubt: volume.successor.mkdir() or True
    for number in range(3):
        (volume.client / LOST_FOUND).mkdir(parents=True)
        (volume.client / LOST_FOUND / f"{number}.tar").touch()
        identity.provide(has_failed=False)
    assert sorted(p.stem for p in tmp_path.glob(f"{LOST_FOUND}/*/*.tar")) == ["0", "1", "2"]


def test_an_identity_stays_while_its_archives_cannot_be_listed(tmp_path):
    volume = VolumeState(tmp_path)
    identity = credentials.Credentials(volume, str(tmp_path / "token"), "node")
    identity._prepare = lambda _doubt: volume.successor.mkdir() or True
    volume.client.mkdir()
    (volume.client / LOST_FOUND).symlink_to(LOST_FOUND)
    with pytest.raises(OSError, match="symbolic links"):
        identity.provide(has_failed=False)
    assert not volume.former.exists()


def test_a_full_local_disk_is_reported_and_keeps_its_reserve(tmp_path, monkeypatch):
    monkeypatch.setattr(lost_found, "RESERVE_BYTES", shutil.disk_usage(tmp_path).total)

    async def scenario(mount):
        await mount.begin_conflict()
        await mount.write(b"file", {0: b"data"})
        await mount.end_conflict()
        assert await mount.contents() == []
        assert "would have less than" in mount.salvage.failure
        monkeypatch.setattr(lost_found, "RESERVE_BYTES", 0)
        await trio.sleep(salvage.GATHER_S + salvage.NAMES_S + 1)
        assert await mount.contents() == [("files/work/file", b"data")]
        assert not mount.salvage.failure

    with_mount(tmp_path, scenario)


def test_unsaved_files_have_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(salvage, "UNSAVED_BYTES_MAX", 50_000)

    async def scenario(mount):
        await mount.begin_conflict()
        for name in b"first", b"second":
            await mount.write(name, {0: bytes(30_000)})
        await mount.end_conflict()
        assert len(await mount.contents()) == 1
        assert "too slow" in mount.salvage.failure

    with_mount(tmp_path, scenario)
