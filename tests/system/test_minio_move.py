"""Follows `docs/minio.md` from a real MinIO with the real `mc`, and compares the copy.

`cfs up` stands in for the first step, which needs systemd. `test_minio_identities.py` compares
the rights of users.
"""

import datetime as dt
import hashlib
import io
import json
import os
import random
import re
import signal
import subprocess
import sys
from collections import deque
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import boto3
import pytest
import trio
from boto3.s3.transfer import TransferConfig
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

from cfs.fs.gateway.s3.minio import hidden, source
from tests.buckets.independent import MINIO, minio
from tests.buckets.service import Service
from tests.contract import offers
from tests.system.cluster import until
from tests.system.runbook import DOCS, compare
from tests.unit.fs.gateway.s3.served import http_request

pytestmark = pytest.mark.acceptance

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
EXAMPLE = re.compile(r"^( {4,})\$ (.*)\n((?:\1(?!\$ ).*\n)*)", re.MULTILINE)
BUCKETS = ("bucket", "home", "locked", "paused", "photos")
CLOSE = {"Connection": "close"}
KMS_KEY = "key:" + "A" * 43 + "="
SCANNER = {"MINIO_SCANNER_SPEED": "fastest"}
LATER = dt.datetime.now(dt.UTC).replace(microsecond=0) + dt.timedelta(days=30)


def allow(actions, *resources, effect="Allow", **more):
    names = [f"s3:{action}" for action in actions.split()]
    arns = [f"arn:aws:s3:::{resource}" for resource in resources]
    return {"Effect": effect, "Action": names, "Resource": arns, **more}


OWN_PREFIX = {"StringLike": {"s3:prefix": ["${aws:username}/*"]}}
POLICIES = {
    "homes": [
        allow("ListBucket", "home", Condition=OWN_PREFIX),
        allow("GetObject PutObject DeleteObject", "home/${aws:username}/*"),
    ],
    "viewers": [allow("Get* ListBucket", "pho*"), allow("*", "photos/private/*", effect="Deny")],
    "own-pictures": [allow("GetObject PutObject ListBucket", "photos/*", "home/ann/in/*")],
}
USERS = {
    "ann": "homes",
    "bob": "homes",
    "app": "readwrite",
    "reader": "readonly",
    "dropbox": "writeonly",
    "nobody": "",
    "former-employee": "readwrite",
}
ACCOUNTS = {
    "ann-laptop": ("ann", ""),
    "ann-camera": ("ann", "own-pictures"),
    "root-script": ("test-key", ""),
    "root-pictures": ("test-key", "own-pictures"),
}


def client(url, access, secret):
    config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={})
    if not access:
        config = config.merge(Config(signature_version=UNSIGNED))
    keys = {"aws_access_key_id": access or "none", "aws_secret_access_key": secret}
    s3 = boto3.client("s3", endpoint_url=url, region_name="us-east-1", config=config, **keys)
    # After some refusals, MinIO drops a connection without saying so.
    s3.meta.events.register("before-send", lambda request, **_: request.headers.update(CLOSE))
    return s3


@pytest.fixture(scope="module")
def move(cluster, tmp_path_factory):
    """A MinIO with users and objects, an empty cluster, and a shell that reaches both."""
    if not MINIO.with_name("mc").exists():
        pytest.skip("mc is missing: run make minio")
    home = tmp_path_factory.mktemp("minio")
    with minio(home / "server", MINIO_KMS_SECRET_KEY=KMS_KEY, **SCANNER) as service:
        url = json.loads((cluster.state / "admin" / "s3-key.json").read_text())["address"]
        environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "HOME": str(home),
            "CFS_DIR": str(cluster.state / "admin"),
            "MC_HOST_setup": service.endpoint.replace(
                "//", f"//{service.key_id}:{service.secret}@"
            ),
            "MC_UPDATE": "off",
        }

        def shell(command, exit_code=0):
            command = re.sub(r"(9000|--root-user) admin\b", rf"\1 {service.key_id}", command)
            command = command.replace("http://minio:9000", service.endpoint)
            command = command.replace("http://a.example:9000", url)
            done = subprocess.run(
                ["sh", "-c", command], cwd=home, env=environment, capture_output=True, text=True,
                timeout=300, check=False,
            )  # fmt: skip
            assert exit_code in {None, done.returncode}, f"{command}\n{done.stdout}{done.stderr}"
            return done.stdout + done.stderr

        (home / "password.txt").write_text(f"{service.secret}\n")
        old, new = (client(at, service.key_id, service.secret) for at in (service.endpoint, url))
        fill(old)
        add_users(shell, home)
        yield SimpleNamespace(
            old=old, new=new, shell=shell, urls=(service.endpoint, url), environment=environment
        )


def wait_for_count(move):
    """Wait until MinIO's scanner has visited every folder, which takes it 16 scans."""
    seen = set()
    with closing(source.Source(move.urls[0], Service.key_id, Service.secret)) as minio_client:

        def has_counted():
            seen.add(json.loads(minio_client.admin("datausageinfo"))["lastUpdate"])
            return len(seen) > 18

        until(has_counted, seconds=300, what="MinIO's count")


def fill(s3):
    for name in BUCKETS[1:]:
        s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=name == "locked")

    def versioning(name, status):
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": status})

    def put(bucket, key, body, **more):
        return s3.put_object(Bucket=bucket, Key=key, Body=body, **more)

    put("photos", "cat.jpg", b"before versioning")
    versioning("photos", "Enabled")
    described = {"Metadata": {"camera": "x100"}, "Tagging": "kind=cat&at=a%20b%2Bc"}
    put(
        "photos",
        "cat.jpg",
        b"second",
        ContentType="image/jpeg",
        CacheControl="no-cache",
        **described,
    )
    put("photos", "cat.jpg", b"third", ChecksumAlgorithm="SHA256", ContentEncoding="br")
    for key in ("gone", "back", "a", "b/c", "folder/", "é +%&?#.txt", "private/x", "undone"):
        put("photos", key, b"" if key.endswith("/") else key.encode())
    for key in ("gone", "back", "undone"):
        s3.delete_object(Bucket="photos", Key=key)
    put("photos", "back", b"again", ServerSideEncryption="AES256")
    film = random.Random(1).randbytes(12 << 20)
    parts = TransferConfig(multipart_threshold=1 << 20, multipart_chunksize=5 << 20)
    with io.BytesIO(film) as file:
        s3.upload_fileobj(file, "photos", "film.mp4", Config=parts)
    rule = {
        "ID": "old",
        "Status": "Enabled",
        "Filter": {"Prefix": "tmp/"},
        "Expiration": {"Days": 7},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
    s3.put_bucket_tagging(Bucket="photos", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})

    versioning("paused", "Enabled")
    for key in ("object", "marker"):
        put("paused", key, b"versioned")
    versioning("paused", "Suspended")
    put("paused", "object", b"null")
    s3.delete_object(Bucket="paused", Key="marker")

    put("locked", "free", b"older than the default retention")
    default = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}
    configuration = {"ObjectLockEnabled": "Enabled", "Rule": default}
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=configuration)
    put("locked", "kept", b"1", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=LATER)
    put("locked", "kept", b"2")
    put("locked", "held", b"3", ObjectLockLegalHoldStatus="ON")
    put("locked", "bypassed", b"4")

    for key in ("ann/x", "ann/in/x", "bob/x"):
        put("home", key, key.encode())
    for key in ("x", "private/x", "replaced", "deleted"):
        put("bucket", key, key.encode())
    put("bucket", "odd", b"", Metadata={"no+xml": "name"}, Tagging="listed=apart")
    everybody = {"Principal": {"AWS": ["*"]}}
    public = [
        allow("GetObject", "bucket/*", **everybody),
        allow("GetObject", "bucket/private/*", effect="Deny", **everybody),
    ]
    s3.put_bucket_policy(Bucket="bucket", Policy=document(public))


def document(statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def add_users(shell, home):
    for name, statements in POLICIES.items():
        (home / name).write_text(document(statements))
    commands = [f"admin policy create setup {name} {name}" for name in ("homes", "viewers")]
    for user, policy in USERS.items():
        commands.append(f"admin user add setup {user} {user}-secret")
        commands += [f"admin policy attach setup {policy} --user {user}"] if policy else []
    commands += [
        "admin group add setup staff ann",
        "admin policy attach setup viewers --group staff",
    ]
    for access, (user, policy) in ACCOUNTS.items():
        keys = f"--access-key {access} --secret-key {access}-secret"
        commands.append(
            f"admin user svcacct add setup {user} {keys} {policy and '--policy'} {policy}"
        )
    commands += ["admin user disable setup former-employee", "quota set setup/photos --size 10GiB"]
    shell(" && ".join(f"mc {command}" for command in commands))


def change(s3):
    """Do what applications do between two passes."""

    def newest(bucket, key):
        listing = s3.list_object_versions(Bucket=bucket, Prefix=key)
        found = listing.get("Versions", []) + listing.get("DeleteMarkers", [])
        version = next(one for one in found if one["IsLatest"])["VersionId"]
        return {"Bucket": bucket, "Key": key, "VersionId": version}

    for bucket, key in (("bucket", "replaced"), ("photos", "gone"), ("paused", "marker")):
        s3.put_object(Bucket=bucket, Key=key, Body=b"changed later")
    for bucket, key in (("bucket", "deleted"), ("photos", "a"), ("paused", "object")):
        s3.delete_object(Bucket=bucket, Key=key)
    s3.delete_object(**newest("photos", "undone"))
    s3.delete_object(**newest("photos", "back"))
    s3.delete_object(**newest("locked", "bypassed"), BypassGovernanceRetention=True)
    tags = {"TagSet": [{"Key": "new", "Value": "tag"}]}
    s3.put_object_tagging(Bucket="photos", Key="film.mp4", Tagging=tags)
    s3.put_object_legal_hold(Bucket="locked", Key="held", LegalHold={"Status": "OFF"})
    retention = {"Mode": "GOVERNANCE", "RetainUntilDate": LATER}
    s3.put_object_retention(Bucket="locked", Key="kept", Retention=retention)


def outcome(call, **arguments):
    try:
        return call(**arguments)
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def history(s3, bucket):
    """Return the versions and the delete markers of a bucket, each in the order of its listing."""
    listing = s3.list_object_versions(Bucket=bucket)
    return listing.get("Versions", []) + listing.get("DeleteMarkers", [])


def described(s3, bucket, listed, version):
    fields = {name: listed.get(name) for name in ("Key", "IsLatest", "LastModified")}
    target = {"Bucket": bucket, "Key": listed["Key"], "VersionId": version}
    if "Size" not in listed:
        return fields
    got = s3.get_object(**target, ChecksumMode="ENABLED")
    names = (
        "ETag ContentType ContentEncoding CacheControl Metadata ChecksumSHA256 ObjectLockMode "
        "ObjectLockRetainUntilDate"
    )
    fields |= {name: got.get(name) for name in names.split()}
    fields["hold"] = got.get("ObjectLockLegalHoldStatus") == "ON"
    tags = {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**target)["TagSet"]}
    return fields | {"tags": tags, "bytes": hashlib.sha256(got["Body"].read()).hexdigest()}


def assert_same(old, new):
    assert [bucket["Name"] for bucket in new.list_buckets()["Buckets"]] == list(BUCKETS)
    for bucket in BUCKETS:
        theirs, ours = history(old, bucket), history(new, bucket)
        assert [one["Key"] for one in ours] == [one["Key"] for one in theirs]
        for their, our in zip(theirs, ours, strict=True):
            expected = described(old, bucket, their, their["VersionId"])
            assert described(new, bucket, our, our["VersionId"]) == expected
            assert described(new, bucket, our, their["VersionId"]) == expected
        for name, field in (
            ("get_bucket_versioning", "Status"),
            ("get_bucket_tagging", "TagSet"),
            ("get_object_lock_configuration", "ObjectLockConfiguration"),
            ("get_bucket_lifecycle_configuration", "Rules"),
        ):
            answers = [outcome(getattr(s3, name), Bucket=bucket) for s3 in (old, new)]
            their, our = (one if one == 404 else one.get(field) for one in answers)
            assert our == their, (bucket, name)


def test_the_page_leads_to_an_equal_copy(move):
    examples = deque(EXAMPLE.findall((DOCS / "minio.md").read_text()))

    def step():
        _, command, documented = examples.popleft()
        printed = move.shell(command)
        if documented:
            compare(command, documented, printed)
        else:
            assert not printed

    step()
    assert_same(move.old, move.new)
    change(move.old)
    wait_for_count(move)
    step()
    assert_same(move.old, move.new)
    while examples:
        step()
    asks = {"Origin": "https://app.example.com", "Access-Control-Request-Method": "PUT"}
    assert http_request(f"{move.urls[1]}/photos/new", "OPTIONS", None, asks)[0] == 200
    again = "cfs s3 import http://minio:9000 --root-user admin --delete <password.txt"
    assert "0 copied (0 B), 0 updated, 0 deleted" in move.shell(again)
    offers.check_answers("cfs s3 import", move.shell(f"{again} --json 2>/dev/null"))
    assert "cat.jpg" in move.shell("mc find new/photos --versions --tags kind=cat")
    assert "admin API is not implemented" in move.shell("mc admin user list new", exit_code=1)


def test_short_pages_of_minio_hold_every_version(move, monkeypatch):
    def listed():
        after, versions = {}, []
        while after is not None:
            page, after = minio_client.versions("photos", after)
            versions += page
        return versions

    with closing(source.Source(move.urls[0], Service.key_id, Service.secret)) as minio_client:
        whole = listed()
        monkeypatch.setattr(source, "PAGE_MAX", 1)
        assert listed() == whole
    assert len(whole) == len(history(move.old, "photos"))


def test_applications_find_their_buckets_and_locks_hold(move):
    app = client(move.urls[1], "app", "app-secret")
    assert [bucket["Name"] for bucket in app.list_buckets()["Buckets"]] == list(BUCKETS)
    with pytest.raises(ClientError, match="BucketAlreadyOwnedByYou"):
        app.create_bucket(Bucket="photos")
    ann = client(move.urls[1], "ann", "ann-secret")
    assert [bucket["Name"] for bucket in ann.list_buckets()["Buckets"]] == ["photos"]
    for version in move.old.list_object_versions(Bucket="locked", Prefix="kept")["Versions"]:
        target = {"Bucket": "locked", "Key": "kept", "VersionId": version["VersionId"]}
        assert outcome(move.new.delete_object, **target) == 403


def test_an_import_spares_what_was_written_in_cfs(move, cluster):
    command = (
        "cfs s3 import http://minio:9000 --root-user admin --secret-file password.txt --delete"
    )
    for key in ("ann/x", "only-here"):
        move.new.put_object(Bucket="home", Key=key, Body=b"written in CFS")
    move.old.create_bucket(Bucket="taken")
    (cluster.mount / "taken").mkdir()
    (cluster.mount / "taken" / "file").write_text("not MinIO's")
    move.shell("mc admin user add setup bob another-secret")
    printed = move.shell(f"{command} --bucket home --bucket taken", exit_code=1)
    assert "failed: home/ann/x: it was written in CFS" in printed
    assert "failed: bucket taken: CFS has other files" in printed
    for key in ("ann/x", "only-here"):
        assert (cluster.mount / "home" / key).read_bytes() == b"written in CFS"
    bob = client(move.urls[1], "bob", "another-secret")
    until(
        lambda: outcome(bob.head_object, Bucket="home", Key="bob/x") != 403, seconds=30, what="key"
    )
    for name in ("theirs", "prepared"):
        move.old.create_bucket(Bucket=name)
        move.new.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    os.chown(cluster.mount / "theirs", 2002, 2002)
    printed = move.shell(f"{command} --bucket theirs --bucket prepared", exit_code=1)
    assert "bucket theirs: CFS has a directory of user 2002" in printed
    assert "bucket prepared" not in printed
    assert outcome(move.new.get_object_lock_configuration, Bucket="prepared") == 404
    wrong = "echo app-secret | cfs s3 import http://minio:9000 --root-user app"
    assert "MINIO_ROOT_USER" in move.shell(wrong, exit_code=1)


def test_an_encrypted_folder_is_copied(move):
    folder = {"Bucket": "sealed", "Key": "inbox/"}
    move.old.create_bucket(Bucket="sealed")
    move.old.put_object(**folder, ServerSideEncryption="AES256", Metadata={"mode": "16877"})
    move.shell("cfs s3 import http://minio:9000 --root-user admin --bucket sealed <password.txt")
    assert move.new.head_object(**folder)["Metadata"] == {"mode": "16877"}


def test_objects_that_minio_stops_listing_keep_their_copies(move):
    command = "cfs s3 import http://minio:9000 --root-user admin --bucket nested <password.txt"
    old, bucket = move.old, {"Bucket": "nested"}
    old.create_bucket(**bucket)
    old.put_bucket_versioning(**bucket, VersioningConfiguration={"Status": "Enabled"})
    keys = ("a/current", "a/gone", "a/marked")
    ids = {key: old.put_object(**bucket, Key=key, Body=b"x")["VersionId"] for key in keys}
    move.shell(command)
    old.delete_object(**bucket, Key="a/gone", VersionId=ids["a/gone"])
    old.delete_object(**bucket, Key="a/marked")
    old.put_object(**bucket, Key="a", Body=b"")
    printed = move.shell(f"{command} --delete", exit_code=1)
    kept = [key for key in keys if outcome(move.new.head_object, **bucket, Key=key) != 404]
    assert kept == ["a/current", "a/marked"]
    assert printed.count("MinIO has it but does not list it") == 2


@pytest.mark.parametrize("drives", [1, 4])
def test_the_search_finds_exactly_what_minio_does_not_list(tmp_path, drives):
    uppers = ["a", "e[", "s**t", "q?", "back\\slash", "é +%", "bucket/bucket", ".dot"]
    uppers += [f"many/{number}/f" for number in range(2 * hidden.GROUP_MIN)]
    below = {f"{upper}/{rest}" for upper in uppers for rest in ("x", "p/photo/[", "dir/")}
    with (
        minio(tmp_path, drives, MINIO_CI_CD="on") as service,  # the drives share a disk
        closing(source.Source(service.endpoint, service.key_id, service.secret)) as minio_client,
    ):
        s3, bucket = client(service.endpoint, service.key_id, service.secret), service.bucket
        for key in (*uppers, *below, "folder/", "folder/x"):
            s3.put_object(Bucket=bucket, Key=key)
        s3.put_object(Bucket=bucket, Key="a/x", Body=bytes(1 << 20))  # it has a part

        async def inspect(pattern):
            paths = await trio.to_thread.run_sync(minio_client.inspect, bucket, pattern)
            assert not any("part." in path for path in paths)
            return paths

        async def look(listed):
            for version in listed:
                await search.add(version.key)
            await search.finish()

        search = hidden.Search(inspect)
        trio.run(look, minio_client.versions(bucket, {}).versions)
    assert (search.failure, search.found) == (None, set(map(str.encode, below)))


def write_randomly(s3, bucket, rng, written, count):
    """Store and delete objects, and record each key's (version id, bytes or None), oldest first."""
    for _ in range(count):
        folder = rng.choice(("", "d/", "d/e/", "é +%/", f"own{rng.randrange(40)}/"))
        target = {"Bucket": bucket, "Key": f"{folder}f{rng.randrange(12)}"}
        versions, draw = written.setdefault(target["Key"], []), rng.random()
        if versions and draw < 0.15:
            s3.delete_object(**target, VersionId=versions.pop(rng.randrange(len(versions)))[0])
        elif versions and versions[-1][1] is not None and draw < 0.3:
            versions.append((s3.delete_object(**target)["VersionId"], None))
        else:
            data = rng.randbytes(rng.choice((0, 10, 5000, 200_000)))
            versions.append((s3.put_object(**target, Body=data)["VersionId"], data))


def assert_as_written(s3, directory, written):
    """Compare a bucket's versions, and the files of its directory, with the record of writes."""
    for key, versions in written.items():
        for version, data in versions:
            got = outcome(s3.get_object, Bucket=directory.name, Key=key, VersionId=version)
            assert (got if data is None else got["Body"].read()) == (405 if data is None else data)
    assert len(history(s3, directory.name)) == sum(map(len, written.values()))
    current = {
        key: each[-1][1] for key, each in written.items() if each and each[-1][1] is not None
    }
    paths = {str(path.relative_to(directory)): path for path in directory.rglob("*")}
    assert {name: path.read_bytes() for name, path in paths.items() if path.is_file()} == current
    assert all(any(key.startswith(name) for key in written if written[key]) for name in paths)


def test_killed_passes_lead_to_what_was_written_and_a_removed_bucket_goes(move, cluster):
    command = "cfs s3 import http://minio:9000 --root-user admin --delete <password.txt"
    old, rng, written, copy = move.old, random.Random(3), {}, cluster.mount / "written"
    old.create_bucket(Bucket="written")
    old.put_bucket_versioning(Bucket="written", VersioningConfiguration={"Status": "Enabled"})
    public = allow("GetObject", "written/*", Principal={"AWS": ["*"]})
    old.put_bucket_policy(Bucket="written", Policy=document([public]))
    write_randomly(old, "written", rng, written, 400)
    words = (
        "cfs",
        "s3",
        "import",
        move.urls[0],
        "--root-user",
        Service.key_id,
        "--bucket",
        "written",
    )
    with subprocess.Popen(words, env=move.environment, stdin=subprocess.PIPE) as first:
        first.stdin.write(f"{Service.secret}\n".encode())
        first.stdin.close()
        until(lambda: any(copy.glob("d/f*")), seconds=120, what="the first copies")
        first.kill()
    assert first.returncode == -signal.SIGKILL
    write_randomly(old, "written", rng, written, 150)
    wait_for_count(move)
    assert "bucket written" not in move.shell(f"{command} --bucket written")
    assert_as_written(move.new, copy, written)

    for key in ("upper", "upper/hidden"):
        old.put_object(Bucket="written", Key=key, Body=b"x")
    assert "bucket written: upper/hidden cannot" in move.shell(f"{command} --bucket written", 1)

    assert http_request(f"{move.urls[1]}/written/upper")[0] == 200
    move.shell("mc rb --force setup/written && mc mb setup/written")
    old.put_bucket_policy(Bucket="written", Policy=document([public]))
    assert "made it again" in move.shell(f"{command.replace('--delete', '')} --bucket written", 1)
    assert http_request(f"{move.urls[1]}/written/upper")[0] == 403
    old.put_object(Bucket="written", Key="upper", Body=b"y")
    wait_for_count(move)
    move.shell(f"{command} --bucket written")
    assert http_request(f"{move.urls[1]}/written/upper")[1] == b"y"
    assert [one["Key"] for one in history(move.new, "written")] == ["upper"]

    move.shell("mc rb --force setup/written")
    assert "the removal of bucket written" in move.shell(command, None)  # other buckets may fail
    assert http_request(f"{move.urls[1]}/written/upper")[0] == 403
    assert (copy / "upper").read_bytes() == b"y"
    move.shell(f"{command} --bucket written")
    assert not copy.exists()


def test_health_checks_notice_a_dead_storage_node(move, cluster):
    def status(path):
        return http_request(f"{move.urls[1]}/minio/health/{path}")[0]

    paths = ("live", "cluster", "cluster/read", "cluster?maintenance=true")
    assert [status(path) for path in paths] == [200, 200, 200, 412]
    cluster.kill("storage1", signal.SIGKILL)
    until(lambda: status("cluster") == 503, seconds=120, what="a failing check")
    assert [status(path) for path in paths] == [200, 503, 503, 412]
