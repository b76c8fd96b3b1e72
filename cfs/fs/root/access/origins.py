"""The table of the origins from which browsers may use all S3 buckets (`cfs s3 origins`)."""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from cfs.core.errors import Malformed
from cfs.core.formats import Format
from cfs.core.levels import S3_ORIGINS
from cfs.fs.root.runtime.tables import StoredTable

ORIGINS_MAX = 100
"""As many as a bucket has CORS rules. A gateway compares a browser's request with each."""
_ORIGIN = re.compile(
    r"\*|[a-z][a-z0-9+.-]{0,31}://([a-z0-9*._-]{1,253}|\[[0-9a-f:]{2,39}\])(:(\d{1,5}|\*))?"
)
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


class Origins(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The allowed origins, in which `*` stands for any text."""

    patterns: tuple[str, ...] = ()


_FORMAT = Format(
    "the table of S3 origins", "gateways that run keep the one they have", levels=(S3_ORIGINS,)
)
ORIGINS = StoredTable("s3-origins", Origins, _FORMAT, feature="cfs s3 origins")


def checked_origins(origins: Sequence[str]) -> tuple[str, ...]:
    """Return origins as browsers send them. Raises Malformed for one that no browser would send."""
    if len(origins) > ORIGINS_MAX:
        raise Malformed(f"at most {ORIGINS_MAX} origins can be allowed; combine some with *")
    return tuple(dict.fromkeys(map(_checked, origins)))


def _checked(origin: str) -> str:
    text = origin.lower().removesuffix("/")
    if not _ORIGIN.fullmatch(text):
        raise Malformed(
            f"{origin!r} is not an origin: write a scheme and a host without a path, such as "
            "https://app.example.com or https://*.example.com"
        )
    return text.removesuffix(_DEFAULT_PORTS.get(text.partition(":")[0], ""))
