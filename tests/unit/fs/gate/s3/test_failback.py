"""What gateways stored at a site that was left comes over at failback, hidden state included."""

from __future__ import annotations

import trio
import trio.testing
from msgspec.structs import replace

from cfs.fs.client.files import Files
from cfs.fs.gate.s3.notes import Notes, read_notes
from cfs.fs.gate.s3.settings import write_setting
from cfs.fs.gate.s3.tree import ITSELF, Bucket, Tree
from cfs.fs.gate.s3.versions import ENABLED, Versions
from cfs.fs.gate.s3.writing import Writer
from cfs.net.system import SystemEntropy, TrioThreads
from tests.unit.fs.client.test_merging import apart, merged
from tests.unit.fs.client.world import open_world

KEYS = (b"d/f", b"d//x", b"new/")


class Site:
    """The storage half of a gateway, and the bucket `b`."""

    def __init__(self, files: Files, ino: int) -> None:
        self.files, self.bucket, self.tree = files, Bucket("b", ino, ITSELF), Tree(files)
        self.writer = Writer(self.tree, TrioThreads(), SystemEntropy())
        self.versions = Versions(self.tree, self.writer, files.client.clock, SystemEntropy())

    async def put(self, key: bytes, text: str) -> None:
        notes = Notes(etag=text)
        goal = await self.versions.begin(self.bucket, key, notes)
        await self.writer.put_bytes(goal, text.encode(), notes, {})
        await self.files.sync()

    async def etags(self, key: bytes) -> list[str]:
        current = (await self.tree.find(self.bucket, key)).attr
        older = await self.versions.of(self.bucket, key, current.ino)
        return [(await read_notes(self.files, current)).etag, *(one.notes.etag for one in older)]


def test_versions_unusual_keys_and_etags_come_over() -> None:
    async def main() -> None:
        async with open_world() as left, open_world() as right:
            for world in (left, right):
                world.map = replace(world.map, level=4)
            files = await left.client("first")
            ino = (await files.make_directories("/b")).ino
            first = Site(files, ino)
            await write_setting(files, first.bucket, "versioning", ENABLED)
            for key in KEYS[:2]:
                await first.put(key, "common")
            await files.close()
            await apart(left, right)
            there, here = Site(await left.client("a"), ino), Site(await right.client("b"), ino)
            await trio.sleep(1)
            for key in KEYS:
                await there.put(key, "second")
                await there.put(key, "third")
            await here.put(b"d/./y", "here")
            assert await merged(await left.client("from"), await right.client("to")) == []
            for key in KEYS:
                assert await here.etags(key) == await there.etags(key)
            assert await here.etags(b"d//x") == ["third", "second", "common"]
            assert await here.etags(b"d/./y") == ["here"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
