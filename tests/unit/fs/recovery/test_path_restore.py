"""The restore of a path runs as root in a directory that its owner can change meanwhile."""

from unittest.mock import AsyncMock, Mock

import pytest

from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.recovery.path_restore import TREE, PathRestore
from tests.unit.fs.client.world import run


async def interrupted(files):
    restore = PathRestore(files, Mock(), Mock())
    staging = await restore._staging(ROOT_INO, b"staging")
    await files.mkdir((await files.mkdir(staging, TREE, 0o700)).ino, b"partial", 0o700)
    return restore


def test_the_staging_directory_of_an_interrupted_run_is_replaced():
    async def scenario(world):
        files = await world.client("admin")
        restore = await interrupted(files)
        staging = await restore._staging(ROOT_INO, b"staging")
        assert [entry async for page in files.pages(staging) for entry in page] == []

    run(scenario, seeds=1)


def test_a_tree_that_takes_the_staging_name_is_not_deleted(monkeypatch):
    async def scenario(world):
        files = await world.client("admin")
        restore, listxattr = await interrupted(files), files.listxattr
        other = await files.mkdir(ROOT_INO, b"other", 0o700)
        kept = await files.mkdir(other.ino, b"kept", 0o700)

        async def rename_during_check(ino):
            monkeypatch.undo()
            await files.rename(ROOT_INO, b"staging", ROOT_INO, b"moved")
            await files.rename(ROOT_INO, b"other", ROOT_INO, b"staging")
            return await listxattr(ino)

        monkeypatch.setattr(files, "listxattr", rename_during_check)
        with pytest.raises(FsError):
            await restore._staging(ROOT_INO, b"staging")
        assert (await files.lookup(other.ino, b"kept")).ino == kept.ino

    run(scenario, seeds=1)


def test_a_private_file_does_not_return_to_a_strangers_directory():
    async def scenario(world):
        files = await world.client("admin")
        former = await files.mkdir(ROOT_INO, b"d", 0o700, uid=1001)
        contents = AsyncMock()
        contents.resolve.return_value = former.ino, Mock(attr=lambda _ino: former)
        restore = PathRestore(files, contents, Mock())
        await files.setattr(former.ino, uid=1002)
        await restore._check_parents("/d/f")  # root has given the same directory away
        await files.rmdir(ROOT_INO, b"d")
        await files.mkdir(ROOT_INO, b"d", 0o755, uid=1002)
        with pytest.raises(Refused, match="/d has replaced a private directory"):
            await restore.run("/d/f", "/d/f")

    run(scenario, seeds=1)
