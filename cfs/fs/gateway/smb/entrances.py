"""Leads Samba to the volumes, without connecting them to each other or to the default volume.

Samba has one mount, whose root is the default volume's. Each volume with a share gets an unlisted
name there that no client can guess, and its root lies `CLIMB_MAX` empty directories further down:

    MOUNT/SECRET/_/_/_/_/_/_/_/_

No link that the mount reads climbs further (`links`). So a tenant who replaces the directory of a
share with a link cannot make Samba serve another volume.
"""

from __future__ import annotations

import errno
import secrets
import stat
from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from cfs.core.api.meta import Attr
from cfs.core.api.volumes import Volume
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.adapter import Table, result_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.smb.links import CLIMB_MAX

CACHE_S = 3600.0
"""How long the kernel may cache the empty directories, which never change."""
_FIRST_NODE = (1 << 63) - (1 << 32)
"""The empty directories have the highest live inode numbers, which no shard reaches."""
_STEP = b"_"
_REPLYLESS = frozenset({Opcode.FORGET, Opcode.BATCH_FORGET})


class Entrances:
    """The hidden paths to the volumes that have shares."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._names: dict[int, bytes] = {}
        self._by_name: dict[bytes, int] = {}
        self._volumes: dict[int, Volume] = {}

    def serve(self, volumes: Iterable[Volume]) -> None:
        """Keep the entrances of these volumes, and close all others."""
        self._volumes = {volume.number: volume for volume in volumes}
        self._names = {
            number: self._names.get(number) or secrets.token_hex(16).encode()
            for number in self._volumes
        }
        self._by_name = {name: number for number, name in self._names.items()}

    def path_of(self, number: int) -> str:
        """Return the path of a served volume's root in the mount; "" for the default volume."""
        return f"/{self._names[number].decode()}{'/_' * CLIMB_MAX}" if number else ""

    def wrap(self, table: Table) -> Table:
        """Wrap a dispatch table, to answer the requests for the empty directories."""
        return {
            code: handler if code in _REPLYLESS else partial(self._handle, handler)
            for code, handler in table.items()
        }

    def _handle(self, handler: Handler, request: Request) -> HandlerResult:
        if _FIRST_NODE <= request.node < 1 << 63:
            return self._answer(handler, request)
        if request.node == ROOT_INO and request.opcode == Opcode.LOOKUP:
            number = self._by_name.get(request.names[0])
            if number is not None:
                return self._entry(self._volumes[number], 0)
        return handler(request)

    async def _answer(self, handler: Handler, request: Request) -> bytes:
        number, depth = divmod(request.node - _FIRST_NODE, CLIMB_MAX)
        volume = self._volumes.get(number)
        if volume is None:
            raise FsError(errno.ENOENT)
        match request.opcode:
            case Opcode.LOOKUP if request.names[0] != _STEP:
                raise FsError(errno.ENOENT)
            case Opcode.LOOKUP if depth + 1 < CLIMB_MAX:
                return await self._entry(volume, depth + 1)
            case Opcode.LOOKUP:  # the mount then tracks the root under its real name
                request.node = (await self._files.getattr(volume.root)).parent
                request.names = [volume.name.encode()]
                reply = await result_of(handler(request))
                if message.node_of_entry(reply) != volume.root:
                    raise FsError(errno.ENOENT)
                return reply
            case Opcode.GETATTR:
                return message.attributes(await self._attr(volume, depth), CACHE_S)
            case Opcode.STATX:
                return message.statx(await self._attr(volume, depth), CACHE_S)
            case Opcode.GETXATTR:
                raise FsError(errno.ENODATA)
        raise FsError(errno.EACCES)

    async def _entry(self, volume: Volume, depth: int) -> bytes:
        return message.entry(await self._attr(volume, depth), CACHE_S, CACHE_S)

    async def _attr(self, volume: Volume, depth: int) -> Attr:
        node = _FIRST_NODE + volume.number * CLIMB_MAX + depth
        root = await self._files.getattr(volume.root)
        return replace(root, ino=node, mode=stat.S_IFDIR | 0o111, uid=0, gid=0, nlink=3)
