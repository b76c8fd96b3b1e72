"""The fsspec implementation behind `cfs:///path` URLs. Only fsspec imports this module.

The methods follow the contracts of `fsspec.AbstractFileSystem`, which passes options meant for
other back ends to most of them. Listings are never cached here: the client's own cache is coherent.
"""

from __future__ import annotations

import os
import posixpath
import secrets
import stat
from datetime import UTC, datetime
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.utils import stringify_path

from cfs.fs.api.asynchronous import find_identity
from cfs.fs.api.blocking import shared_client


class CfsFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A CFS cluster as an fsspec file system.

    `directory` is the argument of `cfs.connect`. With `auto_mkdir`, writing a file creates its
    missing parent directories.
    """

    protocol = "cfs"
    root_marker = "/"

    def __init__(self, directory: str | None = None, *, auto_mkdir: bool = True) -> None:
        super().__init__()
        self.client = shared_client(find_identity(directory))
        self.auto_mkdir = auto_mkdir

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        return "/" + stringify_path(path).removeprefix("cfs://").strip("/")

    def info(self, path: str, **_options: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return self._describe(path, self.client.stat(path, follow_symlinks=False))

    def exists(self, path: str, **_options: Any) -> bool:
        return self.client.exists(self._strip_protocol(path))

    def ls(self, path: str, detail: bool = True, **_options: Any) -> list[Any]:  # noqa: FBT001, FBT002
        path = self._strip_protocol(path)
        try:
            rows = [self._describe(entry.path, entry.stat) for entry in self.client.scandir(path)]
        except NotADirectoryError:
            rows = [self.info(path)]
        rows.sort(key=lambda row: row["name"])
        return rows if detail else [row["name"] for row in rows]

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def mkdir(self, path: str, create_parents: bool = True, **_options: Any) -> None:  # noqa: FBT001, FBT002
        create = self.client.makedirs if create_parents else self.client.mkdir
        create(self._strip_protocol(path))

    def makedirs(self, path: str, exist_ok: bool = False) -> None:  # noqa: FBT001, FBT002
        self.client.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        self.client.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self.client.remove(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:  # noqa: FBT001, FBT002
        """Remove files or trees. Unlike the base class, never descend through a symbolic link."""
        for match in reversed(self.expand_path(path)):
            self._remove(match, maxdepth if recursive else 0)

    def cp_file(self, path1: str, path2: str, **_options: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self.client.copyfile(self._strip_protocol(path1), self._prepare_target(path2))

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None,  # noqa: FBT001, FBT002
        **options: Any,
    ) -> None:  # fmt: skip
        """Rename one path atomically. Patterns and moves into a directory copy and then remove."""
        is_single = isinstance(path1, str) and isinstance(path2, str) and maxdepth is None
        if is_single and self.exists(path1) and not (path2.endswith("/") or self.isdir(path2)):
            self.client.rename(self._strip_protocol(path1), self._prepare_target(path2))
        else:
            super().mv(path1, path2, recursive=recursive, maxdepth=maxdepth, **options)

    def touch(self, path: str, truncate: bool = True, **_options: Any) -> None:  # noqa: FBT001, FBT002
        self.open(path, "wb" if truncate else "ab").close()
        self.client.utime(self._strip_protocol(path))

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, *,
        autocommit: bool = True, **_options: Any,
    ) -> Any:  # fmt: skip
        path = self._strip_protocol(path) if "r" in mode else self._prepare_target(path)
        file: Any
        if autocommit or mode == "rb":
            file = self.client.open(path, mode, block_size or -1)
            file.size = file.raw.size()
        elif "w" in mode:
            staged = posixpath.join(posixpath.dirname(path), f".fsspec-{secrets.token_hex(8)}")
            file = self.client.open(staged, mode, block_size or -1)
            file.commit = lambda: self.client.rename(staged, path)
            file.discard = lambda: self.client.remove(staged)
        else:
            raise ValueError(f"mode {mode!r} cannot be rolled back: use 'wb' in a transaction")
        return file

    def _prepare_target(self, url: str) -> str:
        path: str = self._strip_protocol(url)
        if self.auto_mkdir:
            self.client.makedirs(posixpath.dirname(path), exist_ok=True)
        return path

    def _remove(self, path: str, depth: int | None) -> None:
        try:
            self.client.remove(path)
        except IsADirectoryError:
            for name in self.client.listdir(path) if depth != 0 else ():
                self._remove(posixpath.join(path, name), None if depth is None else depth - 1)
            self.client.rmdir(path)

    def _describe(self, path: str, status: os.stat_result) -> dict[str, Any]:
        is_link = stat.S_ISLNK(status.st_mode)
        if is_link and self.client.exists(path):
            status = self.client.stat(path)
        kinds = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}
        return {
            "name": path,
            "size": status.st_size,
            "type": kinds.get(stat.S_IFMT(status.st_mode), "other"),
            "islink": is_link,
            "mode": status.st_mode,
            "uid": status.st_uid,
            "gid": status.st_gid,
            "ino": status.st_ino,
            "mtime": status.st_mtime,
        }
