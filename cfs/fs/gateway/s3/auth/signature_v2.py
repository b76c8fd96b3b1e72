"""Presigned addresses of version 2: what aws and boto3 still make where nobody says otherwise.

Signed by HMAC-SHA1 are the method, the path, the time at which the address ends, the headers
`x-amz-` (which may stand in the query), and those words of the query that name an operation or
change the answer. Requests signed so by a header are refused: any client can do better.
"""

from __future__ import annotations

import base64
import hashlib
import hmac

from cfs.fs.gateway.s3.auth.signed import BLANKS, KeyOf, Query, Signed, known
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.query_headers import as_header
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Request

_COVERED = frozenset({
    "accelerate", "acl", "analytics", "cors", "delete", "encryption", "inventory", "legal-hold",
    "lifecycle", "location", "logging", "metrics", "notification", "object-lock", "partNumber",
    "policy", "policyStatus", "publicAccessBlock", "replication", "requestPayment", "restore",
    "retention", "select", "select-type", "tagging", "torrent", "uploadId", "uploads", "versionId",
    "versioning", "versions", "website", "response-cache-control", "response-content-disposition",
    "response-content-encoding", "response-content-language", "response-content-type",
    "response-expires", "ownershipControls",
})  # fmt: skip


def verify(request: Request, query: Query, key_of: KeyOf, now_s: float, path: str) -> Signed:
    """Check the signature of an address, whose path has the bucket in it. Raises S3Error."""
    values = dict(query)
    access, said, expires = (
        values.get(name, "") for name in ("AWSAccessKeyId", "Signature", "Expires")
    )
    end_s = read_decimal(expires)
    if not said or end_s is None:
        raise S3Error("AccessDenied", "a presigned address has a Signature and says when it ends")
    if now_s > end_s:
        raise S3Error("AccessDenied", "Request has expired")
    key = known(key_of, access)
    headers = request.headers
    # Of a name that is there twice, the value that is carried out.
    sent = {**{as_header(name.lower()): as_header(v) for name, v in values.items()}, **headers}
    own = sorted((name, value) for name, value in sent.items() if name.startswith("x-amz-"))
    words = sorted((name, as_header(value)) for name, value in query if name in _COVERED)
    resource = path
    if words:
        resource += "?" + "&".join(f"{name}={value}" if value else name for name, value in words)
    text = "\n".join(
        (
            request.method,
            headers.get("content-md5", ""),
            headers.get("content-type", ""),
            expires,
            *(f"{name}:{value.strip(BLANKS)}" for name, value in own),
            resource,
        )
    )
    digest = hmac.new(key.secret.encode(), text.encode("latin-1", "replace"), hashlib.sha1)
    right = base64.b64encode(digest.digest())
    if not hmac.compare_digest(right, said.encode("utf-8", "surrogateescape")):
        raise S3Error(
            "SignatureDoesNotMatch", "the address is not the one that was signed",
            AWSAccessKeyId=access, StringToSign=text,
        )  # fmt: skip
    return Signed(key=key)
