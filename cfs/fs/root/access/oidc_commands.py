"""Changes the OIDC providers and rules, and talks to the providers for the consoles.

The code of a sign-in is exchanged here, so a client secret never reaches a console or a gateway.
No lock is held while a provider is asked.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TypeVar

import trio
from msgspec.structs import asdict, replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.oidc import Oidc, Provider, Rule
from cfs.core.errors import NotFound, Refused
from cfs.fs.oidc import code_flow
from cfs.fs.oidc.claims import Claims, matching, person_of, shown
from cfs.fs.oidc.issuers import Issuer, Issuers
from cfs.fs.root.access import oidc
from cfs.fs.root.access.s3 import check_grants
from cfs.fs.root.access.seals import Seals, read_stamps
from cfs.fs.root.access.volumes import name_of, number_of
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy

PROVIDERS_MAX = 16
RULES_MAX = 500
_Entry = TypeVar("_Entry", Provider, Rule)


class OidcCommands:
    """Handles the commands for OIDC on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault, entropy: Entropy) -> None:
        self._replica = replica
        self._vault = vault
        self._entropy = entropy
        self._stored = Stored(oidc.OIDC, replica, vault)
        self._seals = Seals(replica, vault, entropy)
        self._issuers = Issuers()
        self.table: Table = {
            admin.OidcProviderSet: self._set_provider,
            admin.OidcProviderRemove: self._remove_provider,
            admin.OidcRuleAdd: self._add_rule,
            admin.OidcRuleRemove: self._remove_rule,
            admin.OidcList: self._list,
            admin.OidcCheck: self._check,
            admin.OidcStart: self._start,
            admin.OidcRedeem: self._redeem,
        }

    async def _set_provider(self, request: admin.OidcProviderSet, _by: str) -> admin.OidcChange:
        given = {name: value for name, value in asdict(request).items() if value is not None}
        if request.ca:
            given["ca"] = await trio.to_thread.run_sync(oidc.read_certificates, request.ca)
        if request.jwks is not None:
            given["jwks"] = (
                await trio.to_thread.run_sync(oidc.read_key_set, request.jwks)
                if request.jwks
                else ()
            )
        async with self._stored.locked() as table:
            old = table.provider(request.name)
            new = replace(old or Provider(name=request.name, issuer=""), **given)
            if old and (old.issuer, old.client_id) != (new.issuer, new.client_id):
                new = replace(new, client_secret=request.client_secret or "")  # it is not theirs
            oidc.check_provider(new)
            ends = old is not None and oidc.narrows(old, new)
            if ends or old is None:
                new = replace(new, nonce=self._entropy.random_bytes(16))
            providers = _with(table.providers, new, PROVIDERS_MAX, "providers")
            # A failback can leave rules without their provider. A new one must not inherit them.
            rules = tuple(rule for rule in table.rules if table.provider(rule.provider))
            await self._stored.put(Oidc(providers=providers, rules=rules))
        return admin.OidcChange(ended_sessions=ends)

    async def _remove_provider(self, request: admin.OidcProviderRemove, _by: str) -> admin.Done:
        async with self._stored.locked() as table:
            name = _require(table, request.name).name
            providers = tuple(provider for provider in table.providers if provider.name != name)
            rules = tuple(rule for rule in table.rules if rule.provider != name)
            await self._stored.put(Oidc(providers=providers, rules=rules))
        return admin.Done()

    async def _add_rule(self, request: admin.OidcRuleAdd, _by: str) -> admin.OidcChange:
        oidc.check_rule(request)
        check_grants(request.grants)
        given = {name: value for name, value in asdict(request).items() if value is not None}
        async with self._stored.locked() as table:
            if not _require(table, request.provider).client_id and request.role:
                raise Refused(
                    f"provider {request.provider} has no client for the console; give it one with "
                    "cfs oidc provider set --client-id"
                )
            new = Rule(**given | {"volume": number_of(self._replica.state, request.volume)})
            old = next((rule for rule in table.rules if rule.name == new.name), None)
            if old is not None and replace(old, secret=b"") == new:
                return admin.OidcChange(ended_sessions=False)
            new = replace(new, secret=self._entropy.random_bytes(32))
            await self._stored.put(
                replace(table, rules=_with(table.rules, new, RULES_MAX, "rules"))
            )
        return admin.OidcChange(ended_sessions=old is not None)

    async def _remove_rule(self, request: admin.OidcRuleRemove, _by: str) -> admin.Done:
        def remove(table: Oidc) -> Oidc:
            return replace(table, rules=tuple(r for r in table.rules if r.name != request.name))

        if not await self._stored.update(remove):
            raise NotFound(f"there is no rule {request.name}; see cfs oidc rule list")
        return admin.Done()

    async def _list(self, _request: admin.OidcList, _by: str) -> admin.OidcSettings:
        table = self._stored.get()
        return admin.OidcSettings(
            providers=tuple(map(_provider_row, table.providers)),
            rules=tuple(map(self._rule_row, table.rules)),
        )

    def _rule_row(self, rule: Rule) -> admin.OidcRuleRow:
        fields = {name: value for name, value in asdict(rule).items() if name != "secret"}
        volume = "" if rule.role else name_of(self._replica.state, rule.volume)
        return admin.OidcRuleRow(**fields | {"volume": volume})

    async def _check(self, request: admin.OidcCheck, _by: str) -> admin.OidcReport:
        provider, person = _require(self._stored.get(), request.name), None
        issuer = Issuer(provider)  # without the cache, which would hide an outage
        keys = await issuer.key_count()
        for name in ("authorization_endpoint", "token_endpoint") if provider.client_id else ():
            await issuer.endpoint(name)
        if request.token:
            audiences, now_ms = provider.accepted_audiences, self._replica.latest_ms()
            person = self._person(provider, await issuer.verify(request.token, audiences, now_ms))
        return admin.OidcReport(keys=keys, person=person)

    async def _start(self, request: admin.OidcStart, _by: str) -> admin.OidcFlow:
        issuer = self._console_issuer(request.provider)
        return await code_flow.start(issuer, request.redirect_uri, self._entropy)

    async def _redeem(self, request: admin.OidcRedeem, _by: str) -> admin.OidcPerson:
        issuer = self._console_issuer(request.provider)
        claims, url = await code_flow.redeem(issuer, request, self._replica.latest_ms())
        await self._seals.provide()
        if self._replica.require().level < levels.PROVIDER_SIGN_OUT:
            url = ""  # an older gateway would accept the ID token in it as a web identity
        return replace(self._person(issuer.provider, claims), sign_out_url=url)

    def _console_issuer(self, name: str) -> Issuer:
        table = self._stored.get()
        provider = table.provider(name)
        if provider is None or not provider.client_id:
            raise NotFound(f"the console has no provider {shown(name)}; reload the page")
        return self._issuers.of(provider, table)

    def _person(self, provider: Provider, claims: Claims) -> admin.OidcPerson:
        table = self._stored.get()
        if _require(table, provider.name).nonce != provider.nonce:
            raise Refused(f"provider {provider.name} has just been changed; try again")
        rules = matching(table.rules, provider.name, claims)
        by_role = (
            rule.name for role in reversed(admin.API_ROLES) for rule in rules if rule.role == role
        )
        best = next(by_role, "")
        return admin.OidcPerson(
            name=person_of(provider.name, claims),
            subject=shown(claims["sub"]),
            claims=json.dumps(claims),
            rules=tuple(rule.name for rule in rules),
            console_rule=best,
            stamp=read_stamps(self._vault, self._replica.state).get(best, b""),
        )


def _require(table: Oidc, name: str) -> Provider:
    if (provider := table.provider(name)) is None:
        raise NotFound(f"there is no provider {name}; see cfs oidc provider list")
    return provider


def _with(entries: Sequence[_Entry], new: _Entry, limit: int, kind: str) -> tuple[_Entry, ...]:
    """Return the entries with one added, or replaced in its place. Raises Refused."""
    by_name = {entry.name: entry for entry in entries} | {new.name: new}
    if len(by_name) > max(limit, len(entries)):
        raise Refused(f"the limit of {limit} {kind} is reached; remove some")
    return tuple(by_name.values())


def _provider_row(provider: Provider) -> admin.OidcProviderRow:
    return admin.OidcProviderRow(
        name=provider.name,
        issuer=provider.issuer,
        audiences=provider.accepted_audiences,
        client_id=provider.client_id,
        has_client_secret=bool(provider.client_secret),
        scopes=provider.scopes,
        has_ca=bool(provider.ca),
        stored_keys=len(provider.jwks),
        valid_s=provider.valid_s,
    )
