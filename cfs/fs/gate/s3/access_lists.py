"""Access lists as S3 has them: one that leaves an object to its owner is taken, others are refused.

Files have modes and lists of their own instead, so this is what S3 itself does where a bucket's
owner owns all in it.
"""

from __future__ import annotations

from cfs.core.api.s3 import Key
from cfs.fs.gate.s3.ask import DOCUMENT_BYTES_MAX, Ask, xml
from cfs.fs.gate.s3.bucket_operations import BucketOperations
from cfs.fs.gate.s3.canned import check_canned, not_supported
from cfs.fs.gate.s3.documents import Content, Tree, parse
from cfs.fs.gate.s3.payload import Payload
from cfs.fs.gate.s3.tree import Tree as Objects
from cfs.net.http.message import Response

_USER = ' xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser"'
_NOBODY: Content = [("ID", "nobody"), ("DisplayName", "nobody")]


class AccessLists:
    """Gives them, and takes those that change nothing."""

    def __init__(self, buckets: BucketOperations, objects: Objects) -> None:
        self._buckets = buckets
        self._objects = objects

    async def get(self, ask: Ask) -> Response:
        """`GetBucketAcl`, `GetObjectAcl`: the asker's own."""
        await self._open(ask, writes=False)
        who = _NOBODY if ask.user is None else ask.person(ask.user.uid)
        grant: Content = [("Grantee", who, _USER), ("Permission", "FULL_CONTROL")]
        return xml(
            "AccessControlPolicy", [("Owner", who), ("AccessControlList", [("Grant", grant)])]
        )

    async def put(self, ask: Ask) -> Response:
        """`PutBucketAcl`, `PutObjectAcl`."""
        await self._open(ask, writes=True)
        check_canned(ask.headers)
        body = await Payload(ask.request, ask.signed).read(DOCUMENT_BYTES_MAX)
        if body:
            _check(parse(body, "AccessControlPolicy"), _ids(ask.user))
        return Response()

    async def _open(self, ask: Ask, *, writes: bool) -> None:
        bucket = await self._buckets.open(ask, writes=writes)
        if ask.key:
            await self._objects.find(bucket, ask.key)


def _check(policy: Tree, own: set[str]) -> None:
    for grants in policy.all("AccessControlList"):
        for grant in grants.all("Grant"):
            if any(grantee.get("ID", "") not in own for grantee in grant.all("Grantee")):
                raise not_supported()


def _ids(key: Key | None) -> set[str]:
    """Give what names the asker in a list: the user's number or name."""
    return {"nobody"} if key is None else {str(key.uid), key.user}
