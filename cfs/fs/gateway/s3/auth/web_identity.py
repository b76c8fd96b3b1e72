"""Turns the token of an OIDC provider into the user of a temporary key.

The gateway verifies a token itself, so unauthenticated clients put no load on the root leader.
Several providers may have one issuer, as Kubernetes clusters do by default; their keys differ.
"""

from __future__ import annotations

from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.oidc import Provider, Rule
from cfs.core.errors import Refused
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.namespace import NOWHERE
from cfs.fs.gateway.s3.auth.sessions import Given
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.oidc.accounts import Account, account_of
from cfs.fs.oidc.claims import Claims, matching, person_of, shown
from cfs.fs.oidc.code_flow import is_for_console
from cfs.fs.oidc.errors import BadSignature, ExpiredIdentity, InvalidIdentity, ProviderFailure
from cfs.fs.oidc.issuers import Issuers, claimed_issuer
from cfs.net.log import LOG

FURTHER_BYTES_MAX = 3072
"""The room in a session token for the rules after the first: about 100 that give one user."""
_RULE_BYTES = 18
"""The stamp of such a rule, with the framing."""
_LOOKUPS = trio.CapacityLimiter(4)
"""The threads that a user database can block, if its directory server hangs."""


class Admission(NamedTuple):
    """A rule, and the user that it has made of a token."""

    provider: Provider
    rule: Rule
    account: Account
    further: tuple[Given, ...] = ()
    """The other rules whose rights add to it."""


class WebIdentities:
    """Verifies web identities with the providers in a gateway's access table."""

    def __init__(self, access: AccessTable) -> None:
        self._access = access
        self._issuers = Issuers()

    async def identify(
        self, token: str, rule_name: str | None, now_ms: int
    ) -> tuple[Admission, Claims]:
        """Apply the named rule to a token, or else all that match. Raises CfsError."""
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
    """Apply the named rule for a user to verified claims, or else all. Raises Refused.

    The first rule that yields a user chooses the volume.
    """
    person = person_of(provider.name, claims)
    usable = (rule for rule in access.rules() if rule_name in (None, rule.name))
    rules = matching(usable, provider.name, claims)
    if access.level() < levels.S3_USERS:
        del rules[1:]
    given, failures = list[Given](), list[Refused]()
    for rule in rules:
        if given and rule.volume != given[0].rule.volume:
            continue
        try:
            given.append(Given(rule, await _account(access, rule, claims, person)))
        except Refused as error:
            failures.append(error)
    if not given:
        which = f"no rule named {shown(rule_name)}" if rule_name is not None else "no rule"
        none = Refused(f"{which} gives {person} access; ask an administrator for one")
        raise next(iter(failures), none)
    return Admission(provider, *given[0], _fitting(given, person))


async def _account(access: AccessTable, rule: Rule, claims: Claims, person: str) -> Account:
    namespace = access.namespaces.get(rule.volume, NOWHERE)
    account = await trio.to_thread.run_sync(account_of, rule, claims, person, limiter=_LOOKUPS)
    is_key = any(key.access == account.user and key.uid != account.uid for key in namespace.keys)
    if is_key or uid_of(account.user, namespace) not in (None, account.uid):
        return replace(account, user=str(account.uid))  # in policies, the name is another's
    return account


def _fitting(given: list[Given], person: str) -> tuple[Given, ...]:
    """Return the rules after the first, as far as a session token has room for them."""
    first, *further = given
    size = 0
    for count, (rule, account) in enumerate(further):
        size += (
            len(rule.name) + _RULE_BYTES + len(levels.pack(account)) * (account != first.account)
        )
        if size > FURTHER_BYTES_MAX:
            LOG.warning("sign_on_rules_left_out", person=person, first=rule.name)
            return tuple(further[:count])
    return tuple(further)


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
