"""The handlers of a read-only pyfuse3 mount, which fail every change with EROFS.

The kernel normally refuses changes first, but a remount can lift the kernel's restriction.
"""

from __future__ import annotations

import errno
from typing import Any

import pyfuse3

from cfs.fs.gateway.fuse.libfuse.handlers import FuseHandlers
from cfs.fs.gateway.read_only import opens_for_change

CHANGES = (
    "setattr",
    "mknod",
    "mkdir",
    "symlink",
    "link",
    "unlink",
    "rmdir",
    "rename",
    "create",
    "write",
    "setxattr",
    "removexattr",
)


async def _refuse(_gate: FuseHandlers, *_arguments: Any) -> None:
    raise pyfuse3.FUSEError(errno.EROFS)


class ReadOnlyHandlers(FuseHandlers):
    """The pyfuse3 request handlers of a read-only mount."""

    async def open(self, inode: int, flags: int, ctx: Any) -> pyfuse3.FileInfo:
        """Open a file for reading; any other mode fails with EROFS."""
        if opens_for_change(flags):
            raise pyfuse3.FUSEError(errno.EROFS)
        return await super().open(inode, flags, ctx)


for _name in CHANGES:
    setattr(ReadOnlyHandlers, _name, _refuse)
