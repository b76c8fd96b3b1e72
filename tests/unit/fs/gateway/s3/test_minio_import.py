"""The import from MinIO: the translation of policies, and passes over a source that misbehaves.

`tests/system/test_minio_move.py` compares the result with a real MinIO.
"""

import hashlib
import io
import json
import uuid
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api.s3 import Access
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.s3.auth import policy
from cfs.fs.gateway.s3.auth.policy_checks import check_policy
from cfs.fs.gateway.s3.minio import objects, source
from cfs.fs.gateway.s3.minio.buckets import BucketImport
from cfs.fs.gateway.s3.minio.identities import UIDS, Deployment, Identity, assign_uids
from cfs.fs.gateway.s3.minio.policies import bucket_policy
from cfs.fs.gateway.s3.minio.source import Rejected, Source, Version, VersionPage
from cfs.fs.gateway.s3.minio.tally import Tally
from cfs.fs.gateway.s3.objects.tree import GATEWAY
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from tests.unit.fs.gateway.s3.served import NUMBERS, ROOT

TAGGED = {"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}


def rule(effect, actions, *resources, **more):
    arns = [policy.ARN + resource for resource in resources]
    named = {"Action": [f"s3:{action}" for action in actions.split()]} if actions else {}
    return {"Effect": effect, "Resource": arns, **named, **more}


ALL = rule("Allow", "*", "*")


@pytest.mark.parametrize(
    ("own", "limit", "allowed", "is_reported"),
    [
        ([ALL], None, "list get:ann/x get:x put:ann/x put:x", False),
        ([rule("Allow", "*", "other", "other/*", "photos2/*")], None, "", False),
        ([rule("Allow", "Get* List*", "ph?tos/*")], None, "list get:ann/x get:x", False),
        ([rule("Allow", "*", "photos")], None, "list", False),
        ([rule("Allow", "GetObject", "*/${aws:username}/*")], None, "get:ann/x", False),
        ([rule("Allow", "*", "${aws:username}/*")], None, "", False),
        ([rule("Allow", "", "*", NotAction="s3:Put*")], None, "list get:ann/x get:x", False),
        ([ALL, rule("Deny", "", "*", NotAction="s3:PutObject")], None, "put:ann/x put:x", False),
        ([rule("Allow", "*", "*", Condition=TAGGED)], None, "", True),
        (
            [ALL, rule("Deny", "*Object", "photos/x", Condition=TAGGED)],
            None,
            "list get:ann/x put:ann/x",
            True,
        ),
        ([ALL, rule("Deny", "*", NotResource=policy.ARN + "photos/x")], None, "", True),
        ([ALL], [], "", False),
        ([ALL], [rule("Allow", "PutObject", "photos/${aws:username}/*")], "put:ann/x", False),
        ([rule("Allow", "GetObject", "photos/a*")], [ALL], "get:ann/x", False),
        ([rule("Allow", "*", "photos/a*")], [rule("Allow", "*", "photos/x*")], "", False),
        ([rule("Allow", "*", "photos/a*")], [rule("Allow", "*", "photos/*x")], "", True),
        ([ALL, rule("Deny", "PutObject", "*")], [ALL], "list get:ann/x get:x", False),
    ],
)
def test_a_translated_policy_allows_no_more_than_minio(own, limit, allowed, is_reported):
    access = "ann" if limit is None else "ann-laptop"
    limited = None if limit is None else {"Statement": limit}
    identity, omitted = Identity(access, "", "ann", {"p": {"Statement": own}}, limited), []
    text = bucket_policy("photos", {}, [identity], {access: 7}, omitted.append)
    text = text or json.dumps({"Statement": []})
    check_policy(text, "photos", Access(), by_root=False, level=9)
    requests = {"list": ("ListBucket", b"")} | {
        f"{verb}:{key}": (f"{verb.title()}Object", key.encode())
        for verb in ("get", "put")
        for key in ("ann/x", "x")
    }

    def allows(uid, action, key):
        verdict = policy.evaluate(text, "photos", key, action, {uid}, {"aws:username": access}.get)
        return verdict > policy.Verdict.SILENT

    assert " ".join(name for name, asked in requests.items() if allows("7", *asked)) == allowed
    assert not any(allows("8", *asked) for asked in requests.values())
    assert bool(omitted) == is_reported


def test_users_share_statements_and_keep_their_uids():
    home = {"p": {"Statement": [rule("Allow", "*", "home/${aws:username}/*")]}}
    users = [Identity(f"user{number}", "", f"user{number}", home) for number in range(300)]
    first = assign_uids(users, {})
    uids = assign_uids(users, {"stranger": first["user0"], "user1": UIDS[5], "user2": 1000})
    assert len({uid for uid in uids.values() if uid in UIDS}) == 300
    assert (uids["user1"], uids["user3"]) == (UIDS[5], first["user3"])
    assert first["user0"] not in uids.values()
    assert len(json.loads(bucket_policy("home", {}, users, uids, pytest.fail))["Statement"]) == 1


class FakeSource:
    """One versioned bucket, listed two versions at a time. `faults` strike a key's downloads."""

    def __init__(self):
        self.stored, self.data, self.faults, self.documents = [], {}, {}, {}
        self.unlisted, self.skipped, self.usage = set(), set(), {}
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
        return json.dumps({"bucketsUsageInfo": self.usage} if name == "datausageinfo" else {})

    def is_gone(self, _bucket, key):
        if fault := self.faults.pop(key, None):
            raise fault
        return all(version.key != key for version in self.stored)

    def versions(self, _bucket, after):
        hidden = self.unlisted | (set() if "prefix" in after else self.skipped)
        listed = sorted((one for one in self.stored if one.id not in hidden), key=lambda v: v.key)
        listed = [one for one in listed if one.key.decode().startswith(after.get("prefix", ""))]
        at = int(after.get("at", 0))
        following = {**after, "at": at + 2} if at + 2 < len(listed) else None
        return VersionPage(listed[at : at + 2], following)

    def download(self, _bucket, version):
        fault = self.faults.pop(version.key, None)
        if isinstance(fault, Exception):
            raise fault
        body = io.BytesIO(fault or self.data[version.id])
        return SimpleNamespace(headers={}, read_into=body.readinto, close=body.close)


@pytest.fixture
def moved(served, monkeypatch):
    monkeypatch.setattr(objects, "PAUSE_S", 0.0)
    minio, bucket, s3 = FakeSource(), f"imported-{next(NUMBERS)}", served.client()

    def run(*, delete=False):
        messages = []
        tally = Tally(lambda _kind, message: messages.append(message))
        ports = {"clock": SystemClock(), "threads": TrioThreads(), "entropy": SystemEntropy()}

        async def one_pass():
            files = await served.world.client(f"import-{next(NUMBERS)}")
            copier = objects.Copier(files=files, source=minio, tally=tally, delete=delete, **ports)
            await BucketImport(copier, Deployment("id", []), {}, ROOT_INO, GATEWAY).run(bucket)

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
    minio.faults = {b"b": Unavailable("busy"), b"c": b"X", b"d": Rejected("replaced", 412)}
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


@pytest.mark.parametrize(("counted", "reports"), [(1, 0), (2, 0), (3, 1)])
def test_a_bucket_with_more_keys_than_its_listing_is_reported(moved, counted, reports):
    for key in (b"a", b"a", b"b"):
        moved.minio.add(key, key)
    moved.minio.usage[moved.bucket] = {"objectsCount": counted}
    assert ["lists 2 keys, but counted 3" in one for one in moved.run()[1]] == [True] * reports


def test_a_lifecycle_rule_never_deletes_more_than_it_did(moved):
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
