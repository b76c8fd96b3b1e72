"""Tests of S3 bucket settings: tags, CORS, lifecycle rules and ACL defaults."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest
from msgspec.structs import replace

from cfs.core.api.protection import PROTECTION_LEVEL
from cfs.fs.gateway.s3.objects.settings import write_setting
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket
from tests.unit.fs.gateway.s3.served import ANN, BOTH_LAYOUTS, at_level, http_request
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of


def test_tags(s3, bucket):
    target = {"Bucket": bucket, "Key": "a"}
    etag = s3.put_object(**target, Body=b"x", Tagging="one=1&two=%20")["ETag"]
    assert {t["Key"]: t["Value"] for t in s3.get_object_tagging(**target)["TagSet"]} == {
        "one": "1",
        "two": " ",
    }
    assert s3.get_object(**target)["TagCount"] == 2
    tags = [{"Key": "ü", "Value": ""}]
    s3.put_object_tagging(**target, Tagging={"TagSet": tags})
    assert s3.get_object_tagging(**target)["TagSet"] == tags
    assert s3.head_object(**target)["ETag"] == etag
    s3.delete_object_tagging(**target)
    assert s3.get_object_tagging(**target)["TagSet"] == []
    many = [{"Key": str(number), "Value": ""} for number in range(11)]
    assert code_of(s3.put_object_tagging, **target, Tagging={"TagSet": many}) == "BadRequest"
    assert code_of(s3.get_bucket_tagging, Bucket=bucket) == "NoSuchTagSet"
    s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": tags})
    assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == tags


def test_attributes(s3, bucket):
    target = {"Bucket": bucket, "Key": "a"}
    put = s3.put_object(**target, Body=b"x" * 7, ChecksumAlgorithm="SHA256")
    wanted = ["ETag", "Checksum", "ObjectSize", "StorageClass"]
    result = s3.get_object_attributes(**target, ObjectAttributes=wanted)
    assert (result["ETag"], result["ObjectSize"]) == (put["ETag"].strip('"'), 7)
    assert result["Checksum"]["ChecksumSHA256"] == put["ChecksumSHA256"]


def test_cors(s3, served, bucket):
    rule = {
        "AllowedOrigins": ["https://*.example"],
        "AllowedMethods": ["GET", "PUT"],
        "AllowedHeaders": ["x-*"],
        "MaxAgeSeconds": 60,
    }
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [rule]
    page = {"Origin": "https://a.example", "Access-Control-Request-Method": "PUT"}
    url = f"{served.url}/{bucket}/a"
    status, _, headers = http_request(url, "OPTIONS", headers=page)
    assert (status, headers["access-control-allow-origin"]) == (200, "https://a.example")
    assert http_request(url, "OPTIONS", headers=page | {"Origin": "https://b.other"})[0] == 403
    assert http_request(url, headers=page)[2]["access-control-allow-origin"] == "https://a.example"
    assert "access-control-allow-origin" in http_request(url, "DELETE", headers=page)[2], (
        "the request-method header selects the rule"
    )
    for left_out in page:
        half = {name: value for name, value in page.items() if name != left_out}
        status, body, _ = http_request(url, "OPTIONS", headers=half)
        assert (status, left_out.lower().encode() in body) == (400, True)
    s3.delete_bucket_cors(Bucket=bucket)
    assert http_request(url, "OPTIONS", headers=page)[0] == 403


def next_millisecond() -> int:
    """Return the time, and wait until the clock is in a later millisecond."""
    now_ns = time.time_ns()
    time.sleep(0.002)
    return now_ns


def sweep(served, since_ns: int, days: int) -> None:
    """Apply lifecycle rules with the clock set `days` after `since_ns`."""
    later = mock.Mock(time_ns=lambda: since_ns + days * 86_400 * 10**9)
    with mock.patch.object(served.gateway.expiry, "_clock", later):
        served.do(served.gateway.expiry.run_once)


@BOTH_LAYOUTS
def test_lifecycle_rules_expire_matching_objects(s3, served, bucket):
    rule = {
        "ID": "old logs",
        "Status": "Enabled",
        "Expiration": {"Days": 3},
        "Filter": {"And": {"Prefix": "logs/", "Tags": [{"Key": "a", "Value": "b"}]}},
    }
    target = {"Bucket": bucket}
    s3.put_bucket_lifecycle_configuration(**target, LifecycleConfiguration={"Rules": [rule]})
    assert s3.get_bucket_lifecycle_configuration(**target)["Rules"] == [rule]
    for key in ("logs/old", "logs/other", "logs//old", "else/old"):
        tagging = "a=c" if key == "logs/other" else "a=b"
        s3.put_object(**target, Key=key, Body=b"x", Tagging=tagging)
    arrived_ns = next_millisecond()
    s3.put_object(**target, Key="logs/new", Body=b"x", Tagging="a=b")
    s3.create_multipart_upload(**target, Key="logs/part")
    sweep(served, arrived_ns, days=3)
    assert keys_of(s3, bucket) == ["else/old", "logs/new", "logs/other"]
    assert len(s3.list_multipart_uploads(**target)["Uploads"]) == 1
    s3.delete_bucket_lifecycle(**target)
    code = code_of(s3.get_bucket_lifecycle_configuration, **target)
    assert code == "NoSuchLifecycleConfiguration"


def test_lifecycle_rules_round_trip(s3, bucket):
    rules = [
        {"ID": "plain", "Prefix": "a/", "Expiration": {"Days": 1}},
        {"ID": "all", "Filter": {"Prefix": ""}, "Expiration": {"ExpiredObjectDeleteMarker": True}},
        {"ID": "tag", "Filter": {"Tag": {"Key": "k", "Value": "v"}}, "Expiration": {"Days": 2}},
        {
            "ID": "versions",
            "Filter": {"ObjectSizeGreaterThan": 9},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 3, "NewerNoncurrentVersions": 2},
        },
    ]
    rules = [{**rule, "Status": "Enabled"} for rule in rules]
    put = partial(s3.put_bucket_lifecycle_configuration, Bucket=bucket)
    put(LifecycleConfiguration={"Rules": rules})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
    unnamed = {"Status": "Disabled", "Filter": {"Prefix": "b"}, "Expiration": {"Days": 1}}
    put(LifecycleConfiguration={"Rules": [unnamed]})
    (result,) = s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"]
    assert result.pop("ID")
    assert result == unnamed
    moves = {**rules[0], "Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}
    assert code_of(put, LifecycleConfiguration={"Rules": [moves]}) == "NotImplemented"


@BOTH_LAYOUTS
def test_lifecycle_rules_expire_noncurrent_versions(s3, served, bucket):
    """Test that S3 lifecycle rules expire only the matching noncurrent object versions.

    A lifecycle rule spares the newest versions, other tags and the current object.
    """
    target = {"Bucket": bucket}
    s3.put_bucket_versioning(**target, VersioningConfiguration={"Status": "Enabled"})
    for key, tag in (("kept", "a=b"), ("other", "a=c"), ("gone", "a=b")):
        for number in range(4):
            s3.put_object(**target, Key=key, Body=b"%d" % number, Tagging=tag)
    s3.delete_object(**target, Key="gone")

    def sweep(**more):
        rule = {"Status": "Enabled", "Filter": {"Tag": {"Key": "a", "Value": "b"}}, **more}
        s3.put_bucket_lifecycle_configuration(**target, LifecycleConfiguration={"Rules": [rule]})
        with mock.patch.object(served.gateway.expiry, "_clock") as clock:
            clock.time_ns = lambda: time.time_ns() + 2 * 86_400 * 10**9
            served.do(served.gateway.expiry.run_once)
        listed = s3.list_object_versions(**target)
        keys = [entry["Key"] for entry in listed.get("Versions", ())]
        return keys, [entry["Key"] for entry in listed.get("DeleteMarkers", ())]

    days = {"NoncurrentDays": 1, "NewerNoncurrentVersions": 2}
    assert sweep(NoncurrentVersionExpiration=days) == (
        ["gone"] * 2 + ["kept"] * 3 + ["other"] * 4,
        ["gone"],
    )
    assert keys_of(s3, bucket) == ["kept", "other"]
    days = {"NoncurrentDays": 1}
    assert sweep(NoncurrentVersionExpiration=days) == (["kept", *["other"] * 4], ["gone"])
    assert sweep(Expiration={"ExpiredObjectDeleteMarker": True}) == (["kept", *["other"] * 4], [])
    assert s3.get_object(**target, Key="kept")["Body"].read() == b"3"


def test_acls_that_change_nothing_are_accepted(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"")
    mine = s3.get_object_acl(Bucket=bucket, Key="a")
    policy = {"Owner": mine["Owner"], "Grants": mine["Grants"]}
    assert [grant["Grantee"]["Type"] for grant in policy["Grants"]] == ["CanonicalUser"]
    for put, where in ((s3.put_bucket_acl, {}), (s3.put_object_acl, {"Key": "a"})):
        put(Bucket=bucket, ACL="private", **where)
        put(Bucket=bucket, AccessControlPolicy=policy, **where)
        for other in (
            {"ACL": "public-read"},
            {"GrantRead": 'id="ann"'},
            {
                "AccessControlPolicy": {
                    **policy,
                    "Grants": [
                        {
                            "Permission": "READ",
                            "Grantee": {
                                "Type": "Group",
                                "URI": "http://acs.amazonaws.com/groups/global/AllUsers",
                            },
                        }
                    ],
                }
            },
        ):
            code = code_of(put, Bucket=bucket, **where, **other)
            assert code == "AccessControlListNotSupported"
    assert code_of(s3.put_object_acl, Bucket=bucket, Key="b", ACL="private") == "NoSuchKey"
    code = code_of(s3.create_bucket, Bucket="for-all", ACL="public-read")
    assert code == "AccessControlListNotSupported"


def test_concurrent_settings_changes_all_persist(s3, served, bucket):
    clients = [served.client() for _ in range(3)]
    tags = {"TagSet": [{"Key": "a", "Value": "b"}]}
    for status in ("Enabled", "Suspended") * 5:
        changes = [
            partial(clients[0].put_bucket_versioning, VersioningConfiguration={"Status": status}),
            partial(clients[1].put_bucket_tagging, Tagging=tags),
            partial(clients[2].delete_bucket_cors),
        ]
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda change: change(Bucket=bucket), changes))
        assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == status
        assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == tags["TagSet"]
        s3.delete_bucket_tagging(Bucket=bucket)


def test_buckets_are_listed_by_prefix_and_in_pages(s3, bucket) -> None:
    names = [f"{bucket}-{letter}" for letter in "abcde"]
    for name in names:
        s3.create_bucket(Bucket=name)
    pages = s3.get_paginator("list_buckets").paginate(
        Prefix=f"{bucket}-", PaginationConfig={"PageSize": 2}
    )
    result = [[entry["Name"] for entry in page["Buckets"]] for page in pages]
    assert result == [names[:2], names[2:4], names[4:]]


@at_level(PROTECTION_LEVEL - 1)
def test_no_bucket_is_created_if_object_lock_is_unavailable(s3, bucket) -> None:
    target = {"Bucket": f"{bucket}-locked"}
    assert code_of(s3.create_bucket, **target, ObjectLockEnabledForBucket=True) == "NotImplemented"
    assert code_of(s3.head_bucket, **target) == "404"


def test_every_response_reports_the_same_owner(s3, bucket) -> None:
    target = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**target)
    upload = s3.create_multipart_upload(**target)["UploadId"]
    answers = [
        s3.list_buckets(),
        s3.get_object_acl(**target),
        s3.list_parts(**target, UploadId=upload),
        *s3.list_objects(Bucket=bucket)["Contents"],
        *s3.list_object_versions(Bucket=bucket)["Versions"],
    ]
    assert [answer["Owner"] for answer in answers] == [{"ID": "0", "DisplayName": "root"}] * 5


def test_the_encryption_can_be_set_to_what_it_is(s3, served, bucket):
    def put(client, algorithm, **more):
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm}, **more}
        configuration = {"ServerSideEncryptionConfiguration": {"Rules": [rule]}}
        client.put_bucket_encryption(Bucket=bucket, **configuration)
        assert configuration.items() <= s3.get_bucket_encryption(Bucket=bucket).items()

    put(s3, "AES256", BucketKeyEnabled=False)
    s3.delete_bucket_encryption(Bucket=bucket)
    assert code_of(lambda: put(s3, "aws:kms")) == "NotImplemented"
    assert code_of(lambda: put(s3, "AES256", BucketKeyEnabled=True)) == "NotImplemented"
    assert code_of(lambda: put(served.client(ANN), "AES256")) == "AccessDenied"


def expire(s3, bucket, **options):
    rule = {"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 3}}
    rules = {"Rules": [rule | {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}]}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules, **options)


def test_the_transition_minimum_reads_back_or_is_refused(s3, bucket):
    name = "TransitionDefaultMinimumObjectSize"
    refused = code_of(expire, s3=s3, bucket=bucket, **{name: "varies_by_storage_class"})
    assert refused == "InvalidArgument"
    expire(s3, bucket, **{name: "all_storage_classes_128K"})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)[name] == "all_storage_classes_128K"
    s3.delete_bucket_lifecycle(Bucket=bucket)


def test_days_remove_a_delete_marker_of_that_age(s3, served, bucket):
    set_versioning(s3, bucket)
    s3.put_object(Bucket=bucket, Key="k")
    s3.delete_object(Bucket=bucket, Key="k")
    expire(s3, bucket)
    for days, left in ((2, 1), (4, 0)):
        sweep(served, time.time_ns(), days)
        assert len(versions_of(s3, bucket)) == left


def test_a_writer_whose_clock_is_behind_makes_no_version_expire(s3, served, bucket, monkeypatch):
    set_versioning(s3, bucket)
    expire(s3, bucket)
    year_ago_ns = time.time_ns() - 365 * 86_400 * 10**9
    s3.put_object(Bucket=bucket, Key="k")
    with monkeypatch.context() as patch:
        patch.setattr(served.gateway.expiry._files.client.clock, "time_ns", lambda: year_ago_ns)
        s3.put_object(Bucket=bucket, Key="k")
    sweep(served, time.time_ns(), 0)
    assert [marker for *_, marker in versions_of(s3, bucket)] == [False, False]
    s3.delete_bucket_lifecycle(Bucket=bucket)


def test_a_sweep_ends_when_its_rule_is_removed(s3, served, bucket, monkeypatch):
    for key in "abc":
        s3.put_object(Bucket=bucket, Key=key)
    expire(s3, bucket)
    versions = served.gateway.expiry._versions
    remove = versions.remove

    async def remove_with_rule(opened, *arguments):
        await remove(opened, *arguments)
        await write_setting(served.files, opened, "expiry", [])

    monkeypatch.setattr(versions, "remove", remove_with_rule)
    sweep(served, time.time_ns(), 4)
    assert keys_of(s3, bucket) == ["b", "c"]


@pytest.mark.parametrize("doubt", ["held", "time unknown", "swept in the future"])
def test_rules_wait_while_in_doubt_and_then_run(s3, served, bucket, monkeypatch, doubt):
    s3.put_object(Bucket=bucket, Key="k")
    expire(s3, bucket)
    files, now_ns = served.gateway.expiry._files, time.time_ns()
    with monkeypatch.context() as patch:
        if doubt == "held":
            view = files.client.router._view
            patch.setattr(view, "map", replace(view.map, held=True))
        elif doubt == "swept in the future":
            opened = Bucket(bucket, served.do(files.walk, f"/{bucket}").ino, GATEWAY)
            served.do(write_setting, files, opened, "swept_ms", now_ns)
        sweep(served, 0 if doubt == "time unknown" else now_ns, 4 if doubt == "held" else 0)
    assert keys_of(s3, bucket) == ["k"]
    sweep(served, now_ns, 4)
    assert keys_of(s3, bucket) == []
