"""The mount's side of `cfs warmup`: loads parts of files into the disk cache.

The command walks the tree and sends small requests, so the mount keeps no state, and interrupting
the command stops the work. Each file is opened with the credentials of the command's user.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from cfs.core.api.meta import Caller
from cfs.core.errors import CfsError, FsError, Refused

if TYPE_CHECKING:  # the command need not import the client
    from cfs.fs.client.files import Files

PARTS_MAX = 24
"""Parts per request; so many names of 255 bytes fit into a control request."""
PART_BYTES = 32 << 20
"""Length of a part, which keeps a request short enough for progress and interruption."""
ERROR_BYTES_MAX = 280
"""Length at which a part's error is cut, so that those of all parts fit into the reply."""


class Part(msgspec.Struct, frozen=True, array_like=True):
    """Up to `PART_BYTES` of a file in the directory that receives the request."""

    name: bytes
    offset: int


class WarmupReply(msgspec.Struct, kw_only=True):
    """The result of one warmup request; sizes are of ciphertext."""

    capacity_bytes: int = 0
    """How much the disk cache can hold."""
    fetched_bytes: int = 0
    present_bytes: int = 0
    errors: dict[int, str] = {}
    """The errors of the parts that failed, by position in the request."""


async def warm_up(
    files: Files, directory: int, caller: Caller | None, parts: Sequence[Part]
) -> WarmupReply:
    """Load parts of files concurrently. Raises Refused if the cache is missing or unwritable."""
    from cfs.net.tasks import open_tasks  # noqa: PLC0415 - commands need not import trio

    disk = files.client.fetches.disk
    if disk is None:
        raise Refused("this mount has no disk cache; mount it with --cache-dir")
    if len(parts) > PARTS_MAX or not all(0 <= part.offset < 1 << 62 for part in parts):
        raise FsError(errno.EINVAL)
    reply = WarmupReply()
    refusals: list[Refused] = []

    async def load(position: int, part: Part) -> None:
        try:
            fetched, present = await _load(files, directory, caller, part)
        except Refused as error:
            refusals.append(error)  # raising would cancel other parts before they close their files
        except CfsError as error:
            text = os.strerror(error.errno) if isinstance(error, FsError) else str(error)
            reply.errors[position] = text.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")
        else:
            reply.fetched_bytes += fetched
            reply.present_bytes += present

    async with open_tasks() as nursery:
        for position, part in enumerate(parts):
            nursery.start_soon(load, position, part)
    if refusals:
        raise refusals[0]
    reply.capacity_bytes = disk.directory.capacity_bytes
    return reply


async def _load(files: Files, directory: int, caller: Caller | None, part: Part) -> tuple[int, int]:
    if part.name in {b"", b".", b".."} or b"/" in part.name or b"\0" in part.name:
        raise FsError(errno.EINVAL)
    attr = await files.lookup(directory, part.name, caller=caller)
    if not stat.S_ISREG(attr.mode):
        raise FsError(errno.EINVAL)
    fh = await files.open(attr.ino, os.O_RDONLY, caller=caller)
    try:
        return await files.warm_up(fh, part.offset, PART_BYTES)
    finally:
        await files.release(fh)
