"""Extracts the headers that SDKs move into the query string of a presigned URL."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from cfs.fs.gateway.s3.protocol import digests
from cfs.net.http.message import Request

_MOVED = re.compile(
    r"x-amz-(copy-source(-[a-z-]+)?|[a-z]+-directive|tagging|if-match-[a-z-]+|write-offset-bytes"
    r"|object-lock-[a-z-]+|server-side-encryption(-[a-z-]+)?|website-redirect-location"
    r"|checksum-(algorithm|mode|type)|mp-object-size|object-attributes|acl|grant-[a-z-]+"
    r"|storage-class|(source-)?expected-bucket-owner|bypass-governance-retention|mfa"
    r"|object-ownership|bucket-object-lock-[a-z]+|max-parts|part-number-marker)"
)
"""Matches the `x-amz-` headers that are accepted as query parameters.

User metadata is text rather than bytes: see `object_operations.headers_with_metadata`.
"""
_EMPTY_SUMS = {
    digests.PREFIX + name: digests.encode(make().digest())
    for name, make in digests.ALGORITHMS.items()
}
"""The checksums of an empty body, which the JavaScript SDK signs whatever the body will be."""


def with_query_headers(request: Request, query: Mapping[str, str]) -> Request:
    """Merge headers from the query into an S3 request. Real headers take precedence."""
    names = (name for name in query if _MOVED.fullmatch(name.lower()))
    moved = {name.lower(): as_header(query[name]) for name in names}
    if request.method in {"PUT", "POST"}:
        sums = ((name.lower(), value) for name, value in query.items())
        moved |= {n: as_header(value) for n, value in sums if _EMPTY_SUMS.get(n, value) != value}
    return replace(request, headers={**moved, **request.headers}) if moved else request


def as_header(text: str) -> str:
    """Convert a query value to the header representation: one character per byte."""
    return text.encode("utf-8", "surrogateescape").decode("latin-1")


def as_text(header: str) -> str:
    """Decode a header that should have been percent-encoded: as UTF-8, or else as Latin-1."""
    try:
        return header.encode("latin-1").decode()
    except UnicodeError:
        return header
