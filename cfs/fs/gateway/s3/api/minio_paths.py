"""The paths that MinIO reserves below `/minio/`: health checks are answered, the others refused.

Load balancers, Compose files and `mc ready` send the health checks without a signature. A signed
request for such a path addresses a bucket named `minio`. The answers name no node or machine,
because anybody may ask.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from cfs.fs.gateway.s3.auth.namespace import claimed_key
from cfs.fs.gateway.s3.auth.signature import parse_query
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import Request, Response


class Ability(enum.Enum):
    """The subject of a health check."""

    SERVE = enum.auto()
    """This gateway's requests are not stalled."""
    READ = enum.auto()
    WRITE = enum.auto()


class Diagnosis(NamedTuple):
    """The result of a health check."""

    fault: str = ""
    """Why the ability is missing; empty if it is not."""
    quorum: int = 0
    """The storage nodes that a segment needs for it; 0 if that is unknown."""


Diagnose = Callable[[Ability, bool], Awaitable[Diagnosis]]
"""Checks an ability. With True, the nodes on the gateway's machine count as stopped."""

_LIVE = "/minio/health/live"
_CHECKS = {
    "/minio/health/ready": Ability.SERVE,
    "/minio/health/cluster": Ability.WRITE,
    "/minio/health/cluster/read": Ability.READ,
}
_UNSERVED = {
    re.compile(r"/minio/admin/v\d+/"): "MinIO's admin API is not implemented; use cfs s3",
    re.compile(r"/minio/kms/v\d+/"): "MinIO's KMS API is not implemented; use cfs key",
    re.compile(r"/minio/(v2/metrics|metrics/v3|prometheus/metrics)(/|$)"): (
        "MinIO's metrics are not implemented; see docs/metrics.md for those of CFS"
    ),
}


async def answer_minio_path(request: Request, diagnose: Diagnose | None) -> Response | None:
    """Answer a health check; return None for an S3 request. Raises NotImplemented."""
    for pattern, message in _UNSERVED.items():
        if pattern.match(request.path):
            raise S3Error("NotImplemented", message)
    query = dict(parse_query(request.query))
    if request.method not in {"GET", "HEAD"} or claimed_key(request.headers, query):
        return None
    headers = {"cache-control": "no-store"}
    if request.path == _LIVE:  # a failure here causes restarts, which do not cure a cluster
        return Response(headers=headers)
    ability = _CHECKS.get(request.path)
    if ability is None or diagnose is None:
        return None
    leaving = ability is not Ability.SERVE and query.get("maintenance") == "true"
    fault, quorum = await diagnose(ability, leaving)
    if quorum:
        headers[f"x-minio-{ability.name.lower()}-quorum"] = str(quorum)
    if not fault:
        return Response(headers=headers)
    headers["content-type"] = "text/plain; charset=utf-8"
    if not leaving:
        headers["x-minio-server-status"] = "offline"
    return Response(status=412 if leaving else 503, headers=headers, body=f"{fault}\n".encode())
