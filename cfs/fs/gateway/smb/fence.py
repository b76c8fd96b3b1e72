"""Holds back Samba's opens and changes while its gateway's lease is in doubt.

After a stall or a partition, another gateway may be serving the shares and may have granted the
same locks and share modes. Samba keeps running until the root leader says so, because most outages
end with the lease renewed, and its clients then keep their open files.
"""

from __future__ import annotations

import errno
import math
from contextlib import suppress
from functools import partial

import trio

from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, resumed
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply
from cfs.fs.gateway.fuse.kernel.restrictions import CHANGES
from cfs.net.mandate import Mandate, under
from cfs.net.periodic import Prompt

_FENCED = (*CHANGES, Opcode.OPEN, Opcode.GETLK, Opcode.SETLK, Opcode.SETLKW)


class Fence:
    """The mandate under which the running Samba uses the mount, and the requests that wait."""

    def __init__(self, files: Files) -> None:
        self._client = files.client
        self.renew = Prompt()
        """Is called when a request needs an early renewal of the lease."""
        self._mandate = Mandate(self.renew)

    def open_until(self, until: float, *, since: float = math.inf) -> None:
        """Admit requests, including the waiting ones, until a trio time; see `Mandate.extend`."""
        self._mandate.extend(until, since=since)

    def reset(self) -> None:
        """Fail the waiting requests, and hold back new ones; call when their Samba is killed."""
        self._mandate.revoke()
        self._mandate = Mandate(self.renew)

    def wrap(self, table: Table) -> Table:
        """Put a dispatch table behind the fence."""
        return table | {int(code): partial(self._admit, table[code]) for code in _FENCED}

    def _admit(self, handler: Handler, request: Request) -> HandlerResult:
        mandate = self._mandate
        if not mandate.is_valid:
            return _finish(self._wait(handler, request, bytes(request.data), mandate), mandate)
        with under(mandate):
            reply = handler(request)
        return reply if reply is None or isinstance(reply, bytes) else _finish(reply, mandate)

    async def _wait(
        self, handler: Handler, request: Request, data: bytes, mandate: Mandate
    ) -> bytes:
        with trio.move_on_at(self._client.deadline()), suppress(FsError):
            await mandate.confirm()
        if not mandate.is_valid:
            raise FsError(errno.EIO, "this gateway has lost its lease on the SMB shares")
        return await resumed(handler, request, data, self._client.receive_buffer)


async def _finish(work: PendingReply, mandate: Mandate) -> bytes:
    with under(mandate):
        return await work
