"""Verifies Signature Version 2 presigned URLs, which aws and boto3 create by default.

HMAC-SHA1 covers the method, the path, the expiry time, the `x-amz-` headers (which may be in the
query), and the query parameters that select an operation or change the response. Version 2 in the
`Authorization` header is refused, because every client supports version 4.
"""

from __future__ import annotations

import base64
import hashlib
import hmac

from cfs.fs.gateway.s3.auth.signed import BLANKS, KeyOf, Query, Signed, require_key
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.query_headers import as_header
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Request

_COVERED = frozenset(
    {
        "accelerate",
        "acl",
        "analytics",
        "cors",
        "delete",
        "encryption",
        "inventory",
        "legal-hold",
        "lifecycle",
        "location",
        "logging",
        "metrics",
        "notification",
        "object-lock",
        "partNumber",
        "policy",
        "policyStatus",
        "publicAccessBlock",
        "replication",
        "requestPayment",
        "restore",
        "retention",
        "select",
        "select-type",
        "tagging",
        "torrent",
        "uploadId",
        "uploads",
        "versionId",
        "versioning",
        "versions",
        "website",
        "response-cache-control",
        "response-content-disposition",
        "response-content-encoding",
        "response-content-language",
        "response-content-type",
        "response-expires",
        "ownershipControls",
    }
)


def verify(request: Request, query: Query, key_of: KeyOf, now_s: float, path: str) -> Signed:
    """Verify a version 2 presigned URL; `path` includes the bucket. Raises S3Error."""
    values = dict(query)
    access, provided, expires = (
        values.get(name, "") for name in ("AWSAccessKeyId", "Signature", "Expires")
    )
    end_s = read_decimal(expires)
    if not provided or end_s is None:
        raise S3Error(
            "AccessDenied", "a presigned URL requires the parameters Signature and Expires"
        )
    if now_s > end_s:
        raise S3Error("AccessDenied", "Request has expired")
    key = require_key(key_of, access)
    headers = request.headers
    # If a name occurs twice, verify the value that takes effect.
    sent = {**{as_header(name.lower()): as_header(v) for name, v in values.items()}, **headers}
    amz_headers = sorted((name, value) for name, value in sent.items() if name.startswith("x-amz-"))
    parameters = sorted((name, as_header(value)) for name, value in query if name in _COVERED)
    resource = path
    if parameters:
        resource += "?" + "&".join(
            f"{name}={value}" if value else name for name, value in parameters
        )
    text = "\n".join(
        (
            request.method,
            headers.get("content-md5", ""),
            headers.get("content-type", ""),
            expires,
            *(f"{name}:{value.strip(BLANKS)}" for name, value in amz_headers),
            resource,
        )
    )
    digest = hmac.new(key.secret.encode(), text.encode("latin-1", "replace"), hashlib.sha1)
    expected = base64.b64encode(digest.digest())
    if not hmac.compare_digest(expected, provided.encode("utf-8", "surrogateescape")):
        raise S3Error(
            "SignatureDoesNotMatch",
            "the signature does not match the presigned URL",
            AWSAccessKeyId=access,
            StringToSign=text,
        )
    return Signed(key=key)
