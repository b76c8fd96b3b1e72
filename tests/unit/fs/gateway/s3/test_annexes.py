"""Tests that the S3 gateway's internal per-directory files are inaccessible from mounts.

At feature level 4 hidden S3 state belongs to its directory; no mount can see or change it.
"""

from __future__ import annotations

import errno
from functools import partial

import pytest

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Caller
from cfs.core.api.quota import USER, Domain
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands, quota, trash
from cfs.core.meta.quota_commands import Cap
from cfs.fs.client.numbers import snapshot_ino
from cfs.fs.client.tree_copy import TreeCopy
from cfs.fs.gateway.s3.objects import versions
from tests.unit.fs.client.test_tree_copy import no_pace
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, BOB, Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_permissions import prefixes_of
from tests.unit.fs.gateway.s3.test_races import body_of
from tests.unit.fs.gateway.s3.test_uploads import begin, complete, send
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

KEYS = ["d/", "d//x", "d/f", "d/" + "y" * 300]


def propose(served: Served, *wanted: commands.Command) -> None:
    batch = commands.Batch(served.world.clock.time_ns(), wanted)
    served.do(served.world.groups[1].propose, commands.encode_batch(batch))


def fill(s3, bucket: str) -> dict[tuple[str, str], tuple[bytes, str]]:
    """Store two versions of each kind of S3 key; return the bucket's data and ETags."""
    set_versioning(s3, bucket)
    for key in KEYS:
        for body in (b"1", b"2"):
            s3.put_object(Bucket=bucket, Key=key, Body=body)
    return contents(s3, bucket)


def contents(s3, bucket: str) -> dict[tuple[str, str], tuple[bytes, str]]:
    """Return the data and ETag of every object in a bucket, by key and version id."""
    by_version = {}
    for key, version, _, is_marker in versions_of(s3, bucket):
        if not is_marker:
            got = s3.get_object(Bucket=bucket, Key=key, VersionId=version)
            by_version[key, version] = got["Body"].read(), got["ETag"]
    return by_version


def test_a_mount_sees_only_the_files(s3, served, bucket) -> None:
    fill(s3, bucket)
    begin(s3, bucket)
    mount = Mount(served, bucket)
    assert (mount.names(), mount.names("d")) == (["d"], ["f"])
    directory, file = mount.stat("d").ino, mount.stat("d/f").ino
    assert not mount.call("listxattr", directory) | mount.call("listxattr", file)
    for operation, *arguments in (
        ("lookup", directory, ANNEX),
        ("rmdir", directory, ANNEX),
        ("mkdir", file, ANNEX, 0o700),
        ("mkdir", ROOT_INO, ANNEX, 0o700),
        ("rename", directory, ANNEX, directory, b"x"),
        ("getxattr", file, b"user.s3"),
        ("setxattr", file, b"user.s3", b"{}"),
        ("removexattr", file, b"user.s3"),
    ):
        with pytest.raises(FsError):
            mount.call(operation, *arguments)


def test_hidden_state_moves_and_disappears_with_its_directory(s3, served, bucket) -> None:
    mount, ann = Mount(served, bucket, ANN), served.client(ANN)
    Mount(served, bucket).chown("", ANN)
    before = fill(ann, bucket)
    assert len(before) == 2 * len(KEYS)
    mount.rename("d", "e")
    assert contents(s3, bucket) == {("e" + k[1:], v): item for (k, v), item in before.items()}
    mount.remove("e")
    assert (versions_of(s3, bucket), mount.stat().size) == ([], 0)


def test_a_directory_with_only_a_folder_key_can_be_renamed_over(s3, served, bucket) -> None:
    mount = Mount(served, bucket)
    for key in ("new/f", "old/"):
        s3.put_object(Bucket=bucket, Key=key)
    mount.rename("new", "old")
    assert keys_of(s3, bucket) == ["old/f"]


def test_rmdir_spares_what_the_user_may_not_remove(s3, served, bucket) -> None:
    s3.put_object(Bucket=bucket, Key="d//x", Body=b"root's")
    Mount(served, bucket).chown("", ANN)
    with pytest.raises(FsError) as refusal:
        Mount(served, bucket, ANN).remove("d")
    assert (refusal.value.errno, keys_of(s3, bucket)) == (errno.ENOTEMPTY, ["d//x"])


def test_a_locked_version_becomes_noncurrent_and_keeps_its_directory(s3, served, bucket) -> None:
    target, mount = {"Bucket": bucket, "Key": "d/f"}, Mount(served, bucket)
    set_versioning(s3, bucket)
    s3.put_object(**target, Body=b"unlocked")
    locked = {**target, "VersionId": s3.put_object(**target, Body=b"locked")["VersionId"]}
    hold = partial(served.files.retention.set, mount.stat("d/f").ino)
    served.do(partial(hold, legal_hold=True))
    s3.delete_object(**target, VersionId=s3.put_object(**target, Body=b"newer")["VersionId"])
    assert code_of(s3.delete_object, **locked) == "AccessDenied"
    assert mount.read("d/f") == b"locked", "it has two names now, and loses neither"
    s3.delete_object(**target)
    with pytest.raises(FsError):
        mount.remove("d")
    assert (len(contents(s3, bucket)), prefixes_of(s3, bucket)) == (2, [])
    served.do(partial(hold, legal_hold=False))
    mount.remove("d")
    assert versions_of(s3, bucket) == []


def test_an_immutable_directory_takes_no_hidden_key(s3, served, bucket) -> None:
    s3.put_object(Bucket=bucket, Key="d//x")
    ino = Mount(served, bucket).stat("d").ino
    served.do(partial(served.files.retention.set_flags, ino, immutable=True))
    assert code_of(s3.put_object, Bucket=bucket, Key="d//y") == "AccessDenied"
    assert code_of(s3.delete_object, Bucket=bucket, Key="d//x") == "AccessDenied"


@pytest.mark.parametrize("keys", [("out", "out/a/part"), ("out/a/part", "out")])
def test_a_hidden_key_becomes_a_file_when_its_blocker_is_deleted(s3, served, bucket, keys) -> None:
    mount = Mount(served, bucket)
    mount.chmod("", 0o777)
    s3.put_object(Bucket=bucket, Key=keys[0])
    served.client(BOB).put_object(Bucket=bucket, Key=keys[1], Body=b"rows")
    s3.delete_object(Bucket=bucket, Key=keys[0])
    assert (mount.read(keys[1]), mount.stat("out").uid) == (b"rows", BOB.uid)
    assert (keys_of(s3, bucket), mount.stat().size) == ([keys[1]], 1)


def test_a_key_that_becomes_a_file_stays_anchored(s3, served, bucket) -> None:
    mount = Mount(served, bucket)
    for key in ("out", "out/part"):
        s3.put_object(Bucket=bucket, Key=key)
    served.do(served.files.retention.anchor, mount.stat().ino, mount.stat().ino)
    s3.delete_object(Bucket=bucket, Key="out")
    with pytest.raises(FsError, match="cannot be renamed"):
        mount.rename("out", "away")


def test_a_listing_reads_only_the_directories_of_its_prefix(s3, served, bucket, monkeypatch):
    set_versioning(s3, bucket)
    for key in ("a/one", "a/one", *(f"t/p={n}/" for n in range(5)), "t/f", "t/f"):
        s3.put_object(Bucket=bucket, Key=key)
    files, read = served.gateway.expiry._files, []
    pages = files.pages
    monkeypatch.setattr(files, "pages", lambda ino, **more: read.append(ino) or pages(ino, **more))
    assert len(versions_of(s3, bucket, Prefix="a/")) == 2
    assert len(read) == 3, "the directory, its versions, and those of the key"


def test_a_page_of_versions_reads_only_those_that_it_shows(s3, bucket, monkeypatch) -> None:
    set_versioning(s3, bucket)
    ids = [s3.put_object(Bucket=bucket, Key=key)["VersionId"] for key in "a" * 9 + "b" * 3]
    read, describe = [], versions.describe
    monkeypatch.setattr(
        versions, "describe", lambda *arguments: read.extend(arguments[1]) or describe(*arguments)
    )
    first = s3.list_object_versions(Bucket=bucket, MaxKeys=2)
    second = s3.list_object_versions(
        Bucket=bucket, MaxKeys=2, KeyMarker="a", VersionIdMarker=first["NextVersionIdMarker"]
    )
    assert [item["VersionId"] for item in first["Versions"] + second["Versions"]] == ids[8:4:-1]
    assert len(read) == 6


def test_parts_count_once_and_stay_out_of_the_trash(s3, served, bucket) -> None:
    Mount(served, bucket).chown("", BOB)
    bob, domain, state = served.client(BOB), Domain(USER, BOB.uid), served.world.shared.state
    upload = begin(bob, bucket)
    parts = send(bob, upload, [bytes(100_000)])
    used = quota.usage(state, domain).bytes

    def limit(size: int, version: int) -> commands.Command:
        cap = Cap(domain=domain, bytes=size, inodes=-1)
        return commands.SetCaps(term=1, caps=(cap,), version=version)

    propose(served, limit(used + 1000, 1), commands.SetTrash(keep_s=3600))
    try:
        assert code_of(complete, s3=bob, upload=upload, parts=parts, IfMatch="x") == "NoSuchKey"
        assert quota.usage(state, domain).bytes == used
        complete(bob, upload, parts)
        assert not list(trash.listing(state, b"", 9))
    finally:
        propose(served, limit(-1, 2), commands.SetTrash(keep_s=0))
    assert body_of(s3, Bucket=bucket, Key="whole") == bytes(100_000)


def test_hidden_files_with_data_go_to_the_trash_of_their_directory(s3, served, bucket) -> None:
    mount, state = Mount(served, bucket), served.world.shared.state
    set_versioning(s3, bucket)
    old = s3.put_object(Bucket=bucket, Key="d//x", Body=b"1")["VersionId"]
    s3.put_object(Bucket=bucket, Key="d//x", Body=b"2")
    s3.put_object(Bucket=bucket, Key="d/")
    top, directory = mount.stat().ino, mount.stat("d").ino
    propose(served, commands.SetTrash(keep_s=3600))
    try:
        mount.remove("d")
        served.do(served.files.sync)
        assert {(item.parent, item.name) for item in trash.listing(state, b"", 9)} == {
            (top, b"d"),
            (directory, b".s3-=%2Fx"),
            (directory, b".s3-" + old.encode()),
        }
    finally:
        propose(served, commands.SetTrash(keep_s=0), commands.EmptyTrash(before_ns=1 << 62))


@pytest.mark.parametrize("caller", [None, Caller(ANN.uid, ANN.gid)], ids=["root", "owner"])
def test_a_snapshot_restores_versions_keys_and_etags(s3, served, bucket, caller) -> None:
    ann, mount, world = served.client(ANN), Mount(served, bucket), served.world
    mount.chown("", ANN)
    before, epoch = fill(ann, bucket), len(world.snapshots) + 1
    propose(served, commands.TakeSnapshot(epoch=epoch))
    world.snapshots += (Snapshot(epoch=epoch, name=f"s{epoch}", scope=1, path="/", created_ms=0),)
    mount.remove("d")
    for key in ("/later", "later//x"):
        ann.put_object(Bucket=bucket, Key=key, Body=b"x")

    async def restore(ino: int) -> None:
        files = await world.client(f"job{epoch}")
        copy = TreeCopy(files, restore=True, remove=True, caller=caller, mark=b"1", pace=no_pace)
        await copy.begin(snapshot_ino(epoch, ino), ino, b"")
        while await copy.step():
            pass
        await files.close()

    served.do(restore, mount.stat().ino)
    assert contents(ann, bucket) == before
    assert mount.names("d") == ["f"]


def test_a_clone_cannot_be_named_into_an_annex(served, bucket) -> None:
    mount = Mount(served, bucket)
    mount.mkdir("forged")

    async def clone(source: int, parent: int) -> None:
        files, caller = await served.world.client("clone"), Caller(ANN.uid, ANN.gid)
        copy = TreeCopy(files, restore=False, remove=False, caller=caller, mark=b"1", pace=no_pace)
        await copy.begin(source, parent, ANNEX)

    with pytest.raises(FsError, match="not a file name"):
        served.do(clone, mount.stat("forged").ino, mount.stat().ino)
