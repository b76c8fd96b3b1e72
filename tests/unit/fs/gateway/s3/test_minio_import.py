"""The import from MinIO: passes over a source that misbehaves.

`tests/system/test_minio_move.py` compares the result with a real MinIO.
"""

import hashlib
import io
import json
import stat
import time
import uuid
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from botocore.exceptions import ClientError

from cfs.core.api.annex import ANNEX
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.minio import objects, source
from cfs.fs.gateway.s3.minio.buckets import SKEW_MS, BucketImport
from cfs.fs.gateway.s3.minio.identities import Deployment
from cfs.fs.gateway.s3.minio.removed import RemovedBuckets
from cfs.fs.gateway.s3.minio.source import Rejected, Source, Version, VersionPage
from cfs.fs.gateway.s3.minio.tally import Tally
from cfs.fs.gateway.s3.objects.keys import UNFINISHED
from cfs.fs.gateway.s3.objects.tree import GATEWAY
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import NUMBERS, ROOT, http_request
from tests.unit.fs.gateway.s3.temporary import allow
from tests.unit.fs.gateway.s3.test_minio_hidden import drive_of, matching


class FakeSource:
    """One versioned bucket, listed two versions at a time. `faults` strike a key's downloads."""

    def __init__(self, name):
        self.name, self.created_ms = name, 5
        self.stored, self.data, self.faults, self.documents = [], {}, {}, {}
        self.unlisted, self.skipped, self.usage, self.removed = set(), set(), {}, False
        self.documents["versioning"] = (
            b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        )

    def add(self, key, data, time_s=1):
        etag = hashlib.md5(data or b"").hexdigest()
        name = str(uuid.UUID(int=len(self.data)))
        version = Version(key, name, time_s * 10**9, data is None, etag, len(data or b""), {}, {})
        self.stored.insert(0, version)
        self.data[name] = data
        return version

    def setting(self, _bucket, subresource):
        return self.documents.get(subresource, b"")

    def admin(self, name, **_):
        listed = {one.key for one in self.stored if one.id not in self.unlisted | self.skipped}
        counts = {self.name: {"objectsCount": len(listed)}} | self.usage
        return json.dumps({"bucketsUsageInfo": counts} if name == "datausageinfo" else {})

    def inspect(self, _bucket, pattern):
        if fault := self.faults.get("inspect"):
            raise fault
        return matching(drive_of(one.key.decode() for one in self.stored), pattern)

    def creation_times(self):
        return {self.name: self.created_ms}

    def is_gone(self, _bucket, key):
        if fault := self.faults.pop(key, None):
            raise fault
        return all(version.key != key for version in self.stored)

    def is_removed(self, _bucket):
        if isinstance(self.removed, Exception):
            raise self.removed
        return self.removed

    def versions(self, _bucket, after):
        hidden = self.unlisted | (set() if "prefix" in after else self.skipped)
        listed = sorted((one for one in self.stored if one.id not in hidden), key=lambda v: v.key)
        listed = [one for one in listed if one.key.decode().startswith(after.get("prefix", ""))]
        at = int(after.get("at", 0))
        following = {**after, "at": at + 2} if at + 2 < len(listed) else None
        return VersionPage(listed[at : at + 2], following)

    def download(self, _bucket, version):
        fault = self.faults.pop(version.key, None)
        if callable(fault):
            fault = fault()
        if isinstance(fault, Exception):
            raise fault
        body = io.BytesIO(fault or self.data[version.id])
        return SimpleNamespace(headers={}, read_into=body.readinto, close=body.close)


@pytest.fixture
def moved(served, monkeypatch):
    monkeypatch.setattr(objects, "PAUSE_S", 0.0)
    bucket = f"imported-{next(NUMBERS)}"
    minio, s3, deployment = FakeSource(bucket), served.client(), Deployment(bucket, keys=(ROOT,))

    def run(*, delete=False, removed=None):
        """Make a pass over the bucket, or else call `removed` with the removed buckets."""
        messages = []
        tally = Tally(lambda _kind, message: messages.append(message))
        ports = {"clock": SystemClock(), "threads": TrioThreads(), "entropy": SystemEntropy()}

        async def one_pass():
            files = await served.world.client(f"import-{next(NUMBERS)}")
            copier = objects.Copier(files=files, source=minio, tally=tally, delete=delete, **ports)
            if removed is not None:
                await removed(RemovedBuckets(copier, deployment, ROOT_INO))
                return
            await BucketImport(copier, deployment, ROOT_INO, GATEWAY).run(bucket)

        served.do(one_pass)
        return tally.counts, messages

    def contents():
        versions = s3.list_object_versions(Bucket=bucket).get("Versions", [])
        reads = (
            s3.get_object(Bucket=bucket, Key=v["Key"], VersionId=v["VersionId"]) for v in versions
        )
        return [read["Body"].read() for read in reads]

    return SimpleNamespace(minio=minio, run=run, contents=contents, s3=s3, bucket=bucket)


def test_passes_converge_in_spite_of_faults(moved):
    minio = moved.minio
    first, *_ = (minio.add(b"a", data) for data in (b"a1", b"a2", b"a3"))  # all at one time
    for key in (b"b", b"c", b"d"):
        minio.add(key, key)

    def replace():
        minio.stored[0] = minio.stored[0]._replace(modified_ns=2 * 10**9)
        return Rejected("replaced", 412)

    minio.faults = {b"b": Unavailable("busy"), b"c": b"X", b"d": replace}
    counts, messages = moved.run()
    assert (counts.copied, counts.postponed, counts.failures) == (4, 1, 1)
    assert messages == [f"{moved.bucket}/c: the bytes that MinIO sends do not match its checksum"]
    assert moved.contents() == [b"a3", b"a2", b"a1", b"b"]

    minio.add(b"a", None, time_s=2)
    minio.stored = [version for version in minio.stored if version.key != b"b"]
    assert moved.run()[0].copied == 3
    assert moved.contents() == [b"a3", b"a2", b"a1", b"b", b"c", b"d"]
    assert [o["Key"] for o in moved.s3.list_objects_v2(Bucket=moved.bucket)["Contents"]] == [*"bcd"]
    old = moved.s3.get_object(Bucket=moved.bucket, Key="a", VersionId=first.id)
    assert (old["Body"].read(), old["LastModified"].timestamp()) == (b"a1", 1)

    moved.s3.copy_object(Bucket=moved.bucket, Key="e", CopySource=f"{moved.bucket}/d")
    moved.s3.put_object(Bucket=moved.bucket, Key="c", Body=b"ours")
    counts, messages = moved.run(delete=True)
    assert (counts.copied, counts.deleted, counts.failures) == (0, 1, 1)
    assert moved.contents() == [b"a3", b"a2", b"a1", b"ours", b"c", b"d", b"d"]


def test_a_copy_is_deleted_only_when_minio_says_that_it_is_gone(moved):
    minio, data = moved.minio, [b"gone", b"hidden", b"paged2", b"paged1", b"unknown"]
    added = {one: minio.add(one.rstrip(b"12"), one) for one in reversed(data)}
    assert moved.run()[1] == []
    minio.stored = [one for one in minio.stored if one.key not in {b"gone", b"unknown"}]
    minio.unlisted, minio.skipped = {added[b"hidden"].id}, {added[b"paged1"].id}
    minio.faults[b"unknown"] = Rejected("no such bucket", 404, "NoSuchBucket")
    counts, messages = moved.run(delete=True)
    assert (counts.deleted, counts.failures, moved.contents()) == (1, 2, data[1:])
    assert "/hidden: MinIO has it but does not list it" in min(messages)

    minio.stored.remove(added[b"paged1"])
    assert moved.run(delete=True)[0].deleted == 2
    assert moved.contents() == [b"hidden", b"paged2"]


@pytest.mark.parametrize(
    ("counted", "message", "failures"),
    [
        (0, "", 0),
        (1, "", 0),
        (2, "", 0),
        (3, "lists 2 keys, but counted 3", 1),
    ],
)
def test_a_bucket_with_more_keys_than_its_listing_fails(moved, counted, message, failures):
    for key in (b"a", b"a", b"b"):
        moved.minio.add(key, key)
    moved.minio.usage[moved.bucket] = {"objectsCount": counted}
    counts, messages = moved.run()
    assert (counts.failures, [message in one for one in messages]) == (
        failures,
        [True] * bool(message),
    )


def test_a_hidden_key_is_copied_or_named_although_minio_has_not_counted_it(moved):
    minio = moved.minio
    _, child, deeper = (minio.add(key, key) for key in (b"a", b"a/b", b"a/c/d"))
    minio.unlisted, minio.skipped = {child.id}, {deeper.id}
    counts, (message,) = moved.run()
    assert (counts.failures, moved.contents()) == (1, [b"a", b"a/c/d"])
    assert message.startswith(f"bucket {moved.bucket}: a/b cannot be copied")
    minio.stored.remove(child)
    assert moved.run(delete=True)[1] == []
    assert moved.contents() == [b"a", b"a/c/d"]


def test_an_object_that_minio_refuses_although_it_is_unchanged_fails(moved):
    moved.minio.add(b"a", b"a")
    moved.minio.faults[b"a"] = Rejected("precondition failed", 412)
    counts, _ = moved.run()
    assert (counts.failures, counts.postponed) == (1, 0)


def test_a_pass_that_cannot_search_for_hidden_keys_copies_the_others_and_fails(moved):
    moved.minio.add(b"a", b"a")
    moved.minio.faults["inspect"] = Rejected("denied by a proxy", 403)
    counts, (message,) = moved.run()
    assert (counts.failures, moved.contents()) == (1, [b"a"])
    assert message.endswith("the search for them has stopped: denied by a proxy")


@pytest.mark.parametrize("is_of_1_2", [False, True])
def test_a_bucket_that_was_made_again_opens_nothing_of_the_earlier(moved, served, is_of_1_2):
    minio, name, files = moved.minio, moved.bucket, served.gateway.objects.files
    minio.add(b"payroll", b"private")
    enabled = "<ObjectLockEnabled>Enabled</ObjectLockEnabled>"
    minio.documents["object-lock"] = (
        f"<ObjectLockConfiguration>{enabled}</ObjectLockConfiguration>".encode()
    )
    moved.run()
    ino = Mount(served, name).stat().ino
    assert served.do(files.getxattr, ino, b"user.s3.created") == b"5"
    if is_of_1_2:
        served.do(files.removexattr, ino, b"user.s3.created")
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    public["Resource"] = f"arn:aws:s3:::{name}/*"
    minio.stored, minio.documents = [], {"policy": json.dumps({"Statement": [public]}).encode()}
    minio.created_ms = time.time_ns() // 10**6 + SKEW_MS if is_of_1_2 else 6
    minio.add(b"logo", b"public")

    def anonymous():
        return [http_request(f"{served.url}/{name}/{key}")[0] for key in ("payroll", "logo")]

    counts, (message,) = moved.run()
    assert (counts.failures, "made it again" in message, anonymous()) == (1, True, [403, 403])
    minio.faults[b"payroll"] = Rejected("denied", 403)
    assert (moved.run(delete=True)[0].failures, anonymous()) == (2, [403, 403])
    assert (moved.run(delete=True)[1], anonymous()) == ([], [404, 200])
    assert moved.run()[1] == []
    with pytest.raises(ClientError, match="ObjectLockConfigurationNotFound"):
        moved.s3.get_object_lock_configuration(Bucket=name)


def test_the_copy_of_a_removed_bucket_is_closed_and_deleted_only_by_name(moved, served):
    minio, name = moved.minio, moved.bucket
    for key, data in ((b"d/a", b"a1"), (b"d/a", b"a2"), (b"d//b", b"b"), (b"d//b", None)):
        minio.add(key, data)
    public = allow("s3:GetObject", f"{name}/*", Principal={"AWS": ["*"]})
    minio.documents["policy"] = json.dumps({"Statement": [public]}).encode()
    moved.run()

    def close():
        return moved.run(delete=True, removed=lambda buckets: buckets.close_all([]))

    def delete():
        return moved.run(delete=True, removed=lambda buckets: buckets.delete(name))

    for minio.removed, failures in ((False, 0), (Rejected("denied", 403), 1)):
        assert (close()[0].failures, delete()[0].failures) == (failures, 1)
        assert http_request(f"{served.url}/{name}/d/a")[:2] == (200, b"a2")
    minio.removed = True
    assert [message.partition(";")[0] for message in close()[1]] == [
        f"the removal of bucket {name}"
    ]
    assert http_request(f"{served.url}/{name}/d/a")[0] == 403
    assert sorted(moved.contents()) == [b"a1", b"a2", b"b"]

    ours = moved.s3.put_object(Bucket=name, Key="ours", Body=b"ours")["VersionId"]
    counts, (message,) = delete()
    assert (counts.deleted, moved.contents(), "written in CFS" in message) == (4, [b"ours"], True)
    moved.s3.delete_object(Bucket=name, Key="ours", VersionId=ours)
    assert delete()[1] == []
    assert name not in [one["Name"] for one in moved.s3.list_buckets()["Buckets"]]


def test_a_file_that_was_moved_or_linked_in_cfs_outlives_its_original(moved, served):
    for key in (b"x", b"y"):
        moved.minio.add(key, key)
    moved.run()
    mount = Mount(served, moved.bucket)
    top = mount.stat().ino
    served.do(served.files.rename, top, b"x", top, b"moved")
    served.do(served.files.link, mount.stat("y").ino, top, b"linked")
    moved.minio.stored = []
    counts, messages = moved.run(delete=True)
    assert (counts.deleted, messages) == (1, [])
    assert (mount.read("moved"), mount.read("linked")) == (b"x", b"y")


@pytest.mark.parametrize("versioned", [False, True])
def test_an_object_that_is_written_in_cfs_during_a_download_stays(moved, versioned):
    minio, here = moved.minio, {"Bucket": moved.bucket, "Key": "k"}
    version = minio.add(b"k", b"from MinIO")
    if not versioned:
        minio.documents.clear()
        minio.stored, minio.data["null"] = [version._replace(id="null")], b"from MinIO"
    minio.faults[b"k"] = lambda: moved.s3.put_object(**here, Body=b"mine") and None
    counts, messages = moved.run()
    assert (counts.failures, moved.contents()) == (1, [b"mine"])
    assert "written in CFS" in messages[-1]


def test_an_object_that_is_written_in_cfs_while_a_deletion_is_confirmed_stays(moved):
    minio = moved.minio
    minio.documents.clear()
    minio.stored, minio.data["null"] = [minio.add(b"k", b"old")._replace(id="null")], b"old"
    moved.run()
    minio.stored = []
    minio.is_gone = lambda *_: bool(moved.s3.put_object(Bucket=moved.bucket, Key="k", Body=b"mine"))
    assert (moved.run(delete=True)[0].failures, moved.contents()) == (1, [b"mine"])


def test_an_imported_marker_does_not_hide_an_object_that_was_just_written_in_cfs(moved):
    moved.minio.add(b"k", b"old")
    moved.run()
    moved.minio.add(b"k", None, time_s=2)
    here, store = {"Bucket": moved.bucket, "Key": "k"}, objects.Copier._store

    async def late(*arguments, **more):
        await trio.to_thread.run_sync(lambda: moved.s3.put_object(**here, Body=b"mine"))
        return await store(*arguments, **more)

    with mock.patch.object(objects.Copier, "_store", late):
        assert moved.run()[0].failures == 1
    assert moved.s3.get_object(**here)["Body"].read() == b"mine"


def test_a_copy_that_was_renamed_in_cfs_is_no_removed_bucket(moved, served):
    moved.minio.add(b"a", b"a")
    moved.run()
    new, moved.minio.removed = f"{moved.bucket}-kept", True
    served.do(served.files.rename, ROOT_INO, moved.bucket.encode(), ROOT_INO, new.encode())
    assert moved.run(removed=lambda buckets: buckets.close_all([]))[1] == []
    assert moved.run(delete=True, removed=lambda buckets: buckets.delete(new))[0].failures == 1
    assert Mount(served, new).read("a") == b"a"


def test_a_pass_removes_the_temporary_files_of_an_interrupted_one(moved, served):
    minio, files, rename = moved.minio, served.gateway.objects.files, Files.rename
    for key, data in (
        (b"d/kept", b"1"),
        (b"d/kept", b"2"),
        (b"gone/deep/x", b"3"),
        (b"new/x", b"4"),
    ):
        minio.add(key, data)

    async def rename_some(self, parent, name, new_parent, new_name, *flags, **more):
        """Leave the temporary names behind that a killed process can."""
        if new_name not in {b"d", b"kept", b"gone", b"deep"}:
            raise Refused("killed")
        await rename(self, parent, name, new_parent, new_name, *flags, **more)

    async def names(ino):
        entries = [entry async for page in files.pages(ino, plain=True) for entry in page]
        below = [await names(entry.ino) for entry in entries if stat.S_ISDIR(entry.kind)]
        return {entry.name for entry in entries}.union(*below)

    killed = mock.AsyncMock(side_effect=Refused("killed"))
    in_steps = mock.patch.object(type(files.whole_files), "available", new=False)
    with in_steps, mock.patch.multiple(Files, rename=rename_some, unlink=killed, rmdir=killed):
        moved.run()
    top = Mount(served, moved.bucket).stat().ino
    assert sum(name.startswith(UNFINISHED) for name in served.do(names, top)) == 3
    minio.stored = [one for one in minio.stored if one.key != b"gone/deep/x"]
    assert moved.run()[1] == []
    assert moved.contents() == [b"2", b"1", b"4"]
    left = {name for name in served.do(names, top) if not name[:1].isdigit() and len(name) < 16}
    assert left == {b"d", b"kept", ANNEX, b"versions", b"=kept", b"new", b"x"}
    assert not any(name.startswith(UNFINISHED) for name in served.do(names, top))


def test_a_lifecycle_rule_never_deletes_more_than_it_did(moved):
    moved.minio.add(b"a", b"a")
    expires = "<Status>Enabled</Status><Expiration><Days>1</Days></Expiration>"
    rules = {
        "kept": f"{expires}<Transition><Days>1</Days></Transition>",
        "suffix": f"{expires}<Filter><Suffix>.tmp</Suffix></Filter>",
        "markers": "<Status>Enabled</Status><DelMarkerExpiration/>",
    }
    inside = "".join(f"<Rule><ID>{name}</ID>{text}</Rule>" for name, text in rules.items())
    moved.minio.documents["lifecycle"] = (
        f"<LifecycleConfiguration>{inside}</LifecycleConfiguration>".encode()
    )
    assert [message.partition(" rule ")[2] for message in moved.run()[1]] == [
        "kept: only its Transition",
        "suffix (Filter/Suffix)",
        "markers (DelMarkerExpiration)",
    ]
    stored = moved.s3.get_bucket_lifecycle_configuration(Bucket=moved.bucket)["Rules"]
    assert [one["ID"] for one in stored] == ["kept"]


def test_the_client_signs_and_pages_through_versions(served, s3, bucket, monkeypatch):
    monkeypatch.setattr(source, "PAGE_MAX", 2)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    keys = ["a +é%", "a +é%", "a +é%", "b"]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode(), Tagging="k=v")
    client, after, found = Source(served.url, ROOT.access, ROOT.secret), {}, []
    while after is not None:
        versions, after = client.versions(bucket, after)
        found += versions
    assert [version.key.decode() for version in found] == keys
    assert client.described(bucket, found[0]).tags == found[0].tags == {"k": "v"}
    with pytest.raises(Rejected, match="PreconditionFailed"):
        client.download(bucket, found[0]._replace(etag="other"))
    assert client.setting(bucket, "policy") == b""
    client.thread.call(trio.lowlevel.checkpoint)  # after the release of the last response
    assert len(client._client._idle) == 1
    client.close()
    with pytest.raises(Refused, match="not MinIO's S3 address"):
        Source("minio:9000/photos", ROOT.access, ROOT.secret)
