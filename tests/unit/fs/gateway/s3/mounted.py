"""Simulates several users' file operations on a mount, next to the test S3 gateway."""

from __future__ import annotations

import os
import stat
from functools import partial
from typing import Any

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.s3 import Key
from cfs.core.ids import ROOT_INO
from tests.unit.fs.gateway.s3.served import ROOT, Served


class Mount:
    """The mount as one user sees it, with paths from the top of a bucket."""

    def __init__(self, served: Served, bucket: str, user: Key = ROOT) -> None:
        self._served = served
        self._bucket = bucket
        self._user = user
        self._caller = Caller(user.uid, user.gid, user.groups) if user.uid else None

    def call(self, operation: str, *arguments: Any, **more: Any) -> Any:
        """Call a method of the file system client with this test user's credentials."""
        method = getattr(self._served.files, operation)
        return self._served.do(partial(method, *arguments, caller=self._caller, **more))

    def stat(self, path: str = "") -> Attr:
        attr = self.call("lookup", ROOT_INO, self._bucket.encode())
        for name in filter(None, os.fsencode(path).split(b"/")):
            attr = self.call("lookup", attr.ino, name)
        return attr

    def place(self, path: str) -> tuple[int, bytes]:
        directory, _, name = path.rpartition("/")
        return self.stat(directory).ino, os.fsencode(name)

    def names(self, path: str = "") -> list[str]:
        files, handle = self._served.files, self.call("opendir", self.stat(path).ino)
        names, cookie = [], 0
        while page := self._served.do(files.readdir, handle, cookie, 1):
            names.append(os.fsdecode(page[0].name))
            cookie = page[0].cookie
        self._served.do(files.releasedir, handle)
        return sorted(names)

    def mkdir(self, path: str, mode: int = 0o755) -> None:
        self.call("mkdir", *self.place(path), mode, uid=self._user.uid, gid=self._user.gid)

    def write(self, path: str, data: bytes = b"", mode: int = 0o644) -> None:
        files, user = self._served.files, self._user
        handle, _ = self.call(
            "create_file", *self.place(path), mode, os.O_WRONLY, uid=user.uid, gid=user.gid
        )
        if data:
            self._served.do(files.write, handle, 0, data)
        self._served.do(files.release, handle)

    def read(self, path: str) -> bytes:
        return self.read_inode(self.stat(path).ino)

    def read_inode(self, ino: int) -> bytes:
        files, handle = self._served.files, self.call("open", ino, os.O_RDONLY)
        data = bytes(self._served.do(files.read, handle, 0, 1 << 20))
        self._served.do(files.release, handle)
        return data

    def chmod(self, path: str, mode: int) -> None:
        self.call("setattr", self.stat(path).ino, mode=mode)

    def chown(self, path: str, user: Key) -> None:
        self.call("setattr", self.stat(path).ino, uid=user.uid, gid=user.gid)

    def rename(self, old: str, new: str) -> None:
        self.call("rename", *self.place(old), *self.place(new))

    def remove(self, path: str) -> None:
        """Remove a path recursively, like `rm -r`."""
        if not stat.S_ISDIR(self.stat(path).mode):
            self.call("unlink", *self.place(path))
            return
        for name in self.names(path):
            self.remove(f"{path}/{name}")
        self.call("rmdir", *self.place(path))
