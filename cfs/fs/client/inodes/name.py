"""The client's cached directory entry."""

from __future__ import annotations

from operator import attrgetter

import msgspec

COOKIE = attrgetter("cookie")
UNKNOWN_COOKIE = 0


class CachedEntry(msgspec.Struct, frozen=True, gc=False):
    """A cached directory entry; `ino` is 0 for a negative entry."""

    name: bytes
    ino: int
    kind: int
    cookie: int
    at: int
