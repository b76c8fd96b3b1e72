"""A comparison shows a caller only the names that it could list."""

from types import SimpleNamespace

import pytest

from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.fs.gateway.fuse import comparisons
from tests.unit.fs.client.world import run


def test_a_page_has_only_names_of_a_version_that_the_caller_may_read(monkeypatch):
    async def names(_directory, _size):
        return [b"absent", b"here", b"only in the other version", b"there"]

    monkeypatch.setitem(comparisons._recent, 1, SimpleNamespace(names=names))
    monkeypatch.setattr(comparisons, "PAGE_NAMES", 3)

    async def scenario(world):
        files = await world.client("a")
        ino = (await files.mkdir(1, b"private", 0o711)).ino
        for name in (b"here", b"there"):
            await files.mkdir(ino, name, 0o755)
        assert await comparisons.page(files, 1, ino, b"", None) == ([b"here"], b"here")
        assert await comparisons.page(files, 1, ino, b"here", None) == ([b"there"], b"")
        with pytest.raises(FsError, match="user 1000 has no permission"):
            await comparisons.page(files, 1, ino, b"", Caller(uid=1000, gid=1000))

    run(scenario, seeds=1)
