"""Evaluates the CORS rules of a bucket and of the cluster, and builds the response headers."""

from __future__ import annotations

from collections.abc import Iterable

from cfs.fs.gateway.s3.objects.settings import CorsRule
from cfs.fs.gateway.s3.protocol.wildcards import matches

METHODS = ("GET", "PUT", "POST", "DELETE", "HEAD")


def cluster_rule(origins: tuple[str, ...], exposed: Iterable[str]) -> CorsRule:
    """Return the rule that allows every request from the origins of `cfs s3 origins`.

    It names the headers of the response, because browsers ignore `*` if a request has credentials.
    """
    return CorsRule(
        origins=origins, methods=METHODS, headers=("*",), exposed=(*exposed, "x-amz-request-id")
    )


def granted(
    rules: Iterable[CorsRule], origin: str, method: str, headers: Iterable[str] = ()
) -> dict[str, str]:
    """Return the CORS response headers of the first matching rule; empty if none matches."""
    wanted = [header.strip().lower() for header in headers if header.strip()]
    for rule in rules:
        allowed_origin = next((o for o in rule.origins if _matches(o, origin)), None)
        if allowed_origin is None or method not in rule.methods:
            continue
        if not all(any(_matches(p.lower(), h) for p in rule.headers) for h in set(wanted)):
            continue
        response = {
            "access-control-allow-origin": "*" if allowed_origin == "*" else origin,
            "access-control-allow-methods": ", ".join(rule.methods),
            "vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
        }
        if allowed_origin != "*":
            response["access-control-allow-credentials"] = "true"
        if wanted:
            response["access-control-allow-headers"] = ", ".join(wanted)
        if rule.exposed:
            response["access-control-expose-headers"] = ", ".join(rule.exposed)
        if rule.max_age_s is not None:
            response["access-control-max-age"] = str(rule.max_age_s)
        return response
    return {}


def _matches(pattern: str, text: str) -> bool:
    return matches(pattern, text, marks=False)
