"""Tests that bucket policies allow and deny the right requests and are never ignored."""

import json
from typing import Any

import pytest

from cfs.core.ids import ROOT_INO
from tests.unit.fs.gateway.s3.served import ANN, Served, http_request
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of

Rule = dict[str, Any]


def statement(bucket, effect, principal, action, rest="/*"):
    resource = f"arn:aws:s3:::{bucket}{rest}"
    return {"Effect": effect, "Principal": principal, "Action": action, "Resource": resource}


def test_a_policy_can_allow_anonymous_access_and_deny_a_user(s3, served, bucket):
    ann = served.client(ANN)
    for key in ("open/a", "closed/a"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    rules = [
        statement(bucket, "Allow", "*", "s3:GetObject", "/open/*"),
        statement(bucket, "Deny", {"AWS": ["arn:aws:iam::1:user/ann"]}, ["s3:Get*"], "/closed/*"),
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rules}))
    assert json.loads(s3.get_bucket_policy(Bucket=bucket)["Policy"]) == {"Statement": rules}
    assert [http_request(f"{served.url}/{bucket}/{k}")[0] for k in ("open/a", "closed/a")] == [
        200,
        403,
    ]
    assert ann.get_object(Bucket=bucket, Key="open/a")["Body"].read() == b"x"
    assert code_of(ann.get_object, Bucket=bucket, Key="closed/a") == "AccessDenied"
    assert code_of(ann.put_bucket_policy, Bucket=bucket, Policy="{}") == "MalformedPolicy"
    policy = json.dumps({"Statement": rules[:1]})
    assert code_of(ann.put_bucket_policy, Bucket=bucket, Policy=policy) == "AccessDenied"
    assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"] is True
    s3.delete_bucket_policy(Bucket=bucket)
    assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"] is False
    assert code_of(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    assert http_request(f"{served.url}/{bucket}/open/a")[0] == 403


def test_a_policy_applies_to_each_key_of_delete_objects(served: Served, bucket: str) -> None:
    s3 = served.client()
    for key in ("kept/a", "free/a"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    rule = statement(bucket, "Deny", "*", "s3:DeleteObject", "/kept/*")
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))
    wanted = {"Objects": [{"Key": "kept/a"}, {"Key": "free/a"}]}
    done = s3.delete_objects(Bucket=bucket, Delete=wanted)
    assert [(error["Key"], error["Code"]) for error in done["Errors"]] == [
        ("kept/a", "AccessDenied")
    ]
    assert keys_of(s3, bucket) == ["kept/a"]


def test_a_policy_can_protect_versions(served: Served, bucket: str) -> None:
    s3 = served.client()
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old = {"Key": "a", "VersionId": s3.put_object(Bucket=bucket, Key="a")["VersionId"]}
    rule = statement(bucket, "Deny", "*", ["s3:DeleteObjectVersion", "s3:GetObjectVersion"], "/*")
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))
    assert s3.get_object(Bucket=bucket, Key="a")["VersionId"] == old["VersionId"]
    assert s3.delete_object(Bucket=bucket, Key="a")["DeleteMarker"]
    for call in (s3.get_object, s3.delete_object):
        assert code_of(call, Bucket=bucket, **old) == "AccessDenied"
    source = {"Bucket": bucket, **old}
    assert code_of(s3.copy_object, Bucket=bucket, Key="b", CopySource=source) == "AccessDenied"
    done = s3.delete_objects(Bucket=bucket, Delete={"Objects": [old]})
    assert [error["Code"] for error in done["Errors"]] == ["AccessDenied"]
    assert len(s3.list_object_versions(Bucket=bucket)["Versions"]) == 1


@pytest.mark.parametrize(
    "policy",
    [
        "",
        "[]",
        '{"Statement": 5}',
        '{"Statement": [1]}',
        '{"Statement": [{"Effect": "Allow", "Principal": "*"}]}',
    ],
)
def test_a_malformed_policy_is_refused(s3, bucket, policy):
    assert code_of(s3.put_bucket_policy, Bucket=bucket, Policy=policy) == "MalformedPolicy"
    for condition in (
        5,
        {"Bool": 5},
        {"StringSounds": {"aws:Referer": "a"}},
        {"Bool": {"aws:Moon": True}},
        {"IpAddress": {"aws:SourceIp": "home"}},
        {"Bool": {"aws:SecureTransport": None}},
    ):
        rule = statement(bucket, "Allow", "*", "s3:GetObject") | {"Condition": condition}
        policy = json.dumps({"Statement": rule})
        assert code_of(s3.put_bucket_policy, Bucket=bucket, Policy=policy) == "MalformedPolicy"


@pytest.mark.parametrize(
    ("operator", "key", "value", "listed"),
    [
        ("Bool", "aws:SecureTransport", "false", True),
        ("Bool", "aws:SecureTransport", True, False),
        ("IpAddress", "aws:SourceIp", ["10.0.0.0/8", "127.0.0.0/8"], True),
        ("NotIpAddress", "aws:SourceIp", "127.0.0.1", False),
        ("StringEquals", "s3:prefix", "a", True),
        ("StringNotEquals", "s3:prefix", ["a", "b"], False),
        ("StringLike", "s3:prefix", "?*", True),
        ("StringEquals", "aws:Referer", "x", False),
        ("StringEqualsIfExists", "aws:Referer", "x", True),
        ("StringNotEquals", "aws:Referer", "x", True),
        ("Null", "aws:Referer", "true", True),
        ("NumericLessThan", "s3:max-keys", 8, True),
        ("NumericGreaterThanEquals", "s3:max-keys", 8, False),
    ],
)
def test_conditions_of_policies(s3, served, bucket, operator, key, value, listed):
    rule = statement(bucket, "Allow", "*", "s3:ListBucket", "")
    rule["Condition"] = {operator: {key: value}}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))
    status = http_request(f"{served.url}/{bucket}?prefix=a&max-keys=7")[0]
    assert status == (200 if listed else 403)


def put_policy(served: Served, bucket: str, *rules: Rule, version: str = "2012-10-17") -> None:
    policy = json.dumps({"Version": version, "Statement": rules})
    served.client().put_bucket_policy(Bucket=bucket, Policy=policy)


def all_but(bucket: str, action: str, rest: str) -> Rule:
    """Return a bucket policy statement that denies everyone an action, except on some keys."""
    rule = statement(bucket, "Deny", "*", action, rest)
    rule["NotResource"] = rule.pop("Resource")
    return rule


@pytest.mark.parametrize(
    ("pattern", "denied"),
    [
        ("${aws:username}/*", {"ann/a"}),
        ("${AWS:UserName}?a", {"ann/a"}),
        ("${aws:username, 'bob'}/*", {"ann/a"}),
        ("${*}/a", {"*/a"}),
        ("?/a", {"*/a", "?/a"}),
        ("${?}/a", {"?/a"}),
        ("${$}{aws:username}/a", {"${aws:username}/a"}),
    ],
)
def test_variables_in_resources(
    served: Served, bucket: str, pattern: str, denied: set[str]
) -> None:
    s3, ann = served.client(), served.client(ANN)
    keys = {"ann/a", "bob/a", "*/a", "?/a", "${aws:username}/a"}
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key)

    def refused() -> set[str]:
        refused_keys = set()
        for key in keys:
            try:
                ann.get_object(Bucket=bucket, Key=key)
            except ann.exceptions.ClientError:
                refused_keys.add(key)
        return refused_keys

    put_policy(served, bucket, statement(bucket, "Deny", "*", "s3:GetObject", f"/{pattern}"))
    assert refused() == denied
    put_policy(served, bucket, all_but(bucket, "s3:GetObject", f"/{pattern}"))
    assert refused() == keys - denied


def test_a_policy_of_the_old_version_has_no_variables(served: Served, bucket: str) -> None:
    ann = served.client(ANN)
    rule = statement(bucket, "Deny", "*", "s3:GetObject", "/${aws:username}${a}")
    put_policy(served, bucket, rule, version="2008-10-17")
    assert code_of(ann.get_object, Bucket=bucket, Key="ann") == "NoSuchKey"
    assert code_of(ann.get_object, Bucket=bucket, Key="${aws:username}${a}") == "AccessDenied"


@pytest.mark.parametrize(
    ("operator", "value"),
    [("StringNotLike", "${aws:username}${*}*"), ("StringNotEquals", "${aws:username}*/")],
)
def test_variables_in_conditions(served: Served, bucket: str, operator: str, value: str) -> None:
    ann = served.client(ANN)
    rule = statement(bucket, "Deny", "*", "s3:ListBucket", "")
    put_policy(served, bucket, rule | {"Condition": {operator: {"s3:prefix": value}}})
    assert ann.list_objects_v2(Bucket=bucket, Prefix="ann*/")["KeyCount"] == 0
    for prefix in ("bob*/", "anne/"):
        assert code_of(ann.list_objects_v2, Bucket=bucket, Prefix=prefix) == "AccessDenied"


@pytest.mark.parametrize(
    ("variable", "opened"),
    [("${aws:username}", []), ("${aws:username, 'a'}", ["a"]), ("${aws:username, '*'}", ["*"])],
)
def test_the_username_variable_is_unset_for_anonymous_requests(
    served: Served, bucket: str, variable: str, opened: list[str]
) -> None:
    put_policy(served, bucket, statement(bucket, "Allow", "*", "s3:GetObject", f"/{variable}*"))
    assert [
        key for key in "ab*" if http_request(f"{served.url}/{bucket}/{key}")[0] == 404
    ] == opened


@pytest.mark.parametrize("variable", ["${aws:userid}", "${}", "${aws:username", "${s3:prefix}"])
def test_unknown_variables_are_refused_in_new_policies_but_tolerated_in_stored_ones(
    served: Served, bucket: str, variable: str
) -> None:
    s3 = served.client()
    named = statement(bucket, "Deny", "*", "s3:GetObject", f"/{variable}")
    compared = statement(bucket, "Deny", "*", "s3:GetObject")
    compared["Condition"] = {"StringEquals": {"aws:referer": variable}}
    for rule in (named, compared):
        policy = json.dumps({"Version": "2012-10-17", "Statement": rule})
        assert code_of(s3.put_bucket_policy, Bucket=bucket, Policy=policy) == "MalformedPolicy"
        ino = served.do(served.files.walk, f"/{bucket}").ino
        served.do(served.files.setxattr, ino, b"trusted.s3.policy", json.dumps(policy).encode())
        assert code_of(s3.get_object, Bucket=bucket, Key="a") == "NoSuchKey"


def test_anonymous_version_reads_need_get_object_version(served: Served, bucket: str) -> None:
    s3 = served.client()
    s3.put_object(Bucket=bucket, Key="a", Body=b"withdrawn")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="a", Body=b"shown")
    url = f"{served.url}/{bucket}/a"
    put_policy(served, bucket, statement(bucket, "Allow", "*", "s3:GetObject"))
    assert http_request(url)[:2] == (200, b"shown")
    assert http_request(f"{url}?versionId=null")[0] == 403
    put_policy(served, bucket, statement(bucket, "Allow", "*", "s3:GetObjectVersion"))
    assert http_request(f"{url}?versionId=null")[:2] == (200, b"withdrawn")


def test_a_deny_also_covers_implied_actions(served: Served, bucket: str) -> None:
    s3, target = served.client(), {"Bucket": bucket, "Key": "a"}
    denied = ["s3:GetObject", "s3:PutObjectTagging"]
    put_policy(served, bucket, statement(bucket, "Deny", "*", denied))
    s3.put_object(**target)
    assert code_of(s3.get_object_attributes, **target, ObjectAttributes=["ETag"]) == "AccessDenied"
    for call in (s3.put_object, s3.create_multipart_upload):
        assert code_of(call, **target, Tagging="a=b") == "AccessDenied"


def test_delete_objects_deletes_only_the_allowed_keys(served: Served, bucket: str) -> None:
    s3 = served.client()
    for key in ("kept/a", "free/a"):
        s3.put_object(Bucket=bucket, Key=key)
    put_policy(served, bucket, all_but(bucket, "s3:DeleteObject", "/free/*"))
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "kept/a"}, {"Key": "free/a"}]})
    assert keys_of(s3, bucket) == ["kept/a"]


def test_a_renamed_bucket_is_blocked_until_its_policy_is_replaced(
    served: Served, bucket: str
) -> None:
    s3, ann, new = served.client(), served.client(ANN), f"{bucket}-renamed"
    put_policy(served, bucket, statement(bucket, "Deny", "*", "s3:GetObject"))
    served.do(served.files.rename, ROOT_INO, bucket.encode(), ROOT_INO, new.encode())
    with pytest.raises(
        s3.exceptions.ClientError, match=r"AccessDenied.*replace or delete the policy"
    ):
        s3.get_object(Bucket=new, Key="a")
    assert http_request(f"{served.url}/{new}?policy")[0] == 403
    assert code_of(ann.delete_bucket_policy, Bucket=new) == "AccessDenied"
    policy = s3.get_bucket_policy(Bucket=new)["Policy"]
    s3.put_bucket_policy(Bucket=new, Policy=policy.replace(bucket, new))
    assert keys_of(s3, new) == []


def test_a_locked_out_owner_gets_recovery_instructions(served: Served, bucket: str) -> None:
    s3 = served.client()
    put_policy(served, bucket, statement(bucket, "Deny", "*", "s3:*", ""))
    with pytest.raises(s3.exceptions.ClientError, match=r"setfattr -x trusted\.s3\.policy"):
        s3.delete_bucket_policy(Bucket=bucket)
    ino = served.do(served.files.walk, f"/{bucket}").ino
    served.do(served.files.removexattr, ino, b"trusted.s3.policy")
    assert keys_of(s3, bucket) == []


@pytest.mark.parametrize(
    ("operator", "networks", "public"),
    [
        ("IpAddress", ["10.0.0.0/8", "2001:db8::/32"], False),
        ("IpAddress", ["10.0.0.0/8", "0.0.0.0/1"], True),
        ("IpAddress", "2000::/3", True),
        ("NotIpAddress", "10.0.0.0/8", True),
    ],
)
def test_a_policy_limited_to_small_networks_is_not_public(
    served: Served, bucket: str, operator: str, networks: list[str] | str, *, public: bool
) -> None:
    rule = statement(bucket, "Allow", "*", "s3:GetObject")
    put_policy(served, bucket, rule | {"Condition": {operator: {"aws:SourceIp": networks}}})
    status = served.client().get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]
    assert status["IsPublic"] is public
