"""Tests that failback merges a diverged site's S3 objects, including hidden state."""

from __future__ import annotations

import json

import pytest
import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.client import bucket_settings
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth import policy
from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata, read_metadata
from cfs.fs.gateway.s3.objects.settings import (
    ENABLED,
    SUSPENDED,
    BucketConfiguration,
    LockConfiguration,
    PublicAccessBlock,
    read_settings,
    write_setting,
)
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.root.sites.merge_plan import Options
from cfs.net.system import SystemEntropy, TrioThreads
from tests.unit.fs.root.sites.diverged import Sites, edit, with_sites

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


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("versioning", [ENABLED, ""])
def test_applying_a_conflict_keeps_the_versions_of_both_sites(versioning, whole) -> None:
    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/b")).ino
        first = Site(sites.first, ino)
        if versioning:
            await write_setting(sites.first, first.bucket, "versioning", versioning)
        for key in KEYS[:2]:
            await first.put(key, "common")
        await sites.diverge()
        site_a, site_b = Site(sites.a, ino), Site(sites.b, ino)
        for site, text in ((site_a, "a1"), (site_a, "a2"), (site_b, "b1"), (site_b, "b2")):
            await trio.sleep(1)
            for key in KEYS[:2]:
                await site.put(key, text)
        assert await sites.merge(Options(merge=True))
        await sites.apply(b"/b", whole=whole)
        for key in KEYS[:2]:
            current, *older = await site_b.etags(key)
            assert current == "a2"
            assert sorted(older) == (["a1", "b1", "b2", "common"] if versioning else [])

    with_sites(scenario)


async def all_etags(site: Site, key: bytes) -> set[str]:
    """Return the ETags of all versions of a key, which may have no current one."""
    if await site.tree.lookup(site.bucket, key) is not None:
        return set(await site.etags(key))
    history = await site.versions.of(site.bucket, key)
    return {version.metadata.etag for version in history if not version.metadata.deleted}


def test_applying_the_state_of_a_reverted_primary_deletes_no_version() -> None:
    later = (b"d/f", b"d//x", b"unseen/deep/f")

    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/b")).ino
        first = Site(sites.first, ino)
        await write_setting(sites.first, first.bucket, "versioning", ENABLED)
        for key in KEYS[:2]:
            await first.put(key, "1")
        await sites.diverge()
        site_b = Site(sites.b, ino)
        await site_b.put(b"single/f", "2")
        await edit(sites.b, {"/b/plain/f": "no version"})
        for text in "234":
            if text == "4":  # the common snapshot is newer than the old primary
                slot = await sites.take("newer", ROOT_INO)
            await trio.sleep(1)
            for key in later:
                await site_b.put(key, text)
        sites.slot = slot
        await Site(sites.a, ino).put(b"d/f", "reverted")
        listed = await sites.merge(Options(merge=False, trusted=False))
        assert b"/b/plain" in listed
        await sites.apply(b"/b")
        assert await all_etags(site_b, b"d/f") == {*"1234", "reverted"}
        assert await all_etags(site_b, b"d//x") == {*"1234"}
        assert await all_etags(site_b, b"unseen/deep/f") == {*"234"}
        assert await all_etags(site_b, b"single/f") == {"2"}
        current = [await site_b.tree.lookup(site_b.bucket, key) for key in (*later, b"plain/f")]
        assert [entry is not None for entry in current] == [True, True, False, False]
        assert await sites.b.read_file("/b/d/f") == b"reverted"

    with_sites(scenario)


def test_an_applied_deletion_of_versions_spares_those_of_the_promoted_site() -> None:
    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/b")).ino
        first = Site(sites.first, ino)
        await write_setting(sites.first, first.bucket, "versioning", ENABLED)
        for text in ("deleted", "common"):
            await first.put(b"k", text)
        await sites.diverge()
        site_a, site_b = Site(sites.a, ino), Site(sites.b, ino)
        (oldest,) = await site_a.versions.of(site_a.bucket, b"k")
        await site_a.versions.remove_version(site_a.bucket, b"k", oldest.id)
        await sites.a.sync()
        for text in ("b1", "b2"):
            await trio.sleep(1)
            await site_b.put(b"k", text)
        assert await sites.merge()
        await sites.apply(b"/b")
        assert await site_b.etags(b"k") == ["b2", "b1", "common"]

    with_sites(scenario)


@pytest.mark.parametrize("is_deletion_later", [False, True])
def test_an_applied_deletion_is_the_latest_version(is_deletion_later) -> None:
    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/b")).ino
        first = Site(sites.first, ino)
        await write_setting(sites.first, first.bucket, "versioning", ENABLED)
        for key in KEYS[:2]:
            await first.put(key, "common")
        await sites.diverge()
        site_a, site_b = Site(sites.a, ino), Site(sites.b, ino)
        for site in (site_b, site_a) if is_deletion_later else (site_a, site_b):
            await trio.sleep(1)
            for key in KEYS[:2]:
                await (
                    site.put(key, "b") if site is site_b else site.versions.remove(site.bucket, key)
                )
            await site.files.sync()
        assert await sites.merge(Options(merge=True))
        await sites.apply(b"/b")
        for key in KEYS[:2]:
            assert await site_b.tree.lookup(site_b.bucket, key) is None
            history = await site_b.versions.of(site_b.bucket, key)
            markers = [version.metadata.deleted for version in history]
            assert (markers[0], sum(markers)) == (True, 1 if is_deletion_later else 2)
            assert history[0].id == history[0].position
            assert await site_b.versions.remove_version(site_b.bucket, key, history[0].id)
            assert (await site_b.etags(key))[0] == "b"

    with_sites(scenario)


@pytest.mark.parametrize("both_changed", [False, True])
def test_a_merge_adopts_the_policy_and_the_bucket_settings_that_protect(
    *, both_changed: bool
) -> None:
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
        assert "settings: block" in conflicts[b"bucket:/b"].reason
        if both_changed:
            await sites.apply(b"/b")
        assert await read_settings(sites.b, bucket.ino) == BucketConfiguration(
            block=PublicAccessBlock(configured=True, restrict=True, block_acls=True),
            policy="{}",
            versioning=ENABLED,
            lock=LockConfiguration() if both_changed else None,
            tags={"a": "b"},
        )

    with_sites(scenario)


async def set_policy(files: Files, bucket: Bucket, names: str) -> None:
    """Set a policy with an Allow for each lower-case letter, and a Deny for each capital."""
    statements = [{"Sid": n, "Effect": "Deny" if n.isupper() else "Allow"} for n in names]
    text = json.dumps({"Statement": statements}) if names else ""
    await write_setting(files, bucket, "author", policy.signed(text, 7) if text else None)
    await write_setting(files, bucket, "policy", text)


@pytest.mark.parametrize(
    ("common", "old_primary", "promoted", "merge", "expected"),
    [
        ("ab", "", "ab", True, ""),
        ("ab", "ac", "ab", True, "ac"),
        ("ab", "ab", "abc", True, "abc"),
        ("ab", "ac", "", True, ""),
        ("ab", "a", "abcD", True, "aD"),
        ("a", "abC", "ad", True, "adC"),
        ("aB", "a", "aBc", True, "aBc"),
        ("ab", "", "ab", False, ""),
        ("abD", "acE", "abD", False, "aDE"),
        ("", "a", "", False, ""),
    ],
)
def test_a_right_that_either_site_took_from_a_policy_stays_withdrawn(
    common: str, old_primary: str, promoted: str, expected: str, *, merge: bool
) -> None:
    async def scenario(sites: Sites) -> None:
        bucket = Bucket("b", (await sites.first.make_directories("/b")).ino, GATEWAY)
        await set_policy(sites.first, bucket, common)
        await sites.diverge()
        await trio.sleep(1)
        await set_policy(sites.a, bucket, old_primary)
        await set_policy(sites.b, bucket, promoted)
        await Site(sites.b, bucket.ino).put(b"new", "so the unit is set aside")
        conflicts = await sites.merge(Options(merge=merge))
        settings = await read_settings(sites.b, bucket.ino)
        statements = json.loads(settings.policy or '{"Statement": []}')["Statement"]
        assert "".join(one["Sid"] for one in statements) == expected
        assert policy.author_of(settings) == (7 if expected else None)
        assert (b"bucket:/b" in conflicts) == (old_primary not in {common, expected})

    with_sites(scenario)


def test_a_later_bucket_of_the_same_name_is_not_opened_by_the_old_primary() -> None:
    async def scenario(sites: Sites) -> None:
        bucket = Bucket("b", (await sites.first.make_directories("/b")).ino, GATEWAY)
        await sites.diverge()
        await trio.sleep(1)
        await set_policy(sites.a, bucket, "a")
        await sites.b.rmdir(ROOT_INO, b"b")
        later = (await sites.b.make_directories("/b")).ino
        assert b"bucket:/b" in await sites.merge(Options(merge=True))
        assert not (await read_settings(sites.b, later)).policy

    with_sites(scenario)


def test_a_bucket_that_the_old_primary_removed_keeps_its_new_objects_but_no_allow() -> None:
    async def scenario(sites: Sites) -> None:
        bucket = Bucket("b", (await sites.first.make_directories("/b")).ino, GATEWAY)
        await set_policy(sites.first, bucket, "a")
        await sites.diverge()
        await trio.sleep(1)
        await sites.a.rmdir(ROOT_INO, b"b")
        await Site(sites.b, bucket.ino).put(b"new", "kept")
        assert list(await sites.merge(Options(merge=True))) == [b"/b"]
        assert not (await read_settings(sites.b, bucket.ino)).policy
        assert await Site(sites.b, bucket.ino).etags(b"new") == ["kept"]

    with_sites(scenario)


def test_a_block_and_the_end_of_a_public_acl_close_a_bucket_that_is_set_aside() -> None:
    public = {bucket_settings.ACL: b"http://acs.amazonaws.com/groups/global/AllUsers"}
    block = bucket_settings.PREFIX + b"block"
    merged = bucket_settings.withdrawn(public, public, {block: b'{"restrict":true}'}, adopt=False)
    assert json.loads(merged[block]) == {"configured": True, "restrict": True, "ignore_acls": True}
    assert bucket_settings.withdrawn(public, {}, {}, adopt=True) == public


@pytest.mark.parametrize("unreadable", [False, True])
def test_policies_that_cannot_be_combined_block_the_bucket(*, unreadable: bool) -> None:
    def denying(name: str) -> dict[bytes, bytes]:
        long = name * (bucket_settings._POLICY_BYTES_MAX // 2)
        text = json.dumps({"Statement": {"Effect": "Deny", "Sid": long}})
        return {bucket_settings.PREFIX + b"policy": json.dumps(text[unreadable:]).encode()}

    (value,) = bucket_settings.withdrawn(denying("a"), {}, denying("b"), adopt=True).values()
    with pytest.raises(S3Error, match="a list named Statement"):
        policy.parse_policy(json.loads(value), "b")
