"""A request that was signed rightly."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from dataclasses import dataclass

from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.protocol.errors import S3Error

ALGORITHM = "AWS4-HMAC-SHA256"
BLANKS = " \t"
"""Trimmed off signed headers; not 0x85 and 0xA0, with which letters of UTF-8 end."""
KeyOf = Callable[[str], Key | None]
"""Gives an access key by its public half."""
Query = list[tuple[str, str]]
"""Names and values of a query, decoded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Signed:
    """Who signed, and what it takes to check what follows."""

    key: Key
    signature: str = ""
    signing_key: bytes = b""
    stamp: str = ""
    """When it was signed, as it says."""
    scope: str = ""

    def sign(self, kind: str, *lines: str) -> str:
        """Sign a later part of the request: `kind`, stamp and scope come first."""
        text = "\n".join((f"{ALGORITHM}-{kind}", self.stamp, self.scope, *lines))
        data = text.encode("utf-8", "surrogateescape")
        return hmac.new(self.signing_key, data, hashlib.sha256).hexdigest()


def known(key_of: KeyOf, access: str) -> Key:
    """Give the key that a request names. Raises InvalidAccessKeyId."""
    key = key_of(access)
    if key is None:
        raise S3Error(
            "InvalidAccessKeyId", f"there is no access key {access}", AWSAccessKeyId=access
        )
    return key
