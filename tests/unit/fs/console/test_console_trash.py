"""The console reads only the part of an indexed trash that a request needs."""

import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.client import trash
from cfs.fs.console import trash_reader
from cfs.fs.console.trash_reader import read_latest
from tests.unit.fs.client.test_trash_directory import fill_trash
from tests.unit.fs.client.world import run


def trees(deleted):
    return {path: set(deleted.tree(top)) for path, top in deleted.tops.items()}


def test_the_index_gives_the_trees_of_a_full_read(monkeypatch):
    monkeypatch.setattr(trash, "MERGED", 7)

    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 200)
        expected = trees(await read_latest(files, ROOT_INO, 1, ""))  # there is no index yet
        files = await world.client("b")
        await trio.sleep(20)
        monkeypatch.delattr(trash_reader, "_read_all")
        assert trees(await read_latest(files, ROOT_INO, 500, "")) == expected
        assert set(trees(await read_latest(files, ROOT_INO, 2, ""))) == {"/top/d9", "/top/d8/f19"}
        monkeypatch.setattr(trash_reader, "ENTRIES_MAX", 100)
        found = await read_latest(files, ROOT_INO, 500, "/top/d0")
        assert (trees(found)["/top/d0"], found.complete) == (expected["/top/d0"], False)

    run(scenario, seeds=1)
