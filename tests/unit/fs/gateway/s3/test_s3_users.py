"""S3 users at the gateway: how policies combine, and how file permissions enter."""

import http.client
import itertools
import json
import time
from contextlib import closing, suppress
from functools import partial
from urllib.parse import urlsplit

import pytest
from botocore.exceptions import ClientError
from msgspec.structs import replace

from cfs.core.api.s3 import Key
from cfs.core.api.s3_users import Group, Policy, User
from cfs.core.errors import Malformed
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.s3.api.notification_operations import Notifier
from cfs.fs.gateway.s3.auth import identity_policy, policy
from tests.unit.fs.gateway.s3.served import ANN, BOB, ROOT
from tests.unit.fs.gateway.s3.temporary import SEALED, allow, deny, outcome, policy_of, serve_sts
from tests.unit.fs.gateway.s3.test_forms import send
from tests.unit.fs.gateway.s3.test_sts import exchange, signed
from tests.unit.fs.gateway.s3.users import may

EVE = User(name="eve", uid=1_900_000_001, gid=1_900_000_001)
EVES = Key(access="EVE", secret="eve's secret", user="eve", uid=EVE.uid, gid=EVE.gid, s3_user=True)
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def running():
    with serve_sts() as sts:
        sts.eve = sts.client(EVES)
        yield sts


@pytest.fixture
def sts(running):
    give(running)
    return running


def give(sts, *statements, user=EVE, key=EVES, keys=SEALED.keys, **more):
    """Make these statements the only policy of Eve."""
    own = Policy(name="own", document=policy_of(*statements))
    user = replace(user, policies=(*user.policies, "own"))
    policies = (own, *more.pop("policies", ()))
    sts.set(keys=(*keys, key), users=(user,), policies=policies, **more)


def refusal(call, **arguments):
    with pytest.raises(ClientError) as raised:
        call(**arguments)
    return raised.value.response["Error"]["Message"]


def directory(sts, mode):
    """Make a directory of root with the file `f`, as on a mount."""
    name = f"plain-{next(NUMBERS)}"
    sts.served.do(partial(sts.served.files.mkdir, ROOT_INO, name.encode(), mode, umask=0))
    sts.root.put_object(Bucket=name, Key="f", Body=b"x")
    return name


def test_all_kinds_of_policies_combine_as_in_aws(sts):
    """Each key of one bucket has another combination of what the five policies say about it."""
    kinds = ("user", "group", "bucket", "key", "session")
    cases = ["".join(case) for case in itertools.product("ad-", repeat=len(kinds))]
    bucket = sts.bucket()

    def statements(kind, **more):
        before = "?" * kinds.index(kind)
        return [
            allow("s3:GetObject", f"{bucket}/{before}a*") | more,
            deny("s3:GetObject", f"{bucket}/{before}d*") | more,
        ]

    give(
        sts,
        *statements("user"),
        user=replace(EVE, groups=("staff",)),
        key=replace(EVES, policy=policy_of(*statements("key"))),
        groups=(Group(name="staff", policies=("shared",)),),
        policies=(Policy(name="shared", document=policy_of(*statements("group"))),),
    )
    named = policy_of(*statements("bucket", Principal={"AWS": "arn:aws:iam::0:user/eve"}))
    sts.ann.put_bucket_policy(Bucket=bucket, Policy=named)
    s3 = sts.client(sts.assume(EVES, *statements("session")))
    answers = {case: outcome(s3.get_object, Bucket=bucket, Key=case) for case in cases}
    assert {case for case in cases if answers[case] != "AccessDenied"} == {
        case for case in cases if "d" not in case and "a" in case[:3] and case[3:] == "aa"
    }
    assert set(answers.values()) == {"AccessDenied", "NoSuchKey"}


def test_a_users_new_bucket_takes_acls_only_on_request(sts):
    give(sts, allow("s3:*"))
    plain, asked = (f"made-{next(NUMBERS)}" for _ in range(2))
    sts.eve.create_bucket(Bucket=plain)
    upload = partial(outcome, sts.eve.put_object, Key="k", ACL="public-read")
    assert upload(Bucket=plain) == "AccessControlListNotSupported"
    sts.eve.create_bucket(Bucket=asked, ObjectOwnership="ObjectWriter", ACL="public-read")
    sts.eve.put_object(Bucket=asked, Key="k", ACL="public-read")
    assert may(sts.anonymous.get_object, asked, "k")


@pytest.mark.parametrize("grant", ["GrantFullControl", "GrantWrite", "GrantWriteACP"])
def test_a_user_cannot_open_the_directory_of_a_bucket_to_a_mount(sts, grant):
    give(sts, allow("s3:*"))
    bucket, opening = f"made-{next(NUMBERS)}", {grant: f"id={BOB.uid}"}
    assert not may(sts.eve.create_bucket, bucket, ObjectOwnership="ObjectWriter", **opening)
    sts.eve.create_bucket(Bucket=bucket, ObjectOwnership="ObjectWriter")
    statement = allow("s3:Put*", bucket, f"{bucket}/*", Principal={"AWS": str(BOB.uid)})
    sts.eve.put_bucket_policy(Bucket=bucket, Policy=policy_of(statement))
    for s3 in (sts.eve, sts.bob):
        assert not may(s3.put_bucket_acl, bucket, **opening)
        assert may(s3.put_bucket_acl, bucket, GrantRead=f"id={BOB.uid}")
    for key in ("folder/", "inner/k"):
        sts.bob.put_object(Bucket=bucket, Key=key, GrantFullControl=f"id={BOB.uid}")
        folder = sts.stat(f"/{bucket}/{key.partition('/')[0]}")
        assert (folder.uid, folder.mode & 0o022, folder.acl) == (0, 0, b"")
    assert may(sts.root.put_bucket_acl, bucket, **opening)


def test_a_condition_on_a_version_also_binds_its_copy(sts):
    bucket = sts.bucket()
    sts.ann.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    ids = [sts.ann.put_object(Bucket=bucket, Key="k")["VersionId"] for _ in range(2)]
    denial = {
        **deny("s3:GetObjectVersion"),
        "Condition": {"StringEquals": {"s3:versionid": ids[0]}},
    }
    give(sts, allow("s3:*"), denial)
    sources = ({"Bucket": bucket, "Key": "k", "VersionId": one} for one in ids)
    assert [may(sts.eve.copy_object, bucket, "c", CopySource=one) for one in sources] == [
        False,
        True,
    ]


@pytest.mark.parametrize(("enabled", "status"), [(True, 200), (False, 403)])
def test_an_upload_in_progress_ends_with_its_user(sts, enabled, status):
    bucket = sts.bucket()
    give(sts, allow("s3:*"))
    url = urlsplit(sts.eve.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "a"}))
    with closing(http.client.HTTPConnection(url.netloc, timeout=60)) as connection:
        headers = {"Content-Length": "4", "Expect": "100-continue"}
        connection.request("PUT", f"{url.path}?{url.query}", headers=headers)
        assert b" 100 " in connection.sock.recv(100)
        give(sts, allow("s3:*"), user=replace(EVE, enabled=enabled))
        connection.send(b"data")
        assert connection.getresponse().status == status
    assert sts.root.list_objects_v2(Bucket=bucket)["KeyCount"] == enabled


def test_each_action_of_a_request_may_come_from_another_policy(sts):
    bucket, shared = sts.bucket(), {"ACL": "public-read"}
    give(sts, allow("s3:PutObject"))
    assert may(sts.eve.put_object, bucket, "k")
    assert not may(sts.eve.put_object, bucket, "k", **shared)
    sts.allow(bucket, {"AWS": "eve"}, "s3:PutObjectAcl")
    assert may(sts.eve.put_object, bucket, "k", **shared)
    give(sts)
    assert not may(sts.eve.put_object, bucket, "k", **shared)


def test_neither_file_permissions_nor_ownership_allow_anything(sts):
    opened, owned = directory(sts, 0o777), sts.bucket("f")
    for path in (f"/{owned}", f"/{owned}/f"):
        sts.change(path, uid=EVE.uid)
    for bucket in (opened, owned):
        for call, key in (
            (sts.eve.get_object, "f"),
            (sts.eve.put_object, "new"),
            (sts.eve.delete_object, "f"),
            (sts.eve.create_multipart_upload, "new"),
            (sts.eve.list_objects_v2, ""),
            (sts.eve.get_bucket_versioning, ""),
            (sts.eve.get_bucket_policy, ""),
            (sts.eve.delete_bucket, ""),
        ):
            assert not may(call, bucket, key), (bucket, call)
        removed = sts.eve.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "f"}]})
        assert [error["Code"] for error in removed["Errors"]] == ["AccessDenied"]
        source = {"Bucket": bucket, "Key": "f"}
        give(sts, allow("s3:PutObject"))
        assert not may(sts.eve.copy_object, sts.bucket(), "copy", CopySource=source)
        give(sts)
    assert not may(sts.eve.create_bucket, "eves")
    assert "no policy allows user eve GetObject" in refusal(
        sts.eve.get_object, Bucket=opened, Key="f"
    )


def test_no_operation_escapes_the_policies(sts, monkeypatch):
    monkeypatch.setattr(Notifier, "require", lambda *_: None)  # this gateway has no root leader
    bucket, escaped = directory(sts, 0o777), set()
    keys = {"AccessKeyId": EVES.access, "SecretAccessKey": EVES.secret}
    for path in (f"/{bucket}", f"/{bucket}/f"):
        sts.change(path, uid=EVE.uid)
    for (method, level, selector), operation in sts.served.gateway._table.items():
        subresource, _, copies = selector.partition("+")
        path = {"service": "/", "bucket": f"/{bucket}", "object": f"/{bucket}/f"}[level]
        value = {"list-type": "2", "events": "s3%3AObjectCreated%3A%2A"}.get(subresource, "")
        query = f"?{subresource}={value}" if subresource else ""
        headers = {"x-amz-copy-source": f"{bucket}/f"} if copies else {}
        status, text, _ = exchange(signed(sts, keys, method, path + query, **headers))
        if status != 403 or not (method == "HEAD" or b"no policy allows" in text):
            escaped.add(operation.name)
    assert escaped == {"DeleteObjects", "PostObject"}  # their bodies name the keys
    form = sts.client(EVES, signature_version="s3v4").generate_presigned_post(bucket, "new")
    assert send(form["url"], form["fields"])[0] == 403


def test_a_link_or_a_key_with_dots_leads_out_of_no_prefix(sts):
    bucket, files = sts.bucket("eve/f", "ann/secret"), sts.served.files
    sts.change(f"/{bucket}", uid=0)
    for name, target in ((b"file", b"../ann/secret"), (b"folder", b"../ann")):
        sts.served.do(partial(files.symlink, sts.stat(f"/{bucket}/eve").ino, name, target))
    give(sts, allow("s3:GetObject", f"{bucket}/${{aws:username}}/*"))
    assert sts.eve.get_object(Bucket=bucket, Key="eve/f")["Body"].read() == b"data"
    for key in ("eve/file", "eve/folder/secret", "eve/../ann/secret"):
        with suppress(ClientError):
            assert sts.eve.get_object(Bucket=bucket, Key=key)["Body"].read() != b"data"


def test_acls_and_public_policies_apply_to_a_user_without_policies(sts):
    bucket = sts.bucket("granted", "public/f", "closed")
    sts.ann.put_object_acl(Bucket=bucket, Key="granted", GrantRead="id=eve")
    sts.allow(bucket, "*", "s3:GetObject", "/public/*")
    read = [may(sts.eve.get_object, bucket, key) for key in ("granted", "public/f", "closed")]
    assert read == [True, True, False]
    give(sts, deny("s3:*"))
    assert not any(may(sts.eve.get_object, bucket, key) for key in ("granted", "public/f"))


def test_in_a_directory_from_a_mount_the_file_permissions_must_allow_too(sts):
    give(sts, allow("s3:*"))
    closed, readable, writable = (directory(sts, mode) for mode in (0o700, 0o755, 0o777))
    assert "not the file permissions" in refusal(sts.eve.get_object, Bucket=closed, Key="f")
    assert not may(sts.eve.list_objects_v2, closed)
    assert may(sts.eve.get_object, readable, "f")
    assert not may(sts.eve.put_object, readable, "new")
    assert not may(sts.eve.put_bucket_acl, writable, ACL="private")
    sts.eve.put_object(Bucket=writable, Key="new")
    assert sts.stat(f"/{writable}/new").uid == EVE.uid
    sts.change(f"/{readable}/f", mode=0o600)
    assert not may(sts.eve.get_object, readable, "f")
    listed = {bucket["Name"] for bucket in sts.eve.list_buckets()["Buckets"]}
    assert listed & {closed, readable, writable} == {readable, writable}
    rules = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    sts.root.put_bucket_ownership_controls(Bucket=closed, OwnershipControls=rules)
    assert may(sts.eve.get_object, closed, "f")


def test_in_a_private_bucket_a_policy_gives_at_most_the_owners_access(sts):
    bucket = sts.bucket("f", "roots")
    sts.change(f"/{bucket}/roots", uid=0)
    give(sts, allow("s3:*"))
    assert [may(sts.eve.get_object, bucket, key) for key in ("f", "roots")] == [True, False]
    sts.eve.put_object(Bucket=bucket, Key="dir/new")
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = sts.eve.create_multipart_upload(**upload)["UploadId"]
    part = {"ETag": sts.eve.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"], "PartNumber": 1}
    sts.eve.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert {sts.stat(f"/{bucket}/{name}").uid for name in ("dir", "dir/new", "parts")} == {ANN.uid}
    give(sts)
    assert not may(sts.eve.get_object, bucket, "dir/new")


def test_no_policy_opens_a_private_bucket_before_the_review_of_a_restore(sts):
    bucket = sts.bucket("f")
    give(sts, allow("s3:*"), unreviewed=True)
    assert "cfs admin review" in refusal(sts.eve.get_object, Bucket=bucket, Key="f")
    assert may(sts.ann.get_object, bucket, "f")


def test_a_chmod_closes_a_bucket_to_the_policies_of_users(sts):
    bucket = sts.bucket("f")
    give(sts, allow("s3:*"))
    assert may(sts.eve.get_object, bucket, "f")
    sts.change(f"/{bucket}", mode=0o1777)
    assert not may(sts.eve.get_object, bucket, "f")


def test_a_user_adds_to_the_owners_upload_and_sees_only_the_locks_that_it_may(sts):
    bucket = sts.bucket(ObjectLockEnabledForBucket=True)
    sts.ann.put_object(Bucket=bucket, Key="held", ObjectLockLegalHoldStatus="ON")
    upload = {"UploadId": sts.ann.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]}
    for more, status in (([], None), (["s3:GetObjectLegalHold"], "ON")):
        give(sts, allow(["s3:GetObject", "s3:PutObject", *more]))
        head = sts.eve.head_object(Bucket=bucket, Key="held")
        assert head.get("ObjectLockLegalHoldStatus") == status
    assert may(sts.eve.upload_part, bucket, "k", PartNumber=1, **upload)
    give(sts)
    sts.allow(bucket, {"AWS": "eve"}, "s3:PutObject")
    assert not may(sts.eve.upload_part, bucket, "k", PartNumber=1, **upload)


def test_a_user_with_an_owner_reaches_and_creates_only_that_owners_buckets(sts):
    anns = sts.bucket("f")
    give(sts, allow("s3:*"), user=replace(EVE, owner=BOB.uid))
    sts.change("/", mode=0o700)
    try:
        sts.eve.create_bucket(Bucket="for-bob")
        assert (sts.stat("/for-bob").uid, sts.stat("/for-bob").mode & 0o777) == (BOB.uid, 0o700)
        assert outcome(sts.eve.create_bucket, Bucket="for-bob") == "BucketAlreadyOwnedByYou"
        assert may(sts.eve.list_objects_v2, "for-bob")
        sts.eve.delete_bucket(Bucket="for-bob")
    finally:
        sts.change("/", mode=0o777)
    assert not may(sts.eve.get_object, anns, "f")
    assert outcome(sts.eve.create_bucket, Bucket=anns) == "BucketAlreadyExists"
    shared, own = directory(sts, 0o777), directory(sts, 0o755)
    sts.change(f"/{own}", uid=EVE.uid)
    assert "only in the private buckets" in refusal(sts.eve.get_object, Bucket=shared, Key="f")
    assert [may(sts.eve.put_object, name, "new") for name in (shared, own)] == [False, True]
    listed = {bucket["Name"] for bucket in sts.eve.list_buckets()["Buckets"]}
    assert listed & {anns, shared, own} == {own}
    sts.allow(anns, {"AWS": "eve"}, "s3:GetObject")
    assert may(sts.eve.get_object, anns, "f")


def test_a_users_bucket_policy_works_without_a_key_of_the_owner_and_takes_no_right(sts):
    give(sts, allow("s3:*"), keys=(), private=False)
    sts.eve.create_bucket(Bucket="site")
    sts.eve.put_object(Bucket="site", Key="page")
    assert not may(sts.anonymous.get_object, "site", "page")
    for _ in range(2):
        public = policy_of(allow("s3:GetObject", "site/*", Principal="*"))
        sts.eve.put_bucket_policy(Bucket="site", Policy=public)
    assert may(sts.anonymous.get_object, "site", "page")
    assert may(sts.eve.put_object, "site", "page")
    sts.eve.delete_bucket_policy(Bucket="site")
    assert not may(sts.anonymous.get_object, "site", "page")


def test_the_list_of_buckets_follows_the_policies(sts):
    def listed(s3=sts.eve):
        return [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]

    first, second, third = (sts.bucket() for _ in range(3))
    assert outcome(listed) == "AccessDenied"
    give(sts, allow("s3:ListBucket", first))
    sts.allow(second, {"AWS": "eve"}, "s3:ListBucket")
    assert set(listed()) == {first, second}
    give(sts, allow("s3:*"), key=replace(EVES, policy=policy_of(allow("s3:*", third))))
    assert listed() == [third]
    give(sts, allow("s3:*"), deny("s3:ListAllMyBuckets"))
    assert outcome(listed) == "AccessDenied"


def test_a_policy_narrows_the_key_of_a_local_user_and_adds_nothing(sts):
    bucket, wide = sts.bucket("a", "b"), policy_of(allow("s3:*"))
    narrow = policy_of(allow("s3:GetObject", f"{bucket}/a"))
    keys = replace(ROOT, policy=narrow), replace(ANN, policy=narrow), replace(BOB, policy=wide)
    session = sts.client(sts.assume(ANN))
    give(sts, keys=keys)
    for s3 in (sts.root, sts.ann, session):
        assert [may(s3.get_object, bucket, key) for key in "ab"] == [True, False]
        assert not may(s3.create_bucket, "narrowed")
    assert not may(sts.bob.get_object, bucket, "a")


def test_keys_and_sessions_end_with_their_user_and_their_lifetime(sts):
    bucket, now_ms = sts.bucket("f"), time.time_ns() // 10**6
    give(sts, allow("s3:*"))
    session = sts.client(sts.assume(EVES))
    for changes in (
        {"user": replace(EVE, enabled=False)},
        {"user": replace(EVE, name="another")},
        {"user": replace(EVE, uid=EVE.uid + 1)},
        {"user": replace(EVE, volume=1)},
        {"user": replace(EVE, groups=("lost",))},
        {"user": replace(EVE, policies=("lost",))},
        {"key": replace(EVES, enabled=False)},
        {"key": replace(EVES, expires_ms=now_ms)},
    ):
        give(sts, allow("s3:*"), **changes)
        answers = [outcome(s3.get_object, Bucket=bucket, Key="f") for s3 in (sts.eve, session)]
        assert answers == ["InvalidAccessKeyId", "ExpiredToken"], changes
    give(sts, allow("s3:*"), key=replace(EVES, expires_ms=now_ms + 3_600_000))
    assert may(sts.eve.get_object, bucket, "f")
    assert may(session.get_object, bucket, "f")


def test_a_disabled_group_suspends_its_members_and_another_volumes_gives_nothing(sts):
    bucket, member = sts.bucket("f"), replace(EVE, groups=("staff",))
    staff = Group(name="staff", policies=("readonly",))
    for groups, expected in (
        ((staff,), True),
        ((replace(staff, enabled=False),), False),
        ((replace(staff, policies=()), replace(staff, volume=1)), False),
    ):
        give(sts, user=member, groups=groups)
        assert may(sts.eve.get_object, bucket, "f") == expected
    give(sts, allow("s3:*"), user=member, groups=(replace(staff, enabled=False),))
    assert not may(sts.eve.get_object, bucket, "f")


def test_a_stored_policy_that_cannot_be_read_refuses_everything(sts):
    broken = (Policy(name="broken", document='{"Statement":[{"Effect":"Deny"}]}'),)
    give(sts, allow("s3:*"), user=replace(EVE, policies=("broken",)), policies=broken)
    assert "policy broken is invalid" in refusal(sts.eve.list_objects_v2, Bucket=sts.bucket())


def test_a_request_parses_no_policy_and_tries_only_the_statements_of_its_action(sts, monkeypatch):
    bucket, tried = sts.bucket("f"), []
    give(sts, allow("s3:GetObject"), *(allow("s3:PutObject", f"b{n}/*") for n in range(50)))
    assert may(sts.eve.get_object, bucket, "f")
    reaches = policy.Statement.reaches
    monkeypatch.setattr(policy, "read_statement", None)
    monkeypatch.setattr(policy.Statement, "reaches", lambda *a: tried.append(a) or reaches(*a))
    sts.served.do(sts.served.gateway._access.refresh)
    assert may(sts.eve.get_object, bucket, "f")
    assert len(tried) == 1


STATEMENT = '{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::*"}'


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (f'{{"Statement": [\n  {STATEMENT},\n\n]}}', "line 2, column 70 has a trailing comma"),
        (f'{{\n"Statement": [{STATEMENT}]\n,}}', "line 3, column 1 has a trailing comma"),
        (f'{{\n  // all\n"Statement": [{STATEMENT}]}}', "line 2, column 3 has a comment"),
        (f'{{"Statement": [{STATEMENT}]}}\n/* end */', "line 2, column 1 has a comment"),
        (f'# all\n{{"Statement": [{STATEMENT}]}}', "line 1, column 1 has a comment"),
        ("{\n'Statement': []}", "line 2, column 1 has another quotation mark"),
        ('{"Statement": [\n', "line 1, column 16 is its end"),
        ('{"Statement": [{}\n{}]}', "line 2, column 1 is wrong"),
    ],
)
def test_a_syntax_error_is_refused_with_its_line_and_cause(sts, text, fault):
    with pytest.raises(Malformed, match=fault):
        identity_policy.accept(text)
    assert fault in refusal(sts.ann.put_bucket_policy, Bucket=sts.bucket(), Policy=text)
    assert fault in refusal(partial(sts.assume, ANN), Policy=text)


def test_a_named_policy_is_checked_whole():
    for statement, fault in (
        (allow("s3:GetObjcet"), "is not an action"),
        (allow("s3:*", Principal="*"), "only a bucket policy has a Principal"),
        ({"Effect": "Deny", "Action": "s3:*"}, "exactly one Resource"),
        ({"Effect": "Deny", "NotAction": "admin:*"}, "exactly one Resource"),
        (allow("s3:*") | {"Resource": "photos/*"}, "is not \\* or arn"),
        (allow("s3:*", "home/${jwt:sub}/*"), "has a variable"),
        (allow("s3:*", Condition={"Bool": {"aws:ViaAWSService": True}}), "not supported"),
    ):
        with pytest.raises(Malformed, match=fault):
            identity_policy.accept(policy_of(statement))
    usual = [{"Effect": "Allow", "Action": ["admin:*"]}, allow("s3:HeadBucket", "a//b,]#")]
    assert json.loads(identity_policy.accept(policy_of(*usual)))["Statement"] == usual
