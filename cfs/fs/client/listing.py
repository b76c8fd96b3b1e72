"""The directory entry type that `readdir` returns."""

from __future__ import annotations

import msgspec

from cfs.core.api.meta import Attr


class Listed(msgspec.Struct, frozen=True, gc=False):
    """A directory entry from `readdir`; pass `cookie` to continue after it."""

    name: bytes
    ino: int
    kind: int
    cookie: int
    attr: Attr | None
    is_delayed: bool = False
    """Whether the attributes are missing because another client would have delayed them."""
