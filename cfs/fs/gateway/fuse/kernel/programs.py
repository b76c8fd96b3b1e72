"""Tells the client which program each FUSE request comes from; see `cfs.fs.client.programs`.

A program is a process session. `su -c` and `sudo` start another session for their command and wait
for it, so that one belongs to the program that called them, whose locks it may rely on.

The kernel writes pages back in its own threads, so those belong to the program that last wrote
through the handle, or else opened it. Callers outside the daemon's pid namespace have no pid, and
count as one program.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from pathlib import Path

import trio

from cfs.core.ledger import UNIDENTIFIED, Ledger
from cfs.fs.client.handles import Handles
from cfs.fs.client.programs import CURRENT
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply
from cfs.fs.gateway.fuse.kernel.signals import parent_of

ENDED_S = 1.0
"""How often the fenced programs are checked for having ended."""
WRAPPERS = frozenset({b"su", b"runuser", b"sudo", b"sudo-rs", b"doas", b"script", b"flock"})
"""The commands that wait for a child in another session. Servers such as sshd are not callers."""
WRAPPERS_MAX = 8
OWNER_S = 1.0
"""How long a session's program is cached, which must end before the number is reused."""
SESSIONS_MAX = 1024

_WRITES = {
    Opcode.WRITE: 0,
    Opcode.FALLOCATE: 0,
    Opcode.COPY_FILE_RANGE: 3,
    Opcode.COPY_FILE_RANGE_64: 3,
}
"""The requests that change a file's data, each with the field that has the handle."""
_ATTRIBUTED = (
    Opcode.CREATE,
    Opcode.IOCTL,
    Opcode.LINK,
    Opcode.MKDIR,
    Opcode.MKNOD,
    Opcode.OPEN,
    Opcode.REMOVEXATTR,
    Opcode.RENAME,
    Opcode.RENAME2,
    Opcode.RMDIR,
    Opcode.SETATTR,
    Opcode.SETLK,
    Opcode.SETLKW,
    Opcode.SETXATTR,
    Opcode.SYMLINK,
    Opcode.TMPFILE,
    Opcode.UNLINK,
)


def program_of(thread: int) -> int:
    """Return the id of the session to which a thread's process belongs."""
    session = _session_of(thread)
    return session and _owner_of(session, int(time.monotonic() / OWNER_S))


def _session_of(thread: int) -> int:
    try:
        return os.getsid(thread) if thread else UNIDENTIFIED
    except OSError:
        return UNIDENTIFIED


@functools.lru_cache(SESSIONS_MAX)
def _owner_of(session: int, _period: int) -> int:
    """Follow the parents of session leaders for as long as they are `WRAPPERS`."""
    with contextlib.suppress(OSError):  # a process has exited, or is hidden
        for _ in range(WRAPPERS_MAX if _shows_own_pids() else 0):
            parent = parent_of(session)
            if Path(f"/proc/{parent}/comm").read_bytes()[:-1] not in WRAPPERS:
                break
            session = os.getsid(parent) or session
    return session


def with_programs(table: dict[int, Handler], handles: Handles) -> dict[int, Handler]:
    """Wrap the FUSE handlers that open, lock or change something."""

    def as_writer(handler: Handler, field: int) -> Handler:
        def handle(request: Request) -> HandlerResult:
            opened = handles.files.get(request.fields[field])
            is_write_back = request.opcode == Opcode.WRITE and request.fields[3] & WRITE_CACHE
            if opened is not None and request.pid and not is_write_back:
                opened.program = program_of(request.pid) or opened.program or UNIDENTIFIED
            return handler(request)

        return handle

    wrapped = {int(opcode): _attributed(table[opcode]) for opcode in _ATTRIBUTED}
    return table | wrapped | {int(op): as_writer(table[op], at) for op, at in _WRITES.items()}


def _attributed(handler: Handler) -> Handler:
    def handle(request: Request) -> HandlerResult:
        program = program_of(request.pid)
        token = CURRENT.set(program)
        try:
            reply = handler(request)
        finally:
            CURRENT.reset(token)
        return reply if reply is None or isinstance(reply, bytes) else _finish(reply, program)

    return handle


async def _finish(work: PendingReply, program: int) -> bytes:
    CURRENT.set(program)  # the request's task has its own context
    return await work


async def forget_ended(ledger: Ledger) -> None:
    """Remove the sessions whose last process has exited from a ledger, until cancelled."""
    missing: set[int] = set()
    while True:
        await trio.sleep(ENDED_S)
        known = {*ledger.stopped, *ledger.lost_copies} - {UNIDENTIFIED}
        running = await trio.to_thread.run_sync(_sessions) if known else None
        earlier, missing = missing, set() if running is None else known - running
        for program in missing & earlier:  # one listing can miss a process that forks and exits
            ledger.ended(program)


def _sessions() -> set[int] | None:
    """Return the sessions of all processes, or None if /proc does not show them."""
    with contextlib.suppress(OSError):
        pids = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
        if _shows_own_pids() and 1 in pids:  # with hidepid, other users' processes are missing
            return set(map(_session_of, pids))
    return None


def _shows_own_pids() -> bool:
    return Path("/proc/self").readlink().name == str(os.getpid())
