"""The interface of a bucket. Importing it does not load the S3 library."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from cfs.core.errors import Refused

PAGE_MAX = 1000
"""The most keys that S3 lists or deletes in one request."""
Verify = Callable[[bytes], bool]
"""Returns whether downloaded bytes are intact. The download is retried if they are not."""

_BUCKET_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The endpoint and credentials of an S3 service; the credentials are never printed."""

    endpoint: str = ""
    """The URL of the S3 service; empty means AWS."""
    region: str = "us-east-1"
    key_id: str = field(default="", repr=False)
    secret: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    ca_certificate: str = field(default="", repr=False)
    """A PEM certificate to trust in addition to those of the system."""
    metadata_endpoint: str = ""
    """The URL of an instance metadata service to use if there is no key. It has no default."""


class Listed(NamedTuple):
    """An object in a listing. `name` is relative to the prefix."""

    name: str
    size: int
    modified_s: float


class Bucket(Protocol):
    """The objects below one prefix of a bucket. Calls block, and may come from any thread.

    Every call raises Unavailable once its retries are used up, and Refused if the operator must
    act. A write or deletion that failed may still take effect later.
    """

    location: str
    """The URL of the prefix, for use in messages."""
    is_virtual_hosted: bool
    """Whether earlier requests have shown that the service needs the bucket's name in the host."""

    def put(self, name: str, data: bytes) -> None:
        """Write an object, atomically and durably."""
        ...

    def create(self, name: str, data: bytes) -> bytes:
        """Write a small object unless it exists; return the contents that it has now."""
        ...

    def get(self, name: str, verify: Verify | None = None) -> bytes:
        """Read a whole object. Raises NotFound, Corrupt."""
        ...

    def get_range(self, name: str, offset: int, length: int, verify: Verify | None = None) -> bytes:
        """Read exactly `length` (more than 0) bytes of an object. Raises NotFound, Corrupt."""
        ...

    def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""
        ...

    def page(self, folder: str, after: str = "", limit: int = PAGE_MAX) -> list[Listed]:
        """List the objects below a folder in order of name. Only the last page is short."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects. Deleting a missing object succeeds."""
        ...


def parse_url(url: str) -> tuple[str, str]:
    """Split `s3://BUCKET/PREFIX` into the bucket's name and the prefix. Raises Refused."""
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    if not url.startswith("s3://") or not _BUCKET_NAME.fullmatch(bucket):
        raise Refused(f"{url!r} names no bucket; write s3://BUCKET/PREFIX")
    prefix = prefix.strip("/")
    if prefix and ({"", ".", ".."} & set(prefix.split("/")) or not prefix.isprintable()):
        raise Refused(f"{url!r} has an invalid prefix; avoid '//', '..' and control characters")
    return bucket, prefix
