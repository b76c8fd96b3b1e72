"""Tests client-side quotas: EDQUOT at write time, and release of unused reservations."""

import errno
import os

import pytest
import trio

from cfs.core.api.quota import USER, Domain, RequestQuotaReply
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, quota
from cfs.core.meta.quota_commands import Cap
from tests.unit.fs.client.world import run

MIB = 1 << 20
ALICE = Domain(USER, 0)


class ExhaustedRoot:
    """A fake cluster leader that refuses every request for additional quota."""

    calls = 0

    async def call(self, group, method, request, *, timeout_s):
        await trio.lowlevel.checkpoint()
        self.calls += 1
        return RequestQuotaReply(made=False)


async def limit(world, size, inodes=-1, version=1):
    cap = Cap(domain=ALICE, bytes=size, inodes=inodes)
    command = commands.SetCaps(term=1, caps=(cap,), version=version)
    batch = commands.Batch(world.clock.time_ns(), (command,))
    leader = next(g for g in world.groups.values() if g.is_leader)
    await leader.propose(commands.encode_batch(batch))


def used(world):
    return quota.usage(world.shared.state, ALICE)


def test_write_over_quota_is_refused_and_accepted_data_is_stored():
    async def scenario(world):
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        await limit(world, 20 * MIB)
        files = await world.client("a")
        fh, attr = await files.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        written = 0

        async def fill():
            nonlocal written
            while written < 40 * MIB:
                written += await files.write(fh, written, bytes(MIB))

        with pytest.raises(FsError) as error:
            await fill()
        assert error.value.errno == errno.EDQUOT
        assert 19 * MIB <= written <= 20 * MIB
        await files.fsync(fh)
        assert (await files.getattr(attr.ino)).size == written
        assert used(world).bytes == written + 1
        await files.release(fh)
        await trio.sleep(5)
        assert used(world).held == 0
        await files.setattr(attr.ino, size=0)
        fh = await files.open(attr.ino, os.O_WRONLY)
        assert await files.write(fh, 0, bytes(MIB)) == MIB
        await files.fsync(fh)

    run(scenario)


def test_creates_are_refused_immediately_and_charges_end_with_the_lease():
    async def scenario(world):
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        a, b = await world.client("a"), await world.client("b")
        await a.mkdir(ROOT_INO, b"before", 0o755)
        await a.sync()
        await limit(world, 100 * MIB, inodes=4)
        fh, attr = await a.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"x")
        assert used(world).held > MIB
        assert (await b.getattr(attr.ino)).size == 1
        await b.setattr(attr.ino, size=5)
        await b.sync()
        assert used(world).held == 0, "the charge ends with the lease"
        await a.create_file(ROOT_INO, b"g", 0o644, os.O_RDWR)
        for files in (a, b):
            with pytest.raises(FsError) as error:
                await files.create_file(ROOT_INO, b"h", 0o644, os.O_RDWR)
            assert error.value.errno == errno.EDQUOT

    run(scenario)


def test_concurrent_writers_fill_a_quota_without_losing_accepted_data():
    async def scenario(world):
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        limit_bytes = 30 * MIB
        await limit(world, limit_bytes)
        clients = [await world.client(name) for name in ("a", "b")]
        written = {}

        async def writer(number):
            files = clients[number % 2]
            for name in range(100):
                path = b"w%d.%d" % (number, name)
                try:
                    fh, attr = await files.create_file(ROOT_INO, path, 0o644, os.O_WRONLY)
                    written[attr.ino] = 0
                    for _ in range(24):
                        written[attr.ino] += await files.write(
                            fh, written[attr.ino], bytes(100_000)
                        )
                    await files.release(fh)
                except FsError as error:
                    if error.errno != errno.EDQUOT:
                        raise
                    return
            raise AssertionError("never refused")

        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(writer, number)
        for files in clients:
            await files.sync()
        sizes = {ino: (await clients[0].getattr(ino)).size for ino in written}
        assert sizes == written, "nothing accepted is lost"
        total = sum(written.values())
        assert limit_bytes - MIB <= total <= limit_bytes
        await trio.sleep(5)
        entries = (await clients[0].getattr(ROOT_INO)).size
        assert (used(world).bytes, used(world).held) == (total + entries, 0)
        victim = max(written, key=lambda ino: written[ino])
        await clients[1].setattr(victim, size=0)
        await clients[1].sync()
        assert used(world).bytes == total + entries - written[victim]

    run(scenario)


def test_truncated_and_rewritten_file_stays_within_its_charge():
    async def scenario(world):
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        await limit(world, 4 * MIB)
        files = await world.client("a")
        fh, attr = await files.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
        for size in (3 * MIB, 1 * MIB, 3 * MIB):
            await files.setattr(attr.ino, size=0)
            assert await files.write(fh, 0, bytes(size)) == size
            await files.write(fh, size, b"more")
            with pytest.raises(FsError) as error:
                await files.write(fh, 5 * MIB, b"x")
            assert error.value.errno == errno.EDQUOT
            await files.fsync(fh)
            assert (await files.getattr(attr.ino)).size == size + 4
        with pytest.raises(FsError) as error:
            await files.setattr(attr.ino, size=5 * MIB)
        assert error.value.errno == errno.EDQUOT
        assert (await files.getattr(attr.ino)).size == 3 * MIB + 4
        await limit(world, -1, version=2)
        await files.write(fh, 5 * MIB, b"x")
        await files.fsync(fh)

    run(scenario)


def test_writers_of_the_same_files_do_not_starve_each_other_of_quota():
    async def scenario(world):
        await limit(world, 20 * MIB)
        clients = [await world.client(name) for name in "abc"]
        inos = []
        for name in (b"f", b"g"):
            fh, attr = await clients[0].create_file(ROOT_INO, name, 0o644, os.O_RDWR)
            await clients[0].release(fh)
            inos.append(attr.ino)

        async def append(files, ino):
            for _ in range(5):
                fh = await files.open(ino, os.O_WRONLY | os.O_APPEND)
                await files.write(fh, 0, b"x" * 100)
                await files.release(fh)

        async with trio.open_nursery() as nursery:
            for files in clients:
                for ino in inos:
                    nursery.start_soon(append, files, ino)
        for ino in inos:
            assert (await clients[0].getattr(ino)).size == 5 * 3 * 100

    run(scenario)


def test_a_write_over_quota_is_refused_promptly_beside_a_growing_file():
    async def scenario(world):
        for service in world.services.values():
            service.transactions.leaders = ExhaustedRoot()
        await limit(world, MIB)
        files = await world.client("a")
        log, _ = await files.create_file(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND)
        big, _ = await files.create_file(ROOT_INO, b"big", 0o644, os.O_WRONLY)

        async def keep_logging():
            for _ in range(1000):
                await files.write(log, 0, b"line")
                await trio.sleep(0.3)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_logging)
            with trio.fail_after(10), pytest.raises(FsError) as error:
                await files.write(big, 2 * MIB, b"x")
            nursery.cancel_scope.cancel()
        assert error.value.errno == errno.EDQUOT

    run(scenario)
