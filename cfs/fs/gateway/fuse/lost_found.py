"""Saves the files that a mount has lost as tar archives in `lost+found` of its client directory.

An archive keeps owners, modes and symbolic links without the daemon creating or following any. It
is readable only by the daemon's user, appears when it is complete, and is never changed.

| Member | Contents |
|---|---|
| `TIME/files/PATH` | a whole file, a directory, a symbolic link or a FIFO |
| `TIME/parts/PATH/at-OFFSET` | a range of a file; its other bytes are in the cluster, or holes |
| `TIME/parts/PATH/size-BYTES` | nothing; its name gives the size of that file |
| `TIME/parts/PATH/inode-NUMBER` | nothing; the file may have another name in the cluster |
| `TIME/parts/PATH/cut-BYTES` | nothing; the file was truncated to that size before the writes |

`TIME` is the archive's name. tar would otherwise follow a link from one archive for the next one.
A path starts at the mount's root, or with `inode-NUMBER` where the mount no longer knows the names.
"""

from __future__ import annotations

import os
import shutil
import stat
import tarfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from cfs.fs.client.buffers.dirty import Buffer
from cfs.fs.client.buffers.salvage import Salvaged
from cfs.fs.disk.whole import make_directory, remove_file, replacing
from cfs.fs.gateway.fuse.loss_queries import LOST_FOUND, saved_in

RESERVE_BYTES = 256 << 20
"""The free space that archives leave to the logs and to the other nodes on that disk."""
PATH_BYTES_MAX = 3000
"""A longer path is shortened, because tar cannot extract one of 4,096 bytes."""
_TYPES = {
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
    stat.S_IFREG: tarfile.REGTYPE,
}
"""Devices and sockets hold no data, and are left out."""


class LostFound:
    """The archives of one mount, whose root is the inode `root`."""

    def __init__(self, client_directory: Path, root: int) -> None:
        self._directory = client_directory.absolute() / LOST_FOUND
        self._root = root

    def save(self, items: list[Salvaged]) -> Path:
        """Write an archive durably, and return its path. Raises OSError."""
        path = self._directory / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}.tar"
        make_directory(self._directory)
        with replacing(path, mode=0o600) as archive:
            for item in items:
                for name, data in self._members(item):
                    member = _member(f"{path.stem}/{name}", item)
                    self._write(archive, member, data)
            archive.write(bytes(2 * tarfile.BLOCKSIZE))
        return path

    def remove(self, path: Path) -> None:
        """Remove an archive whose files have been stored after all."""
        remove_file(path)

    def location(self) -> Path | None:
        """Return the directory of the archives, if it holds any."""
        return saved_in(self._directory.parent)

    def _write(self, archive: BinaryIO, member: tarfile.TarInfo, data: bytes | Buffer) -> None:
        member.size = len(data)
        if shutil.disk_usage(self._directory).free < RESERVE_BYTES + member.size:
            raise OSError(f"{self._directory} would have less than {RESERVE_BYTES >> 20} MiB free")
        archive.write(member.tobuf())
        archive.write(data)
        archive.write(bytes(-member.size % tarfile.BLOCKSIZE))

    def _members(self, item: Salvaged) -> Iterator[tuple[str, bytes | Buffer]]:
        if item.attr is not None and stat.S_IFMT(item.attr.mode) not in _TYPES:
            return
        is_long = sum(len(name) + 1 for _, name in item.route) > PATH_BYTES_MAX
        route = item.route[-1:] if is_long else item.route
        top = route[0][0] if route else item.ino
        names = [os.fsdecode(name) for _, name in route]
        path = "/".join(names if top == self._root else [f"inode-{top}", *names])
        ranges = item.data.joined()
        if item.data.size == item.size:
            yield f"files/{path}", ranges[0][1] if ranges else b""
            return
        yield f"parts/{path}/size-{item.size}", b""
        yield f"parts/{path}/inode-{item.ino}", b""
        if item.cut_to is not None:
            yield f"parts/{path}/cut-{item.cut_to}", b""
        for offset, data in ranges:
            yield f"parts/{path}/at-{offset}", data


def _member(path: str, item: Salvaged) -> tarfile.TarInfo:
    """Describe a member. It has no set-id bits, which the lost write would have cleared."""
    member = tarfile.TarInfo(path)
    member.mode = 0o600
    if (attr := item.attr) is not None:
        member.type, member.linkname = _TYPES[stat.S_IFMT(attr.mode)], os.fsdecode(attr.target)
        member.mode, member.uid, member.gid = attr.mode & 0o1777, attr.uid, attr.gid
        member.mtime = attr.mtime_ns // 10**9
    return member
