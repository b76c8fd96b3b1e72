"""The MOUNT protocol, version 3, which turns a path into a client's first file handle.

A client may mount an export or any directory below it that is reached without a symbolic link. As
with Linux's server, only the permissions of the mounted directory and below then apply. A client
learns only of its own exports. Mounts are not recorded, because clients need not report an unmount;
`cfs gateway list` shows the connected clients instead.
"""

from __future__ import annotations

import errno
import stat

from cfs.core.errors import FsError
from cfs.core.meta.entries import NAME_BYTES_MAX
from cfs.fs.client.files import Files
from cfs.fs.gateway.metering import RequestMeter
from cfs.fs.gateway.nfs.encoding import OK, STATUS
from cfs.fs.gateway.nfs.exports import ExportTable, accepts_port
from cfs.fs.gateway.nfs.names import child
from cfs.fs.gateway.nfs.program import metered
from cfs.net.log import LOG
from cfs.net.oncrpc.dispatch import Procedure, Program
from cfs.net.oncrpc.message import AUTH_SYS, Call
from cfs.net.oncrpc.xdr import linked_list, opaque, u32

PROGRAM = 100_005
_PATH_BYTES_MAX = 1024
_ERRORS = frozenset({errno.ENOENT, errno.EACCES, errno.ENOTDIR, errno.ENAMETOOLONG})


class Mount:
    """The RPC program of the NFS MOUNT protocol."""

    def __init__(self, files: Files, exports: ExportTable, meter: RequestMeter[str]) -> None:
        self._files = files
        self._exports = exports
        listing = {
            2: Procedure(_dump),
            3: Procedure(_unmount),
            4: Procedure(_unmount),
            5: Procedure(self._list_exports),
        }
        mount = Procedure(metered(meter, "mount", self._mount, _failure))
        # Version 1 cannot mount NFSv3, but some clients unmount and list exports with it.
        self.program: Program = {1: listing, 3: {1: mount, **listing}}

    async def _mount(self, call: Call) -> bytes:
        names, origin = _components(call.arguments.opaque(_PATH_BYTES_MAX)), call.origin
        by_path = {
            _components(export.path.encode()): export
            for export in self._exports.by_path(origin.address).values()
        }
        depth = max((len(path) for path in by_path if names[: len(path)] == path), default=None)
        if depth is None or b".." in names:
            raise FsError(errno.EACCES)
        export = by_path[names[:depth]]
        if not accepts_port(export, origin):
            LOG.info("nfs_port_refused", client=origin.address, port=origin.port)
            raise FsError(errno.EACCES)
        export = await self._exports.current(origin.address, export.path)
        attr = await self._files.getattr(export.ino)
        for name in names[depth:]:
            if len(name) > NAME_BYTES_MAX:
                raise FsError(errno.ENAMETOOLONG)
            attr = await child(self._files, export.ino, attr, name, None)
        if not attr.nlink or not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR if attr.nlink else errno.ENOENT)
        LOG.info("nfs_mounted", client=origin.address, export=export.path)
        return OK + opaque(self._exports.handle(export, attr)) + u32(1) + u32(AUTH_SYS)

    async def _list_exports(self, call: Call) -> bytes:
        return linked_list(
            opaque(export.path.encode()) + linked_list([opaque(export.network.encode())])
            for export in self._exports.by_path(call.origin.address).values()
        )


async def _dump(_call: Call) -> bytes:
    return linked_list(())


async def _unmount(_call: Call) -> bytes:
    return b""


def _failure(_call: Call, number: int) -> bytes:
    return u32(STATUS[number if number in _ERRORS else errno.EIO])


def _components(path: bytes) -> tuple[bytes, ...]:
    return tuple(name for name in path.split(b"/") if name not in {b"", b"."})
