"""Creates that include an extended attribute: what is stored, whatever happens to the batch."""

import errno
import os
import stat

import pytest
import trio

from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.core.meta.xattrs import CREATE, VALUE_BYTES_MAX
from cfs.fs.client.labeling import Label
from tests.unit.fs.client.test_compounds import costs, get, pair, put
from tests.unit.fs.client.world import run

LABEL = Label(b"user.label", lambda mode, time_ns: b"%d %d" % (stat.S_ISDIR(mode), time_ns))


async def labeling(world, label=LABEL, **limits):
    """Return a client that labels, another one, and a directory that both have cached."""
    _, other, top = await pair(world)
    files = await world.client("labeling", delegate=False, **limits)
    files.label_new_inodes(label)
    await files.getattr(top)
    await put(files, top, b"first")  # reserves inode numbers
    await files.listxattr(top)
    return files, other, top


async def view_of(files, ino):
    values = {name: await files.getxattr(ino, name) for name in await files.listxattr(ino)}
    return await files.getattr(ino), values


@pytest.mark.parametrize("batch_ops", [1, 2, 3])
@pytest.mark.parametrize("mode", [stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755])
def test_all_clients_see_the_label_however_the_batch_is_split(batch_ops, mode):
    async def scenario(world):
        files, other, top = await labeling(world, batch_ops=batch_ops)

        async def watch():
            for _ in range(20):
                if (found := await lookup_or_none(files, top, b"new")) is not None:
                    await files.listxattr(found.ino)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(watch)
            ino = (await files.create(top, b"new", mode))[0].ino
            own = await view_of(files, ino)
        attr, values = await view_of(other, ino)
        assert own == (attr, values)
        assert values == {LABEL.name: LABEL.value(mode, attr.ctime_ns)}
        assert attr.atime_ns == attr.mtime_ns == attr.ctime_ns
        assert await files.getattr(top) == await other.getattr(top)

    run(scenario)


async def lookup_or_none(files, directory, name):
    await trio.lowlevel.checkpoint()
    try:
        return await files.lookup(directory, name)
    except FsError:
        return None


def test_a_refused_create_labels_nothing():
    async def scenario(world):
        files, other, top = await labeling(world)
        ino = await put(other, top, b"taken")
        await other.close()
        before = await view_of(files, ino)
        for name, caller, number in (
            (b"taken", None, errno.EEXIST),
            (b"new", Caller(7, 7), errno.EACCES),
        ):
            with pytest.raises(FsError) as refused:
                await files.create_file(top, name, 0o644, os.O_EXCL, uid=7, gid=7, caller=caller)
            assert refused.value.errno == number
        assert await view_of(await world.client("third"), ino) == before

    run(scenario)


def test_a_refused_label_leaves_an_ordinary_file():
    async def scenario(world):
        too_long = Label(LABEL.name, lambda *_: bytes(VALUE_BYTES_MAX + 1))
        files, other, top = await labeling(world, too_long)
        ino = await put(files, top, b"new", b"data")
        assert not await files.listxattr(ino)
        assert await view_of(other, ino) == await view_of(files, ino)
        assert await get(other, top, b"new") == b"data"

    run(scenario)


def test_a_create_succeeds_with_a_number_that_the_shard_does_not_know(monkeypatch):
    async def scenario(world):
        files, other, top = await labeling(world)
        monkeypatch.setattr(files.client.delegations, "take_number", lambda _: top + (1 << 20))
        await put(files, top, b"new", b"data")
        assert await get(other, top, b"new") == b"data"

    run(scenario, seeds=1)


def test_a_directory_that_may_be_spread_is_left_to_the_leader():
    async def scenario(world):
        files, _, top = await labeling(world)
        await files.setxattr(top, SPREAD_XATTR, b"1")
        assert not await files.listxattr((await files.mkdir(top, b"new", 0o755)).ino)

    run(scenario, seeds=1)


def test_only_a_permitted_repetition_of_the_label_is_free():
    async def scenario(world):
        files, other, top = await labeling(world)
        attr = await files.mknod(top, b"new", 0o644)
        value = LABEL.value(attr.mode, attr.ctime_ns)
        with costs(world) as counts:
            await files.setxattr(attr.ino, LABEL.name, value)
        assert not +counts
        with pytest.raises(FsError) as refused:
            await files.setxattr(attr.ino, LABEL.name, value, caller=Caller(7, 7))
        assert refused.value.errno == errno.EACCES
        with pytest.raises(FsError) as refused:
            await files.setxattr(attr.ino, LABEL.name, value, CREATE)
        assert refused.value.errno == errno.EEXIST
        await other.setxattr(attr.ino, LABEL.name, b"another")
        await files.setxattr(attr.ino, LABEL.name, value)
        await files.client.queue.drained()
        assert await other.getxattr(attr.ino, LABEL.name) == value

    run(scenario)
