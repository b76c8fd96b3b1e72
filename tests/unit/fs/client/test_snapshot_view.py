"""Tests concurrent layout reads of a file in a snapshot."""

from types import SimpleNamespace

import trio

from cfs.core.api import meta
from cfs.core.api.snapshots import GetSnapshotsReply, Snapshot
from cfs.fs.client.numbers import snapshot_ino
from cfs.fs.client.snapshot_view import SnapshotFile, SnapshotView

PIECE = 100
SIZE = 5000


class Shards:
    """Fake metadata servers that return a snapshot file's extents in unevenly delayed pieces."""

    def __init__(self):
        self.calls = 0

    def site(self):
        return 0

    async def call(self, _group, method, request, *, deadline):
        del deadline
        if method == "root.snapshots":
            snapshot = Snapshot(epoch=1, name="one", scope=1, path="/", created_ms=0, schedule="")
            return GetSnapshotsReply(snapshots=(snapshot,))
        self.calls += 1
        await trio.sleep(0.001 * (1 + request.offset % 7))
        start = request.offset - request.offset % PIECE
        extents = tuple(
            meta.Extent(offset=at, length=PIECE)
            for at in range(start, min(SIZE, start + 3 * PIECE), PIECE)
        )
        end = extents[-1].offset + PIECE
        return meta.LayoutReply(at=1, attr=None, extents=extents, end=end, lease=0)


def test_concurrent_readers_each_get_their_whole_range():
    shards = Shards()
    view = SnapshotView(SimpleNamespace(router=shards, deadline=lambda: trio.current_time() + 10))
    file = SnapshotFile(snapshot_ino(1, 77))
    wrong = []

    async def read(offset, stop):
        at = offset - offset % PIECE
        for tile in await view.tiles(file, offset, stop):
            if tile.offset != at:
                wrong.append((offset, stop))
            at = tile.offset + tile.length
        if at < stop:
            wrong.append((offset, stop))

    async def main():
        async with trio.open_nursery() as nursery:
            for start in (4900, 0, 1300, 2600, 0, 3333):
                nursery.start_soon(read, start, min(SIZE, start + 1024))

    trio.run(main)
    assert not wrong
