"""Every identity gets the same answers from a real MinIO and from its copy.

One copy is new. The other was imported by release 1.2.0, and is converted by a further pass.
`documented` has the exceptions, which `docs/minio.md` lists too.
"""

import datetime as dt
import json
import os
import subprocess
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest
from botocore.exceptions import ClientError

from tests.buckets.independent import MINIO, minio
from tests.buckets.service import Service
from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.test_minio_move import OPTIONS, allow, client, document, outcome
from tests.upgrade.software import PREVIOUS, Missing, earlier

pytestmark = pytest.mark.acceptance

OBJECTS = {
    "photos": ("cat", "private/x"),
    "home": ("ann/x", "bob/x"),
    "site": ("page", "private/x"),
    "app-logs": ("x",),
    "open": ("x",),
    "by-name": ("dropbox/x",),
    "names-only": ("ann/x",),
}
OWN_PREFIX = {"StringLike": {"s3:prefix": ["${aws:username}/*"]}}
POLICIES = {
    "homes": [
        allow("ListBucket", "home", Condition=OWN_PREFIX),
        allow("GetObject PutObject DeleteObject", "home/${aws:userid}/*"),
    ],
    "viewers": [allow("Get* ListBucket", "pho*"), allow("*", "photos/private/*", effect="Deny")],
    "objects-only": [allow("GetObject ListBucket PutObject", "photos/*", "*-logs/*")],
    "not-photos": [allow("*", "photos/*", effect="Deny")],
    "keeps-versions": [allow("DeleteObjectVersion PutBucketVersioning", "*", effect="Deny")],
    "creator": [allow("*", "app-*"), allow("ListAllMyBuckets", "*")],
    "local": [allow("*", "*", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}})],
    "tls": [
        allow("*", "site/*", effect="Deny", Condition={"Bool": {"aws:SecureTransport": False}})
    ],
    "uploads": [allow("PutObject", "*")],
}
USERS = {
    "ann": "homes",
    "bob": "homes",
    "app": "readwrite",
    "reader": "readonly",
    "dropbox": "writeonly",
    "operator": "consoleAdmin",
    "lister": "objects-only",
    "fenced": "readwrite not-photos keeps-versions",
    "builder": "creator",
    "nearby": "local tls",
    "nobody": "",
    "suspended": "readwrite",
    "leaver": "readwrite",
    "on-leave": "readwrite",
}
GROUPS = {"staff": ("viewers", "ann", "nobody"), "paused": ("readonly", "on-leave")}
ACCOUNTS = {
    "ann-laptop": ("ann", ""),
    "ann-camera": ("ann", "uploads"),
    "app-viewer": ("app", "viewers"),
    "app-expiring": ("app", ""),
    "app-off": ("app", ""),
    "suspended-laptop": ("suspended", ""),
    "leaver-laptop": ("leaver", ""),
    "root-script": (Service.key_id, ""),
    "root-viewer": (Service.key_id, "viewers"),
}
ENDED = {"suspended", "suspended-laptop", "leaver", "leaver-laptop", "app-off", "on-leave"}
LIMITED = {access for access, (_, policy) in ACCOUNTS.items() if policy}
PUBLIC = {"head_object": 404} | dict.fromkeys(
    (
        "get_bucket_location",
        "head_bucket",
        "list_objects_v2",
        "list_objects_v2 prefix",
        "get_object",
    ),
    200,
)
"""The answers that `mc anonymous set download` gives."""
EVERYBODY = {"Principal": {"AWS": ["*"]}}
SITE = [
    allow("GetObject", "site/*", **EVERYBODY),
    allow("GetObject", "site/private/*", effect="Deny", **EVERYBODY),
    allow("*", "site/*", Principal={"AWS": ["arn:aws:iam::0:user/bob"]}),
]


@pytest.fixture(scope="module", params=["new", pytest.param("1.2.0", marks=pytest.mark.old_level)])
def move(request, tmp_path_factory):
    """A MinIO with identities of every kind, and its copy after two passes."""
    is_new = request.param == "new"
    try:
        first = cfs if is_new else earlier(PREVIOUS[11], tmp_path_factory.mktemp("old")).cfs
    except Missing as reason:
        pytest.skip(str(reason))
    with moving(tmp_path_factory.mktemp("minio"), *(() if is_new else ("--level", 11))) as move:
        move.one_pass(run=first)
        if not is_new:
            assert "requires feature level 13" in move.one_pass("--rights-only", check=False)
            finish_upgrade(move)
        move.mc("admin user remove old leaver")
        move.printed = move.one_pass(*(() if is_new else ("--rights-only",)))
        if not is_new:  # 1.2.0 has left it out
            assert "access key app-expiring is disabled" in move.printed
            cfs("s3", "key", "set", "app-expiring", "--enable", *move.admin)
        yield move


def finish_upgrade(move):
    finish = "admin", "upgrade", "finish", *move.admin
    until(lambda: not cfs(*finish, check=False).returncode, seconds=120, what="the new level")


@contextmanager
def moving(home, *options):
    """Start a MinIO with identities of every kind, and an empty cluster."""
    if not MINIO.with_name("mc").exists():
        pytest.skip("mc is missing: run make minio")
    options = (*OPTIONS, *options)
    with minio(home / "server") as service, running(home / "cluster", *options) as cluster:
        url = json.loads((cluster.state / "admin" / "s3-key.json").read_text())["address"]
        urls, admin = (service.endpoint, url), ("--dir", cluster.state / "admin")
        signed = [at.replace("//", f"//{service.key_id}:{service.secret}@") for at in urls]
        hosts = dict(zip(("MC_HOST_old", "MC_HOST_new"), signed, strict=True))
        environment = {"PATH": os.defpath, "HOME": str(home), "MC_UPDATE": "off", **hosts}

        def mc(command):
            words = MINIO.with_name("mc"), *command.split()
            done = subprocess.run(
                words, cwd=home, env=environment, capture_output=True, check=False
            )
            assert not done.returncode, (command, done.stdout, done.stderr)
            return done.stdout.decode()

        def one_pass(*more, run=cfs, check=True):
            words = "--root-user", service.key_id, "--secret-file", home / "password"
            done = run("s3", "import", urls[0], *words, *more, *admin, check=check, timeout=300)
            return done.stdout + done.stderr

        (home / "password").write_text(service.secret)
        roots = [client(at, service.key_id, service.secret) for at in urls]
        fill(roots[0], mc, home)
        yield SimpleNamespace(urls=urls, roots=roots, mc=mc, one_pass=one_pass, admin=admin)


def fill(s3, mc, home):
    s3.delete_bucket(Bucket=Service.bucket)
    for bucket, keys in OBJECTS.items():
        s3.create_bucket(Bucket=bucket)
        for key in keys:
            s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    s3.put_bucket_policy(Bucket="site", Policy=document(SITE))
    by_name = allow("GetObject", "by-name/${aws:username}/*", **EVERYBODY)
    s3.put_bucket_policy(Bucket="by-name", Policy=document([by_name]))
    names_only = [
        allow("ListBucket", "names-only", **EVERYBODY),
        allow("*", "names-only/*", effect="Deny", **EVERYBODY),
    ]
    s3.put_bucket_policy(Bucket="names-only", Policy=document(names_only))
    mc("anonymous set download old/open")
    for name, statements in POLICIES.items():
        (home / name).write_text(document(statements))
        mc(f"admin policy create old {name} {name}")
    for user, policies in USERS.items():
        mc(f"admin user add old {user} {user}-secret")
        if policies:
            mc(f"admin policy attach old {policies} --user {user}")
    for group, (policy, *members) in GROUPS.items():
        mc(f"admin group add old {group} {' '.join(members)}")
        mc(f"admin policy attach old {policy} --group {group}")
    for access, (user, policy) in ACCOUNTS.items():
        keys = f"--access-key {access} --secret-key {access}-secret"
        mc(f"admin user svcacct add old {user} {keys} {policy and '--policy'} {policy}")
    soon = dt.datetime.now(dt.UTC) + dt.timedelta(days=30)
    mc(f"admin user svcacct edit old app-expiring --expiry {soon:%Y-%m-%d}")
    mc("admin user svcacct disable old app-off")
    mc("admin user disable old suspended")
    mc("admin group disable old paused")


def answers(s3, root):
    """Return the answer to each of many requests. `root` prepares and undoes them."""
    found = {}

    def ask(call, *, label="", **arguments):
        name = call.__name__ + label, arguments.get("Bucket", ""), arguments.get("Key", "")
        try:
            answer = call(**arguments)
        except ClientError as error:
            found[name] = error.response["ResponseMetadata"]["HTTPStatusCode"]
            return None
        found[name] = 200
        if "Body" in answer:
            answer["Body"].read()
        return answer

    if listed := ask(s3.list_buckets):
        found["list_buckets", "", ""] = [bucket["Name"] for bucket in listed["Buckets"]]
    for bucket, keys in OBJECTS.items():
        at = {"Bucket": bucket}
        for call in (
            *(s3.head_bucket, s3.get_bucket_location, s3.list_objects_v2, s3.list_object_versions),
            *(s3.list_multipart_uploads, s3.get_bucket_versioning, s3.get_bucket_policy),
            s3.create_bucket,
            s3.delete_bucket,
        ):
            ask(call, **at)
        ask(s3.list_objects_v2, label=" prefix", **at, Prefix="ann/")
        ask(s3.put_bucket_tagging, **at, Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
        for key in keys:
            old, new = {**at, "Key": key}, {**at, "Key": f"{key}-probe"}
            ask(s3.get_object, **old)
            ask(s3.get_object, label=" version", **old, VersionId="null")
            ask(s3.get_object_tagging, **old)
            ask(s3.head_object, **at, Key=f"{key}-missing")
            ask(s3.put_object, **new)
            ask(s3.copy_object, **new, CopySource="photos/cat")
            version = root.put_object(**new).get("VersionId", "null")
            ask(s3.put_object_tagging, **new, Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
            ask(s3.delete_object, label=" version", **new, VersionId=version)
            ask(s3.delete_object, **new)
            if many := ask(s3.delete_objects, **at, Delete={"Objects": [{"Key": new["Key"]}]}):
                found["delete_objects", bucket, ""] = 403 if many.get("Errors") else 200
            upload = ask(s3.create_multipart_upload, **new) or root.create_multipart_upload(**new)
            upload = {**new, "UploadId": upload["UploadId"]}
            ask(s3.upload_part, **upload, PartNumber=1)
            ask(s3.list_parts, **upload)
            if not ask(s3.abort_multipart_upload, **upload):
                root.abort_multipart_upload(**upload)
    for bucket in ("app-new", "other-new"):
        if not ask(s3.create_bucket, Bucket=bucket):
            root.create_bucket(Bucket=bucket)
        ask(s3.put_object, Bucket=bucket, Key="x")
        ask(
            s3.put_bucket_versioning, Bucket=bucket, VersioningConfiguration={"Status": "Suspended"}
        )
        public = document([allow("GetObject", f"{bucket}/*", **EVERYBODY)])
        ask(s3.put_bucket_policy, Bucket=bucket, Policy=public)
        ask(s3.delete_bucket_policy, Bucket=bucket)
        root.delete_object(Bucket=bucket, Key="x", VersionId="null")
        ask(s3.delete_bucket, Bucket=bucket)
        with suppress(ClientError):
            root.delete_bucket(Bucket=bucket)
    return found


def documented(access, request, theirs):
    """Return the answer of CFS where it is meant to differ from MinIO's, or else that one."""
    call, bucket, _ = request
    if not access and call in {"get_object version", "list_object_versions"}:
        return 403  # a bucket's policy must name the actions for versions
    if access in {Service.key_id, "root-script"} and (call, theirs) == ("create_bucket", 409):
        return 200  # as Amazon S3 answers a bucket's owner in us-east-1
    if access and (bucket, theirs) == ("open", 403) and call in PUBLIC:
        return 403 if access in LIMITED else PUBLIC[call]  # what is public is so for users too
    return theirs


@pytest.mark.parametrize("access", ["", Service.key_id, *sorted({*USERS, *ACCOUNTS} - ENDED)])
def test_each_identity_gets_the_answers_of_minio(move, access):
    secret = Service.secret if access == Service.key_id else f"{access}-secret"
    theirs, ours = (
        answers(client(url, access, secret), root)
        for url, root in zip(move.urls, move.roots, strict=True)
    )
    expected = {request: documented(access, request, theirs[request]) for request in theirs}
    differing = [(*r, theirs[r], ours[r]) for r in theirs if ours[r] != expected[r]]
    assert not differing, "\n".join(map(str, differing))


@pytest.mark.parametrize("access", sorted(ENDED))
def test_a_disabled_or_removed_identity_is_refused_by_both(move, access):
    for url in move.urls:
        with pytest.raises(ClientError, match=r"InvalidAccessKeyId|AccessDenied"):
            client(url, access, f"{access}-secret").get_object(Bucket="photos", Key="cat")


def test_the_identities_and_bucket_policies_are_those_of_minio(move):
    def listed(kind):
        rows = json.loads(cfs("s3", kind, "list", "--json", *move.admin).stdout)
        return {row.get("name") or row["access"]: row for row in rows}

    users, groups, keys = listed("user"), listed("group"), listed("key")
    assert users.pop(f"{Service.key_id}+limited")["keys"] == ["root-viewer"]
    del keys["root-viewer"]
    assert {name: sorted(row["policies"]) for name, row in users.items()} == {
        name: sorted(policies.split()) for name, policies in USERS.items() if name != "leaver"
    }
    assert {name: (*row["policies"], *row["users"]) for name, row in groups.items()} == GROUPS
    assert {access: row["user"] for access, row in keys.items() if access in ACCOUNTS} == {
        access: user
        for access, (user, _) in ACCOUNTS.items()
        if access not in {"root-viewer", "leaver-laptop"}
    }
    assert keys["app-expiring"]["expires_ms"] > keys["app-expiring"]["created_ms"]
    assert "removed: access key leaver-laptop" in move.printed
    assert json.loads(cfs("s3", "policy", "show", "uploads", *move.admin).stdout) == json.loads(
        document(POLICIES["uploads"])
    )
    assert "-secret" not in cfs("admin", "audit", "--json", *move.admin).stdout
    assert "download" in move.mc("anonymous get new/open")
    assert move.roots[1].get_bucket_policy(Bucket="site")["Policy"].count("Effect") == len(SITE)
    with pytest.raises(ClientError, match="NoSuchBucketPolicy"):
        move.roots[1].get_bucket_policy(Bucket="photos")


def test_the_policy_of_a_bucket_and_the_rights_of_its_users_change_apart(move):
    anybody, reader, app = (client(move.urls[1], n, f"{n}-secret") for n in ("", "reader", "app"))
    move.mc("anonymous set private new/open")
    with pytest.raises(ClientError, match="AccessDenied"):
        anybody.list_objects_v2(Bucket="open")
    for _ in range(2):
        public = document([allow("GetObject", "open/x", **EVERYBODY)])
        app.put_bucket_policy(Bucket="open", Policy=public)
        app.put_object(Bucket="open", Key="y")
        reader.head_object(Bucket="open", Key="y")
        anybody.head_object(Bucket="open", Key="x")


def test_a_pass_for_the_rights_gives_back_none_that_was_withdrawn_in_cfs(move):
    move.roots[1].delete_bucket_policy(Bucket="site")
    edited = [
        allow("ListBucket", "photos", Principal={"AWS": [name]}) for name in ("*", "1900000001")
    ]
    move.roots[1].put_bucket_policy(Bucket="photos", Policy=document(edited))
    cfs("s3", "user", "remove", "operator", *move.admin)
    cfs("s3", "user", "disable", "builder", *move.admin)
    printed = move.one_pass("--rights-only")
    for words in ("bucket site: it differs", "photos has no policy now", "operator is disabled"):
        assert words in printed
    for access, bucket, key in (
        ("", "site", "page"),
        ("operator", "home", "ann/x"),
        ("builder", "app-logs", "x"),
    ):
        with pytest.raises(ClientError, match="403"):
            client(move.urls[1], access, f"{access}-secret").head_object(Bucket=bucket, Key=key)
    with pytest.raises(ClientError, match="AccessDenied"):
        client(move.urls[1], "", "").list_objects_v2(Bucket="photos")


def test_the_user_of_a_bucket_that_was_made_again_reads_nothing_of_the_earlier(move):
    assert "changed:" not in move.one_pass("--rights-only", "--bucket", "home")
    move.mc("rb --force old/app-logs")
    move.mc("mb old/app-logs")
    move.one_pass("--rights-only", "--bucket", "home")
    with pytest.raises(ClientError, match="AccessDenied"):
        client(move.urls[1], "app", "app-secret").get_object(Bucket="app-logs", Key="x")
    move.roots[1].head_object(Bucket="app-logs", Key="x")


def test_imported_policies_open_no_bucket_of_another_owner(move):
    for name, user in (("payroll", "4001"), ("roots", "root")):
        cfs("s3", "bucket", "create", name, "--user", user, *move.admin)
    printed = move.one_pass("--rights-only", check=False)  # the bucket of the last test fails
    assert ("bucket roots" in printed, "payroll" in printed) == (True, False)
    with pytest.raises(ClientError, match="AccessDenied"):
        client(move.urls[1], "app", "app-secret").list_objects_v2(Bucket="payroll")


@pytest.mark.old_level
def test_a_pass_during_the_upgrade_copies_objects_and_keeps_no_withdrawn_right(tmp_path_factory):
    try:
        first = earlier(PREVIOUS[11], tmp_path_factory.mktemp("old")).cfs
    except Missing as reason:
        pytest.skip(str(reason))
    with moving(tmp_path_factory.mktemp("minio"), "--level", 11) as move:
        move.one_pass(run=first)
        move.mc("anonymous set private old/open")
        move.mc("admin policy detach old readonly --user reader")
        move.mc("admin user svcacct remove old root-script")
        move.mc("rb --force old/app-logs")
        for bucket in ("open", "photos"):
            move.roots[0].put_object(Bucket=bucket, Key="later", Body=b"later")
        move.mc("anonymous set download old/home")
        printed = move.one_pass()
        for words in (
            "not carried over: the users, with",
            "the revocation of access key root-script",
            "the policy of bucket by-name, which",
            "the removal of bucket app-logs",
        ):
            assert words in printed

        def status(access, bucket, key):
            s3 = client(move.urls[1], access, f"{access}-secret")
            answer = outcome(s3.get_object, Bucket=bucket, Key=key)
            return answer if isinstance(answer, int) else 200

        assert move.roots[1].get_object(Bucket="photos", Key="later")["Body"].read() == b"later"
        assert status("", "home", "ann/x") == 200
        closed = ("", "open", "later"), ("reader", "photos", "later"), ("app", "app-logs", "x")
        assert [status(*request) for request in closed] == [403] * 3
        finish_upgrade(move)
        move.one_pass()
        assert [status(*request) for request in closed] == [403] * 3
        assert status("app", "photos", "later") == status("", "site", "page") == 200
