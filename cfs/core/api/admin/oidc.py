"""Administrative commands for OIDC providers and their rules, and the steps of single sign-on."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.api_tokens import ApiSecret
from cfs.core.api.admin.request import ApiRole, Done, Request, Rules
from cfs.core.levels import TEMPORARY_KEYS


def _change(name: str) -> Rules:
    return Rules(name, level=TEMPORARY_KEYS, feature="cfs oidc", primary_only=True)


class OidcProviderRow(msgspec.Struct, frozen=True, kw_only=True):
    """A provider in a listing; see `oidc.Provider`."""

    name: str
    issuer: str
    audiences: tuple[str, ...]
    client_id: str
    has_client_secret: bool
    scopes: tuple[str, ...]
    has_ca: bool
    stored_keys: int
    valid_s: int


class OidcChange(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of setting a provider or a rule."""

    ended_sessions: bool
    """Whether the sessions of an earlier version, if it had any, have ended."""


class OidcProviderSet(Request[OidcChange], frozen=True, kw_only=True):
    """Add or change a provider; omitted values are unchanged. Raises Malformed, Refused."""

    RULES = _change("oidc_provider_set")

    name: str
    issuer: str | None = None
    audiences: tuple[str, ...] | None = None
    client_id: str | None = None
    client_secret: str | None = None
    scopes: tuple[str, ...] | None = None
    ca: str | None = None
    jwks: str | None = None
    """A JSON Web Key Set; empty to fetch the provider's."""
    valid_s: int | None = None


class OidcProviderRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a provider with its rules and sessions. Raises NotFound."""

    RULES = _change("oidc_provider_remove")

    name: str


class OidcRuleAdd(Request[OidcChange], frozen=True, kw_only=True):
    """Add or replace a rule with the fields of `oidc.Rule`. Raises Malformed, NotFound, Refused."""

    RULES = _change("oidc_rule_add")

    name: str
    provider: str
    claims: tuple[tuple[str, str], ...]
    role: ApiRole | None = None
    volume: str = ""
    user: str = ""
    uid: int | None = None
    user_claim: str = ""
    uid_claim: str = ""
    gid: int | None = None
    groups: tuple[int, ...] = ()
    groups_claim: str = ""
    grants: dict[str, str] = {}


class OidcRuleRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a rule with its sessions. Raises NotFound."""

    RULES = _change("oidc_rule_remove")

    name: str


class OidcRuleRow(msgspec.Struct, frozen=True, kw_only=True):
    """A rule in a listing; see `oidc.Rule`. One with a role has no volume."""

    name: str
    provider: str
    claims: tuple[tuple[str, str], ...]
    role: str
    volume: str
    user: str
    uid: int
    user_claim: str
    uid_claim: str
    gid: int
    groups: tuple[int, ...]
    groups_claim: str
    grants: dict[str, str]


class OidcSettings(msgspec.Struct, frozen=True, kw_only=True):
    """All providers and rules, without their secrets."""

    providers: tuple[OidcProviderRow, ...]
    rules: tuple[OidcRuleRow, ...]


class OidcList(Request[OidcSettings], frozen=True, kw_only=True):
    """List the providers and rules."""

    RULES = Rules("oidc_list", audited=False)


class OidcPerson(msgspec.Struct, frozen=True, kw_only=True):
    """The holder of a verified token."""

    name: str
    subject: str
    claims: str
    """The token's claims, in JSON."""
    rules: tuple[str, ...]
    """The rules that match."""
    console_rule: str
    """The one of them with the highest console role, if any."""
    stamp: bytes
    """Identifies the present version of that rule."""
    sign_out_url: str = ""
    """After a sign-in, the address at which a browser ends its session at the provider, if any."""


class OidcReport(msgspec.Struct, frozen=True, kw_only=True):
    """The number of a provider's signing keys, and the holder of a token."""

    keys: int
    person: OidcPerson | None


class OidcCheck(Request[OidcReport], frozen=True, kw_only=True):
    """Contact a provider from the root leader, and verify a token if one is given.

    Raises NotFound, Refused.
    """

    RULES = Rules("oidc_check", audited=False)

    name: str
    token: str = ""


class OidcFlow(msgspec.Struct, frozen=True, kw_only=True):
    """The address of a provider's sign-in page, and the secret that the browser keeps meanwhile."""

    url: str
    state: str
    verifier: str


class OidcStart(Request[OidcFlow], frozen=True, kw_only=True):
    """Begin an authorization code flow. Nothing is stored. Raises NotFound, Refused."""

    RULES = Rules("oidc_start", audited=False)

    provider: str
    redirect_uri: str


class OidcRedeem(Request[OidcPerson], frozen=True, kw_only=True):
    """Exchange the code of a flow for its ID token, and verify that. Raises NotFound, Refused."""

    RULES = Rules("oidc_redeem", audited=False)

    provider: str
    redirect_uri: str
    verifier: str
    state: str
    code: str
    iss: str = ""
    """The issuer that the provider's redirect has named, if any (RFC 9207)."""


class OidcSignIn(Request[ApiSecret], frozen=True, kw_only=True):
    """Start the console session of an `OidcPerson`. Raises Refused."""

    RULES = Rules("oidc_sign_in", level=TEMPORARY_KEYS, feature="single sign-on")

    name: str
    subject: str
    rule: str
    stamp: bytes
