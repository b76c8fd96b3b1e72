"""Decodes the header `x-amz-copy-source`: `[/]BUCKET/KEY[?versionId=ID]`, percent-encoded.

Amazon S3 reads `+` as a space, and MinIO as a plus sign; each has clients that rely on it. Such a
header therefore has two readings, of which the first that names a readable object applies.
"""

from __future__ import annotations

from urllib.parse import unquote, unquote_to_bytes

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.query_headers import as_text

HEADER = "x-amz-copy-source"
_ID_PARAMETER = "?versionId="


def readings(header: str) -> list[str]:
    """Return the unambiguous headers that a header can stand for, the preferred one first."""
    return list(dict.fromkeys(header.replace("+", sign) for sign in ("%20", "%2B")))


def split_source(header: str) -> tuple[str, bytes, str]:
    """Return the bucket, key and version id in an unambiguous header. Raises InvalidArgument."""
    path, _, version = as_text(header).partition(_ID_PARAMETER)
    bucket, _, key = unquote_to_bytes(path).removeprefix(b"/").partition(b"/")
    if not key:
        raise S3Error("InvalidArgument", f"{HEADER} must be BUCKET/KEY, not {path}")
    return bucket.decode("utf-8", "replace"), key, unquote(version)
