"""A parsed S3 request: its bucket, key, operation and user."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import quote, unquote_to_bytes

from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.auth.namespace import SEPARATOR, Namespace
from cfs.fs.gateway.s3.auth.signed import Signed
from cfs.fs.gateway.s3.auth.users import key_of_user
from cfs.fs.gateway.s3.protocol.documents import Content, document
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Request, Response

XML = {"content-type": "application/xml"}
DOCUMENT_BYTES_MAX = 4 << 20
"""Maximum XML request size: enough for 1,000 keys to delete, or 10,000 parts with SHA-512."""


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Request:
    """A parsed and authenticated S3 request."""

    http: Request
    query: Mapping[str, str]
    bucket: str
    key: bytes
    operation: str
    """The operation's name in the S3 API."""
    action: str
    """The operation's action name in bucket policies."""
    signed: Signed | None
    access: Namespace
    time_ns: int
    """When the request arrived, by the clock with which retention periods begin."""
    lock: Mapping[str, str] | None = None
    """The Object Lock in the request's document, in the form of headers, once it has been read."""
    volume: str = ""
    """The volume that the request names in front of its bucket, if any."""
    is_virtual_hosted: bool = False

    @property
    def headers(self) -> Mapping[str, str]:
        """The S3 request's headers."""
        return self.http.headers

    @property
    def user(self) -> Key | None:
        """The requester's access key; None for an anonymous request."""
        return None if self.signed is None else self.signed.key

    @property
    def url(self) -> str:
        """The address of the request's object, at the host that the client has used.

        Outside the default volume it names the volume, without which only a signature finds it.
        """
        host, bucket = self.http.headers.get("host", ""), f"/{self.bucket}"
        if self.access.volume:
            host = host[len(self.bucket) + 1 :] if self.is_virtual_hosted else host
            bucket = f"/{self.access.name}{SEPARATOR}{self.bucket}"
        elif self.is_virtual_hosted:
            bucket = ""
        # No proxy needs to be trusted for this: only the sender of the header gets the address.
        secure = self.http.secure or self.headers.get("x-forwarded-proto", "").startswith("https")
        has_dots = not {b".", b".."}.isdisjoint(self.key.split(b"/"))  # clients would resolve them
        path = f"{bucket}/{quote(self.key, safe='' if has_dots else '/')}"
        return f"{'https' if secure else 'http'}://{host}{path}" if host else path

    def user_elements(self, uid: int) -> Content:
        """Return the ID and DisplayName elements of a user; anonymous callers see only the uid."""
        user = self.user
        if user is not None and user.uid != uid:
            user = key_of_user(uid, self.access)
        name = str(uid) if user is None else user.user
        return [("ID", str(uid)), ("DisplayName", name)]

    def key_in(self, name: str) -> bytes:
        """Return a query parameter as object key bytes; empty if it is absent."""
        return key_of(self.query.get(name, ""))

    def number(self, name: str, default: int, limit: int) -> int:
        """Return an integer parameter or header, capped at a limit. Raises InvalidArgument."""
        text = self.query.get(name) or self.headers.get(name, "")
        if not text:
            return default
        number = read_decimal(text)
        if number is None or len(text) > 10:
            raise S3Error(
                "InvalidArgument",
                f"{name} must be a non-negative integer, not {text}",
                ArgumentName=name,
                ArgumentValue=text,
            )
        return min(number, limit)


def key_of(text: str) -> bytes:
    """Encode a decoded object key as bytes, restoring invalid UTF-8 from surrogates."""
    return text.encode("utf-8", "surrogateescape")


def split_path(path: str) -> tuple[str, bytes]:
    """Split a URL path into bucket name and object key; either may be empty."""
    bucket, _, key = unquote_to_bytes(path)[1:].partition(b"/")
    return bucket.decode("utf-8", "replace"), key


def xml(name: str, content: Content, status: int = 200) -> Response:
    """Build an HTTP response with an XML document as its body."""
    return Response(status=status, headers=XML, body=document(name, content))
