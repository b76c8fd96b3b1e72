"""The rules of a read-only mount or export. Each protocol lists its own modifying requests."""

from __future__ import annotations

import errno
from typing import NoReturn

from cfs.core.errors import FsError
from cfs.core.meta import access


def refuse_change(*_request: object) -> NoReturn:
    """Fail a modifying request with EROFS."""
    raise FsError(errno.EROFS)


def opens_for_change(flags: int) -> bool:
    """Return whether open(2) with these flags can modify the file."""
    return bool(access.wanted(flags) & access.WRITE)
