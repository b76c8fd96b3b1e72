"""Names that a shard is about to change: the kernel has to ask for them until that is answered.

A change is in effect before its answer is here, and others can see it by then. INVAL_ENTRY cannot
end what the kernel has of such a name: it takes the directory's lock, which the request holds. But
the kernel tries a system call that is answered ESTALE once more, and looks up every name on its
paths then, however long it was to live. So a request whose names have life left is refused once,
before anything is sent, and they get no new life before the change is over. Callers inside the
kernel do not try again (`retries`): for them it waits until those names have lived.

bind(2) of a socket is not tried again, so its name is not asked for: nobody reaches the socket
before that is answered anyway.

What is answered ahead of the shard is answered before anybody sees it, and needs none of this.
"""

from __future__ import annotations

import stat
import warnings
from collections.abc import Callable

from cfs.fs.gateway.fuse.kernel.entries import Entries, Name
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.reopening import Reopening
from cfs.fs.gateway.fuse.kernel.replies import Answer, Handler, Later
from cfs.fs.gateway.fuse.kernel.retries import tries_again

_ONE = (
    Opcode.CREATE, Opcode.MKNOD, Opcode.MKDIR, Opcode.SYMLINK, Opcode.LINK, Opcode.UNLINK,
    Opcode.RMDIR,
)  # fmt: skip
_TWO = (Opcode.RENAME, Opcode.RENAME2)


def asked_anew(
    table: dict[int, Handler], entries: Entries, reopening: Reopening
) -> dict[int, Handler]:
    """Have the kernel ask for a name for as long as one of these handlers waits for its change."""
    return table | {
        int(o): _ask(table[o], entries, reopening, two=o in _TWO) for o in (*_ONE, *_TWO)
    }


def _ask(handler: Handler, entries: Entries, reopening: Reopening, *, two: bool) -> Handler:
    def names_of(request: Request) -> list[Name]:
        names = [(request.node, request.names[0])]
        if two:
            names.append((request.fields[0], request.names[1]))
        return names

    def ask(request: Request) -> Answer:
        later = None
        again = reopening.arrived(request.pid) is not None and request.opcode == Opcode.CREATE
        try:
            answer = handler(request)
            if not (answer is None or isinstance(answer, bytes) or _makes_socket(request)):
                later = answer
        finally:
            if later is None and entries.awaiting:
                entries.came(names_of(request), request.pid)
        if later is None:
            return answer
        pid, creates = request.pid, request.opcode == Opcode.CREATE

        def retried(thread: int) -> bool:
            """Return whether the request may be refused; called only if it then is."""
            if again or not tries_again(thread):
                return False
            if creates:
                reopening.refused(thread)
            return True

        return _change(later, entries, names_of(request), pid, retried)

    return ask


def _makes_socket(request: Request) -> bool:
    return request.opcode == Opcode.MKNOD and stat.S_ISSOCK(request.fields[0])


async def _change(
    change: Later, entries: Entries, names: list[Name], pid: int, retried: Callable[[int], bool]
) -> bytes:
    begun = False
    try:
        await entries.ask_anew(names, pid, retried=retried)
        begun = True
        return await change
    finally:
        if not begun:
            with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
                change.close()  # and with it what it would have waited for, never begun either
        entries.changed(names)
