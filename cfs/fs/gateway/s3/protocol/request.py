"""One request, taken apart: what it is about, and who asks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import unquote_to_bytes

from cfs.core.api.s3 import Access, Key
from cfs.fs.gateway.s3.auth.signed import Signed
from cfs.fs.gateway.s3.auth.users import key_of_user
from cfs.fs.gateway.s3.protocol.documents import Content, document
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Request, Response

XML = {"content-type": "application/xml"}
DOCUMENT_BYTES_MAX = 2 << 20
"""The longest a client sends: a thousand keys to remove, ten thousand parts to join."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """A request for an operation."""

    request: Request
    query: Mapping[str, str]
    bucket: str
    key: bytes
    operation: str
    """Its name in the S3 API."""
    action: str
    """The operation, as policies call it."""
    signed: Signed | None
    access: Access

    @property
    def headers(self) -> Mapping[str, str]:
        """The request's headers."""
        return self.request.headers

    @property
    def user(self) -> Key | None:
        """The access key; None: nobody said who he is."""
        return None if self.signed is None else self.signed.key

    def person(self, uid: int) -> Content:
        """Describe a user in an answer by uid; callers with a key also get the name."""
        user = self.user
        if user is not None and user.uid != uid:
            user = key_of_user(uid, self.access)
        name = str(uid) if user is None else user.user
        return [("ID", str(uid)), ("DisplayName", name)]

    def key_in(self, name: str) -> bytes:
        """Give a key, or a part of one, that the query names; empty: it names none."""
        return key_of(self.query.get(name, ""))

    def number(self, name: str, default: int, most: int) -> int:
        """Give a number of the query or a header, bounded. Raises InvalidArgument."""
        text = self.query.get(name) or self.headers.get(name, "")
        if not text:
            return default
        number = read_decimal(text)
        if number is None or len(text) > 10:
            raise S3Error(
                "InvalidArgument", f"{name} is a number from 0 on, not {text}",
                ArgumentName=name, ArgumentValue=text,
            )  # fmt: skip
        return min(number, most)


def key_of(text: str) -> bytes:
    """Give the bytes of a key that was decoded; those that are no UTF-8 came as surrogates."""
    return text.encode("utf-8", "surrogateescape")


def taken_apart(path: str) -> tuple[str, bytes]:
    """Give the bucket and the key of a path; either may be empty."""
    bucket, _, key = unquote_to_bytes(path)[1:].partition(b"/")
    return bucket.decode("utf-8", "replace"), key


def xml(name: str, content: Content, status: int = 200) -> Response:
    """Answer with a document."""
    return Response(status=status, headers=XML, body=document(name, content))
