"""Lets a directory's group write to its new entries, as Kubernetes' `fsGroup` requires.

Containers start with the umask 022. In a set-group-id directory whose group can already replace
every entry, such a umask no longer withholds the group's write permission. A umask that hides files
from the group stays as it is, and so does the mode that a program asks for. A default ACL would
override both kinds of umask, and would not reach the directories that exist.

The Kubernetes driver asks for this in the environment, because a daemon of the previous release may
be started with this daemon's arguments. It imports this module for `VARIABLE`.
"""

from __future__ import annotations

import stat
from functools import partial
from typing import TYPE_CHECKING

from cfs.fs.gateway.fuse.kernel.opcodes import Opcode

if TYPE_CHECKING:
    from cfs.fs.client.files import Files
    from cfs.fs.gateway.fuse.kernel.message import Request
    from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult

VARIABLE = "CFS_GROUP_WRITES"
_UMASK_FIELDS = {Opcode.MKDIR: 1, Opcode.MKNOD: 2, Opcode.CREATE: 2, Opcode.TMPFILE: 2}
_SHARED = stat.S_ISGID | stat.S_IRWXG


def wrap(table: dict[int, Handler], files: Files) -> dict[int, Handler]:
    """Return a dispatch table whose handlers see the widened umask."""
    return {**table, **{op: partial(_create, files, table[op]) for op in _UMASK_FIELDS}}


def widened(umask: int, directory_mode: int) -> int:
    """Return the umask that applies in a directory."""
    is_shared = directory_mode & (_SHARED | stat.S_ISVTX) == _SHARED
    return umask & ~stat.S_IWGRP if is_shared and not umask & stat.S_IRGRP else umask


def _create(files: Files, create: Handler, request: Request) -> HandlerResult:
    def within(directory_mode: int) -> HandlerResult:
        fields, at = list(request.fields), _UMASK_FIELDS[Opcode(request.opcode)]
        fields[at] = widened(fields[at], directory_mode)
        request.fields = tuple(fields)
        return create(request)

    async def after_fetching() -> bytes:
        result = within((await files.getattr(request.node)).mode)
        assert result is not None
        return result if isinstance(result, bytes) else await result

    directory = files.try_getattr(request.node)
    return after_fetching() if directory is None else within(directory.mode)
