"""Tests that version ids and bucket protection survive restores, clones and changes on a mount."""

from __future__ import annotations

import json
import os
from functools import partial
from typing import Any

import pytest

from cfs.core.api.meta import Caller
from cfs.core.api.snapshots import Snapshot
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands
from cfs.fs.client.numbers import snapshot_ino
from cfs.fs.client.tree_copy import CopyProgress, TreeCopy
from tests.unit.fs.client.test_tree_copy import no_pace
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, NUMBERS
from tests.unit.fs.gateway.s3.test_annexes import contents, propose
from tests.unit.fs.gateway.s3.test_locks import LOCKS, UNTIL
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import body_of
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of
from tests.unit.fs.gateway.s3.users import Users, may

CALLERS = pytest.mark.parametrize("caller", [None, Caller(ANN.uid, ANN.gid)], ids=["root", "owner"])
SWITCHES = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")


def snapshot(users: Users, path: str) -> int:
    """Take a snapshot, and return the inode number that a path has in it."""
    world = users.served.world
    users.served.do(users.served.files.sync)
    epoch = len(world.snapshots) + 1
    propose(users.served, commands.TakeSnapshot(epoch=epoch))
    world.snapshots += (Snapshot(epoch=epoch, name=f"s{epoch}", scope=1, path="/", created_ms=0),)
    return snapshot_ino(epoch, users.stat(path).ino)


def copy(users: Users, source: int, path: str, **options: Any) -> CopyProgress:
    """Restore an inode of a snapshot to a path, or clone one with `restore=False`."""
    directory, _, name = path.rpartition("/")
    parent = users.stat(directory).ino if directory else ROOT_INO

    async def run() -> CopyProgress:
        files = await users.served.world.client(f"job{next(NUMBERS)}")
        settings = {"restore": True, "remove": False, "caller": None} | options
        job = TreeCopy(files, mark=b"1", pace=no_pace, **settings)
        await job.begin(source, parent, name.encode())
        while await job.step():
            pass
        await files.close()
        return job.cursor.done

    done: CopyProgress = users.served.do(run)
    return done


def overwrite(users: Users, ino: int, data: bytes) -> None:
    files, do = users.served.files, users.served.do
    handle = do(files.open, ino, os.O_WRONLY)
    do(files.write, handle, 0, data)
    do(files.release, handle)


class Ledger:
    """Remembers the bytes of every version id that a bucket has listed, and finds any change."""

    def __init__(self, s3: Any, bucket: str) -> None:
        self._s3, self._bucket = s3, bucket
        self._seen: dict[tuple[str, str], bytes] = {}

    def check(self) -> list[bytes]:
        """Compare all ids with their earlier bytes; return the bytes of the listed versions."""
        s3, bucket = self._s3, self._bucket
        listed = versions_of(s3, bucket)
        assert len({item[:2] for item in listed}) == len(listed), "an id is listed twice"
        assert versions_of(s3, bucket, 1) == listed
        now = {version: data for version, (data, _) in contents(s3, bucket).items()}
        for (key, version), data in self._seen.items():
            target = {"Bucket": bucket, "Key": key, "VersionId": version}
            if (key, version) in now:
                assert now[key, version] == data
            else:
                assert code_of(s3.get_object, **target) == "NoSuchVersion"
        for key, version, latest, marker in listed:
            if latest and not marker:
                assert s3.head_object(Bucket=bucket, Key=key).get("VersionId", version) == version
        self._seen |= now
        return sorted(now.values())


def test_a_restored_copy_never_answers_for_a_locked_version(users: Users) -> None:
    ann, bucket = users.ann, users.bucket(ObjectLockEnabledForBucket=True)
    target, ledger = {"Bucket": bucket, "Key": "k"}, Ledger(ann, bucket)
    locked = ann.put_object(**target, Body=b"real", **LOCKS["compliance"])["VersionId"]
    source = snapshot(users, f"/{bucket}/k")
    ann.delete_object(**target)
    copy(users, source, f"/{bucket}/k")
    assert ledger.check() == [b"real", b"real"]
    assert not may(ann.delete_object, bucket, "k", VersionId=locked)
    overwrite(users, users.stat(f"/{bucket}/k").ino, b"fake")
    assert ledger.check() == [b"fake", b"real"]
    newest = ann.put_object(**target, Body=b"new")["VersionId"]
    assert ledger.check() == [b"fake", b"new", b"real"]
    ann.delete_object(**target, VersionId=newest)
    assert body_of(ann, **target) == b"fake"
    assert ann.head_object(**target, VersionId=locked)["ObjectLockMode"] == "COMPLIANCE"


@pytest.mark.parametrize("state", ["current", "noncurrent", "promoted"])
def test_a_write_on_a_mount_gives_a_version_a_new_id(users: Users, state: str) -> None:
    ann, bucket = users.ann, users.bucket()
    set_versioning(ann, bucket)
    target, ledger = {"Bucket": bucket, "Key": "k"}, Ledger(ann, bucket)
    ann.put_object(**target, Body=b"old")
    ino = users.stat(f"/{bucket}/k").ino
    if state != "current":
        second = ann.put_object(**target, Body=b"second")["VersionId"]
        if state == "promoted":
            ann.delete_object(**target, VersionId=second)
    for data in (b"one", b"two"):
        ledger.check()
        overwrite(users, ino, data)
    ann.put_object_tagging(**target, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    listed = versions_of(ann, bucket)
    assert b"two" in ledger.check()
    ann.delete_object(**target)
    assert {item[1] for item in listed} < {item[1] for item in versions_of(ann, bucket)}
    for _, version, _, _ in versions_of(ann, bucket):
        ann.delete_object(**target, VersionId=version)
    assert ledger.check() == []


def test_a_new_file_does_not_take_the_id_null(users: Users) -> None:
    ann, bucket = users.ann, users.bucket("k")
    target, ledger = {"Bucket": bucket, "Key": "k"}, Ledger(ann, bucket)
    set_versioning(ann, bucket)
    ledger.check()
    ann.delete_object(**target)
    Mount(users.served, bucket, ANN).write("k", b"mount")
    assert ledger.check() == [b"data", b"mount"]
    for _ in range(2):  # a client repeats the request
        ann.delete_object(**target, VersionId="null")
    assert ledger.check() == [b"mount"]
    ann.put_object(**target, Body=b"put")
    assert ledger.check() == [b"mount", b"put"]


@CALLERS
def test_a_rollback_leaves_locked_versions_and_does_the_rest(users: Users, caller: Any) -> None:
    ann, bucket = users.ann, users.bucket("a", "z", ObjectLockEnabledForBucket=True)
    source, ledger = snapshot(users, f"/{bucket}"), Ledger(ann, bucket)
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": UNTIL}
    for key in ("a", "new", "d/e/f", "d/e/f", "d//odd"):
        ann.put_object(Bucket=bucket, Key=key, Body=b"locked", **lock)
    for key in ("d/e/g", "other/h", "z"):
        ann.put_object(Bucket=bucket, Key=key, Body=b"later")
    ledger.check()
    assert copy(users, source, f"/{bucket}", remove=True, caller=caller).locked == 5
    assert keys_of(ann, bucket) == ["a", "d//odd", "d/e/f", "new", "z"]
    assert body_of(ann, Bucket=bucket, Key="z") == b"data"
    assert ledger.check().count(b"locked") == 5


@CALLERS
@pytest.mark.parametrize("opening", ["policy", "acl", "acl and chmod"])
def test_a_restore_reopens_no_bucket(users: Users, caller: Any, opening: str) -> None:
    ann, bucket = users.ann, users.bucket("k")
    if opening == "policy":
        users.allow(bucket, "*", "s3:*")
    else:
        ann.put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert may(users.anonymous.list_objects, bucket)
    source = snapshot(users, f"/{bucket}")
    if opening == "policy":
        ann.delete_bucket_policy(Bucket=bucket)
    elif opening == "acl":
        ann.put_bucket_acl(Bucket=bucket, ACL="private")
    else:
        users.change(f"/{bucket}", mode=0o700)
    copy(users, source, f"/{bucket}", caller=caller)
    assert not any(may(s3.list_objects, bucket) for s3 in (users.anonymous, users.bob))
    Mount(users.served, bucket).remove("k")
    ann.delete_bucket(Bucket=bucket)
    copy(users, source, f"/{bucket}", caller=caller)
    assert keys_of(ann, bucket) == ["k"]
    assert not any(may(s3.list_objects, bucket) for s3 in (users.anonymous, users.bob))
    ann.delete_public_access_block(Bucket=bucket)
    assert may(users.anonymous.list_objects, bucket)


def test_a_restore_keeps_later_settings_and_a_clone_has_no_object_lock(users: Users) -> None:
    ann, bucket = users.ann, users.bucket("k")
    source, named = snapshot(users, f"/{bucket}"), {"Bucket": bucket}
    set_versioning(ann, bucket)
    ann.put_object_lock_configuration(
        **named, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"}
    )
    block = dict.fromkeys(SWITCHES, True)
    ann.put_public_access_block(**named, PublicAccessBlockConfiguration=block)
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject"}
    policy = json.dumps({"Statement": deny | {"Resource": "arn:aws:s3:::*/*"}})
    ann.put_bucket_policy(**named, Policy=policy)
    users.change(f"/{bucket}", mode=0o777)
    copy(users, source, f"/{bucket}", remove=True)
    copy(users, users.stat(f"/{bucket}").ino, f"/{bucket}-clone", restore=False)
    for name in (bucket, f"{bucket}-clone"):
        assert users.stat(f"/{name}").mode & 0o777 == 0o700
        assert ann.get_bucket_versioning(Bucket=name)["Status"] == "Enabled"
        assert ann.get_public_access_block(Bucket=name)["PublicAccessBlockConfiguration"] == block
        assert not may(ann.delete_object, name, "k")
    assert ann.get_object_lock_configuration(**named)
    missing = code_of(partial(ann.get_object_lock_configuration, Bucket=f"{bucket}-clone"))
    assert missing == "ObjectLockConfigurationNotFoundError"


@pytest.mark.parametrize("writer", ["root", "policy", "group"])
def test_the_owner_controls_prefixes_that_others_create(users: Users, writer: str) -> None:
    ann, bucket = users.ann, users.bucket()
    if writer == "policy":
        rule = {"Effect": "Allow", "Principal": {"AWS": "bob"}, "Action": "s3:*"}
        policy = {"Statement": rule | {"Resource": f"arn:aws:s3:::{bucket}/*"}}
        users.root.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    elif writer == "group":
        controls = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
        ann.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls=controls)
        users.change(f"/{bucket}", gid=1002, mode=0o770)
    for key in ("a/b/1", "a/b/2"):
        (users.root if writer == "root" else users.bob).put_object(Bucket=bucket, Key=key)
    for key in ("a/b/1", "a/3"):
        ann.put_object(Bucket=bucket, Key=key)
    for key in keys_of(ann, bucket):
        ann.delete_object(Bucket=bucket, Key=key)
    assert Mount(users.served, bucket).names() == []


def test_no_lifecycle_rule_deletes_a_recovered_copy(users: Users) -> None:
    ann, bucket = users.ann, users.bucket("k")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    ann.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    source = snapshot(users, f"/{bucket}")
    for name, restore in (("restored", True), ("cloned", False)):
        copy(users, source, f"/{bucket}-{name}", restore=restore)
    users.served.do(users.served.gateway.expiry.run_once)
    left = [keys_of(ann, bucket + name) for name in ("", "-restored", "-cloned")]
    assert left == [[], ["k"], ["k"]]
