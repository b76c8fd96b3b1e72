"""Turns the token of an OIDC provider into the user of a temporary key.

The gateway verifies a token itself, so unauthenticated clients put no load on the root leader.
Several providers may have one issuer, as Kubernetes clusters do by default; their keys differ.
"""

from __future__ import annotations

from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core.api.oidc import Provider, Rule
from cfs.core.errors import Refused
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.oidc.accounts import Account, account_of
from cfs.fs.oidc.claims import Claims, matching, person_of, shown
from cfs.fs.oidc.code_flow import is_for_console
from cfs.fs.oidc.errors import BadSignature, ExpiredIdentity, InvalidIdentity, ProviderFailure
from cfs.fs.oidc.issuers import Issuers, claimed_issuer

_LOOKUPS = trio.CapacityLimiter(4)
"""The threads that a user database can block, if its directory server hangs."""


class Admission(NamedTuple):
    """A rule, and the user that it has made of a token."""

    provider: Provider
    rule: Rule
    account: Account


class WebIdentities:
    """Verifies web identities with the providers in a gateway's access table."""

    def __init__(self, access: AccessTable) -> None:
        self._access = access
        self._issuers = Issuers()

    async def identify(
        self, token: str, rule_name: str | None, now_ms: int
    ) -> tuple[Admission, Claims]:
        """Apply the named rule to a token, or else the first that matches. Raises CfsError."""
        await self._access.refresh_if_possible()
        table, failures = self._access.oidc, list[Refused]()
        try:
            named = await claimed_issuer(token)
        except InvalidIdentity as error:
            raise _translated(error) from None
        providers = [provider for provider in table.providers if provider.issuer == named]
        wanted = {rule.provider for rule in table.rules if rule.name == rule_name}
        for provider in [one for one in providers if one.name in wanted] or providers:
            issuer = self._issuers.of(provider, table)
            try:
                claims = await issuer.verify(token, provider.accepted_audiences, now_ms)
                if is_for_console(claims):
                    raise InvalidIdentity("the token is that of a console session; get another")
                return await admit(self._access, provider, claims, rule_name), claims
            except Refused as error:
                failures.append(error)
        unknown = InvalidIdentity(f"no provider has the issuer {shown(named)}; see cfs oidc")
        raise _translated(min(failures, key=_irrelevance, default=unknown))


async def admit(
    access: AccessTable, provider: Provider, claims: Claims, rule_name: str | None = None
) -> Admission:
    """Apply a rule for a user to verified claims. Raises Refused."""
    person = person_of(provider.name, claims)
    usable = (rule for rule in access.rules() if rule_name in (None, rule.name))
    rule = next(iter(matching(usable, provider.name, claims)), None)
    if rule is None:
        which = f"no rule named {shown(rule_name)}" if rule_name is not None else "no rule"
        raise Refused(f"{which} gives {person} access; ask an administrator for one")
    namespace = access.namespaces[rule.volume]
    account = await trio.to_thread.run_sync(account_of, rule, claims, person, limiter=_LOOKUPS)
    is_key = any(key.access == account.user and key.uid != account.uid for key in namespace.keys)
    if is_key or uid_of(account.user, namespace) not in (None, account.uid):
        account = replace(account, user=str(account.uid))  # in policies, the name is another's
    return Admission(provider, rule, account)


def _irrelevance(error: Refused) -> int:
    """Rank the failures at providers with one issuer: the token is of the one that got furthest."""
    return 2 if isinstance(error, BadSignature) else int(isinstance(error, InvalidIdentity))


def _translated(error: Refused) -> S3Error:
    codes = {
        ExpiredIdentity: "ExpiredTokenException",
        InvalidIdentity: "InvalidIdentityToken",
        ProviderFailure: "IDPCommunicationError",
    }
    code = next((code for kind, code in codes.items() if isinstance(error, kind)), "AccessDenied")
    return S3Error(code, str(error))
