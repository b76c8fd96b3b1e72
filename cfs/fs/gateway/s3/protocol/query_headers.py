"""Headers that stand in the query: a presigned address has to say all, and SDKs move them there."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from cfs.net.http.message import Request

_MOVED = re.compile(
    r"x-amz-(copy-source(-[a-z-]+)?|[a-z]+-directive|tagging|if-match-[a-z-]+|write-offset-bytes"
    r"|object-lock-[a-z-]+|server-side-encryption(-[a-z-]+)?|website-redirect-location"
    r"|checksum-(algorithm|mode|type)|mp-object-size|object-attributes|acl|grant-[a-z-]+"
    r"|storage-class|(source-)?expected-bucket-owner|bypass-governance-retention|mfa"
    r"|object-ownership|bucket-object-lock-[a-z]+|max-parts|part-number-marker)"
)
"""Those that say what is to be done. Not among them are the checksums of the body: the SDK for
JavaScript signs that of an empty one. Metadata are text, not bytes: see `object_operations.told`.
"""


def with_query_headers(request: Request, query: Mapping[str, str]) -> Request:
    """Give a request as it is meant; a header that was sent goes before one in the query."""
    names = (name for name in query if _MOVED.fullmatch(name.lower()))
    moved = {name.lower(): as_header(query[name]) for name in names}
    return replace(request, headers={**moved, **request.headers}) if moved else request


def as_header(text: str) -> str:
    """Give a text of the query as headers are read: a character for each byte."""
    return text.encode("utf-8", "surrogateescape").decode("latin-1")
