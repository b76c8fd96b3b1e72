"""Clears the set-id bits of a file that Samba modifies, even as root.

Samba acts as root for the administrators of a share, and Linux lets root keep those bits. An
administrator could then replace a set-user-id program, and become root on the machines that run it.
The requests of all users are treated alike, because not every kernel says whose they are.
"""

from __future__ import annotations

import os
from functools import partial

from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, resumed
from cfs.fs.gateway.fuse.kernel.flags import Fattr
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.privileges import may_have_privileges

_COPIES = Opcode.COPY_FILE_RANGE, Opcode.COPY_FILE_RANGE_64
_TARGET_FIELD = 2
_ONLY_WITH = {Opcode.OPEN: os.O_TRUNC, Opcode.SETATTR: int(Fattr.SIZE)}
"""The requests that modify a file only with a flag in their first field."""


def clearing(table: Table, files: Files) -> Table:
    """Wrap a dispatch table, so that root modifies files as an ordinary user does."""
    codes = Opcode.WRITE, Opcode.FALLOCATE, *_COPIES, *_ONLY_WITH
    return table | {int(code): partial(_modify, files, code, table[code]) for code in codes}


def _modify(files: Files, code: Opcode, handler: Handler, request: Request) -> HandlerResult:
    if code in _ONLY_WITH and not request.fields[0] & _ONLY_WITH[code]:
        return handler(request)
    ino = request.fields[_TARGET_FIELD] if code in _COPIES else request.node
    if not may_have_privileges(files, ino, ids=True):
        return handler(request)
    data = bytes(request.data)

    async def clear_first() -> bytes:
        attr = await files.getattr(ino)
        if access.without_ids(attr.mode) != attr.mode:
            await files.setattr(ino, drop_ids=True)
        return await resumed(handler, request, data, files.client.receive_buffer)

    return clear_first()
