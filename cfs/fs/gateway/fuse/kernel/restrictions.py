"""Restricted mounts: read-only, or confined to a subdirectory.

Both wrap the dispatch table of `operations`, so unrestricted mounts have no overhead.

A subdirectory mount has that directory as its root, FUSE node 1; see `cfs.fs.gateway.subtree`.
File handles (EXPORT_SUPPORT) are unsigned inode numbers and are therefore disabled. The mount of a
volume also has another root, but keeps its file handles, because the shards confine it.
"""

from __future__ import annotations

import errno

from cfs.core.errors import FsError
from cfs.core.meta.entries import DOTS
from cfs.fs.gateway.fuse.callers import ROOT_NODE
from cfs.fs.gateway.fuse.kernel.controls import ORDER
from cfs.fs.gateway.fuse.kernel.file_flags import SETTERS
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.read_only import opens_for_change, refuse_change
from cfs.fs.gateway.subtree import inode_in

CHANGES = (
    Opcode.SETATTR,
    Opcode.SYMLINK,
    Opcode.MKNOD,
    Opcode.MKDIR,
    Opcode.UNLINK,
    Opcode.RMDIR,
    Opcode.RENAME,
    Opcode.RENAME2,
    Opcode.LINK,
    Opcode.WRITE,
    Opcode.SETXATTR,
    Opcode.REMOVEXATTR,
    Opcode.CREATE,
    Opcode.TMPFILE,
    Opcode.FALLOCATE,
    Opcode.COPY_FILE_RANGE,
    Opcode.COPY_FILE_RANGE_64,
)
_WITH_NODE = frozenset({Opcode.LINK, Opcode.RENAME, Opcode.RENAME2})
"""FUSE requests whose body begins with a second node id."""
_FREE = frozenset({Opcode.FORGET, Opcode.BATCH_FORGET})


def read_only(table: dict[int, Handler]) -> dict[int, Handler]:
    """Wrap a dispatch table to fail every change with EROFS, even after a remount."""
    opens = table[Opcode.OPEN]

    def open_to_read(request: Request) -> HandlerResult:
        if opens_for_change(request.fields[0]):
            refuse_change()
        return opens(request)

    controls = table[Opcode.IOCTL]

    def control(request: Request) -> HandlerResult:
        if request.fields[2] == ORDER or request.fields[2] in SETTERS:
            refuse_change()
        return controls(request)

    return {
        **table,
        **dict.fromkeys(CHANGES, refuse_change),
        Opcode.OPEN: open_to_read,
        Opcode.IOCTL: control,
    }


def rooted(table: dict[int, Handler], root: int, inodes: Inodes | None) -> dict[int, Handler]:
    """Wrap a dispatch table to make `root` node 1 and, with `inodes`, expose only its subtree."""
    return {
        opcode: handler if opcode in _FREE else _confine(opcode, handler, root, inodes)
        for opcode, handler in table.items()
    }


def _confine(opcode: int, handler: Handler, root: int, inodes: Inodes | None) -> Handler:
    def inner(node: int) -> int:
        if inodes is None:
            return root if node == ROOT_NODE else node
        return inode_in(root, node, inodes.is_cached)

    def confine(request: Request) -> HandlerResult:
        request.node = inner(request.node)
        if opcode in _WITH_NODE:
            request.fields = (inner(request.fields[0]), *request.fields[1:])
        elif opcode == Opcode.LOOKUP and inodes is not None and request.names[0] in DOTS:
            raise FsError(errno.ESTALE)
        return handler(request)

    return confine
