"""When the shard refuses a queued operation, only the operations that depend on it fail."""

from __future__ import annotations

import errno
import os

import pytest
import structlog.testing
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError, Malformed
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run


@pytest.fixture
def refuse(monkeypatch):
    """Return a function that makes a test shard fail selected metadata operations with EPERM."""

    def refuse(kind, matches=lambda _op: True):
        row = OPERATIONS[kind]

        def apply(draft, session, op):
            if matches(op):
                raise FsError(errno.EPERM, "refused by the test")
            return row.apply(draft, session, op)

        monkeypatch.setitem(OPERATIONS, kind, row._replace(apply=apply))

    return refuse


async def delegated(world: World, **limits) -> tuple[Files, int]:
    """Return a test client and a directory on which it holds a write lease.

    The directory is /d, and holds the stored file `old`.
    """
    files = await world.client("a", **limits)
    directory = (await files.mkdir(1, b"d", 0o755)).ino
    await files.list_directory("/d")
    await write(files, directory, b"old")
    await files.sync()
    assert files.client.delegations.local_directory(directory)
    return files, directory


async def write(files: Files, directory: int, name: bytes) -> int:
    fh, attr = await files.create_file(directory, name, 0o644, os.O_WRONLY)
    await files.write(fh, 0, b"data of " + name)
    await files.release(fh)
    return attr.ino


async def stored(world: World) -> dict[str, bytes]:
    """Read the test directory's files from a new client, to see what reached the cluster."""
    await trio.sleep(5)
    other = await world.client("b")
    names = [entry.name.decode() for entry in await other.list_directory("/d")]
    return {name: await other.read_file(f"/d/{name}") for name in names}


def intact(*names: str) -> dict[str, bytes]:
    return {name: f"data of {name}".encode() for name in names}


@pytest.mark.parametrize("batch_ops", [2, 128])
def test_independent_operations_survive_and_the_log_names_the_others(refuse, batch_ops) -> None:
    refuse(meta.Create, lambda op: op.name == b"bad")

    async def scenario(world: World) -> None:
        files, directory = await delegated(world, batch_ops=batch_ops)
        with structlog.testing.capture_logs() as log:
            bad = (await files.mkdir(directory, b"bad", 0o755)).ino
            await write(files, directory, b"one")
            await write(files, bad, b"inner")
            await write(files, directory, b"draft")
            await files.rename(directory, b"draft", directory, b"two")
            await files.sync_names()
        await write(files, directory, b"later")  # the loss is not reported to this call
        assert await stored(world) == intact("old", "one", "later") | {"two": b"data of draft"}
        first, second = (line for line in log if line["event"] == "operation_lost")
        assert "b'bad'" in first["what"]
        assert "b'inner'" in second["what"]
        assert "depends on Create(b'bad'" in second["error"]
        with pytest.raises(FsError) as reported:
            await files.fsyncdir(await files.opendir(directory))
        assert reported.value.errno == errno.EIO

    run(scenario)


def test_a_file_whose_data_was_refused_does_not_replace_another(refuse) -> None:
    doomed = set()
    refuse(meta.Commit, lambda op: op.ino in doomed)

    async def scenario(world: World) -> None:
        doomed.clear()
        files, directory = await delegated(world)
        doomed.add(await write(files, directory, b"new"))
        await files.rename(directory, b"new", directory, b"old")
        await write(files, directory, b"next")
        assert await stored(world) == intact("old", "next") | {"new": b""}

    run(scenario)


def test_a_file_whose_link_was_refused_keeps_its_name(refuse) -> None:
    refuse(meta.Link)

    async def scenario(world: World) -> None:
        files, directory = await delegated(world)
        await files.link((await files.lookup(directory, b"old")).ino, directory, b"moved")
        await files.unlink(directory, b"old")
        await write(files, directory, b"next")
        assert await stored(world) == intact("old", "next")

    run(scenario)


def test_refused_xattr_loses_neither_data_nor_rename(refuse) -> None:
    refuse(meta.SetXattr)

    async def scenario(world: World) -> None:
        files, directory = await delegated(world)
        await files.setxattr(await write(files, directory, b"draft"), b"user.a", b"1")
        await files.rename(directory, b"draft", directory, b"new")
        assert await stored(world) == intact("old") | {"new": b"data of draft"}

    run(scenario)


def test_refused_request_fails_only_the_faulty_operation() -> None:
    async def scenario(world: World) -> None:
        files, directory = await delegated(world)

        def refuse_request(_method, request) -> float:
            if any(getattr(op, "name", b"") == b"bad" for op in getattr(request, "ops", ())):
                raise Malformed("refused by the test")
            return 0.0

        world.call_delay = refuse_request
        await write(files, directory, b"one")
        await write(files, directory, b"bad")
        await files.rename(directory, b"bad", directory, b"old")
        await write(files, directory, b"two")
        assert await stored(world) == intact("old", "one", "two")

    run(scenario)
