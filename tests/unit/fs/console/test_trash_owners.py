"""A user's undelete restores the entry that was authorized, whatever has taken its path."""

import os
import stat
from contextlib import nullcontext
from functools import partial

import pytest
import trio

from cfs.core import levels
from cfs.core.errors import FsError, Refused
from cfs.core.meta import commands
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.local_s3 import history
from cfs.fs.local_s3.gateway import LocalGateway, Requester
from cfs.fs.local_s3.objects import Objects
from cfs.fs.trash.calls import Place
from cfs.fs.trash.client_calls import ClientCalls
from cfs.fs.trash.undelete import undelete_at
from tests.unit.fs.gateway.s3.served import ANN, BOB, ROOT, serve


class Home:
    """The bucket `home`, changed as on a mount, and Ann's view of its trash."""

    def __init__(self, served):
        self.served, self._files = served, served.files
        self.change(self.mkdir, "")
        client = served.do(served.world.client, "gateway of the console")
        local = LocalGateway(client, served.gateway._access, served.gateway)
        objects = Objects(local, Requester(key=ANN), "home")
        self.trash = history.History(objects, lambda: nullcontext(self._files))

    def change(self, step, *arguments):
        self.served.do(step, *arguments)
        self.served.do(self._files.sync)

    def owner(self, path):
        try:
            return self.served.do(self._files.walk, f"/home/{path}").uid
        except FsError:
            return None

    async def mkdir(self, path):
        attr = await self._files.mkdir(*await self._entry(path), 0o777)
        await self._files.setattr(attr.ino, mode=0o777)

    async def discard(self, path, user):
        """Create a user's file, and delete it."""
        handle, attr = await self._files.create_file(*await self._entry(path), 0o644, os.O_WRONLY)
        await self._files.release(handle)
        await self._files.setattr(attr.ino, uid=user.uid)
        await self._files.sync()
        await self._files.unlink(*await self._entry(path))
        await self._files.sync()

    async def rmdir(self, path):
        await self._files.rmdir(*await self._entry(path))

    async def replace_directory(self, path):
        await self._files.rename(*await self._entry(path), *await self._entry(f"{path}.old"))
        await self.mkdir(path)

    async def _entry(self, path):
        parent, _, name = f"/home/{path}".rstrip("/").rpartition("/")
        return (await self._files.walk(parent or "/")).ino, name.encode()


@pytest.fixture(params=[True, False], ids=["indexed", "scanned"])
def home(request):
    with serve(levels.newest()) as served:
        shard = served.world.groups[1]
        setup = (commands.SetTrash(keep_s=3600), *[commands.IndexTrash()] * request.param)
        served.do(shard.raise_level, served.level)
        batch = commands.Batch(served.world.clock.time_ns(), setup)
        served.do(shard.propose, commands.encode_batch(batch))
        yield Home(served)


def test_the_files_below_a_reused_path_stay_deleted(home):
    home.change(home.mkdir, "run")
    home.change(home.discard, "run/out", ANN)
    home.change(home.rmdir, "run")
    home.change(home.mkdir, "run")
    home.change(home.mkdir, "run/out")
    home.change(home.discard, "run/out/secret", BOB)
    with pytest.raises(Refused, match="run/out exists"):
        home.served.do(home.trash.undelete, "run/out")
    assert home.owner("run/out/secret") is None


def test_an_older_file_in_a_directory_that_has_moved_to_the_path_stays_deleted(home):
    home.change(home.mkdir, "run.old")
    home.change(home.discard, "run.old/out", BOB)
    home.change(home.mkdir, "run")
    home.change(home.discard, "run/out", ANN)
    home.change(home.rmdir, "run")
    files = home.served.files
    top = home.served.do(files.walk, "/home").ino
    home.change(files.rename, top, b"run.old", top, b"run")
    home.served.do(home.trash.undelete, "run/out")
    assert home.owner("run/out") == ANN.uid


def after_the_check(monkeypatch, step, *arguments):
    restore = history.undelete_authorized

    def late(*given, **options):
        trio.from_thread.run(step, *arguments)
        return restore(*given, **options)

    monkeypatch.setattr(history, "undelete_authorized", late)


def test_a_file_that_is_deleted_after_the_check_stays_deleted(home, monkeypatch):
    home.change(home.discard, "report", ANN)
    after_the_check(monkeypatch, home.discard, "report", BOB)
    home.served.do(home.trash.undelete, "report")
    assert home.owner("report") == ANN.uid


@pytest.mark.parametrize("exists", [True, False])
def test_nothing_is_restored_into_a_directory_that_was_not_checked(home, monkeypatch, exists):
    home.change(home.mkdir, "run")
    home.change(home.discard, "run/out", ANN)
    home.change(home.rmdir, "run")
    if exists:
        home.change(home.mkdir, "run")
    after_the_check(monkeypatch, home.replace_directory if exists else home.mkdir, "run")
    with pytest.raises(Refused, match="replaced meanwhile"):
        home.served.do(home.trash.undelete, "run/out")
    assert home.owner("run/out") is None


def test_deleted_parents_return_with_the_users_file_only(home):
    for path in "a", "a/b":
        home.change(home.mkdir, path)
    home.change(home.discard, "a/b/mine", ANN)
    home.change(home.discard, "a/b/other", BOB)
    for path in "a/b", "a":
        home.change(home.rmdir, path)
    home.served.do(home.trash.undelete, "a/b/mine")
    assert (home.owner("a/b/mine"), home.owner("a/b/other")) == (ANN.uid, None)


@pytest.mark.parametrize("closed", ["a", "a/b"])
@pytest.mark.parametrize(
    ("owner", "mode", "is_restored"),
    [(BOB, 0o755, False), (BOB, 0o1777, True), (ANN, 0o555, True)],
    ids=["closed", "open", "own"],
)
def test_a_deleted_folder_takes_only_files_of_its_writers(home, closed, owner, mode, is_restored):
    files = home.served.files
    for path in "a", "a/b":
        home.change(home.mkdir, path)
    home.change(home.discard, "a/b/mine", ANN)
    ino = home.served.do(files.walk, f"/home/{closed}").ino
    home.change(partial(files.setattr, ino, uid=owner.uid, mode=mode))
    for path in "a/b", "a":
        home.change(home.rmdir, path)
    with nullcontext() if is_restored else pytest.raises(S3Error, match="a deleted folder"):
        home.served.do(home.trash.undelete, "a/b/mine")
    assert (home.owner("a") is not None, home.owner("a/b/mine") == ANN.uid) == (is_restored,) * 2


def test_an_undelete_turns_no_prefix_into_an_object(home):
    s3 = home.served.client(ROOT)
    for key in ("d/a//b", "d/folder/", "d/f"):
        s3.put_object(Bucket="home", Key=key, Body=b"" if key.endswith("/") else b"1")
    mount = home.served.do(home.served.world.client, "mount")  # it cannot see the gateway's marks

    async def remove(parent, name):
        attr = await mount.lookup(parent, name)
        if not stat.S_ISDIR(attr.mode):
            await mount.unlink(parent, name)
            return
        for entry in [entry async for page in mount.pages(attr.ino) for entry in page]:
            await remove(attr.ino, entry.name)
        await mount.rmdir(parent, name)

    home.served.do(remove, home.served.do(mount.walk, "/home").ino, b"d")
    home.served.do(mount.sync)
    home.served.do(trio.to_thread.run_sync, undelete_at, Place(ClientCalls(mount, 1), "/home/d"))
    assert [o["Key"] for o in s3.list_objects_v2(Bucket="home")["Contents"]] == ["d/f", "d/folder/"]


def test_an_undelete_names_the_versions_that_it_leaves(home):
    s3, files = home.served.client(ROOT), home.served.files
    s3.put_bucket_versioning(Bucket="home", VersioningConfiguration={"Status": "Enabled"})
    older = s3.put_object(Bucket="home", Key="d/f", Body=b"1")["VersionId"]
    s3.put_object(Bucket="home", Key="d/f", Body=b"22")
    s3.delete_object(Bucket="home", Key="d/f", VersionId=older)
    home.change(home.discard, "d/plain", ANN)
    place = Place(ClientCalls(files, 1), "/home/d")
    outcome = home.served.do(trio.to_thread.run_sync, undelete_at, place)
    assert outcome.restored == 1
    assert [path.startswith("/home/d/.s3-") for path in outcome.hidden] == [True]
