"""Receives requests from `cfs` commands on a pyfuse3 mount, through a special xattr."""

from __future__ import annotations

from typing import Any

from cfs.fs.gateway.fuse import loss_queries
from cfs.fs.gateway.fuse.control_requests import ATTRIBUTE, HANDLE_ATTRIBUTE
from cfs.fs.gateway.fuse.control_service import ControlService
from cfs.fs.gateway.fuse.libfuse.handlers import FuseHandlers, translate_errors


class ControlHandlers(FuseHandlers):
    """The pyfuse3 handlers, extended with control requests from `cfs` commands."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.control = ControlService(self.files, self.inodes, self.permissions, self.page_writes)
        self.control.root = self.root

    @translate_errors
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        """Execute a control request, or set an ordinary extended attribute."""
        if name == ATTRIBUTE.encode():
            await self.control.submit(ctx, self._inode_of(inode), value)
        else:
            await super().setxattr(inode, name, value, ctx)

    @translate_errors
    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> bytes:
        """Return the reply to a control request, a handle, or an ordinary extended attribute."""
        if name == ATTRIBUTE.encode():
            return self.control.reply(ctx, self._inode_of(inode))
        if name == loss_queries.ATTRIBUTE:
            return await self.control.losses(ctx, self._inode_of(inode))
        if name == HANDLE_ATTRIBUTE.encode():
            return self.control.handle_of(self._inode_of(inode))
        return await super().getxattr(inode, name, ctx)
