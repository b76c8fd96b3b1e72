"""Implements `FileCalls` on a client, for a process without a mount.

The calls block, so their user runs in a thread of `trio.to_thread`. An open directory is its inode
number.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import trio

from cfs.core.api.meta import Attr
from cfs.core.api.trees import CloneTree, ControlJob
from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.client.tree_copy import copy_file
from cfs.fs.display.escaping import stored_path
from cfs.fs.trash.calls import Node
from cfs.fs.trash.undelete import wait_for_job

_P = ParamSpec("_P")
_T = TypeVar("_T")


class ClientCalls:
    """A volume as an administrator's client sees it."""

    def __init__(self, files: Files, root: int) -> None:
        """`root` is the inode of the volume's root."""
        self._top = root
        self.root = Path("/")
        self.uid = 0
        self._files = files

    def open_directory(self, name: str | Path, parent: int | None = None) -> int:
        attr = self._attr(Path(name), parent)
        if not stat.S_ISDIR(attr.mode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
        return attr.ino

    def close(self, directory: int) -> None:
        pass

    def stat(self, node: Node, parent: int | None = None) -> os.stat_result:
        return _status(self._attr(node, parent))

    def subdirectories(self, directory: int) -> dict[str, os.stat_result]:
        async def read() -> dict[str, os.stat_result]:
            async with aclosing(self._files.pages(directory, plain=True)) as pages:
                return {
                    os.fsdecode(listed.name): _status(await self._files.getattr(listed.ino))
                    async for page in pages
                    for listed in page
                    if listed.kind == stat.S_IFDIR
                }

        return _call(read)

    def read(self, path: Path, length: int) -> bytes:
        handle = _call(self._files.open, self._ino(path), os.O_RDONLY)
        try:
            return bytes(_call(self._files.read, handle, 0, length))
        finally:
            _call(self._files.release, handle)

    def mkdir(self, name: str, mode: int, parent: int) -> None:
        _call(self._files.mkdir, parent, os.fsencode(name), mode)

    def rename(self, path: Path, name: str, parent: int) -> None:
        old = self._ino(path.parent), os.fsencode(path.name)
        _call(self._files.rename, *old, parent, os.fsencode(name))

    def link(self, path: Path, ino: int, name: str, parent: int) -> bool:
        if self._ino(path) != ino:
            return False
        _call(self._files.link, ino, parent, os.fsencode(name))
        return True

    def remove(self, path: Path, *, is_directory: bool) -> None:
        remove = self._files.rmdir if is_directory else self._files.unlink
        _call(remove, self._ino(path.parent), os.fsencode(path.name))

    def copy(self, source: Path, name: str, parent: int, *, destination: str) -> None:
        if name:
            _call(copy_file, self._files, self._attr(source), parent, os.fsencode(name), None)
        else:
            self._restore(source, parent, destination)

    def restore_class(self, source: Path, directory: int, *, destination: str) -> str:
        return str(self._restore(source, directory, destination, class_only=True).get("lacks", ""))

    def _restore(
        self, source: Path, parent: int, destination: str, *, class_only: bool = False
    ) -> dict[str, Any]:
        files = self._files
        request = CloneTree(
            source=self._ino(source),
            parent=parent,
            name=b"",
            path=stored_path(destination),
            restore=True,
            remove=False,
            caller=None,
            class_only=class_only,
        )
        reply = _call(files.take_tree, request)
        if number := reply["id"]:
            cancel = ControlJob(number=number, action="cancel", rate=None, caller=None)
            wait_for_job(
                lambda: _call(files.job, number, None), lambda: _call(files.control_job, cancel)
            )
        return reply

    def chown(self, directory: int, uid: int, gid: int) -> None:
        new_uid, new_gid = (None if number < 0 else number for number in (uid, gid))
        _call(self._files.setattr, directory, uid=new_uid, gid=new_gid)

    def chmod(self, directory: int, mode: int) -> None:
        _call(self._files.setattr, directory, mode=mode)

    def utime(self, directory: int, atime_ns: int, mtime_ns: int) -> None:
        _call(self._files.setattr, directory, atime_ns=atime_ns, mtime_ns=mtime_ns)

    def listxattr(self, node: Node) -> list[str]:
        return sorted(map(os.fsdecode, _call(self._files.listxattr, self._ino(node))))

    def getxattr(self, node: Node, name: str) -> bytes:
        return _call(self._files.getxattr, self._ino(node), os.fsencode(name))

    def setxattr(self, node: Node, name: str, value: bytes) -> None:
        _call(self._files.setxattr, self._ino(node), os.fsencode(name), value)

    def removexattr(self, node: Node, name: str) -> None:
        _call(self._files.removexattr, self._ino(node), os.fsencode(name))

    def _ino(self, node: Node) -> int:
        return node if isinstance(node, int) else self._attr(node).ino

    def _attr(self, node: Node, parent: int | None = None) -> Attr:
        async def find(path: Path) -> Attr:
            attr = await self._files.getattr(self._top if parent is None else parent)
            for name in path.parts[path.is_absolute() :]:
                attr = await self._files.lookup(attr.ino, os.fsencode(name))
            return attr

        return _call(self._files.getattr, node) if isinstance(node, int) else _call(find, node)


def _call(function: Callable[_P, Awaitable[_T]], *arguments: _P.args, **options: _P.kwargs) -> _T:
    try:
        return trio.from_thread.run(partial(function, *arguments, **options))
    except FsError as error:
        raise OSError(error.errno, os.strerror(error.errno)) from error


def _status(attr: Attr) -> os.stat_result:
    fields = (attr.mode, attr.ino, 0, attr.nlink, attr.uid, attr.gid, attr.size, 0, 0, 0)
    return os.stat_result(fields, {"st_atime_ns": attr.atime_ns, "st_mtime_ns": attr.mtime_ns})
