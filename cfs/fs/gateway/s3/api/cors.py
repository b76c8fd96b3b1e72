"""Which pages of other sites may use a bucket: the headers by which browsers are told."""

from __future__ import annotations

from collections.abc import Iterable

from cfs.fs.gateway.s3.objects.settings import CorsRule
from cfs.fs.gateway.s3.protocol.wildcards import fits


def granted(
    rules: Iterable[CorsRule], origin: str, method: str, headers: Iterable[str] = ()
) -> dict[str, str]:
    """Give the headers that let a page use the answer; none when no rule fits."""
    wanted = [header.strip().lower() for header in headers if header.strip()]
    for rule in rules:
        from_here = next((o for o in rule.origins if _fits(o, origin)), None)
        if from_here is None or method not in rule.methods:
            continue
        if not all(any(_fits(p.lower(), h) for p in rule.headers) for h in set(wanted)):
            continue
        found = {
            "access-control-allow-origin": "*" if from_here == "*" else origin,
            "access-control-allow-methods": ", ".join(rule.methods),
            "vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
        }
        if from_here != "*":
            found["access-control-allow-credentials"] = "true"
        if wanted:
            found["access-control-allow-headers"] = ", ".join(wanted)
        if rule.exposed:
            found["access-control-expose-headers"] = ", ".join(rule.exposed)
        if rule.max_age_s is not None:
            found["access-control-max-age"] = str(rule.max_age_s)
        return found
    return {}


def _fits(pattern: str, text: str) -> bool:
    return fits(pattern, text, marks=False)
