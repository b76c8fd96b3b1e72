"""Makes the gateway's mount commit each change before it replies to Samba.

Samba acknowledges a request when its system calls return, and a client that reconnects to another
gateway repeats nothing. The mount's client takes no directory delegations, so changes to names are
already durable on return. The wrappers here add data and attributes.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial

from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.adapter import Table, result_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult

_HANDLE_FIELD = {
    Opcode.FALLOCATE: 0,
    Opcode.COPY_FILE_RANGE: 3,
    Opcode.COPY_FILE_RANGE_64: 3,
}
"""The other requests that leave dirty data, and the position of the changed file's handle."""


def durable(table: Table, files: Files) -> Table:
    """Wrap a dispatch table so that every answered change survives the gateway."""
    assert not files.client.limits.delegate

    def write(request: Request) -> HandlerResult:
        fh, offset, size, flags, owner, how, padding = request.fields
        request.fields = fh, offset, size, flags, owner, how | os.O_DSYNC, padding
        return table[Opcode.WRITE](request)

    def open_file(request: Request) -> HandlerResult:
        if request.fields[0] & os.O_TRUNC:
            return _queued(files, table[Opcode.OPEN], bytes, request)
        return table[Opcode.OPEN](request)

    return {
        **table,
        **{code: partial(_synced, files, table[code], at) for code, at in _HANDLE_FIELD.items()},
        Opcode.WRITE: write,
        Opcode.OPEN: open_file,
        # The lease that the reply's timeout relies on can end during the wait.
        Opcode.SETATTR: partial(_queued, files, table[Opcode.SETATTR], message.uncached),
        Opcode.SETXATTR: partial(_queued, files, table[Opcode.SETXATTR], bytes),
        Opcode.REMOVEXATTR: partial(_queued, files, table[Opcode.REMOVEXATTR], bytes),
    }


async def _synced(files: Files, handler: Handler, field: int, request: Request) -> bytes:
    reply = await result_of(handler(request))
    await files.fsync(request.fields[field])
    return reply


def _queued(
    files: Files, handler: Handler, delayed: Callable[[bytes], bytes], request: Request
) -> HandlerResult:
    """Run a handler that may queue its change under a file's lease, and wait for the shard."""
    queue = files.client.queue
    lost, result = queue.lost_count, handler(request)

    async def wait() -> bytes:
        reply = await result_of(result)
        if queue.concerns(request.node):
            await queue.wait_for_inode(request.node, files.client.deadline())
            reply = delayed(reply)
        if queue.lost_count != lost:
            raise FsError(errno.EIO, f"inode {request.node}: the change may have been lost")
        return reply

    return wait()
