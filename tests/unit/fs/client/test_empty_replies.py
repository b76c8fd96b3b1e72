"""Tests how a client handles metadata replies that carry no inode attributes.

They come from transactions whose coordinator was lost.
"""

import stat

import msgspec
import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.meta import read
from tests.unit.fs.client.world import run

ROOT = 1


def without_attributes(world):
    """Strip the attributes from replies to namespace operations."""
    original = world.serve

    async def serve(node, method, request, peer):
        reply = await original(node, method, request, peer)
        if method == "meta.mutate":
            results = tuple(
                msgspec.structs.replace(r, attrs=(), ino=r.attrs[0].ino if r.attrs else r.ino)
                if isinstance(op, meta.Create | meta.Link | meta.Unlink | meta.Rmdir | meta.Rename)
                else r
                for op, r in zip(request.ops, reply.results, strict=True)
            )
            return msgspec.structs.replace(reply, results=results)
        return reply

    world.serve = serve


def test_cache_stays_correct_when_replies_have_no_attributes():
    async def scenario(world):
        files = await world.client("a", delegate=False)
        file = await files.mknod(ROOT, b"f", stat.S_IFREG | 0o644)
        without_attributes(world)
        directory = await files.mkdir(ROOT, b"d", 0o755)
        assert (await files.lookup(ROOT, b"d")).ino == directory.ino
        assert (await files.getattr(ROOT)).nlink == 3
        linked = await files.link(file.ino, directory.ino, b"again")
        assert linked.nlink == 2
        assert (await files.lookup(directory.ino, b"again")).ino == file.ino
        await files.rename(ROOT, b"f", directory.ino, b"moved")
        assert await _names(files) == {b"d"}
        assert (await files.lookup(directory.ino, b"moved")).ino == file.ino
        await files.unlink(directory.ino, b"again")
        await files.unlink(directory.ino, b"moved")
        with pytest.raises(FsError):
            await files.lookup(directory.ino, b"moved")
        await files.rmdir(ROOT, b"d")
        assert await _names(files) == set()

    run(scenario)


async def _names(files):
    return {e.name for e in await files.list_directory(b"/")}


def test_a_removed_directory_is_reclaimed_under_the_same_leader():
    async def scenario(world):
        files = await world.client("a", delegate=False)
        await files.mkdir(ROOT, b"d", 0o755)
        await files.rmdir(ROOT, b"d")
        with trio.fail_after(20):
            while read.orphans(world.shared.state, 0, 1):  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(0.1)

    run(scenario)
