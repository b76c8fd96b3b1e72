"""Holds back Samba's opens and changes while its gateway's lease is in doubt.

After a stall or a partition, another gateway may be serving the shares and may have granted the
same locks and share modes. Samba keeps running until the root leader says so, because most outages
end with the lease renewed, and its clients then keep their open files.
"""

from __future__ import annotations

import errno
import math
from functools import partial

import trio

from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, resumed
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.fuse.kernel.restrictions import CHANGES

_FENCED = (*CHANGES, Opcode.OPEN, Opcode.GETLK, Opcode.SETLK, Opcode.SETLKW)


class Fence:
    """The time until which the running Samba may use the mount, and the requests that wait."""

    def __init__(self, files: Files) -> None:
        self._client = files.client
        self._until = -math.inf
        self._resets = 0
        self._changed = trio.Event()

    def open_until(self, until: float) -> None:
        """Admit requests, including the waiting ones, until a trio time."""
        self._until = until
        self._changed.set()
        self._changed = trio.Event()

    def reset(self) -> None:
        """Fail the waiting requests, and hold back new ones; call when their Samba is killed."""
        self._resets += 1
        self.open_until(-math.inf)

    def wrap(self, table: Table) -> Table:
        """Put a dispatch table behind the fence."""
        return table | {int(code): partial(self._admit, table[code]) for code in _FENCED}

    def _admit(self, handler: Handler, request: Request) -> HandlerResult:
        if trio.current_time() < self._until:
            return handler(request)
        return self._wait(handler, request, bytes(request.data), self._resets)

    async def _wait(self, handler: Handler, request: Request, data: bytes, resets: int) -> bytes:
        with trio.move_on_at(self._client.deadline()):
            while resets == self._resets and trio.current_time() >= self._until:
                await self._changed.wait()
        if resets != self._resets or trio.current_time() >= self._until:
            raise FsError(errno.EIO, "this gateway has lost its lease on the SMB shares")
        return await resumed(handler, request, data, self._client.receive_buffer)
