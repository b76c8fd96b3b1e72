"""A lifecycle rule is accepted only if the policies let its author delete what it covers."""

import json

import pytest
from msgspec.structs import replace

from cfs.core.api.s3_users import Policy
from cfs.fs.gateway.s3.auth import lifecycle_rights
from tests.unit.fs.gateway.s3.served import ANN, BOB
from tests.unit.fs.gateway.s3.temporary import SEALED, allow, deny, outcome, policy_of, serve_sts
from tests.unit.fs.gateway.s3.test_s3_users import EVE, EVES

OBJECTS = {"Expiration": {"Days": 1}}
VERSIONS = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
MARKERS = {"Expiration": {"ExpiredObjectDeleteMarker": True}}
UPLOADS = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
ALL, SET = allow("s3:*"), allow("s3:PutLifecycleConfiguration")


@pytest.fixture(scope="module")
def sts():
    with serve_sts() as sts:
        sts.eve = sts.client(EVES)
        yield sts


def give(sts, *statements, key=EVES):
    own = Policy(name="own", document=policy_of(*statements))
    sts.set(keys=(*SEALED.keys, key), users=(replace(EVE, policies=("own",)),), policies=(own,))


def put(s3, bucket, rule, prefix=""):
    rules = {"Rules": [{"Status": "Enabled", "Filter": {"Prefix": prefix}, **rule}]}
    return outcome(
        s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration=rules
    )


def share(sts, bucket, principal, *statements):
    named = (statement | {"Principal": {"AWS": principal}} for statement in statements)
    sts.ann.put_bucket_policy(Bucket=bucket, Policy=policy_of(*named))


def test_each_kind_of_rule_needs_its_action(sts):
    bucket = sts.bucket()
    for action, rules in {
        "s3:DeleteObject": [OBJECTS],
        "s3:DeleteObjectVersion": [VERSIONS, MARKERS],
        "s3:AbortMultipartUpload": [UPLOADS],
    }.items():
        give(sts, SET, allow(action))
        every = (OBJECTS, VERSIONS, MARKERS, UPLOADS)
        assert [rule for rule in every if put(sts.eve, bucket, rule) == "ok"] == rules


def test_a_refused_rule_is_not_stored_and_a_disabled_one_is(sts):
    bucket = sts.bucket()
    give(sts, ALL, deny("s3:DeleteObject*"))
    assert put(sts.eve, bucket, OBJECTS | VERSIONS) == "AccessDenied"
    assert outcome(sts.ann.get_bucket_lifecycle_configuration, Bucket=bucket) != "ok"
    assert put(sts.eve, bucket, OBJECTS | {"Status": "Disabled"}) == "ok"


@pytest.mark.parametrize(
    ("statements", "accepted"),
    [
        ([ALL], ["", "a/", "a/b/", "eve/"]),
        ([ALL, deny("s3:Delete*", "*/a/b/*")], []),  # `*` also matches `BUCKET/eve`
        ([ALL, deny("s3:Delete*", "B/a/c*")], ["a/b/", "eve/"]),
        ([ALL, deny("s3:Delete*", "B/?/b/file")], ["eve/"]),
        ([ALL, deny("s3:Delete*", "B/*.db")], []),
        ([ALL, deny("s3:Delete*", "other/*")], ["", "a/", "a/b/", "eve/"]),
        ([ALL, deny("s3:Delete*", "B/${aws:username}/x")], ["a/", "a/b/"]),
        ([SET, allow("s3:Delete*", "B/a/*")], ["a/", "a/b/"]),
        ([SET, allow("s3:Delete*", "B/a/?", "B/${aws:username}/*")], ["eve/"]),
        (
            [SET, {"Effect": "Allow", "Action": "s3:*", "NotResource": "arn:aws:s3:::B/a/c"}],
            ["a/b/", "eve/"],
        ),
        (
            [ALL, {"Effect": "Deny", "Action": "s3:Delete*", "NotResource": "arn:aws:s3:::B/a/*"}],
            ["a/", "a/b/"],
        ),
        ([ALL, deny("s3:Delete*") | {"Condition": {"StringEquals": {"s3:versionid": "null"}}}], []),
    ],
)
def test_a_rule_needs_every_key_with_its_prefix(sts, statements, accepted):
    bucket = sts.bucket()
    give(sts, *json.loads(json.dumps(statements).replace(":B/", f":{bucket}/")))
    prefixes = ("", "a/", "a/b/", "eve/")
    assert [p for p in prefixes if put(sts.eve, bucket, VERSIONS, p) == "ok"] == accepted


def test_the_policies_of_the_key_the_session_and_the_bucket_count(sts):
    bucket = sts.bucket()
    kept = deny("s3:DeleteObject", f"{bucket}/kept/*")

    def answers(s3):
        return [put(s3, bucket, OBJECTS, prefix) for prefix in ("", "tmp/")]

    give(sts, ALL, key=replace(EVES, policy=policy_of(ALL, kept)))
    assert answers(sts.eve) == ["AccessDenied", "ok"]
    give(sts, ALL)
    assert answers(sts.client(sts.assume(ANN, ALL, kept))) == ["AccessDenied", "ok"]
    share(sts, bucket, "eve", kept)
    assert answers(sts.eve) == ["AccessDenied", "ok"]


def test_a_bucket_policy_lends_a_rule_only_the_deletions_that_it_allows(sts):
    bucket = sts.bucket()
    setting = allow("s3:PutLifecycleConfiguration", bucket)
    share(sts, bucket, BOB.user, setting, allow("s3:DeleteObject", f"{bucket}/bob/*"))
    assert [put(sts.bob, bucket, OBJECTS, p) for p in ("", "bob/")] == ["AccessDenied", "ok"]


def test_the_owner_is_exempt_from_a_policy_that_the_owner_may_delete(sts):
    bucket = sts.bucket()
    kept = deny("s3:DeleteObject", f"{bucket}/*")
    share(sts, bucket, "*", kept)
    assert [put(s3, bucket, OBJECTS) for s3 in (sts.ann, sts.root)] == ["ok", "ok"]
    share(sts, bucket, "*", kept, deny("s3:DeleteBucketPolicy", bucket))
    assert put(sts.ann, bucket, OBJECTS) == "AccessDenied"


def test_the_work_for_one_request_is_limited(sts, monkeypatch):
    monkeypatch.setattr(lifecycle_rights, "SAMPLES_MAX", 1)
    assert put(sts.ann, sts.bucket(), OBJECTS | VERSIONS) == "InvalidRequest"
