"""Tests that the dirty pages of a mapping are stored before its lock passes to another client."""

from __future__ import annotations

import mmap
import os
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api.locking import OFFSET_MAX
from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.client.leases import lock_table
from cfs.fs.client.leases.locked_pages import ANYONE, Unlocker
from cfs.fs.client.numbers import inode_of
from cfs.fs.gateway.fuse.mappings import Mappings
from tests.unit.fs.client.test_ordering import lock
from tests.unit.fs.client.test_programs import JOB, running
from tests.unit.fs.client.test_stalls import NONE, READ, WRITE, is_free
from tests.unit.fs.client.test_write_grace import clients
from tests.unit.fs.client.world import World, run

NO_PROCESS = 1 << 30


class Kernel:
    """One mapped file, whose dirty page is written back only on request."""

    def __init__(self, files: Files, fh: int) -> None:
        self.files, self.fh, self.ino = files, fh, files.handle(fh).file.ino
        self.page, self.errors = b"", 0
        self._page_lock = trio.Lock()
        self.unlockers: set[Unlocker] = set()
        files.client.locks.pages.mappings = self

    def are_possible(self) -> bool:
        return True

    def opened_by(self, _locked: int, _unlockers: object) -> set[int]:
        return {self.ino}

    async def mapped_by(self, _locked: int, unlockers: set[Unlocker]) -> set[int]:
        self.unlockers = set(unlockers)
        return {self.ino}

    async def collect(self, _ino: int) -> None:
        async with self._page_lock:
            page, self.page = self.page, b""
            try:
                await self.files.write(self.fh, 0, page, placed=True)
            except FsError:
                self.errors += 1


async def store_under_lock(a: Files, *, local: bool, then: int = NONE) -> tuple[int, Kernel]:
    with running(JOB):
        kernel = Kernel(a, await a.open((await a.walk("/work/counter")).ino, os.O_RDWR))
        ino, fh = await lock(a, flock=False, local=local)
        kernel.page = b"101"
        await a.setlk(ino, 1, 0, OFFSET_MAX, then, 1, wait=False, fh=fh)
    return ino, kernel


@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize("then", [NONE, READ], ids=["unlock", "downgrade"])
def test_the_next_holder_sees_the_page(then: int, *, local: bool, wait: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        ino, kernel = await store_under_lock(a, local=local, then=then)
        assert bool(kernel.page) == local
        with trio.fail_after(0.2):
            await b.setlk(ino, 2, 0, OFFSET_MAX, READ, 2, wait=wait)
        assert await b.read_file("/work/counter") == b"101"

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_mapped", [False, True])
def test_an_unlock_follows_a_collected_page_that_its_program_has_not_written(
    *, is_mapped: bool
) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world)
        fh = await a.open((await a.walk("/work/counter")).ino, os.O_RDWR)
        await a.write(fh, 0, b"101", placed=True)
        file = a.handle(fh).file
        mapped, deadline = [file.ino] * is_mapped, trio.current_time() + 10
        await a.client.ordering.before_unlock(file.ino + 1, (JOB,), deadline, mapped=mapped)
        assert bool(file.dirty) != is_mapped

    run(scenario, seeds=1)


def test_the_recall_of_a_locked_file_does_not_wait_for_the_lease_of_a_mapped_one() -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        c, reader = await world.client("c"), await world.client("reader")
        ino, kernel = await store_under_lock(a, local=True)
        await c.write(await c.open(kernel.ino, os.O_WRONLY), 0, b"c")
        world.cut.add("c")
        with trio.fail_after(1):
            await reader.getattr(ino)
        world.cut.clear()
        await b.setlk(ino, 2, 0, OFFSET_MAX, WRITE, 2, wait=True)
        assert await b.read_file("/work/counter") == b"101"

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_taken", [False, True])
def test_the_page_is_refused_only_if_the_lock_has_passed_on_in_a_stall(*, is_taken: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world, wait_s=1000.0)
        await b.read_file("/work/counter")  # so the write-back needs the cluster
        ino, kernel = await store_under_lock(a, local=True)
        world.cut.add("a")
        await trio.sleep(50)
        if is_taken:
            await b.setlk(ino, 2, 0, OFFSET_MAX, WRITE, 2, wait=True)
            await b.write_file("/work/counter", b"200", sync=True)
        world.cut.clear()
        await trio.sleep(10)
        assert await b.read_file("/work/counter") == (b"200" if is_taken else b"101")
        assert bool(kernel.errors) == is_taken
        await a.write(kernel.fh, 0, b"300", placed=True)

    run(scenario, seeds=1)


def test_too_many_processes_count_as_anyone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_table, "HOLDERS_MAX", 0)

    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        ino, kernel = await store_under_lock(a, local=True)
        assert await is_free(b, ino, flock=False)
        assert kernel.unlockers == {ANYONE}

    run(scenario, seeds=1)


@pytest.mark.parametrize(
    ("case", "is_found"),
    [
        ("shared", True),
        ("shared, opened by another program", True),
        ("shared, and only the opener is known", True),
        ("private", False),
        ("read-only", False),
        ("not mapped", False),
        ("not mapped, and the opener has ended", True),
        ("not mapped, and the unlocker is hidden", True),
    ],
)
def test_a_file_counts_as_mapped_unless_proc_shows_that_it_is_not(case, is_found, tmp_path):
    (tmp_path / "data").write_bytes(b"data")
    access = {"private": mmap.ACCESS_COPY, "read-only": mmap.ACCESS_READ}.get(
        case, mmap.ACCESS_WRITE
    )
    with (
        (tmp_path / "data").open("r+b") as file,
        mmap.mmap(file.fileno(), 4, access=access) as pages,
    ):
        if "not mapped" in case:
            pages.close()
        ino = inode_of(os.fstat(file.fileno()).st_ino)
        handle = SimpleNamespace(
            file=SimpleNamespace(ino=ino),
            program=JOB + ("another program" in case),
            opener=NO_PROCESS if "has ended" in case else os.getpid(),
        )
        handles = SimpleNamespace(mappable=lambda: iter([handle]), may_be_mapped=ino.__eq__)
        pid = 0 if "hidden" in case else NO_PROCESS if "only the opener" in case else os.getpid()
        found = trio.run(Mappings(handles, None).mapped_by, 1, {Unlocker(JOB, pid)})
    assert found == ({ino} if is_found else set())
