"""Virtual-hosted-style requests: `photos.s3.example` addresses the bucket `photos`.

Many clients use this style by default. Subdomains of `localhost` need no configured domain, because
they always resolve to the local machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import quote

from cfs.net.http.message import Request

_ALWAYS = "localhost"


class Hosts:
    """The domains whose subdomains are bucket names."""

    def __init__(self, domains: Iterable[str] = ()) -> None:
        self._ends = tuple(f".{domain.lower()}" for domain in (*domains, _ALWAYS))

    def path(self, request: Request) -> str:
        """Return a request's path in path style, with the bucket as its first component."""
        host = request.headers.get("host", "").partition(":")[0].rstrip(".")
        for end in self._ends:
            if host.lower().endswith(end) and len(host) > len(end):
                return f"/{quote(host[: -len(end)])}{request.path}"
        return request.path
