"""Tells the client which program each FUSE request comes from; see `cfs.fs.client.programs`.

A program is a process session. `su -c` and `sudo` start another session for their command and wait
for it, so that one belongs to the program that called them, whose locks it may rely on. So does a
session that has inherited a lock (`heirs`).

The kernel writes pages back in its own threads, so those belong to the program that last wrote
through the handle, or else opened it. Callers outside the daemon's pid namespace have no pid, and
count as one program.

The client also learns the user behind each change, which matters only if it loses a lease.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from pathlib import Path

import trio

from cfs.core.api.meta import Caller
from cfs.core.ledger import NO_HANDLE, UNIDENTIFIED, Ledger
from cfs.fs.client.handles import Handles
from cfs.fs.client.programs import CURRENT, USER
from cfs.fs.gateway.fuse.callers import GROUP_CACHE_MAX, GROUP_CACHE_S, read_thread, shows_own_pids
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE
from cfs.fs.gateway.fuse.kernel.heirs import Heirs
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
USER_GROUPS_MAX = 64
"""The most groups that are sent with queued operations; a user with more counts as unknown."""

_WRITES = {
    Opcode.WRITE: 0,
    Opcode.FALLOCATE: 0,
    Opcode.COPY_FILE_RANGE: 3,
    Opcode.COPY_FILE_RANGE_64: 3,
}
"""The requests that change a file's data, each with the field that has the handle."""
_CHANGES = (
    Opcode.CREATE,
    Opcode.LINK,
    Opcode.MKDIR,
    Opcode.MKNOD,
    Opcode.REMOVEXATTR,
    Opcode.RENAME,
    Opcode.RENAME2,
    Opcode.RMDIR,
    Opcode.SETATTR,
    Opcode.SETXATTR,
    Opcode.SYMLINK,
    Opcode.UNLINK,
)
_LOCKS = (Opcode.SETLK, Opcode.SETLKW)
_ATTRIBUTED = (*_CHANGES, *_LOCKS, Opcode.IOCTL, Opcode.OPEN, Opcode.TMPFILE)


def program_of(thread: int, heirs: Heirs, fh: int = NO_HANDLE) -> int:
    """Return the id of the session to which a thread's process belongs."""
    session, period = _session_of(thread), int(time.monotonic() / OWNER_S)
    return session and heirs.program_of(_owner_of(session, period), thread, period, fh)


def _session_of(thread: int) -> int:
    try:
        return os.getsid(thread) if thread else UNIDENTIFIED
    except OSError:
        return UNIDENTIFIED


@functools.lru_cache(SESSIONS_MAX)
def _owner_of(session: int, _period: int) -> int:
    """Follow the parents of session leaders for as long as they are `WRAPPERS`."""
    with contextlib.suppress(OSError):  # a process has exited, or is hidden
        for _ in range(WRAPPERS_MAX if shows_own_pids() else 0):
            parent = parent_of(session)
            if Path(f"/proc/{parent}/comm").read_bytes()[:-1] not in WRAPPERS:
                break
            session = os.getsid(parent) or session
    return session


def user_of(thread: int) -> Caller | None:
    """Return the credentials that a thread had within the last second, or None if it is hidden."""
    return _user_of(thread, int(time.monotonic() / GROUP_CACHE_S)) if thread else None


@functools.lru_cache(GROUP_CACHE_MAX)
def _user_of(thread: int, _period: int) -> Caller | None:
    found = read_thread(thread)
    if found is None or len(found.groups) > USER_GROUPS_MAX:
        return None
    return Caller(found.uid, found.gid, found.groups)


def with_programs(table: dict[int, Handler], handles: Handles, heirs: Heirs) -> dict[int, Handler]:
    """Wrap the FUSE handlers that open, lock or change something."""

    def as_writer(handler: Handler, field: int) -> Handler:
        def handle(request: Request) -> HandlerResult:
            opened = handles.files.get(request.fields[field])
            is_write_back = request.opcode == Opcode.WRITE and request.fields[3] & WRITE_CACHE
            if opened is not None and request.pid and not is_write_back:
                program = program_of(request.pid, heirs, opened.fh)
                opened.program = program or opened.program or UNIDENTIFIED
            return handler(request)

        return handle

    wrapped = {int(op): _attributed(table[op], heirs, op) for op in _ATTRIBUTED}
    return table | wrapped | {int(op): as_writer(table[op], at) for op, at in _WRITES.items()}


def _attributed(handler: Handler, heirs: Heirs, opcode: Opcode) -> Handler:
    changes, locks = opcode in _CHANGES, opcode in _LOCKS

    def handle(request: Request) -> HandlerResult:
        fh = request.fields[0] if locks else NO_HANDLE
        program = program_of(request.pid, heirs, fh)
        user = user_of(request.pid) if changes else None
        tokens = CURRENT.set(program), USER.set(user)
        try:
            reply = handler(request)
        finally:
            CURRENT.reset(tokens[0])
            USER.reset(tokens[1])
        return reply if reply is None or isinstance(reply, bytes) else _finish(reply, program, user)

    return handle


async def _finish(work: PendingReply, program: int, user: Caller | None) -> bytes:
    CURRENT.set(program)  # the request's task has its own context
    USER.set(user)
    return await work


async def forget_ended(ledger: Ledger, heirs: Heirs) -> None:
    """Remove the sessions whose last process has exited from both tables, until cancelled."""
    missing: set[int] = set()
    while True:
        await trio.sleep(ENDED_S)
        known = {*ledger.stopped, *ledger.lost_copies, *heirs.programs} - {UNIDENTIFIED}
        running = await trio.to_thread.run_sync(_sessions) if known else None
        if running is not None:
            running |= {program for heir, program in heirs.programs.items() if heir in running}
        earlier, missing = missing, set() if running is None else known - running
        for program in missing & earlier:  # one listing can miss a process that forks and exits
            ledger.ended(program)
            heirs.programs.pop(program, None)


def _sessions() -> set[int] | None:
    """Return the sessions of all processes, or None if /proc does not show them."""
    with contextlib.suppress(OSError):
        pids = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
        if shows_own_pids() and 1 in pids:  # with hidepid, other users' processes are missing
            return set(map(_session_of, pids))
    return None
