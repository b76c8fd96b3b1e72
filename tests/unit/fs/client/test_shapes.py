"""Tests that a malformed shard result fails its operation but not the client."""

import errno
import stat

import msgspec
import pytest

from cfs.core.errors import CfsError
from tests.unit.fs.client.world import run

ROOT = 1
WRONG = {
    "empty": lambda result: msgspec.structs.replace(result, attrs=(), ino=0),
    "wrong inode": lambda result: msgspec.structs.replace(
        result, attrs=tuple(msgspec.structs.replace(a, ino=a.ino + 77) for a in result.attrs), ino=5
    ),
}


def corrupt_results(world, wrong, *, more=False):
    """Make a test metadata shard return malformed results for successful operations.

    With `more`, also duplicate the results.
    """
    original = world.serve

    async def serve(node, method, request, peer):
        reply = await original(node, method, request, peer)
        if method != "meta.mutate":
            return reply
        results = tuple(r if r.error else wrong(r) for r in reply.results)
        return msgspec.structs.replace(reply, results=results * (2 if more else 1))

    world.serve = serve
    return lambda: setattr(world, "serve", original)


async def store(files, ino, data):
    """Write to a file, sync it, and return its handle."""
    fh = await files.open(ino, 2)
    await files.write(fh, 0, data)
    await files.fsync(fh)
    return fh


@pytest.mark.parametrize("more", [False, True])
@pytest.mark.parametrize("wrong", WRONG.values(), ids=WRONG)
def test_malformed_result_fails_only_its_operation(wrong, more):
    async def scenario(world):
        files = await world.client("a")
        existing = await files.mknod(ROOT, b"kept", stat.S_IFREG | 0o644)
        restore = corrupt_results(world, wrong, more=more)
        with pytest.raises(CfsError) as failure:
            await store(files, existing.ino, b"lost")
        assert failure.value.errno == errno.EIO
        for name in (b"one", b"two"):
            try:
                await files.mkdir(ROOT, name, 0o755)
            except CfsError as error:
                assert error.errno in (errno.EIO, errno.ENOENT)  # noqa: PT017 - or it works
        restore()
        created = await files.mknod(ROOT, b"after", stat.S_IFREG | 0o644)
        fh = await store(files, created.ino, b"kept")
        assert await files.read(fh, 0, 9) == b"kept"

    run(scenario)
