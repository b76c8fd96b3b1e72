"""Counts Samba's requests to the mount against the operation limit of their volume."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, resumed
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.fuse.kernel.restrictions import CHANGES

_COUNTED = (
    *CHANGES,
    Opcode.LOOKUP,
    Opcode.OPEN,
    Opcode.READDIR,
    Opcode.READDIRPLUS,
    Opcode.GETLK,
    Opcode.SETLK,
    Opcode.SETLKW,
)
"""The requests that usually reach a shard. Samba sends many others for each SMB request."""


def limited(table: Table, files: Files) -> Table:
    """Wrap a dispatch table so that requests wait for their volume's turn."""
    return table | {int(code): partial(_admit, files, table[code]) for code in _COUNTED}


def _admit(files: Files, handler: Handler, request: Request) -> HandlerResult:
    rates = files.client.volume_rates
    if not rates.limits_operations:
        return handler(request)
    attr = files.try_getattr(request.node)
    if attr is not None and rates.try_operation(attr.volume):
        return handler(request)
    return _wait(files, handler, request, bytes(request.data))


async def _wait(files: Files, handler: Handler, request: Request, data: bytes) -> bytes:
    with suppress(FsError):  # the handler reports it
        await files.client.volume_rates.operation((await files.getattr(request.node)).volume)
    return await resumed(handler, request, data, files.client.receive_buffer)
