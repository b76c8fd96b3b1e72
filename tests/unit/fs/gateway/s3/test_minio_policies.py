"""The policies and identities of MinIO, as the import restates them.

`tests/system/test_minio_identities.py` compares the result with a real MinIO.
"""

import json
import uuid
from contextlib import suppress

import msgspec
import pytest

from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.auth import evaluation, identity_policy, policy
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.minio.identities import deployment_of
from cfs.fs.gateway.s3.minio.policies import bucket_policy, identity_document
from cfs.fs.gateway.s3.objects.metadata import imported_id
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration
from cfs.fs.gateway.s3.protocol.errors import S3Error

TAGGED = {"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}
NO_VERSION = {"StringEquals": {"s3:versionid": [""]}}
REFERRED = {"StringNotEquals": {"aws:Referer": [""]}}
OWN_SITE = {"StringLike": {"aws:Referer": ["", "https://site/*"]}}
NAMED = {"StringEquals": {"aws:username": "ann"}}
ANN = Key(access="ann", secret="", user="ann", uid=7, gid=7)
REQUESTS = {
    "list": ("ListBucket", b"", ""),
    "history": ("ListBucketVersions", b"", ""),
    "get": ("GetObject", b"x", ""),
    "old": ("GetObject", b"x", "1"),
    "own": ("GetObject", b"ann/x", ""),
    "put": ("PutObject", b"x", ""),
}


def rule(effect, actions, *resources, **more):
    named = {"Action": [f"s3:{action}" for action in actions.split()]} if actions else {}
    named |= {"Resource": [policy.ARN + resource for resource in resources]} if resources else {}
    return {"Effect": effect, **named, **more}


ALL = rule("Allow", "*", "*")


def allowed(passes, user):
    """Name the requests to the bucket `photos` that a function accepts."""
    names = []
    for name, (action, key, version) in REQUESTS.items():
        with suppress(S3Error):
            values = {"aws:username": user and user.user, "s3:versionid": version or None}.get
            intent = evaluation.AccessRequest(user, key, action, values, version=version)
            names += [name] * passes(intent)
    return " ".join(names)


@pytest.mark.parametrize(
    ("statements", "expected", "is_reported"),
    [
        ([ALL], "list history get old own put", False),
        ([], "", False),
        ([rule("Allow", "*", "other", "other/*", "photos2/*")], "", False),
        ([rule("Allow", "GetObject ListBucket", "photos/*")], "list history get old own", False),
        ([rule("Allow", "Get* List*", "ph?tos/*")], "list history get old own", False),
        ([rule("Allow", "*", "*x/*")], "", False),
        ([rule("Allow", "*", "photos")], "list history", False),
        ([rule("Allow", "GetObjectVersion", "photos/x")], "get old", False),
        ([rule("Allow", "GetObject", "*/${aws:userid}/*")], "own", False),
        ([rule("Allow", "GetObject PutBucketQOS", "photos/x")], "get old", False),
        ([rule("Allow", "", "*", NotAction="s3:GetObject")], "list history put", False),
        ([rule("Allow", "Get* Put*", "*", NotAction="s3:GetObject")], "put", False),
        ([rule("Allow", "*", NotResource=policy.ARN + "photos/*")], "", False),
        ([ALL, rule("Deny", "*", "photos/*")], "", False),
        ([ALL, rule("Deny", "*", "*s/*")], "", False),
        ([ALL, rule("Deny", "ListBucket GetObject", "*")], "put", False),
        ([ALL, rule("Deny", "PutBucketQOS", "*")], "list history get old own put", False),
        ([ALL, rule("Deny", "", "*", NotAction="s3:GetObject")], "get old own", False),
        ([ALL, rule("Deny", "*", NotResource=policy.ARN + "photos/x")], "get old put", False),
        (
            [ALL, rule("Deny", "GetObject", "*", Condition=NO_VERSION)],
            "list history old put",
            False,
        ),
        (
            [rule("Allow", "GetObject", "*", Condition={"Null": {"s3:versionid": [True]}})],
            "",
            False,
        ),
        (
            [rule("Allow", "PutObject", "*", Condition={"Null": {"aws:Referer": [False]}})],
            "put",
            False,
        ),
        ([rule("Allow", "*", "*", Condition=TAGGED)], "", True),
        ([rule("Allow", "PutObject", "photos/${jwt:sub}", "photos/x")], "put", True),
        ([ALL, rule("Deny", "*Object", "photos/x", Condition=TAGGED)], "list history own", True),
        ([ALL, rule("Deny", "*", "photos/a${ldap:user}")], "list history get old put", True),
    ],
)
def test_an_identitys_policy_allows_what_it_did_or_is_reported(statements, expected, is_reported):
    omitted = []
    text = identity_document({"Statement": statements or None}, "p", omitted.append)
    key = Key(access="ann", secret="", user="ann", uid=7, gid=7, policy=text)
    assert allowed(lambda i: not evaluation.of_identity("photos", Namespace(), i), key) == expected
    assert bool(omitted) == is_reported
    assert identity_policy.accept(text) == text


def test_a_restated_policy_is_the_same_in_any_order_and_gives_no_more_than_minio():
    copies = {"StringLike": {"s3:x-amz-copy-source": ["/b/secret/*"]}}
    statements = [
        rule("Allow", "DeleteObjectVersion", "b/*"),
        rule("Allow", "PutObject GetObjectVersionTagging ListAllMyBuckets", "b/y", "b/x"),
        rule("Deny", "PutObject", "b/dir", Condition=copies),
    ]
    text = identity_document({"Statement": statements}, "p", pytest.fail)
    assert json.loads(text)["Statement"] == [
        rule("Allow", "ListAllMyBuckets PutObject", "b/x", "b/y"),
        rule(
            "Deny",
            "PutObject",
            "b/dir",
            "b/dir/",
            Condition={"StringLike": {"s3:x-amz-copy-source": ["b/secret/*"]}},
        ),
    ]


def public(*arguments, **more):
    return rule(*arguments, **{"Principal": {"AWS": ["*"]}} | more)


DOWNLOAD = [public("Allow", "ListBucket", "photos"), public("Allow", "GetObject", "photos/*")]
FOR_ANN = public("Allow", "PutObject", "photos/*", Principal={"AWS": ["ann"]})


@pytest.mark.parametrize(
    ("more", "anybody", "user", "is_kept", "is_reported"),
    [
        ([], "list get own", "list get own", True, False),
        ([public("Deny", "GetObject", "photos/x")], "list own", "", True, False),
        (
            [public("Allow", "PutObject", "photos/*", Condition=NAMED)],
            "list get own",
            "",
            True,
            False,
        ),
        ([public("Deny", "GetObjectVersion", "photos/x")], "list own", "", False, False),
        (
            [public("Allow", "PutObject", "photos/*", Condition=REFERRED)],
            "list get own",
            None,
            False,
            False,
        ),
        (
            [public("Allow", "PutObject", "photos/*", Condition=OWN_SITE)],
            "list get own put",
            None,
            False,
            False,
        ),
        (
            [
                public(
                    "Deny", "GetObject", "photos/x", Condition={"StringLike": {"aws:username": "*"}}
                )
            ],
            "list own",
            "",
            False,
            False,
        ),
        ([FOR_ANN], "list get own", "", True, False),
        ([public("Allow", "Put* List*", "photos/*")], "list get own put", None, True, False),
        ([public("Deny", "List*", "photos/*")], "list get own", "", True, False),
        (
            [public("Allow", "PutObject", "photos/*", Condition=TAGGED)],
            "list get own",
            None,
            False,
            True,
        ),
        ([public("Deny", "GetObject", "photos/x", Condition=TAGGED)], "list own", "", False, True),
    ],
)
def test_a_bucket_keeps_its_policy_and_binds_no_user(more, anybody, user, is_kept, is_reported):
    original, omitted = json.dumps({"Version": "2012-10-17", "Statement": DOWNLOAD + more}), []
    text, anonymous_only = bucket_policy("photos", original, omitted.append)
    author = policy.signed(text, 0, anonymous_only=anonymous_only)
    settings = BucketConfiguration(policy=text, author=author)

    def passes(intent):
        permission = evaluation.of_bucket("photos", settings, Namespace(), intent, ())
        return permission.by_bucket > policy.Verdict.SILENT

    def is_undenied(intent):
        return evaluation.of_bucket("photos", settings, Namespace(), intent, intent.needed).by_user

    assert (allowed(passes, None), allowed(passes, ANN)) == (
        anybody,
        anybody if user is None else user,
    )
    assert allowed(is_undenied, ANN) == " ".join(REQUESTS)
    assert (text == original, bool(omitted)) == (is_kept, is_reported)
    settings.policy += " "
    assert policy.for_users(settings) == settings.policy


def test_the_author_of_a_policy_is_stored_as_before_unless_it_has_a_mark():
    plain = b'{"uid":1,"sha256":"' + policy.signed("", 1).sha256.encode() + b'"'
    assert msgspec.json.encode(policy.signed("", 1)) == plain + b"}"
    marked = policy.signed("", 1, for_owner=True, anonymous_only=True)
    assert msgspec.json.encode(marked) == plain + b',"for_owner":true,"anonymous_only":true}'


def test_an_export_becomes_users_and_keys():
    def account(parent, **more):
        return {"parent": parent, "secretKey": "s", "status": "on", **more}

    own = {"Version": "2012-10-17", "Statement": [rule("Allow", "*", "${aws:username}-*")]}
    export = {
        "users": {"ann": {"secretKey": "s", "status": "disabled"}},
        "groups": {"staff": {"members": ["ann"], "status": "disabled"}},
        "user_mappings": {"ann": {"policy": "readwrite, gone,readonly"}},
        "group_mappings": {},
        "policies": {"readwrite": {"Statement": [ALL]}, "readonly": own},
        "svcaccts": {
            "laptop": account("ann", expiration="2031-01-01T00:00:00Z", status="off"),
            "script": account("admin", sessionPolicy={"Version": "", "Statement": None}),
            "limited": account("admin", sessionPolicy=own, expiration="1970-01-01T00:00:00Z"),
            "foreign": account("uid=x,dc=example"),
        },
    }
    root, omitted = Key(access="admin", secret="s", user="admin", uid=0, gid=0), []
    found = deployment_of("id", root, export, omitted.append)
    assert [(k.access, k.user, k.s3_user, k.enabled, k.expires_ms) for k in found.keys] == [
        ("admin", "admin", False, True, 0),
        ("ann", "ann", True, True, 0),
        ("laptop", "ann", True, False, 1_924_992_000_000),
        ("limited", "admin+limited", True, True, 0),
        ("script", "admin", False, True, 0),
    ]
    assert [key.access for key in found.keys if ":::admin-*" in key.policy] == ["limited"]
    ann = found.users[0]
    assert (ann.groups, ann.policies, ann.enabled) == (("staff",), ("readonly", "readwrite"), False)
    assert [one.name for one in found.policies] == ["readonly", "admin+limited"]
    assert not found.groups[0].enabled
    assert [message.split(":")[0] for message in omitted] == ["access key foreign"]


@pytest.mark.parametrize(
    "statements",
    [
        [ALL, rule("Deny", "PutBucketPolicy", "*")],
        [rule("Allow", "", "*", NotAction=["s3:PutBucketPolicy"])],
    ],
)
def test_a_user_who_may_set_no_policy_cannot_enable_acls(statements):
    text = identity_document({"Statement": statements}, "policy", print)

    def is_allowed(action):
        effects = {one.allows for one in identity_policy.statements_for(text, action)}
        return effects == {True}

    asked = "PutBucketOwnershipControls", "PutBucketAcl", "PutBucketTagging"
    assert list(map(is_allowed, asked)) == [False, False, True]


@pytest.mark.parametrize("operator", ["StringEquals", "StringNotEquals", "StringLike"])
def test_a_condition_on_a_version_holds_for_both_of_its_ids(operator):
    named, other = (str(uuid.UUID(int=number)) for number in (1, 2))
    denial = rule("Deny", "GetObjectVersion", "*", Condition={operator: {"s3:versionid": [named]}})
    text = identity_document({"Statement": [denial]}, "policy", print)
    (statement,) = identity_policy.statements_for(text, "GetObjectVersion")
    for foreign, expected in ((named, "Not" not in operator), (other, "Not" in operator)):
        for version in (foreign, imported_id(5, foreign)):
            assert statement.reaches(f"{policy.ARN}b/k", {"s3:versionid": version}.get) == expected
