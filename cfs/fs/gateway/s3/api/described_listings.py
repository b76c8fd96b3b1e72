"""MinIO's listing parameter `metadata=true`, which adds each object's headers and tags.

`mc find`, `mc mirror --preserve` and the MinIO SDKs use it. The right to list does not include
these: an entry has what `HeadObject` and `GetObjectTagging` would return to the requester.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from urllib.parse import urlencode

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects.locks import HOLD, MODE, UNTIL, lock_headers
from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.query_headers import as_text
from cfs.fs.gateway.s3.protocol.request import S3Request

Open = Callable[[S3Request], Awaitable[Admitted]]
_XML_NAME = re.compile(r"[A-Za-z][\w.-]*", re.ASCII)


async def description(
    open_bucket: Open, request: S3Request, key: bytes, attr: Attr, metadata: ObjectMetadata,
    version: str = "",
) -> list[tuple[str, Content]]:  # fmt: skip
    """Return the additional elements of a listed object; none unless the request asks for them."""
    if request.query.get("metadata") != "true" or metadata.deleted:
        return []
    single = replace(request, key=key, query={"versionId": version})
    headers = {"content-type": metadata.type} if metadata.type else {}
    headers |= metadata.headers
    hidden = await hidden_locks(open_bucket, single, attr)
    locks = lock_headers(attr).items()
    headers |= {name.title(): value for name, value in locks if name not in hidden}
    headers |= {f"x-amz-meta-{name}".title(): value for name, value in metadata.meta.items()}
    elements: list[tuple[str, Content]] = []
    if headers and await is_allowed(open_bucket, replace(single, action="GetObject"), attr):
        named = [(n, as_text(value)) for n, value in headers.items() if _XML_NAME.fullmatch(n)]
        elements.append(("UserMetadata", named))
    if metadata.tags and await is_allowed(
        open_bucket, replace(single, action="GetObjectTagging"), attr
    ):
        elements.append(("UserTags", urlencode(metadata.tags)))
    return elements


async def hidden_locks(open_bucket: Open, request: S3Request, attr: Attr) -> set[str]:
    """Return the headers of an object's lock that the policies of a user or key do not allow."""
    key, hidden = request.user, set[str]()
    if attr.protection is not None and key is not None and (key.s3_user or key.policy):
        for action, names in (
            ("GetObjectRetention", {MODE, UNTIL}),
            ("GetObjectLegalHold", {HOLD}),
        ):
            if not await is_allowed(open_bucket, replace(request, action=action), attr):
                hidden |= names
    return hidden


async def is_allowed(open_bucket: Open, request: S3Request, attr: Attr) -> bool:
    """Return whether a request that reads this file would be authorized."""
    try:
        bucket = await open_bucket(request)
        bucket.confirm(attr)
        access.check(attr, bucket.principal.caller, access.READ)
    except (FsError, S3Error) as error:
        if translated(error).name not in {"AccessDenied", "NoSuchKey"}:
            raise
        return False
    return True
