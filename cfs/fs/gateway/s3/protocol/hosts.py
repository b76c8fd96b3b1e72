"""Buckets in the host name: `photos.s3.example` is the bucket `photos` of the domain `s3.example`.

Many programs write it so unless told otherwise (*virtual-hosted style*). The names below
`localhost` need no domain: they always lead to this machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import quote

from cfs.net.http.message import Request

_ALWAYS = "localhost"


class Hosts:
    """The domains under which buckets have names of their own."""

    def __init__(self, domains: Iterable[str] = ()) -> None:
        self._ends = tuple(f".{domain.lower()}" for domain in (*domains, _ALWAYS))

    def path(self, request: Request) -> str:
        """Give the path of a request as if the bucket stood in it."""
        host = request.headers.get("host", "").partition(":")[0].rstrip(".")
        for end in self._ends:
            if host.lower().endswith(end) and len(host) > len(end):
                return f"/{quote(host[: -len(end)])}{request.path}"
        return request.path
