"""Implements `cfs.fs.trash.calls.FileCalls` with system calls on a mount."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from cfs.cli.mount_control import MountControl, handle_of
from cfs.cli.mounted import locate
from cfs.fs.client.numbers import inode_of
from cfs.fs.display.escaping import stored_path
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.trash.calls import Node, Place
from cfs.fs.trash.undelete import wait_for_job


def place_of(path: Path) -> Place:
    """Return the place of a path on a mount; the path need not exist. Raises Refused."""
    mounted = locate(path)
    root, inside = mounted.in_volume()
    return Place(MountCalls(root), inside)


class MountCalls:
    """The file system as this process sees it through one mount, from the root of one volume."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.uid = os.geteuid()

    def open_directory(self, name: str | Path, parent: int | None = None) -> int:
        return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)

    def close(self, directory: int) -> None:
        os.close(directory)

    def stat(self, node: Node, parent: int | None = None) -> os.stat_result:
        return os.fstat(node) if isinstance(node, int) else os.lstat(node, dir_fd=parent)

    def subdirectories(self, directory: int) -> dict[str, os.stat_result]:
        with os.scandir(directory) as listing:
            return {
                child.name: child.stat(follow_symlinks=False)
                for child in listing
                if child.is_dir(follow_symlinks=False)
            }

    def read(self, path: Path, length: int) -> bytes:
        with path.open("rb", buffering=0) as file:
            return file.read(length)

    def mkdir(self, name: str, mode: int, parent: int) -> None:
        os.mkdir(name, mode, dir_fd=parent)

    def rename(self, path: Path, name: str, parent: int) -> None:
        os.rename(path, name, dst_dir_fd=parent)

    def link(self, path: Path, ino: int, name: str, parent: int) -> bool:
        file = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            if same := inode_of(os.fstat(file).st_ino) == ino:
                os.link(f"/proc/self/fd/{file}", name, dst_dir_fd=parent)
        finally:
            os.close(file)
        return same

    def remove(self, path: Path, *, is_directory: bool) -> None:
        (path.rmdir if is_directory else path.unlink)()

    def copy(self, source: Path, name: str, parent: int, *, destination: str) -> None:
        self._restore(source, name, parent, destination)

    def restore_class(self, source: Path, directory: int, *, destination: str) -> str:
        reply = self._restore(source, "", directory, destination, class_only=True)
        return str(reply.get("lacks", ""))

    def _restore(
        self, source: Path, name: str, parent: int, destination: str, *, class_only: bool = False
    ) -> dict[str, Any]:
        target = self.root / destination.lstrip("/")
        mount = MountControl(target.parent if name else target, parent)
        request = ControlRequest(
            handle=handle_of(source),
            source=os.fsencode(locate(source).served),
            name=os.fsencode(name),
            path=stored_path(destination),
            restore=True,
            class_only=class_only,
        )
        reply = mount.call(request)
        if number := reply["id"]:
            wait_for_job(
                lambda: mount.call(ControlRequest(job=number)),
                lambda: mount.call(ControlRequest(job=number, action="cancel")),
            )
        return reply

    def chown(self, directory: int, uid: int, gid: int) -> None:
        os.chown(directory, uid, gid)

    def chmod(self, directory: int, mode: int) -> None:
        os.chmod(directory, mode)

    def utime(self, directory: int, atime_ns: int, mtime_ns: int) -> None:
        os.utime(directory, ns=(atime_ns, mtime_ns))

    def listxattr(self, node: Node) -> list[str]:
        return os.listxattr(node)

    def getxattr(self, node: Node, name: str) -> bytes:
        return os.getxattr(node, name)

    def setxattr(self, node: Node, name: str, value: bytes) -> None:
        os.setxattr(node, name, value)

    def removexattr(self, node: Node, name: str) -> None:
        os.removexattr(node, name)
