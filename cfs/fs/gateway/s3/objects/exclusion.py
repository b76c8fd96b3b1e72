"""File locks on directories, by which the requests of all gateways exclude each other.

Programs cannot hold such a lock against a gateway: Linux keeps a directory's locks in one mount.
"""

from __future__ import annotations

import itertools
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from cfs.core.api.meta import LockKind
from cfs.core.errors import CfsError
from cfs.fs.client.files import Files

_OWNERS = itertools.count(1)


@asynccontextmanager
async def locked(
    files: Files,
    directory: int,
    kind: int = LockKind.WRITE,
    *,
    wait: bool = True,
    key: bytes | None = None,
) -> AsyncIterator[None]:
    """Hold a lock on a directory. Raises ENOENT, and EAGAIN without `wait`.

    With `key`, it locks one byte chosen by that key, and does not conflict with a lock without one.
    """
    at = zlib.crc32(key or b"")
    lock = partial(files.setlk, directory, next(_OWNERS), at, at, flock=key is None)
    try:
        await lock(kind, 0, wait=wait)
        yield
    finally:
        with trio.CancelScope(shield=True), suppress(CfsError):
            await lock(LockKind.NONE, 0, wait=False)
