"""A user's trash in a bucket, when it is too large or too deep to be searched in full."""

from contextlib import nullcontext

import pytest

from cfs.core.errors import NotFound, Refused
from cfs.core.meta import commands
from cfs.fs.local_s3 import history
from cfs.fs.local_s3.gateway import LocalGateway, Requester
from cfs.fs.local_s3.objects import Objects
from tests.unit.fs.gateway.s3.served import ANN, BOB, serve


@pytest.fixture
def served():
    with serve() as running:
        world = running.world
        shard, setup = world.groups[1], (commands.SetTrash(keep_s=3600), commands.IndexTrash())
        running.do(
            shard.propose, commands.encode_batch(commands.Batch(world.clock.time_ns(), setup))
        )
        yield running


def trash_of_ann(served, *deletions):
    """Create and delete each (owner, path) in a bucket, and return Ann's view of it."""
    files, gateway = served.files, served.gateway

    async def delete():
        for owner, path in deletions:
            *folders, name = f"home/{path}".encode().split(b"/")
            ino = 1
            for folder in folders:
                present = {entry.name async for page in files.pages(ino) for entry in page}
                if folder not in present:
                    await files.setattr((await files.mkdir(ino, folder, 0o777)).ino, mode=0o777)
                ino = (await files.lookup(ino, folder)).ino
            handle, attr = await files.create_file(ino, name, 0o600, 1)
            await files.release(handle)
            await files.setattr(attr.ino, uid=owner.uid)
            await files.sync()
            await files.unlink(ino, name)
        await files.sync()
        return await served.world.client("gateway of the console")

    local = LocalGateway(served.do(delete), gateway._access, gateway)
    return history.History(Objects(local, Requester(key=ANN), "home"), lambda: nullcontext(files))


def listed(served, trash):
    page = served.do(trash.trash_page, "", "", 100)
    return [entry.path for entry in page.entries], page.partial


def test_a_trash_that_is_too_large_still_restores_only_a_users_own_files(served, monkeypatch):
    shared = [f"shared{number}" for number in range(3)]
    deletions = [(owner, path) for owner in (ANN, BOB) for path in shared]
    trash = trash_of_ann(served, *deletions, *((ANN, name) for name in "abcd"))
    monkeypatch.setattr(history, "TRASH_ENTRIES_MAX", 11)
    assert listed(served, trash) == (list("abcd"), False)

    for limit in range(3, 10):  # some of these include Ann's version of a path, but not Bob's
        monkeypatch.setattr(history, "TRASH_ENTRIES_MAX", limit)
        assert listed(served, trash)[1]
        for path in shared:
            with pytest.raises(NotFound, match="is not yours"):
                served.do(trash.undelete, path)
    monkeypatch.setattr(history, "TRASH_ENTRIES_MAX", 3)
    with pytest.raises(Refused, match="use cfs undelete"):
        served.do(trash.undelete_page, "", "", 100)
    for name in "abcd":
        served.do(trash.undelete, name)
    restored = served.do(served.files.list_directory, "/home")
    assert sorted(entry.name for entry in restored) == [b"a", b"b", b"c", b"d"]


def test_a_file_that_is_too_deep_is_reported_and_hides_no_others(served, monkeypatch):
    paths = ["a/a/a/a/a/deep", "a/a/z", "z"]
    trash = trash_of_ann(served, *((ANN, path) for path in paths))
    monkeypatch.setattr(history, "DEPTH_MAX", 7)
    assert listed(served, trash) == (paths, False)
    monkeypatch.setattr(history, "DEPTH_MAX", 4)
    assert listed(served, trash) == (paths[1:], True)
    for restore in (trash.undelete, paths[0]), (trash.undelete_page, "", "", 100):
        with pytest.raises(Refused, match="use cfs undelete"):
            served.do(*restore)
