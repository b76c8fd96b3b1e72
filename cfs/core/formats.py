"""Versions of stored and wire formats, and how newer data is distinguished from damage.

The module that implements a format documents its bytes and owns a `Format`.
`docs/design/formats.md` lists all formats and the parts that every future version preserves.

A version belongs to a feature level (`cfs.core.levels`) and is written only once every node
supports it. Software that was downgraded too far can still encounter it. The preserved parts, above
all a checksum, show that software that the data is intact, and it raises Newer: the data must not
be repaired, truncated or counted as lost. Data that fails the check is corrupt, whatever version it
claims.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeVar

import msgspec
from crc32c import crc32c

from cfs.core import levels
from cfs.core.levels import Newer

CHECK_BYTES = 4
UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec raises for undecodable input, including invalid UTF-8."""
_T = TypeVar("_T")


class Format(NamedTuple):
    """A stored or wire format, with its known versions."""

    name: str
    """The format's name in messages, such as `an encrypted chunk`."""
    unknown: str
    """Text for the manual on what software does with a too-new version of this data format."""
    levels: tuple[int, ...] = (levels.OLDEST,)
    """The feature level that introduced each version; empty for an unversioned format."""

    @property
    def version(self) -> int:
        """The newest version of this format that this software supports."""
        return len(self.levels)

    def later(self, unsupported: int | str, where: str = "") -> Newer:
        """Return the error for intact data with an unsupported version number or content."""
        fact = (
            f"has format version {unsupported}"
            if isinstance(unsupported, int)
            else f"contains {unsupported}"
        )
        return Newer(
            (
                f"{where or self.name} {fact}, which needs a feature level above "
                f"{levels.newest()}, the highest that this software supports: "
                f"{levels.REMEDY}"
            ),
            reason="level",
        )


def with_check(data: bytes) -> bytes:
    """Append a CRC-32C to a file's contents; formats without a checksum gain one this way."""
    return data + crc32c(data).to_bytes(CHECK_BYTES, "big")


def has_check(data: bytes) -> bool:
    """Return whether the data ends with the CRC-32C of the preceding bytes."""
    return data[-CHECK_BYTES:] == crc32c(data[:-CHECK_BYTES]).to_bytes(CHECK_BYTES, "big")


def check_of(members: dict[str, Any]) -> int:
    """Compute the checksum field of a JSON object: the CRC-32C of its other members.

    The field is `check`; the members are encoded sorted and compact.
    """
    others = {name: value for name, value in members.items() if name != "check"}
    return int(crc32c(msgspec.json.encode(others, order="sorted")))


def read_json(data: bytes, kind: type[_T], form: Format, where: str = "") -> _T:
    """Decode a small JSON state file, checking its format version and checksum if present.

    The file must be of format version 1, in which `format` is optional.

    Raises Newer for a newer version, which has both `format` and `check`, and one of `UNREADABLE`
    for a damaged file.
    """
    members = msgspec.json.decode(data, type=dict[str, Any])
    version = members.get("format", 1)
    if version != 1 or "check" in members:
        if members.get("check") != check_of(members):
            raise msgspec.ValidationError("its checksum does not match")
        if version != 1:
            raise form.later(version, where)
    return msgspec.json.decode(data, type=kind)
