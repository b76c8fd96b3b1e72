"""The authorization code flow with PKCE (RFC 7636), without state on the server.

The browser's tab keeps a random verifier. The state and the nonce are digests of it and of the
provider's name, so a code or an ID token from another flow or provider does not fit.

Signing out sends the browser to the provider's `end_session_endpoint` (RP-Initiated Logout 1.0).
Okta requires the ID token in that address, which the browser's history may keep. The nonce
therefore marks a console's ID tokens, and the S3 gateways refuse them.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from typing import NamedTuple
from urllib.parse import quote, urlencode

from cfs.core.api import admin
from cfs.fs.oidc.claims import Claims
from cfs.fs.oidc.errors import InvalidIdentity, ProviderFailure
from cfs.fs.oidc.issuers import Issuer
from cfs.fs.oidc.tokens import GOOGLE
from cfs.fs.oidc.transport import is_safe
from cfs.net.ports import Entropy

LOGIN_AGE_S = 15
"""The `max_age` after a sign-out. Authentik obeys `prompt=login` only once in a session, and it
ignores an age of 0."""
_BASIC = "client_secret_basic"
_CONSOLE = "cfs-console."


class Redeemed(NamedTuple):
    """The claims of an ID token, and the address that ends its session at the provider, if any."""

    claims: Claims
    sign_out_url: str


async def start(issuer: Issuer, redirect_uri: str, entropy: Entropy) -> admin.OidcFlow:
    """Return the address at which a browser signs in. Raises ProviderFailure."""
    provider, verifier = issuer.provider, _encoded(entropy.random_bytes(32))
    query = {
        "response_type": "code",
        "client_id": provider.client_id,
        "redirect_uri": redirect_uri,
        "scope": " ".join(dict.fromkeys(("openid", *provider.scopes))),
        "state": _derived("state", issuer, verifier),
        "nonce": _nonce(issuer, verifier),
        "code_challenge": _encoded(hashlib.sha256(verifier.encode()).digest()),
        "code_challenge_method": "S256",
    }
    url = _with_query(await issuer.endpoint("authorization_endpoint"), query)
    return admin.OidcFlow(url=url, state=query["state"], verifier=verifier)


def with_login(url: str) -> str:
    """Return the address of a flow in which the provider does not rely on its own session."""
    if url.startswith(f"{GOOGLE}/"):  # Google offers no way to ask for the password again
        return _with_query(url, {"prompt": "select_account"})
    return _with_query(url, {"prompt": "login", "max_age": str(LOGIN_AGE_S)})


def is_for_console(claims: Claims) -> bool:
    """Return whether an ID token was issued for a sign-in at a console."""
    return str(claims.get("nonce")).startswith(_CONSOLE)


async def redeem(issuer: Issuer, answer: admin.OidcRedeem, now_ms: int) -> Redeemed:
    """Exchange a code for an ID token, and verify that. Raises InvalidIdentity, ProviderFailure."""
    provider = issuer.provider
    is_own = answer.state == _derived("state", issuer, answer.verifier)
    if not is_own or answer.iss not in ("", provider.issuer):
        raise InvalidIdentity("the provider's answer belongs to another sign-in; sign in again")
    token = (await _exchange(issuer, answer)).get("id_token")
    if not isinstance(token, str):
        raise ProviderFailure(f"provider {provider.name} sent no ID token; allow the scope openid")
    claims = await issuer.verify(token, (provider.client_id,), now_ms)
    if claims.get("azp", provider.client_id) != provider.client_id:
        raise InvalidIdentity("the ID token was issued to another client; sign in again")
    if claims.get("nonce") != _nonce(issuer, answer.verifier):
        raise InvalidIdentity("the ID token belongs to another sign-in; sign in again")
    page = (await issuer.metadata()).get("end_session_endpoint")
    if not is_safe(page, provider.issuer):
        return Redeemed(claims, "")
    query = {
        "id_token_hint": token,
        "client_id": provider.client_id,
        "post_logout_redirect_uri": answer.redirect_uri,
    }
    return Redeemed(claims, _with_query(str(page), query))


async def _exchange(issuer: Issuer, answer: admin.OidcRedeem) -> dict[str, object]:
    provider, authorization = issuer.provider, ""
    form = {
        "grant_type": "authorization_code",
        "code": answer.code,
        "redirect_uri": answer.redirect_uri,
        "code_verifier": answer.verifier,
        "client_id": provider.client_id,
    }
    methods = (await issuer.metadata()).get("token_endpoint_auth_methods_supported")
    if provider.client_secret and isinstance(methods, list) and _BASIC not in methods:
        form["client_secret"] = provider.client_secret
    elif provider.client_secret:
        del form["client_id"]  # Okta takes it for a second authentication method
        login = f"{quote(provider.client_id, safe='')}:{quote(provider.client_secret, safe='')}"
        authorization = f"Basic {base64.b64encode(login.encode()).decode()}"
    return await issuer.transport.request(
        await issuer.endpoint("token_endpoint"), form, authorization
    )


def _with_query(page: str, query: dict[str, str]) -> str:
    return f"{page}{'&' if '?' in page else '?'}{urlencode(query, quote_via=quote)}"


def _nonce(issuer: Issuer, verifier: str) -> str:
    return _CONSOLE + _derived("nonce", issuer, verifier)


def _derived(purpose: str, issuer: Issuer, verifier: str) -> str:
    subject = f"{purpose} {issuer.provider.name}"
    return _encoded(hmac.digest(verifier.encode(), subject.encode(), "sha256"))


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
