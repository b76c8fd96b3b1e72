"""Verifies JSON Web Tokens.

Only public-key algorithms are accepted, and no key or address in a token's header is used. Times
are compared here, because the library would use this machine's clock instead of the cluster's.

The library is imported by the first call, so these functions run on a thread.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from cfs.fs.oidc.claims import Claims, shown
from cfs.fs.oidc.errors import BadSignature, ExpiredIdentity, InvalidIdentity

TOKEN_BYTES_MAX = 20_000
"""As in AWS."""
KEYS_MAX = 64
"""A token without a key id is tried against all of them."""
EARLY_S = 60
"""How far the provider's clock may be ahead."""
GOOGLE = "https://accounts.google.com"
"""Google documents that its tokens name this issuer with or without the scheme."""
_ALGORITHMS = (
    "EdDSA",
    *(f"{kind}{bits}" for kind in ("RS", "PS", "ES") for bits in (256, 384, 512)),
)
Jwk = dict[str, Any]


def signing_keys(key_set: object) -> list[Jwk]:
    """Return the usable public keys of a JSON Web Key Set."""
    import jwt  # noqa: PLC0415 - see above

    listed = key_set.get("keys") if isinstance(key_set, dict) else None
    usable = []
    for key in listed if isinstance(listed, list) else ():
        with suppress(jwt.PyJWTError, AttributeError, TypeError, ValueError):
            is_public = key.get("use", "sig") == "sig" and "d" not in key
            if is_public and jwt.PyJWK(key).algorithm_name in _ALGORITHMS:
                usable.append(key)
    return usable[:KEYS_MAX]


def claimed_issuer(token: str) -> object:
    """Return the issuer that a token names, without verifying it. Raises InvalidIdentity."""
    return _unverified(token)["payload"].get("iss")


def verify(
    token: str, keys: Sequence[Jwk], issuer: str, audiences: Collection[str], now_s: float
) -> Claims:
    """Return the claims of a valid token. Raises InvalidIdentity."""
    parts = _unverified(token)
    _check_signature(token, parts["header"], keys)
    claims: Claims = parts["payload"]
    if claims.get("iss") != issuer:
        raise InvalidIdentity(f"the token's issuer is {shown(claims.get('iss'))}, not {issuer}")
    named = claims.get("aud")
    if not any(one in audiences for one in (named if isinstance(named, list) else [named])):
        raise InvalidIdentity(
            f"the token's audience is {shown(named)}; request one for {' or '.join(audiences)}"
        )
    if not (isinstance(claims.get("sub"), str) and claims["sub"]):
        raise InvalidIdentity("the token has no subject")
    _check_times(claims, now_s)
    return claims


def _unverified(token: str) -> dict[str, Any]:
    import jwt  # noqa: PLC0415 - see above

    if len(token) > TOKEN_BYTES_MAX:
        raise InvalidIdentity(f"the token has more than {TOKEN_BYTES_MAX} characters")
    try:
        parts = jwt.decode_complete(token, options={"verify_signature": False})
    except (jwt.PyJWTError, TypeError, ValueError, RecursionError):
        raise InvalidIdentity("the token is not a signed JSON Web Token") from None
    if parts["payload"].get("iss") == GOOGLE.removeprefix("https://"):
        parts["payload"]["iss"] = GOOGLE
    return parts


def _check_signature(token: str, header: dict[str, Any], keys: Sequence[Jwk]) -> None:
    import jwt  # noqa: PLC0415 - see above

    algorithm, key_id = header.get("alg"), header.get("kid")
    if algorithm not in _ALGORITHMS:
        raise InvalidIdentity(
            f"the token's algorithm is {shown(algorithm)}; use RS256 or another with a public key"
        )
    signatures = jwt.PyJWS(options={"verify_signature": True, "enforce_minimum_key_length": True})
    for key in keys:
        if key.get("alg", algorithm) == algorithm and key_id in (None, key.get("kid", key_id)):
            with suppress(jwt.PyJWTError, TypeError, ValueError):
                signatures.decode(token, jwt.PyJWK(key, algorithm), [algorithm])
                return
    raise BadSignature("the token's signature matches none of the provider's keys")


def _check_times(claims: Claims, now_s: float) -> None:
    end_s, *starts_s = claims.get("exp"), claims.get("nbf", 0), claims.get("iat", 0)
    if not isinstance(end_s, int | float) or not all(isinstance(s, int | float) for s in starts_s):
        raise InvalidIdentity("the token has no valid expiry time")
    times = f"exp {shown(end_s)}, but the cluster's time is {now_s:.0f}"
    if not now_s < end_s:
        raise ExpiredIdentity(f"the token has expired ({times}); get a new one")
    if not max(starts_s) <= now_s + EARLY_S:
        raise InvalidIdentity(f"the token is not valid yet ({times}); check the clocks")


def canonical(key: Jwk) -> str:
    """Return a key as text that is the same wherever the key comes from."""
    return json.dumps(key, sort_keys=True, separators=(",", ":"))
