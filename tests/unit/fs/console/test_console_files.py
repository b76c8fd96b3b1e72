"""The console says when a listing of a directory or of the trash is incomplete."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

from cfs.core.ids import ROOT_INO
from cfs.fs.console.api import files as api
from tests.unit.fs.client.test_trash_directory import fill_trash
from tests.unit.fs.client.world import run


def call_with(files):
    call = Mock(command=AsyncMock())
    call.cluster.files = lambda: nullcontext(files)
    call.cluster.user_names = AsyncMock(return_value={})
    call.cluster.process.view.map.follows = ""
    return call


def test_a_large_directory_is_listed_and_searched_in_part(monkeypatch):
    async def scenario(world):
        files = await world.client("a")
        for name in b"a", b"b", b"c":
            await files.mkdir(ROOT_INO, name, 0o755)
        pages = files.pages

        async def small_pages(ino):
            for entry in [entry async for page in pages(ino) for entry in page]:
                yield [entry]

        async def browse(search="", *, rows=3, scan=3):
            monkeypatch.setattr(api, "ROWS_MAX", rows)
            monkeypatch.setattr(api, "SCAN_MAX", scan)
            listing = await api.browse(call_with(files), api.LiveDirectory(search=search))
            return [entry.name for entry in listing.entries], listing.truncated

        monkeypatch.setattr(type(files), "pages", lambda _, ino: small_pages(ino))
        assert await browse() == (["a", "b", "c"], False)
        assert await browse(rows=2) == (["a", "b"], True)
        assert await browse("c", rows=1) == (["c"], False)
        found = [await browse(name, scan=1) for name in "abc"]
        assert sorted((len(names), cut) for names, cut in found) == [(0, True), *[(1, True)] * 2]

    run(scenario, seeds=1)


def test_a_long_trash_is_cut_to_its_latest_deletions(monkeypatch):
    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 10)
        monkeypatch.setattr(api, "ROWS_MAX", 10)
        whole = await api.list_trash(call_with(files), api.TrashSearch())
        assert (len(whole.entries), whole.truncated) == (10, False)
        monkeypatch.setattr(api, "ROWS_MAX", 9)
        cut = await api.list_trash(call_with(files), api.TrashSearch())
        assert (cut.entries, cut.truncated) == (whole.entries[:9], True)

    run(scenario, seeds=1)
