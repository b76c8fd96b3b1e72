"""Tests that failback merges a diverged site's S3 objects, including hidden state."""

from __future__ import annotations

import pytest
import trio

from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata, read_metadata
from cfs.fs.gateway.s3.objects.settings import (
    BucketConfiguration,
    LockConfiguration,
    PublicAccessBlock,
    read_settings,
    write_setting,
)
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree
from cfs.fs.gateway.s3.objects.versions import ENABLED, SUSPENDED, Versions
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.root.sites.merge_plan import Options
from cfs.net.system import SystemEntropy, TrioThreads
from tests.unit.fs.root.sites.diverged import Sites, with_sites

KEYS = (b"d/f", b"d//x", b"new/")


class Site:
    """One site's S3 object storage layer, without HTTP, and one bucket."""

    def __init__(self, files: Files, ino: int) -> None:
        self.files, self.bucket, self.tree = files, Bucket("b", ino, GATEWAY), Tree(files)
        self.writer = Writer(self.tree, TrioThreads(), SystemEntropy())
        self.versions = Versions(self.tree, self.writer, files.client.clock, SystemEntropy())

    async def put(self, key: bytes, text: str) -> None:
        metadata = ObjectMetadata(etag=text)
        destination = await self.versions.begin(self.bucket, key, metadata)
        await self.writer.put_bytes(destination, text.encode(), metadata, {})
        await self.files.sync()

    async def etags(self, key: bytes) -> list[str]:
        current = (await self.tree.find(self.bucket, key)).attr
        older = await self.versions.of(self.bucket, key, current.ino)
        return [
            (await read_metadata(self.files, current)).etag,
            *(version.metadata.etag for version in older),
        ]


def test_versions_unusual_keys_and_etags_are_merged() -> None:
    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/b")).ino
        first = Site(sites.first, ino)
        await write_setting(sites.first, first.bucket, "versioning", ENABLED)
        for key in KEYS[:2]:
            await first.put(key, "common")
        await sites.diverge()
        site_a, site_b = Site(sites.a, ino), Site(sites.b, ino)
        await trio.sleep(1)
        for key in KEYS:
            await site_a.put(key, "second")
            await site_a.put(key, "third")
        other = Site(sites.b, (await sites.b.make_directories("/other")).ino)
        await other.put(b"d/./y", "here")
        assert await sites.merge(Options(merge=True)) == {}
        for key in KEYS:
            assert await site_b.etags(key) == await site_a.etags(key)
        assert await site_b.etags(b"d//x") == ["third", "second", "common"]
        assert await other.etags(b"d/./y") == ["here"]

    with_sites(scenario)


@pytest.mark.parametrize("both_changed", [False, True])
def test_a_merge_adopts_only_bucket_settings_that_protect(*, both_changed: bool) -> None:
    closed = PublicAccessBlock(configured=True, restrict=True)

    async def scenario(sites: Sites) -> None:
        bucket = Bucket("b", (await sites.first.make_directories("/b")).ino, GATEWAY)
        await write_setting(sites.first, bucket, "block", closed)
        await sites.diverge()
        await trio.sleep(1)
        opened = PublicAccessBlock(configured=True, block_acls=True)
        for name, value in (("block", opened), ("policy", "{}"), ("tags", {"a": "b"})):
            await write_setting(sites.a, bucket, name, value)
        await write_setting(sites.a, bucket, "versioning", SUSPENDED if both_changed else ENABLED)
        if both_changed:
            await write_setting(sites.b, bucket, "versioning", ENABLED)
            await write_setting(sites.b, bucket, "lock", LockConfiguration())
        conflicts = await sites.merge(Options(merge=True))
        assert "block, policy" in conflicts[b"bucket:/b"].reason
        if both_changed:
            await sites.apply(b"/b")
        assert await read_settings(sites.b, bucket.ino) == BucketConfiguration(
            block=PublicAccessBlock(configured=True, restrict=True, block_acls=True),
            versioning=ENABLED,
            lock=LockConfiguration() if both_changed else None,
            tags={"a": "b"},
        )

    with_sites(scenario)
