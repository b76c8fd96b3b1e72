"""Narrowing a table takes every withdrawal of the other site, and none of its grants."""

from __future__ import annotations

import itertools
import random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core.api import smb
from cfs.core.api.gateways import Export, Exports
from cfs.core.api.oidc import Oidc, Provider, Rule
from cfs.core.api.s3 import Bucket, Entries, Key
from cfs.core.api.s3_users import Group, Policy, User, active_users
from cfs.core.api.site import SiteSettings
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.fs.gateway.s3.objects.buckets import _settings
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.smb.domain import settings
from cfs.fs.root.access.rights import ACCESS, EXPORTS, OIDC, SMB
from cfs.fs.root.sites import rights_merge
from cfs.fs.root.sites.withdrawals import CLOSED, differing, ends_sessions, entries, narrow, outcome

KEY = Key(access="k", secret="s", user="u", uid=1, gid=1)
SHARE = smb.Share(name="s", path="/", allow=("a", "b"))
USER = User(name="u", policies=("readonly",))
DENY = Policy(name="no", document='{"Statement":[{"Effect":"Deny"}]}')
ALLOW = Policy(name="yes", document='{"Statement":[{"Effect":"Allow"}]}')
PROVIDER = Provider(name="p", issuer="i")
WIDE = Export(
    path="/", ino=1, network="10.0.0.0/8", read_only=False, squash="root", insecure_ports=False
)
HOST = replace(WIDE, network="10.0.0.1/32")
NONCE = b"n"
ACCOUNT = "EXAMPLE\\staff"
NETWORKS = ("10.0.0.0/8", "10.0.0.0/16", "10.0.0.0/24", "10.0.0.1/32", "10.1.0.0/16")
CLIENTS = ("10.0.0.1", "10.0.0.2", "10.0.1.1", "10.1.0.1", "10.2.0.1")


def tables(*given):
    def of(kind):
        return tuple(one for one in given if isinstance(one, kind))

    return {
        ACCESS: Entries(
            keys=of(Key), buckets=of(Bucket), users=of(User), groups=of(Group), policies=of(Policy)
        ),
        EXPORTS: Exports(exports=of(Export)),
        SMB: smb.Table(shares=of(smb.Share), users=of(smb.User)),
        OIDC: Oidc(providers=of(Provider), rules=of(Rule)),
    }


def narrowed(ours, theirs):
    here, there = tables(*ours), tables(*theirs)
    names = entries(here).keys() | entries(there).keys()
    result = narrow(here, there, names, NONCE)
    assert narrow(result, there, names, b"other") == result
    assert narrow(here, there, (), NONCE) == here
    return result


@pytest.mark.parametrize(
    ("wide", "strict"),
    [
        ([KEY], []),
        ([KEY], [replace(KEY, enabled=False)]),
        ([KEY], [replace(KEY, policy="p", expires_ms=5)]),
        ([Bucket(name="b", public=True)], []),
        ([Bucket(name="b", path="/p", public=True)], [Bucket(name="b", path="/p")]),
        ([replace(USER, policies=("readonly", "readwrite"))], [USER]),
        ([SHARE], [replace(SHARE, allow=("a",), allow_read=("b",), read_only=True)]),
        ([replace(SHARE, allow=(), admins=("c",))], [SHARE]),
        ([PROVIDER, Rule(name="r", provider="p", claims=())], []),
        ([WIDE], [WIDE, replace(HOST, read_only=True)]),
        ([WIDE, replace(HOST, squash="none")], [WIDE]),
    ],
)
def test_a_withdrawal_is_taken_and_a_grant_is_not(wide, strict):
    assert narrowed(wide, strict) == narrowed(strict, wide) == tables(*strict)


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ([DENY, USER], [DENY, replace(USER, policies=("readonly", "no"))]),
        ([DENY, replace(USER, policies=("readonly", "no"))], [DENY, USER]),
        ([ALLOW, replace(USER, policies=("yes",))], [replace(DENY, name="yes"), USER]),
        ([Group(name="g"), replace(USER, groups=("g",))], [replace(USER, groups=("g",))]),
    ],
)
def test_a_user_is_disabled_if_its_common_rights_are_unknown(ours, theirs):
    assert active_users(tables(*ours)[ACCESS])
    assert not active_users(narrowed(ours, theirs)[ACCESS])


def test_entries_without_a_common_part_admit_no_client():
    ours, theirs = [replace(KEY, policy="p"), SHARE], [replace(KEY, policy="q")]
    result = narrowed(ours, [*theirs, replace(SHARE, allow=("c",))])
    assert result == tables(replace(KEY, policy="p", enabled=False))


def test_later_keys_end_with_their_user():
    ours = tables(USER, replace(KEY, s3_user=True))
    assert narrow(ours, tables(), {"S3 user u"}, NONCE) == tables()


def powers(exports, client):
    """Return what a client may do, as a gateway decides it."""
    gateway = ExportTable(None, ServedVolumes())
    gateway._stored = Exports(handle_key=b"k", exports=tuple(exports))
    gateway.paths.assign([("/", 0)])
    gateway._resolve()
    if (one := gateway.by_path(client).get("/")) is None:
        return set()
    return {"read", "write" * (not one.read_only), "root" * (one.squash == "none")} - {""}


def test_an_nfs_client_keeps_exactly_what_both_sites_allow():
    options = list(itertools.product((False, True), ("none", "root")))
    choices = (
        [None, *(replace(one, read_only=ro, squash=squash) for ro, squash in options)]
        for one in (WIDE, HOST)
    )
    sites = [[one for one in pair if one] for pair in itertools.product(*choices)]
    for ours, theirs in itertools.product(sites, sites):
        result = narrowed(ours, theirs)[EXPORTS].exports
        for client in ("10.0.0.1", "10.0.0.2"):
            expected = powers(ours, client) & powers(theirs, client)
            assert powers(result, client) == expected, (ours, theirs, result)


def test_an_ordinary_failback_takes_the_restriction_of_a_mixed_export():
    ours = Exports(exports=(WIDE,))
    theirs = Exports(exports=(WIDE, replace(HOST, read_only=True, squash="none")))
    base = rights_merge.digests(EXPORTS, ours)
    merged, _, listed = rights_merge.merge(EXPORTS, base, theirs, ours)
    assert (powers(merged.exports, "10.0.0.1"), len(listed)) == ({"read"}, 1)
    assert rights_merge.merge(EXPORTS, base, theirs, merged)[0] == merged


@pytest.mark.parametrize(("own", "other"), [("/1", "/2"), ("/1", ""), ("", "/b/pub")])
def test_a_bucket_with_different_paths_is_closed(own, other):
    ours, theirs = ([Bucket(name="b", path=path)] if path else [] for path in (own, other))
    (bucket,) = narrowed(ours, theirs)[ACCESS].buckets
    assert bucket == Bucket(name="b", path=CLOSED + NONCE.hex())
    assert outcome(None, bucket, None).startswith("closed")
    assert differing(tables(*ours), tables(*theirs)) == ["S3 bucket b"]


def test_a_bucket_with_its_default_path_stays_open():
    assert narrowed([], [Bucket(name="b", path="/b", public=True)]) == tables()


def test_the_nonce_of_a_provider_is_never_taken():
    ours, theirs = [replace(PROVIDER, nonce=b"new")], [replace(PROVIDER, nonce=b"old")]
    assert narrowed(ours, theirs) == tables(*ours)
    assert ends_sessions(tables(*ours), tables(*theirs), {"OIDC provider p"})
    assert not ends_sessions(tables(*ours), tables(*theirs), ())
    assert not ends_sessions(tables(*ours), tables(*ours), {"OIDC provider p"})


def test_a_share_of_a_volume_without_a_list_admits_no_domain_account():
    unlisted = replace(SHARE, volume=1, allow=())
    listed, common = (replace(unlisted, allow=names) for names in (("a", ACCOUNT), ("a",)))
    assert narrowed([unlisted], [listed]) == narrowed([listed], [unlisted]) == tables(common)
    assert narrowed([unlisted], [replace(unlisted, allow=(ACCOUNT,))]) == tables()


def test_the_event_says_that_groups_are_not_expanded():
    other = replace(SHARE, allow=("@1",))
    assert narrowed([SHARE], [other]) == tables()
    assert "listed name" in outcome(SHARE, None, other)
    assert outcome(SHARE, None, None) == "removed"


@pytest.mark.parametrize(
    ("theirs", "left"),
    [([WIDE, replace(WIDE, network="10.0.0.0/16", read_only=True)], {"read"}), ([], set())],
)
def test_a_withdrawal_covers_the_narrower_exports_in_its_range(theirs, left):
    ours, base = tables(WIDE, HOST), rights_merge.digests(EXPORTS, tables(WIDE)[EXPORTS])
    names = entries(tables(WIDE)).keys() ^ entries(tables(*theirs)).keys()
    result = narrow(ours, tables(*theirs), names, NONCE)[EXPORTS]
    merged, _, listed = rights_merge.merge(EXPORTS, base, tables(*theirs)[EXPORTS], ours[EXPORTS])
    assert powers(result.exports, "10.0.0.1") == powers(merged.exports, "10.0.0.1") == left
    assert any(HOST.network.encode() in one.path for one in listed)


def test_an_export_that_overrides_the_changed_one_at_both_sites_stays():
    theirs = tables(replace(WIDE, read_only=True), HOST)
    assert narrow(tables(WIDE, HOST), theirs, entries(tables(WIDE)), NONCE) == theirs


def random_entries(rng, volume):
    def some(*choices):
        return tuple(one for one in choices if rng.random() < 0.4)

    def flag():
        return rng.random() < 0.5

    names, policies = ("a", "b", "@1", ACCOUNT), ("readonly", "yes", "no")
    lists = {field: some(*names) * flag() for field in ("allow", "allow_read", "admins")}
    return [
        *(
            replace(WIDE, network=network, read_only=flag(), squash=rng.choice(("none", "root")))
            for network in some(*NETWORKS)
        ),
        replace(SHARE, volume=volume, read_only=flag(), **lists),
        *some(Bucket(name="b", path=rng.choice(("", "/b", "/b/c", "/d")), public=flag())),
        *some(replace(PROVIDER, nonce=rng.randbytes(1))),
        *(DENY, rng.choice((ALLOW, replace(DENY, name="yes")))),
        Group(name="g", policies=some(*policies), enabled=rng.random() < 0.9),
        replace(USER, policies=some(*policies), groups=some("g")),
    ]


def smb_powers(share):
    """Return what some accounts may do, by the settings that a gateway gives to Samba."""
    users = tuple(
        smb.User(name=name, uid=uid, gid=uid, nt_hash=b"", volume=share.volume)
        for uid, name in enumerate("abc", 1)
    )
    domain = SimpleNamespace(name="EXAMPLE", joined=True)
    text = settings.access(share, smb.Table(users=users, domain=domain))
    lines = dict(line.split(" = ") for line in text.splitlines())
    accounts = {
        u.name: {f"{settings.UNIX_USERS}-{u.uid}", f"{settings.UNIX_GROUPS}-{u.gid}"} for u in users
    }
    for name, ids in (accounts | {ACCOUNT: {f'"{ACCOUNT}"'}}).items():
        lists = {key for key, value in lines.items() if ids & set(value.split())}
        if "valid users" in lists or "valid users" not in lines:
            yield name, "read"
            if "write list" in lists or lines["read only"] == "no":
                yield name, "write"
            if "admin users" in lists:
                yield name, "admin"


def allowed(site):
    """Return the requests that some tables allow."""
    result = {(c, power) for c in CLIENTS for power in powers(site[EXPORTS].exports, c)}
    result |= {request for share in site[SMB].shares for request in smb_powers(share)}
    bucket = _settings(site[ACCESS], "b")
    if not bucket.path.startswith(CLOSED):
        result |= {("bucket", bucket.path or "/b", signed) for signed in (True, not bucket.public)}
    for holder in active_users(site[ACCESS]).values():
        if DENY.document not in holder.documents.values():
            result |= {("user", document) for document in holder.documents.values()}
    return result | {("session", one.nonce) for one in site[OIDC].providers}


@pytest.mark.parametrize("seed", range(4))
def test_narrowing_never_allows_more_and_misses_no_withdrawal(seed):
    rng = random.Random(seed)
    for _ in range(100):
        volume = rng.randrange(2)
        base, ours, theirs = (tables(*random_entries(rng, volume)) for _ in range(3))
        old, here, there = map(entries, (base, ours, theirs))
        changed = {name for name in old | there if old.get(name) != there.get(name)}
        some = {name for name in sorted(here | there) if rng.random() < 0.5}
        assert allowed(narrow(ours, theirs, some, NONCE)) <= allowed(ours), (ours, theirs, some)
        result = narrow(ours, theirs, changed, NONCE)
        assert narrow(result, theirs, changed, NONCE) == result
        assert allowed(result) <= allowed(ours), (base, ours, theirs)
        missed = allowed(result) & allowed(base) - allowed(theirs)
        if ends_sessions(result, theirs, changed):
            missed = {request for request in missed if request[0] != "session"}
        if "S3 user u" in differing(result, theirs) or "S3 group g" in differing(result, theirs):
            missed = {request for request in missed if request[0] != "user"}  # named in the review
        assert not missed, (base, ours, theirs)


def test_the_sites_may_run_different_releases():
    class Earlier(msgspec.Struct, array_like=True):
        records: tuple[tuple[bytes, bytes], ...]

    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    assert decode(encode(Earlier(())), type=SiteSettings).changes is None
    assert decode(encode(SiteSettings(records=(), changes={"a": b""})), type=Earlier) == Earlier(())
