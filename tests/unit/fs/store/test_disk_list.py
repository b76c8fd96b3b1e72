"""Tests which disks a storage node accepts, and how it reports missing ones."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from pathlib import Path

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import CfsError, Refused, cause_of
from cfs.fs.disk.memory import MemoryDirectory, MemoryStateFile
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.store import identity
from cfs.fs.store.disk_list import (
    FILE_NAME,
    DiskList,
    DiskProbe,
    OwnedDisk,
    check_disks,
    follow_moves,
)
from cfs.fs.store.layout import path_of
from cfs.fs.store.service import StorageService

from .test_service import CLUSTER, World, fragment


def owned(disk_id: str, path: str, *, given_up: bool = False) -> OwnedDisk:
    return OwnedDisk(disk_id=disk_id, path=path, given_up=given_up)


def test_only_a_listed_disk_is_accepted_at_a_listed_path():
    cases = {
        # listed disks; probed disks; refused paths; abandoned disks
        "all there": (["a1", "b2"], ["a1", "b2"], "", ""),
        "new node": ([], ["a", "b"], "", ""),
        "one more": (["a1"], ["a1", "b"], "", ""),
        "not mounted": (["a1", "b2"], ["a1", "b"], "b", ""),
        "none mounted": (["a1", "b2"], ["a", "b"], "ab", ""),
        "swapped": (["a1", "b2"], ["a2", "b1"], "", ""),
        "another of this node": (["a1"], ["a3"], "a", ""),
        "mounted elsewhere": (["a1", "b2"], ["a1", "c2"], "", ""),
        "configured elsewhere, not mounted": (["a1", "b2"], ["a1", "c"], "c", ""),
        "configured no more": (["a1", "b2"], ["a1"], "", "2"),
        "a copy": (["a1"], ["a1", "b1"], "b", ""),
        "replaced": (["a1!"], ["a"], "", "1"),
        "replaced, another missing": (["a1!", "b2"], ["a", "b"], "b", "1"),
        "an earlier version's": (["a", "b"], ["a1", "b"], "b", ""),
    }
    for name, (had, actual, refused, lost) in cases.items():
        verdict = check_disks(
            [owned(disk[1:2], disk[0], given_up="!" in disk) for disk in had],
            [DiskProbe(path=probe[0], disk_id=probe[1:]) for probe in actual],
            served=bool(had),
            directory="/node",
        )
        assert "".join(sorted(verdict.refused)) == refused, name
        assert "".join(disk.disk_id for disk in verdict.lost) == lost, name


@pytest.mark.parametrize(
    ("actual", "refused", "listed"),
    [
        ("a1 b2 c3", "", "a1 b2 c3"),
        ("a2 b1 c3", "", "a2 b1 c3"),
        ("a2 b3 c", "c", "a2 b3 c1"),
        ("a3 b c", "bc", "a3 b2 c1"),
        ("a b1 c", "ac", "a2 b1 c3"),
        ("a1 b2 c d3", "c", "a1 b2 c d3"),
        ("a1 b1 c3", "b", "a1 b2 c3"),
    ],
)
def test_no_mount_point_that_a_disk_has_left_becomes_a_disk(actual: str, refused: str, listed: str):
    disks = [
        OwnedDisk(disk_id=d[1], path=f"/{d[0]}", mount_point=f"/{d[0]}") for d in ("a1", "b2", "c3")
    ]
    probes = [
        DiskProbe(path=f"/{d[0]}", disk_id=d[1:], mount_point=f"/{d[0]}" if d[1:] else "/")
        for d in actual.split()
    ]
    for _ in range(2):  # the node lists the new paths, and polls again
        disks = follow_moves(disks, probes)
        verdict = check_disks(disks, probes, served=True, directory="/node")
        assert ("".join(sorted(verdict.refused)).replace("/", ""), verdict.lost) == (refused, ())
        assert " ".join(sorted(disk.path[1:] + disk.disk_id for disk in disks)) == listed


def test_no_fault_of_the_list_lets_an_empty_mount_point_pass_for_a_disk():
    """The list suffers a power failure, each flipped bit, and its loss, while `/b` is unmounted."""
    probes = [DiskProbe(path="/a", disk_id="0a"), DiskProbe(path="/b")]
    disk = MemoryDirectory()
    disk_list = DiskList(MemoryStateFile(disk, FILE_NAME), "/node")

    def check():
        with contextlib.suppress(CfsError):
            verdict = check_disks(disk_list.read(), probes, served=True, directory="/node")
            assert "/b" in verdict.refused
            assert not verdict.lost

    disk_list.write([owned("0a", "/a"), owned("0b", "/b")])
    disk.crash()
    assert len(disk_list.read()) == 2
    image = disk.image()
    for bit in range(8 * disk.open(FILE_NAME).size()):
        disk.flip(FILE_NAME, bit // 8, 1 << bit % 8)
        check()
        disk.revert(image)
    disk.vanish()
    with pytest.raises(OSError, match="Input/output"):
        disk_list.read()
    disk.reappear()
    disk.remove(FILE_NAME)
    check()


def test_a_disk_with_io_errors_is_not_abandoned():
    probes = [DiskProbe(path="a", disk_id="1"), DiskProbe(path="c", unusable="Input/output error")]
    verdict = check_disks(
        [owned("1", "a"), owned("2", "b")], probes, served=True, directory="/node"
    )
    assert verdict.refused == {"c": "Input/output error"}
    assert not verdict.lost


class Node1(World):
    """A test storage node with disks in a real directory, and its entry in the cluster map."""

    def __init__(self, path: Path) -> None:
        super().__init__(real=True)
        self.path = path
        self.know(NodeState.JOINING)

    def know(self, state: NodeState) -> None:
        assert self.map is not None
        node = Node(
            node_id=1, name="s1", role=Role.STORAGE, host="h", port=1, domain="d", state=state
        )
        self.map = msgspec.structs.replace(self.map, nodes=(node,))

    def disk_list(self) -> DiskList:
        return DiskList(RealStateFile(self.path / FILE_NAME), str(self.path))

    def node(self, *names: str) -> StorageService:
        return StorageService(
            node_id=1,
            cluster_id=CLUSTER,
            disks=[path_of(self.path / name) for name in names],
            threads=self,
            clock=self,
            entropy=self,
            cluster_map=lambda: self.map,
            reserve_bytes=0,
            disk_list=self.disk_list(),
        )

    def serve(self, *names: str, missing: str = "") -> list[str]:
        """Run a test storage node, store one fragment, and return the node's warnings.

        A missing disk is remounted meanwhile.
        """
        service = self.node(*names)
        warnings: list[str] = []

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                await service.handlers["store.put"](None, fragment(1), b"x")  # type: ignore[arg-type, misc]
                warnings.extend(service.stat().warnings)
                if missing:
                    (self.path / missing).rmdir()
                    (self.path / "away").rename(self.path / missing)
                    with trio.fail_after(20):
                        while service.stat().warnings:  # noqa: ASYNC110 - no event to wait for
                            await trio.sleep(0.05)
                nursery.cancel_scope.cancel()

        try:
            trio.run(main)
        except BaseExceptionGroup as group:
            raise cause_of(group) or group from None
        return warnings


@pytest.mark.parametrize("listed", [True, False], ids=["listed", "of an earlier version"])
def test_an_empty_directory_is_refused_until_the_disk_is_replaced(tmp_path: Path, *, listed: bool):
    world = Node1(tmp_path)
    assert world.serve("disk") == []
    [disk] = world.disk_list().read() or ()
    world.know(NodeState.IN)
    shutil.rmtree(tmp_path / "disk")
    if not listed:
        (tmp_path / FILE_NAME).unlink()
    for actual in ("nothing is in its place", "an empty directory is in its place"):
        with pytest.raises(Refused, match=actual) as caught:
            world.serve("disk")
        assert f"--dir {tmp_path} --disk {tmp_path}/disk" in str(caught.value)
        assert (disk.disk_id in str(caught.value)) == listed
        assert not list(tmp_path.glob("disk/*"))
        (tmp_path / "disk").mkdir(exist_ok=True)
    world.disk_list().write([msgspec.structs.replace(disk, given_up=True)])
    assert world.serve("disk") == []
    [new] = world.disk_list().read() or ()
    assert new.disk_id != disk.disk_id
    assert not new.given_up


def test_the_other_disks_serve_and_a_remounted_disk_is_opened(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("cfs.fs.store.service.POLL_S", 0.05)
    world = Node1(tmp_path)
    assert world.serve("a", "b") == []
    (tmp_path / "b").rename(tmp_path / "away")
    (tmp_path / "b").mkdir()
    [warning] = world.serve("a", "b", missing="b")
    assert f"disk {tmp_path}/b (id " in warning
    assert world.serve("a", "b") == []


def test_a_missing_disk_is_expected_where_the_one_at_its_path_was(tmp_path: Path):
    world = Node1(tmp_path)
    world.serve("a", "b")
    missing, _ = world.disk_list().read() or ()
    shutil.rmtree(tmp_path / "a")
    (tmp_path / "b").rename(tmp_path / "a")
    (tmp_path / "b").mkdir()
    for _ in range(2):
        [warning] = world.serve("a", "b")
        assert f"disk {tmp_path}/b (id {missing.disk_id})" in warning
        assert not list(tmp_path.glob("b/*"))


def fail_openings(monkeypatch, name: str, codes: list[int]) -> None:
    """Make the next openings of a disk fail, each with one of `codes`."""

    def identify(directory, **options):
        if codes and options["name"].endswith(name):
            raise OSError(code := codes.pop(), os.strerror(code))
        return identity.identify(directory, **options)

    monkeypatch.setattr("cfs.fs.store.opener.identify", identify)


@pytest.mark.parametrize(("code", "count"), [(errno.EROFS, 2), (errno.EACCES, 2), (errno.EIO, 1)])
def test_a_path_is_tried_again_unless_its_disk_fails(tmp_path: Path, monkeypatch, code, count):
    fail_openings(monkeypatch, "b", [code])
    service = Node1(tmp_path).node("a", "b")

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            [warning] = service.stat().warnings
            assert ("restart the node" in warning) == (count == 1)
            await service._open_disks(nursery)
            assert (len(service.stat().disks), len(service.stat().warnings)) == (count, 2 - count)
            nursery.cancel_scope.cancel()

    trio.run(main)


@pytest.mark.parametrize("was_open", [True, False], ids=["open", "unreadable at the start"])
def test_a_disk_is_replaced_while_the_node_runs(tmp_path: Path, monkeypatch, *, was_open: bool):
    monkeypatch.setattr("cfs.fs.store.service.POLL_S", 0.05)
    monkeypatch.setattr("cfs.fs.store.service.READERS_S", 0)
    world = Node1(tmp_path)
    world.serve("a", "b")
    kept, old = world.disk_list().read() or ()
    errors = [] if was_open else [errno.EIO]
    fail_openings(monkeypatch, "b", errors)
    service = world.node("a", "b")

    def in_use() -> set[str]:
        return {disk.hex() for disk in service.stat().usable_disks}

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            (tmp_path / "b").rename(tmp_path / "detached")
            (tmp_path / "b").mkdir()
            world.disk_list().write([kept, msgspec.structs.replace(old, given_up=True)])
            with trio.fail_after(20):
                while not in_use() - {kept.disk_id, old.disk_id}:  # noqa: ASYNC110 - no event
                    await trio.sleep(0.05)
            assert in_use() == {disk.disk_id for disk in world.disk_list().read() or ()}
            assert (len(in_use()), service.stat().warnings) == (2, ())
            assert service.stat().lost_ms
            nursery.cancel_scope.cancel()

    trio.run(main)


@pytest.mark.parametrize("level", [levels.JOINED_DISKS - 1, levels.JOINED_DISKS])
def test_new_disks_on_one_device_are_listed_as_joined(tmp_path: Path, level: int):
    world = Node1(tmp_path)
    world.map = msgspec.structs.replace(world.map, level=level)
    world.serve("a", "b")
    count = b"".join((tmp_path / FILE_NAME).read_bytes().split()).count(b',"joined":true}')
    assert count == (2 if level == levels.JOINED_DISKS else 0)


@pytest.mark.parametrize("level", [levels.DISK_DETAILS - 1])
def test_a_running_node_lists_the_sizes_once_the_level_allows(tmp_path: Path, monkeypatch, level):
    monkeypatch.setattr("cfs.fs.store.service.POLL_S", 0.05)
    world = Node1(tmp_path)
    world.map = msgspec.structs.replace(world.map, level=level)
    service = world.node("a")

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            assert "size" not in (tmp_path / FILE_NAME).read_text().replace(str(tmp_path), "")
            world.map = msgspec.structs.replace(world.map, level=level + 1)
            with trio.fail_after(20):
                while service._opener.has_pending:  # noqa: ASYNC110 - no event to wait for
                    await trio.sleep(0.05)
            [listed] = world.disk_list().read() or ()
            assert listed.size == pytest.approx(service.stat().capacity, rel=0.01)
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_removing_a_disk_records_its_fragments_as_lost(tmp_path: Path):
    world = Node1(tmp_path)
    world.serve("a", "b")
    service = world.node("a")  # b is configured no more

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            assert service.stat().lost_ms
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert [Path(disk.path).name for disk in world.disk_list().read() or ()] == ["a"]


@pytest.mark.parametrize(("found", "is_refused"), [("/", True), ("/srv", False), ("/srv/d", False)])
def test_a_replacement_is_not_accepted_on_a_file_system_further_up(found: str, *, is_refused: bool):
    lost = OwnedDisk(disk_id="1", path="/srv/d", given_up=True, mount_point="/srv")
    probe = DiskProbe(path="/srv/d", mount_point=found)
    verdict = check_disks([lost], [probe], served=True, directory="/node")
    assert ("nothing is mounted at /srv" in verdict.refused.get("/srv/d", "")) is is_refused
    assert verdict.lost == (() if is_refused else (lost,))


def test_the_golden_bytes_of_a_disk_with_its_mount_point(tmp_path: Path):
    disk_list = DiskList(RealStateFile(tmp_path / FILE_NAME), "/node")
    disk_list.write([OwnedDisk(disk_id="aa", path="/srv/d", mount_point="/srv")])
    assert b"".join((tmp_path / FILE_NAME).read_bytes().split()) == (
        b'{"format":1,"disks":[{"disk_id":"aa","path":"/srv/d","given_up":false,'
        b'"mount_point":"/srv"}]}'
    )


def test_the_golden_bytes_of_a_disk_with_its_size_and_group(tmp_path: Path):
    disk_list = DiskList(RealStateFile(tmp_path / FILE_NAME), "/node")
    disk_list.write([OwnedDisk(disk_id="bb", path="/srv/d", size=4096, group="aa")])
    assert b"".join((tmp_path / FILE_NAME).read_bytes().split()) == (
        b'{"format":1,"disks":[{"disk_id":"bb","path":"/srv/d","given_up":false,'
        b'"size":4096,"group":"aa"}]}'
    )
