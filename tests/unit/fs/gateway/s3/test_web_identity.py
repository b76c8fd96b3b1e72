"""Temporary keys for the tokens of OIDC providers, and boto3's own ways to get and refresh keys."""

import json
import os
import time
from urllib.parse import parse_qsl, urlsplit

import boto3
import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.oidc import Oidc, Rule
from cfs.core.api.s3 import Seal
from cfs.fs.gateway.s3.auth import web_identity
from cfs.fs.oidc.issuers import Issuer
from tests.unit.fs.gateway.s3.served import ANN, BOB
from tests.unit.fs.gateway.s3.temporary import allow, outcome, policy_of, serve_sts
from tests.unit.fs.gateway.s3.users import may
from tests.unit.fs.oidc.provider import SECRET, SigningKey, fake_provider, forgeries, sign_in
from tests.unit.fs.oidc.users import user_database

STAFF = Rule(
    name="staff", provider="corp", claims=(("groups", "staff"),), user_claim="name", secret=b"1"
)
JOBS = Rule(name="jobs", provider="corp", claims=(("sub", "7"),), user="job", uid=2001, secret=b"2")
ADMINS = Rule(name="admins", provider="corp", claims=(("sub", "*"),), role="administrator")
ANNS = {"groups": ["staff"], "name": "ann"}


@pytest.fixture(scope="module")
def running():
    with serve_sts() as sts, user_database():
        yield sts


@pytest.fixture
def provider():
    with fake_provider() as server:
        yield server


@pytest.fixture
def sts(running, provider):
    trust(running, provider.provider())
    return running


def trust(sts, *providers, rules=(ADMINS, STAFF, JOBS)):
    sts.set(oidc=Oidc(providers=providers, rules=rules))


def federate(sts, token, rule=None, **more):
    more |= {"RoleArn": f"arn:aws:iam::000000000000:role/{rule}"} if rule is not None else {}
    answer = sts.unsigned.assume_role_with_web_identity(WebIdentityToken=token, **more)
    return answer["Credentials"]


def arn_of(sts, keys):
    return sts.client(keys, "sts").get_caller_identity()["Arn"].partition(":assumed-role/")[2]


def test_a_rule_makes_a_user_of_a_token(sts, provider):
    bucket, token = sts.bucket("a", "b"), provider.token(**ANNS)
    s3 = sts.client(federate(sts, token))
    s3.put_object(Bucket=bucket, Key="new", Body=b"x")
    assert (sts.stat(f"/{bucket}/new").uid, sts.stat(f"/{bucket}/new").gid) == (1001, 100)
    job = federate(sts, token, "jobs", RoleSessionName="pod")
    assert arn_of(sts, job) == "jobs/pod"
    assert not may(sts.client(job).get_object, bucket, "a")
    narrow = federate(sts, token, Policy=policy_of(allow("s3:*", f"{bucket}/a")))
    s3 = sts.client(sts.assume(narrow))
    assert [may(s3.get_object, bucket, key) for key in "ab"] == [True, False]


def test_the_token_in_the_address_of_a_sign_out_gives_no_keys(sts, provider):
    issuer = Issuer(provider.provider(client_secret=SECRET))
    query = dict(parse_qsl(urlsplit(trio.run(sign_in, provider, issuer).sign_out_url).query))
    assert outcome(federate, sts, query["id_token_hint"]) == "InvalidIdentityToken"
    assert outcome(federate, sts, provider.token(nonce="of another application")) == "ok"


def test_a_valid_token_alone_gives_nothing(sts, provider):
    for token, rule in (
        (provider.token(sub="8"), None),
        (provider.token(), "staff"),
        (provider.token(), "admins"),
        (provider.token(), "unknown"),
        (provider.token(), ""),
        (provider.token(**ANNS | {"name": "root", "sub": "8"}), None),
    ):
        assert outcome(federate, sts, token, rule) == "AccessDenied"


def test_forged_expired_and_foreign_tokens_get_no_key(sts, provider):
    for kind, token in forgeries(provider).items():
        assert outcome(federate, sts, token) == "InvalidIdentityToken", kind
    expired = provider.token(exp=time.time() - 1)
    assert outcome(federate, sts, expired) == "ExpiredTokenException"
    provider.fault = 500, {}
    trust(sts, provider.provider(valid_s=1000))
    assert outcome(federate, sts, provider.token()) == "IDPCommunicationError"
    assert outcome(sts.ann.list_buckets) == "ok"


def test_the_provider_limits_the_life_of_a_key(sts, provider):
    trust(sts, provider.provider(valid_s=1000))
    keys = federate(sts, provider.token())
    assert sts.assume(keys)["Expiration"].timestamp() <= time.time() + 1001
    assert outcome(federate, sts, provider.token(), DurationSeconds=1001) == "ValidationError"


def test_a_session_ends_with_its_rule_provider_or_volume(sts, provider):
    corp, keys = provider.provider(), federate(sts, provider.token())
    direct, chained = sts.client(keys), sts.client(sts.assume(keys))
    for providers, rules, expected in (
        ((replace(corp, client_secret="new"),), (JOBS,), "ok"),
        ((corp,), (STAFF,), "ExpiredToken"),
        ((corp,), (replace(JOBS, secret=b"changed"),), "ExpiredToken"),
        ((corp,), (replace(JOBS, volume=9),), "ExpiredToken"),
        ((replace(corp, nonce=b"narrowed"),), (JOBS,), "ExpiredToken"),
        ((), (JOBS,), "ExpiredToken"),
    ):
        trust(sts, *providers, rules=rules)
        assert outcome(direct.list_buckets) == outcome(chained.list_buckets) == expected


def test_kubernetes_clusters_with_one_issuer_are_told_apart_by_their_keys(sts, provider):
    issuer = "https://kubernetes.default.svc.cluster.local"
    keys = {name: SigningKey("k") for name in ("east", "west", "unknown")}
    clusters = [
        provider.provider(name=name, issuer=issuer, jwks=(json.dumps(keys[name].jwk),))
        for name in ("east", "west")
    ]
    pods = replace(JOBS, provider="west", claims=(("kubernetes.io/namespace", "ml"),), volume=1)
    trust(sts, *clusters, rules=(replace(pods, grants={"models": "write"}),))
    claims = provider.claims(iss=issuer, **{"kubernetes.io": {"namespace": "ml"}})
    outcomes = {name: outcome(federate, sts, key.sign(claims)) for name, key in keys.items()}
    assert outcomes == {"east": "AccessDenied", "west": "ok", "unknown": "InvalidIdentityToken"}
    session = federate(sts, keys["west"].sign(claims), "jobs")
    assert sts.client(session, "sts").get_caller_identity()["Account"] == "000000000001"
    assert outcome(sts.client(session).list_objects_v2, Bucket="models") == "NoSuchBucket"
    assert outcome(sts.client(session).list_objects_v2, Bucket="other") == "AccessDenied"


def test_a_name_does_not_get_the_grants_of_a_key_with_another_uid(sts, provider):
    bucket = sts.bucket("a")
    sts.allow(bucket, {"AWS": [BOB.user]}, "s3:GetObject")
    s3 = sts.client(federate(sts, provider.token(**ANNS | {"name": BOB.user})))
    assert may(sts.bob.get_object, bucket, "a")
    assert not may(s3.get_object, bucket, "a")


def test_a_policy_that_could_lend_nothing_is_refused(sts, provider):
    s3 = sts.client(federate(sts, provider.token(**ANNS | {"name": "dora"})))
    s3.create_bucket(Bucket="doras")
    statement = allow("s3:GetObject", "doras/*", Principal="*")
    assert not may(s3.put_bucket_policy, "doras", Policy=policy_of(statement))
    assert may(s3.put_bucket_policy, "doras", Policy=policy_of(statement | {"Effect": "Deny"}))


def test_the_machines_current_groups_apply_but_never_group_0(sts, provider, monkeypatch):
    async def groups(_key):
        return 0, 77

    trust(sts, provider.provider(), rules=(replace(STAFF, groups=(5,)),))
    key = sts.served.gateway._credentials.open(
        federate(sts, provider.token(**ANNS))["SessionToken"]
    )
    assert key.groups == (5, 100, 2000)
    table = sts.served.gateway._access
    monkeypatch.setattr(table, "_groups", groups)
    assert sts.served.do(table.current, key).groups == (5, 77)
    assert sts.served.do(table.current, ANN) == replace(ANN, groups=(0, 77))


@pytest.mark.parametrize("source", ["source_profile = ann", "web_identity_token_file = TOKEN"])
def test_boto3_gets_and_refreshes_keys_with_its_own_providers(
    sts, provider, tmp_path, monkeypatch, source
):
    token = tmp_path / "token"
    token.write_text(provider.token(**ANNS) + "\n")
    (tmp_path / "config").write_text(
        f"[profile ann]\naws_access_key_id = {ANN.access}\naws_secret_access_key = {ANN.secret}\n"
        f"[profile job]\nregion = us-east-1\nendpoint_url = {sts.served.url}\n"
        f"role_arn = arn:aws:iam::000000000000:role/staff\n{source.replace('TOKEN', str(token))}\n"
    )
    kept = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    settings = {
        "AWS_CONFIG_FILE": str(tmp_path / "config"),
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    # A request that boto3 addressed to Amazon would end at the fake provider.
    settings |= {"AWS_EC2_METADATA_DISABLED": "true", "https_proxy": provider.url}
    monkeypatch.setattr(os, "environ", kept | settings)
    trust(sts, provider.provider(valid_s=3600))
    session, bucket = boto3.Session(profile_name="job"), sts.bucket("a")
    s3, keys = session.client("s3"), session.get_credentials()
    assert may(s3.get_object, bucket, "a")
    first = keys.get_frozen_credentials()
    # An hour passes for the gateway, and for the kubelet that renews the token.
    token.write_text(provider.token(**ANNS, exp=time.time() + 7200))
    monkeypatch.setattr(sts, "ahead_s", 3600)
    assert may(s3.get_object, bucket, "a")
    second = keys.get_frozen_credentials()
    assert second.access_key != first.access_key
    sts.set(oidc=sts.served._table.oidc, seal=Seal(key=bytes(32), term=2))  # as after a failover
    assert may(s3.get_object, bucket, "a")
    assert keys.get_frozen_credentials().access_key != second.access_key


def rule_for(name, uid, **more):
    fields = {"user": str(uid), "uid": uid, "secret": name.encode()}
    return Rule(name=name, provider="corp", claims=(("groups", name),), **fields | more)


def test_the_rights_of_all_matching_rules_add_up(sts, provider):
    first, second, other = (sts.bucket("f") for _ in range(3))
    sts.bob.create_bucket(Bucket="bobs-share")
    rules = (
        rule_for("readers", ANN.uid, grants={first: "read", second: "read"}),
        rule_for("nameless", 0, user_claim="missing"),
        rule_for("elsewhere", ANN.uid, volume=1),
        rule_for("writers", ANN.uid, grants={second: "write"}),
        rule_for("bobs", BOB.uid, grants={"bobs-share": "write"}),
        rule_for("unmatched", ANN.uid),
    )
    trust(sts, provider.provider(), rules=rules)
    token = provider.token(groups=[rule.name for rule in rules[:-1]])
    keys = federate(sts, token)
    for s3 in (sts.client(keys), sts.client(sts.assume(keys))):
        buckets = first, second, "bobs-share", other
        assert {bucket["Name"] for bucket in s3.list_buckets()["Buckets"]} == set(buckets[:3])
        assert [may(s3.list_objects_v2, name) for name in buckets] == [True, True, True, False]
        assert [may(s3.put_object, name, "k") for name in buckets] == [False, True, True, False]
        assert may(s3.copy_object, "bobs-share", "copy", CopySource=f"{first}/f")
        assert not may(s3.copy_object, "bobs-share", "copy", CopySource=f"{other}/f")
        assert not may(s3.delete_bucket_policy, second)
    assert sts.stat("/bobs-share/copy").uid == BOB.uid
    assert not may(sts.client(federate(sts, token, "readers")).put_object, second, "k")
    trust(sts, provider.provider(), rules=rules[:4])
    assert outcome(sts.client(keys).list_buckets) == "ExpiredToken"


def test_rules_for_all_buckets_add_their_users_and_groups(sts, provider):
    anns, grouped = sts.bucket("f"), sts.bucket("f")
    sts.bob.create_bucket(Bucket="bobs-own")
    for path, mode in ((f"/{grouped}", 0o750), (f"/{grouped}/f", 0o640)):
        sts.change(path, uid=0, gid=77, mode=mode)
    rules = rule_for("a", BOB.uid), rule_for("b", ANN.uid), rule_for("c", ANN.uid, groups=(77,))
    trust(sts, provider.provider(), rules=rules)
    s3 = sts.client(federate(sts, provider.token(groups=["a", "b", "c"])))
    assert [may(s3.put_object, name, "k") for name in (anns, "bobs-own")] == [True, True]
    assert may(s3.get_object, grouped, "f")
    assert not may(s3.put_object, grouped, "k")
    s3 = sts.client(federate(sts, provider.token(groups=["a", "b"])))
    assert not may(s3.get_object, grouped, "f")


def test_a_further_rule_takes_no_folder_away(sts, provider):
    bucket = sts.bucket("anns/f", "bobs/f")
    sts.change(f"/{bucket}", uid=0, mode=0o755)
    for name, user in (("anns", ANN), ("bobs", BOB)):
        sts.change(f"/{bucket}/{name}", uid=user.uid, mode=0o700)
    trust(sts, provider.provider(), rules=(rule_for("a", ANN.uid), rule_for("b", BOB.uid)))
    s3 = sts.client(federate(sts, provider.token(groups=["a", "b"])))
    for prefix in ("anns/", "bobs/", "bobs/f"):
        assert s3.list_objects_v2(Bucket=bucket, Prefix=prefix)["KeyCount"] == 1
    both = {"Objects": [{"Key": "anns/f"}, {"Key": "bobs/f"}]}
    assert "Errors" not in s3.delete_objects(Bucket=bucket, Delete=both)


def test_only_the_rules_that_a_token_and_the_level_allow_add_up(sts, provider, monkeypatch):
    buckets = [sts.bucket() for _ in range(3)]
    rules = tuple(rule_for(name, ANN.uid, grants={name: "read"}) for name in buckets)
    trust(sts, provider.provider(), rules=rules)

    def reached():
        s3 = sts.client(federate(sts, provider.token(groups=buckets)))
        return [may(s3.list_objects_v2, name) for name in buckets]

    monkeypatch.setattr(web_identity, "FURTHER_BYTES_MAX", 40)
    assert reached() == [True, True, False]
    monkeypatch.setattr(sts.served.gateway._access, "level", lambda: levels.S3_USERS - 1)
    assert reached() == [True, False, False]
