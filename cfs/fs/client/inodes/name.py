"""An entry of a directory, as this client keeps it."""

from __future__ import annotations

from operator import attrgetter

import msgspec

COOKIE = attrgetter("cookie")
UNKNOWN_COOKIE = 0


class Name(msgspec.Struct, frozen=True, gc=False):
    """What a directory says of a name; `ino` 0: absent."""

    name: bytes
    ino: int
    kind: int
    cookie: int
    at: int
