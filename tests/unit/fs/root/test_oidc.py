"""The commands for OIDC providers and rules, and console sessions, on a real metadata node."""

import json

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.oidc import Oidc, Provider, Rule
from cfs.core.api.root import GetVolumeKeysReply
from cfs.core.api.s3 import Access
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.kv import MemoryStore
from cfs.core.root import records
from cfs.fs.root.access import api_tokens, oidc, oidc_commands
from cfs.fs.root.access.disclosure import dependents, disclosed
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites import rights_merge
from tests.unit.fs.oidc.provider import CLIENT, SECRET, SigningKey, fake_provider
from tests.unit.fs.root.fakes import SeededEntropy
from tests.unit.fs.root.test_join import first_node

PAGE = "https://console.example/"
ALL = [["sub", "*"]]
CORP = Provider(name="corp", issuer="https://a.example", client_id="c", client_secret="s")


class Console:
    """Sends the commands that `cfs oidc` and a console send."""

    def __init__(self, command, provider):
        self.command, self._provider = command, provider

    async def set(self, **fields):
        return (await self.command("oidc_provider_set", **{"name": "corp"} | fields))[
            "ended_sessions"
        ]

    async def add(self, name, claims=ALL, **fields):
        fields = {"name": name, "provider": "corp", "claims": claims} | fields
        return (await self.command("oidc_rule_add", **fields))["ended_sessions"]

    async def person(self, **claims):
        start = {"provider": "corp", "redirect_uri": PAGE}
        flow = await self.command("oidc_start", **start)
        code = self._provider.sign_in(flow.pop("url"), **claims)
        return await self.command("oidc_redeem", **start, **flow, code=code)

    async def sign_in(self, person):
        fields = {name: person[name] for name in ("name", "subject", "stamp")}
        return (await self.command("oidc_sign_in", rule=person["console_rule"], **fields))["secret"]

    async def role(self, secret):
        try:
            return (await self.command("api_token_check", secret=secret))["role"]
        except Refused:
            return None


def tell(tmp_path, *stories):
    async def main():
        async with first_node(tmp_path) as (_, admin, _):
            for story in stories:
                with fake_provider() as provider:
                    console = Console(admin.admin, provider)
                    await console.set(issuer=provider.url, client_id=CLIENT, client_secret=SECRET)
                    await story(console, provider)
                    await console.command("oidc_provider_remove", name="corp")

    trio.run(main)


def test_an_id_token_reaches_the_browser_only_when_every_gateway_refuses_it(tmp_path, monkeypatch):
    async def story(console, provider):
        url = (await console.person())["sign_out_url"]
        assert url.startswith(f"{provider.url}/end_session_endpoint?id_token_hint=ey")
        monkeypatch.setattr(levels, "PROVIDER_SIGN_OUT", max(levels.TABLE) + 1)
        assert (await console.person())["sign_out_url"] == ""

    tell(tmp_path, story)


async def sessions_end_with_their_rule(console, provider):
    assert (await console.person())["console_rule"] == ""
    await console.add("viewers", role="viewer")
    await console.add("admins", [["groups", "storage"]], role="administrator")
    ann = await console.person(preferred_username="ann", groups=["storage"])
    assert (ann["name"], list(ann["rules"])) == ("corp:ann", ["viewers", "admins"])
    secrets = [await console.sign_in(one) for one in (ann, await console.person(sub="8"))]

    async def roles():
        return [await console.role(secret) for secret in secrets]

    assert not await console.add("admins", [["groups", "storage"]], role="administrator")
    assert not await console.set(audiences=[CLIENT, "more"], valid_s=86_400)
    assert await roles() == ["administrator", "viewer"]
    await console.command("oidc_rule_remove", name="admins")
    await console.add("admins", [["groups", "storage"]], role="administrator")
    assert await roles() == [None, "viewer"]
    with pytest.raises(Refused, match="has just been changed"):
        await console.sign_in(ann)
    assert await console.set(valid_s=3600)
    secrets[0] = await console.sign_in(await console.person())
    assert await roles() == ["viewer", None]
    await console.command("s3_sessions_revoke")
    assert await roles() == [None, None]
    shown = str(
        [await console.command("oidc_list"), await console.command("audit_list", limit=200)]
    )
    assert "oidc_provider_set" in shown
    assert SECRET[-10:] not in shown


async def local_sign_in_needs_neither_the_provider_nor_a_free_place(console, provider):
    await console.add("viewers", role="viewer")
    ann, bob = await console.person(), await console.person(sub="8")
    secrets = [await console.sign_in(ann) for _ in range(3)]
    assert [await console.role(secret) for secret in secrets] == [None, "viewer", "viewer"]
    await console.sign_in(bob)
    with pytest.raises(Refused, match="limit of 3 sessions"):
        await console.sign_in(bob)
    provider.answers.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(console.person)
        link = await console.command(
            "api_token_create", name="a", role="viewer", valid_s=60, link=True
        )
        assert await console.role(
            (await console.command("sign_in", secret=link["secret"]))["secret"]
        )
        nursery.cancel_scope.cancel()


async def a_token_can_be_checked(console, provider):
    await console.add("jobs", uid=7, user="7")
    report = await console.command("oidc_check", name="corp", token=provider.token())
    assert (report["keys"], list(report["person"]["rules"])) == (1, ["jobs"])
    provider.fault = 401, {}
    with pytest.raises(Refused, match="HTTP status 401"):
        await console.command("oidc_check", name="corp")
    await console.set(
        issuer="https://kubernetes.example",
        client_id="",
        audiences=["cfs"],
        jwks=json.dumps(provider.key_set()),
    )
    (row,) = (await console.command("oidc_list"))["providers"]
    assert (row["has_client_secret"], row["stored_keys"]) == (False, 1)
    token = provider.token(iss="https://kubernetes.example")
    assert (await console.command("oidc_check", name="corp", token=token))["person"]
    with pytest.raises(Refused, match="no client"):
        await console.add("viewers", role="viewer")


async def bad_settings_are_refused(console, provider):
    assert not (await console.command("oidc_list"))["rules"]
    many = {"keys": [SigningKey("k" * oidc.PROVIDER_BYTES_MAX).jwk]}
    for fields in (
        {"name": "a b", "issuer": provider.url, "client_id": "c"},
        {"name": "new", "client_id": "c"},
        {"issuer": "http://sso.example"},
        {"issuer": "https://sso.example?a"},
        {"client_id": ""},
        {"scopes": ["a b"]},
        {"valid_s": 899},
        {"ca": "-----BEGIN CERTIFICATE-----AAAA-----END CERTIFICATE-----"},
        {"jwks": '{"keys": [{"kty": "oct", "k": "YWJj"}]}'},
        {"jwks": json.dumps(many)},
    ):
        with pytest.raises(Malformed):
            await console.set(**fields)
    for fields, error in (
        ({}, Malformed),
        ({"role": "viewer", "claims": []}, Malformed),
        ({"role": "viewer", "user_claim": "name"}, Malformed),
        ({"role": "viewer", "groups": [5]}, Malformed),
        ({"uid": 5, "grants": {"a/b": "read"}}, Malformed),
        ({"uid": -1}, Malformed),
        ({"user_claim": "n" * oidc.RULE_BYTES_MAX}, Malformed),
        ({"uid": 0, "user": "root"}, Refused),
        ({"uid": 5, "gid": 0}, Refused),
        ({"user_claim": "name", "groups": [0]}, Refused),
        ({"uid": 5, "volume": "missing"}, NotFound),
        ({"uid": 5, "provider": "missing"}, NotFound),
    ):
        with pytest.raises(error):
            await console.add("rule", **fields)
    for name in ("a", "b", "b"):
        await console.add(name, uid=5)
    with pytest.raises(Refused, match="limit of 2 rules"):
        await console.add("c", uid=5)
    with pytest.raises(Refused, match="limit of 1 providers"):
        await console.set(name="second", issuer=provider.url, client_id="c")


def test_providers_rules_and_sessions(tmp_path, monkeypatch):
    monkeypatch.setattr(api_tokens, "PERSON_SESSIONS_MAX", 2)
    monkeypatch.setattr(api_tokens, "SESSIONS_MAX", 3)
    monkeypatch.setattr(oidc_commands, "RULES_MAX", 2)
    monkeypatch.setattr(oidc_commands, "PROVIDERS_MAX", 1)
    tell(
        tmp_path,
        sessions_end_with_their_rule,
        local_sign_in_needs_neither_the_provider_nor_a_free_place,
        a_token_can_be_checked,
        bad_settings_are_refused,
    )


@pytest.mark.parametrize(
    ("change", "narrows"),
    [
        ({"client_secret": "new"}, False),
        ({"audiences": ("c", "d")}, False),
        ({"jwks": ("1", "2", "3")}, False),
        ({"jwks": ("2", "3")}, True),
        ({"jwks": ()}, True),
        ({"audiences": ("d",)}, True),
        ({"issuer": "https://b.example"}, True),
        ({"client_id": "d", "audiences": ("c",)}, True),
        ({"ca": "another"}, True),
    ],
    ids=str,
)
def test_only_a_change_that_trusts_a_provider_less_ends_its_sessions(change, narrows):
    old = replace(CORP, jwks=("1", "2"))
    assert oidc.narrows(old, replace(old, **change)) == narrows


def rule_of(name, **fields):
    return Rule(name=name, provider="corp", claims=(("sub", "*"),), **fields)


@pytest.mark.parametrize(
    ("role", "scope", "secret", "names"),
    [
        (Role.SITE, WHOLE_CLUSTER, "s", "abc"),
        (Role.ADMIN, WHOLE_CLUSTER, "", "bc"),
        (Role.GATEWAY, WHOLE_CLUSTER, "", "bc"),
        (Role.GATEWAY, DEFAULT_SCOPE, "", "b"),
        (Role.CLIENT, DEFAULT_SCOPE, "", "b"),
    ],
)
def test_a_member_gets_only_the_secrets_that_it_needs(role, scope, secret, names):
    rules = rule_of("a", role="viewer"), rule_of("b", uid=5), rule_of("c", uid=5, volume=1)
    reply = GetVolumeKeysReply(keys={}, access=Access(oidc=Oidc(providers=(CORP,), rules=rules)))
    table = disclosed(reply, role, scope).access.oidc
    assert (table.providers[0].client_secret, "".join(r.name for r in table.rules)) == (
        secret,
        names,
    )


def test_a_volume_with_a_rule_is_in_use():
    state, vault = MemoryStore(), Vault(bytes(32), SeededEntropy())
    packed = oidc.OIDC.encode(Oidc(providers=(CORP,), rules=(rule_of("a", uid=5, volume=1),)))
    records.put_secret(state, oidc.OIDC.name, vault.wrap_named(oidc.OIDC.name, packed))
    assert [dependents(vault, state, volume) for volume in (1, 2)] == [["OIDC rule a"], []]


def test_a_rule_whose_provider_a_failback_has_removed_gives_nothing():
    base = Oidc(providers=(CORP,), rules=(rule_of("a", uid=5),))
    ours = replace(base, rules=(*base.rules, rule_of("b", uid=6)))
    merged, _, _ = rights_merge.merge(
        oidc.OIDC, rights_merge.digests(oidc.OIDC, base), Oidc(), ours
    )
    assert ([rule.name for rule in merged.rules], merged.sources()) == (["b"], {})
