"""Receives requests from `cfs` commands on a pyfuse3 mount, through a special xattr."""

from __future__ import annotations

import errno
from typing import Any

import pyfuse3

from cfs.fs.gateway.fuse.control_requests import ATTRIBUTE, execute
from cfs.fs.gateway.fuse.libfuse.handlers import FuseHandlers, translate_errors

REPLIES_MAX = 64
"""Maximum number of replies that a mount keeps for `cfs` commands to read."""
_NAME = ATTRIBUTE.encode()


class ControlHandlers(FuseHandlers):
    """The pyfuse3 handlers, extended with control requests from `cfs` commands."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._replies: dict[tuple[int, int], bytes] = {}
        """The mount's last reply to each `cfs` command, by the command's uid and thread."""

    @translate_errors
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        """Execute a control request, or set an ordinary extended attribute."""
        if name != _NAME:
            await super().setxattr(inode, name, value, ctx)
            return
        directory = self._inode_of(inode)
        caller = self.permissions.credentials(ctx)  # the kernel does not check this namespace
        reply = await execute(self.files, self.root, directory, caller, value)
        sender = ctx.uid, ctx.pid
        self._replies.pop(sender, None)
        while len(self._replies) >= REPLIES_MAX:
            del self._replies[next(iter(self._replies))]
        self._replies[sender] = reply

    @translate_errors
    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> bytes:
        """Return an xattr; a special name returns the mount's last reply to a `cfs` command.

        Replies are kept per thread.
        """
        if name != _NAME:
            return await super().getxattr(inode, name, ctx)
        reply = self._replies.get((ctx.uid, ctx.pid))
        if reply is None:
            raise pyfuse3.FUSEError(errno.ENODATA)
        return reply
