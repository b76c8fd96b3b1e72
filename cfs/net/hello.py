"""Version negotiation through the HELLO frame that starts every connection.

The message is a msgpack array `[protocol_min, protocol_max, format_min, format_max, software,
now_ms, native]`; new fields are appended. Both sides use the highest common protocol. If there is
none, or the feature levels (`format_*`) do not overlap, the connection is refused with an error
that names both ranges.
"""

from __future__ import annotations

from importlib import metadata

import msgspec

from cfs.core import levels
from cfs.core.errors import Malformed, Refused
from cfs.core.formats import UNREADABLE, Format
from cfs.net import native
from cfs.net.frame import Buffer

_FORMAT = Format("the protocol of a connection", "the connection is refused")
PROTOCOL_MIN = 1
PROTOCOL_MAX = _FORMAT.version


def _software() -> str:
    try:
        return metadata.version("cfs")
    except metadata.PackageNotFoundError:  # run from a source tree that is not installed
        return "source"


SOFTWARE = _software()


class Hello(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The protocol versions and cluster feature levels that one side supports."""

    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX
    format_min: int = levels.OLDEST
    """The feature level of the sender's cluster; see `cfs.core.levels`."""
    format_max: int = levels.OLDEST
    """The highest cluster feature level that the sender's software supports."""
    software: str = SOFTWARE
    now_ms: int = 0
    """The sender's wall time, or 0 if unknown."""
    native: bool = False
    """Whether the sender uses the native engine."""


_DECODER = msgspec.msgpack.Decoder(Hello)
OURS = Hello(format_max=levels.newest())
"""The HELLO message of a process that has not joined a cluster."""


def ours(*, level: int = levels.OLDEST, now_ms: int = 0) -> Hello:
    """Return this process's HELLO message for a cluster at feature level `level`."""
    return Hello(
        format_min=level, format_max=levels.newest(), now_ms=now_ms, native=native.available()
    )


def decode(message: Buffer) -> Hello:
    """Decode a HELLO message. Raises Malformed."""
    try:
        return _DECODER.decode(message)
    except UNREADABLE as error:
        raise Malformed(f"the hello cannot be read: {error}", reason="hello") from None


def agree(theirs: Hello, ours: Hello = OURS) -> int:
    """Return the highest protocol version that both sides support.

    Raises Refused naming both sides' versions; `levels.Newer` where this side is too old for the
    cluster.
    """
    protocol = min(ours.protocol_max, theirs.protocol_max)
    if protocol < max(ours.protocol_min, theirs.protocol_min):
        raise Refused(
            f"the peer runs cfs {theirs.software} and speaks protocol {theirs.protocol_min} to "
            f"{theirs.protocol_max}, this side {ours.protocol_min} to {ours.protocol_max}: "
            "upgrade the older one",
            reason="protocol",
        )
    older, newer = (ours, theirs) if ours.format_max < theirs.format_min else (theirs, ours)
    if older.format_max < newer.format_min:
        raise (levels.Newer if older is ours else Refused)(
            f"cfs {newer.software} is in a cluster at feature level {newer.format_min}, and cfs "
            f"{older.software} supports levels up to {older.format_max}: upgrade the older one. "
            f"A new cluster admits that release if it is created with --level {older.format_max}",
            reason="format",
        )
    return protocol
