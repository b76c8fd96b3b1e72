"""Narrowing a table takes every withdrawal of the other site, and none of its grants."""

from __future__ import annotations

import itertools
from ipaddress import ip_address, ip_network

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core.api import smb
from cfs.core.api.gateways import Export, Exports
from cfs.core.api.oidc import Oidc, Provider, Rule
from cfs.core.api.s3 import Bucket, Entries, Key
from cfs.core.api.s3_users import Group, Policy, User, active_users
from cfs.core.api.site import SiteSettings
from cfs.fs.root.access.rights import ACCESS, EXPORTS, OIDC, SMB
from cfs.fs.root.sites import rights_merge
from cfs.fs.root.sites.withdrawals import entries, narrow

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
    result = narrow(here, there, names)
    assert narrow(result, there, names) == result
    assert narrow(here, there, ()) == here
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
    assert narrow(ours, tables(), {"S3 user u"}) == tables()


def powers(exports, client):
    """Return what a client may do, as a gateway decides it."""
    matching = [one for one in exports if ip_address(client) in ip_network(one.network)]
    if not matching:
        return set()
    one = max(matching, key=lambda export: ip_network(export.network).prefixlen)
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


def test_the_sites_may_run_different_releases():
    class Earlier(msgspec.Struct, array_like=True):
        records: tuple[tuple[bytes, bytes], ...]

    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    assert decode(encode(Earlier(())), type=SiteSettings).changes is None
    assert decode(encode(SiteSettings(records=(), changes={"a": b""})), type=Earlier) == Earlier(())
