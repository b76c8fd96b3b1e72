"""Keeps the kernel from using directory entries while a metadata shard is changing them.

A change takes effect, and is visible to other clients, before its reply arrives here. INVAL_ENTRY
cannot invalidate the cached entry, because it needs the directory lock that the request holds.
However, a path walk checks the permissions of each directory before it uses an entry, and the
client invalidates the directory's attributes before it sends a change. Every later walk therefore
sends a GETATTR, which is held until the entries have been expired (`Entries.wait_for_changes`).

An asynchronous operation is answered before any other client can see it, and needs none of this.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable

from cfs.fs.gateway.fuse.kernel.entries import Entries, Name
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply

_ONE_ENTRY = (
    Opcode.CREATE,
    Opcode.MKNOD,
    Opcode.MKDIR,
    Opcode.SYMLINK,
    Opcode.LINK,
    Opcode.UNLINK,
    Opcode.RMDIR,
)
_TWO_ENTRIES = (Opcode.RENAME, Opcode.RENAME2)

StartTask = Callable[..., object]
"""Starts an async function with its arguments in the background."""


def with_revalidation(
    table: dict[int, Handler], entries: Entries, start: StartTask
) -> dict[int, Handler]:
    """Wrap FUSE handlers so that directory entries stay unused while a shard changes them."""
    return table | {
        int(o): _revalidating(table[o], entries, start, two=o in _TWO_ENTRIES)
        for o in (*_ONE_ENTRY, *_TWO_ENTRIES)
    }


def _revalidating(handler: Handler, entries: Entries, start: StartTask, *, two: bool) -> Handler:
    def handle(request: Request) -> HandlerResult:
        reply = handler(request)
        if reply is None or isinstance(reply, bytes):
            return reply
        names = [(request.node, request.names[0])]
        if two:
            names.append((request.fields[0], request.names[1]))
        return _change(reply, entries, names, request.pid, start)

    return handle


async def _change(
    work: PendingReply, entries: Entries, names: list[Name], thread: int, start: StartTask
) -> bytes:
    change, begun = entries.begin_change(names), False
    try:
        await entries.wait_for_lookups(names, thread)
        begun = True
        return await work
    finally:
        if not begun:
            with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
                work.close()  # also discards the unstarted coroutine that it would have awaited
        if change.until:
            start(entries.finish_change, change)  # it runs after the reply is written
        else:
            entries.resume_caching(change)
