"""Forces the kernel to look up directory entries while a metadata shard is changing them.

A change takes effect, and is visible to other clients, before its reply arrives here. INVAL_ENTRY
cannot invalidate the cached entry, because it needs the directory lock that the request holds.
However, the kernel retries a system call once after ESTALE, and then looks up every path component
regardless of its timeout. A request whose entries are still cached is therefore refused once,
before anything is sent, and those entries are not cached again until the change completes.
In-kernel callers do not retry (`retries`), so their requests wait for the entries to expire.

bind(2) is not retried either, and is exempt: the socket is unreachable until the reply anyway.

An asynchronous operation is answered before any other client can see it, and needs none of this.
"""

from __future__ import annotations

import stat
import warnings
from collections.abc import Callable

from cfs.fs.gateway.fuse.kernel.entries import Entries, Name
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.reopening import Reopening
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply
from cfs.fs.gateway.fuse.kernel.retries import retries_estale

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


def with_revalidation(
    table: dict[int, Handler], entries: Entries, reopening: Reopening
) -> dict[int, Handler]:
    """Wrap FUSE handlers so that directory entries stay uncached while a shard changes them."""
    return table | {
        int(o): _revalidating(table[o], entries, reopening, two=o in _TWO_ENTRIES)
        for o in (*_ONE_ENTRY, *_TWO_ENTRIES)
    }


def _revalidating(
    handler: Handler, entries: Entries, reopening: Reopening, *, two: bool
) -> Handler:
    def names_of(request: Request) -> list[Name]:
        names = [(request.node, request.names[0])]
        if two:
            names.append((request.fields[0], request.names[1]))
        return names

    def handle(request: Request) -> HandlerResult:
        later = None
        again = reopening.arrived(request.pid) is not None and request.opcode == Opcode.CREATE
        try:
            reply = handler(request)
            if not (reply is None or isinstance(reply, bytes) or _makes_socket(request)):
                later = reply
        finally:
            if later is None and entries.awaiting:
                entries.record_retry(names_of(request), request.pid)
        if later is None:
            return reply
        pid, creates = request.pid, request.opcode == Opcode.CREATE

        def retried(thread: int) -> bool:
            """Return whether to fail a FUSE request with ESTALE, because the kernel will retry it.

            Called only if a true result leads to that refusal.
            """
            if again or not retries_estale(thread):
                return False
            if creates:
                reopening.refused(thread)
            return True

        return _change(later, entries, names_of(request), pid, retried)

    return handle


def _makes_socket(request: Request) -> bool:
    return request.opcode == Opcode.MKNOD and stat.S_ISSOCK(request.fields[0])


async def _change(
    change: PendingReply,
    entries: Entries,
    names: list[Name],
    pid: int,
    retried: Callable[[int], bool],
) -> bytes:
    begun = False
    try:
        await entries.begin_change(names, pid, retried=retried)
        begun = True
        return await change
    finally:
        if not begun:
            with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
                change.close()  # also discards the unstarted coroutine that it would have awaited
        entries.changed(names)
