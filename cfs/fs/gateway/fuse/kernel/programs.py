"""Tells the client which program each FUSE request comes from; see `cfs.fs.client.programs`.

A program is a process session. A write belongs to the program that opened the file, because the
kernel writes pages back in its own threads. Callers outside the daemon's pid namespace have no pid,
and count as one program.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import trio

from cfs.fs.client.handles import Handles
from cfs.fs.client.programs import CURRENT, UNIDENTIFIED, Programs
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply

ENDED_S = 1.0
"""How often the fenced programs are checked for having ended."""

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
    """Return the session id of a thread's process."""
    try:
        return os.getsid(thread) if thread else UNIDENTIFIED
    except OSError:
        return UNIDENTIFIED


def with_programs(table: dict[int, Handler], handles: Handles) -> dict[int, Handler]:
    """Wrap the FUSE handlers that open, lock or change something."""
    write = table[Opcode.WRITE]

    def write_as_opener(request: Request) -> HandlerResult:
        handle = handles.files.get(request.fields[0])
        if handle is not None and handle.program is None and request.pid:
            handle.program = program_of(request.pid)  # an earlier daemon opened it
        return write(request)

    wrapped = {int(opcode): _attributed(table[opcode]) for opcode in _ATTRIBUTED}
    return table | wrapped | {int(Opcode.WRITE): write_as_opener}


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


async def forget_ended(programs: Programs) -> None:
    """Lift the fences of sessions whose last process has exited, until cancelled."""
    missing: set[int] = set()
    while True:
        await trio.sleep(ENDED_S)
        running = await trio.to_thread.run_sync(_sessions) if programs.fenced else None
        earlier = missing
        missing = set() if running is None else programs.fenced.keys() - running - {UNIDENTIFIED}
        for program in missing & earlier:  # one listing can miss a process that forks and exits
            programs.ended(program)


def _sessions() -> set[int] | None:
    """Return the sessions of all processes, or None if /proc does not show them."""
    with contextlib.suppress(OSError):
        own = Path("/proc/self").readlink().name == str(os.getpid())
        pids = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
        if own and 1 in pids:  # with hidepid, the processes of other users are missing
            return set(map(program_of, pids))
    return None
