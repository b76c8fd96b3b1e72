"""The console reads only the part of an indexed trash that a request needs."""

import pytest
import trio
from msgspec.structs import replace

from cfs.cli.console import trash_reader
from cfs.cli.console.trash_reader import read_latest, read_tree
from cfs.core.errors import Refused
from cfs.fs.client import trash
from tests.unit.fs.client.test_trash_directory import fill_trash
from tests.unit.fs.client.world import run


def trees(deleted):
    return {path: set(deleted.tree(top)) for path, top in deleted.tops.items()}


def test_the_index_gives_the_trees_of_a_full_read(monkeypatch):
    monkeypatch.setattr(trash, "MERGED", 7)

    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 200)
        expected = trees(await read_latest(files, 1, ""))  # there is no index yet
        world.map = replace(world.map, level=5)
        files = await world.client("b")
        await trio.sleep(20)
        monkeypatch.delattr(trash_reader, "_read_all")
        assert trees(await read_latest(files, 500, "")) == expected
        assert set(trees(await read_latest(files, 2, ""))) == {"/top/d9", "/top/d8/f19"}
        monkeypatch.setattr(trash_reader, "ENTRIES_MAX", 100)
        found = await read_latest(files, 500, "/top/d0")
        assert (trees(found)["/top/d0"], found.complete) == (expected["/top/d0"], False)
        scans = world.calls("meta.trash")
        for path in ("/", "/top/../top/d0", "//top/d0", "top/d0", "/top/d0/f1", "/top/d0/"):
            assert not trees(await read_tree(files, path))
        deleted = await read_tree(files, "/top/d0")
        assert world.calls("meta.trash") == scans
        assert await deleted.restore(files, "/top/d0") == 21
        monkeypatch.setattr(trash_reader, "ENTRIES_MAX", 10)
        with pytest.raises(Refused, match="too large"):
            await (await read_tree(files, "/top/d3")).restore(files, "/top/d3")

    run(scenario, seeds=1)


def test_a_tree_with_a_link_to_a_file_deleted_elsewhere_is_refused():
    async def scenario(world):
        world.map = replace(world.map, level=5)
        files = await world.client("a")
        await fill_trash(world, files, 0)
        await trio.sleep(20)
        await files.write_file("/file", b"data")
        directory = await files.mkdir(1, b"directory", 0o755)
        await files.link((await files.lookup(1, b"file")).ino, directory.ino, b"link")
        await files.unlink(directory.ino, b"link")
        await files.rmdir(1, b"directory")
        await files.unlink(1, b"file")
        deleted = await read_tree(files, "/directory")
        assert set(deleted.tops) == {"/directory"}
        with pytest.raises(Refused, match="deleted elsewhere"):
            await deleted.restore(files, "/directory")

    run(scenario, seeds=1)
