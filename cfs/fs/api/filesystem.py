"""The fsspec implementation behind `cfs:///path` URLs. Only fsspec imports this module.

The methods follow the contracts of `fsspec.AbstractFileSystem`, which passes options meant for
other back ends to most of them. Listings are never cached here: the client's own cache is coherent.
"""

from __future__ import annotations

import errno
import io
import os
import posixpath
import secrets
import stat
from collections.abc import Container
from datetime import UTC, datetime
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import other_paths, stringify_path

from cfs.fs.api import moves
from cfs.fs.api.asynchronous import find_identity
from cfs.fs.api.blocking import shared_client

_COMMON_OPTIONS = {
    "asynchronous",
    "loop",
    "use_listings_cache",
    "listings_expiry_time",
    "max_paths",
}
"""The options that callers give to any file system. Like the local one, this one needs none."""
_UNREACHABLE = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES, errno.ENAMETOOLONG}
"""The errors that describe a path. Any other, such as a timeout, must not pass for its absence."""
_KINDS = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}


class CfsFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A CFS cluster as an fsspec file system.

    `directory` is the argument of `cfs.connect`. With `auto_mkdir`, writing a file creates its
    missing parent directories.
    """

    protocol = "cfs"
    root_marker = "/"

    def __init__(
        self, directory: str | None = None, *, auto_mkdir: bool = True, **options: Any
    ) -> None:
        if unknown := sorted(options.keys() - _COMMON_OPTIONS):
            raise TypeError(f"cfs:// has no option {unknown[0]}; it has directory and auto_mkdir")
        super().__init__(**options)
        self.client = shared_client(find_identity(directory))
        self.auto_mkdir = auto_mkdir

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        return "/" + stringify_path(path).removeprefix("cfs://").strip("/")

    def info(self, path: str, **_options: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return self._describe(path, self.client.stat(path, follow_symlinks=False), listed=False)

    def exists(self, path: str, **_options: Any) -> bool:
        try:
            return self.client.exists(self._strip_protocol(path))
        except OSError as error:
            if error.errno != errno.ELOOP:
                raise
            return False

    def lexists(self, path: str, **_options: Any) -> bool:
        return self._stat(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return (status := self._stat(path)) is not None and stat.S_ISDIR(status.st_mode)

    def isfile(self, path: str) -> bool:
        return (status := self._stat(path)) is not None and stat.S_ISREG(status.st_mode)

    def ls(self, path: str, detail: bool = True, **_options: Any) -> list[Any]:  # noqa: FBT001, FBT002
        """List a directory. A link to a directory has the type `other`, so no walk follows it."""
        path = self._strip_protocol(path)
        try:
            entries = sorted(self.client.scandir(path), key=lambda entry: entry.path)
        except NotADirectoryError:
            row = self.info(path)
            return [row if detail else path]
        return [self._describe(e.path, e.stat, listed=True) if detail else e.path for e in entries]

    def walk(self, path: str, *arguments: Any, **options: Any) -> Any:
        """Walk a tree. Unlike the base class, do not omit a directory after a timeout."""
        if len(arguments) < 3:
            options.setdefault("on_error", _raise_unless_unreachable)
        return super().walk(path, *arguments, **options)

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
        for match in reversed(self._expand(path)):
            self._remove(match, maxdepth if recursive else 0)

    def copy(self, path1: Any, path2: Any, *arguments: Any, **options: Any) -> None:
        named = self._strip_protocol(path1 if isinstance(path1, list) else [path1])
        super().copy(path1, path2, *arguments, named=set(named), **options)

    def cp_file(
        self, path1: str, path2: str, named: Container[str] | None = None, **_options: Any
    ) -> None:
        """Copy one entry. A link that `copy` found, and that leads to no file, stays a link."""
        source = self._strip_protocol(path1)
        row = self.info(source)
        if row["islink"] and row["type"] != "file" and named is not None and source not in named:
            target, text = self._prepare_target(path2), self.client.readlink(source)
            if not self.lexists(target) or self.client.readlink(target) != text:
                self.client.symlink(text, target)
        elif row["type"] == "directory":
            self.makedirs(path2, exist_ok=True)
        else:
            self.client.copyfile(source, self._prepare_target(path2))

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,  # noqa: FBT001, FBT002
        maxdepth: int | None = None,
        **_options: Any,
    ) -> None:
        """Rename paths to the places to which `copy` would copy them. Nothing is ever copied."""
        planned = self._plan_moves(path1, path2, recursive=recursive, maxdepth=maxdepth)
        for source, _ in planned:
            if moves.is_directory(self.client, source) and maxdepth is not None:
                raise ValueError(f"{source} is a directory, which moves whole: omit maxdepth")
        moves.check(planned)
        for source, target in planned:
            moves.move(self.client, source, self._prepare_target(target), merge=recursive)

    def _plan_moves(
        self, path1: Any, path2: Any, *, recursive: bool, maxdepth: int | None
    ) -> list[moves.Move]:
        targets = self._strip_protocol(path2)
        if isinstance(path1, list) and isinstance(path2, list):
            return list(zip(self._strip_protocol(path1), targets, strict=True))
        sources = self._expand(path1, maxdepth)
        if isinstance(path1, list):
            sources = moves.outermost(sources)
            return list(zip(sources, other_paths(sources, targets, flatten=True), strict=True))
        if sources == [self._strip_protocol(path1)]:
            into = not isinstance(path2, list) and (_has_slash(path2) or self.isdir(path2))
            into &= not (_has_slash(path1) and moves.is_directory(self.client, sources[0]))
        else:
            if not recursive:
                sources = [path for path in sources if not moves.is_directory(self.client, path)]
            into = len(sources := moves.outermost(sources)) == 1
        targets = other_paths(sources, targets, exists=into) if sources else []
        return list(zip(sources, self._strip_protocol(targets), strict=True))

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        """Write a file. The mode `create` is atomic, except in a transaction."""
        if mode != "create" or self._intrans:
            super().pipe_file(path, value, mode, **options)
            return
        with self.open(path, "xb", **options) as file:
            file.write(value)

    def touch(self, path: str, truncate: bool = True, **_options: Any) -> None:  # noqa: FBT001, FBT002
        self.open(path, "wb" if truncate else "ab").close()
        self.client.utime(self._strip_protocol(path))

    def open(self, *arguments: Any, **options: Any) -> Any:
        file = super().open(*arguments, **options)
        if isinstance(file, io.TextIOWrapper):
            file.reconfigure(write_through=True)  # as in `Client.open`
        return file

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | str | None = None,
        *,
        autocommit: bool = True,
        **options: Any,
    ) -> Any:
        path = self._strip_protocol(path) if "r" in mode else self._prepare_target(path)
        if mode == "rb" and options.get("cache_type"):
            return _CachedFile(self, path, block_size=block_size, **options)
        buffering = block_size if isinstance(block_size, int) and block_size else -1
        file: Any
        if autocommit or mode == "rb":
            file = self.client.open(path, mode, buffering)
        elif "w" in mode:
            file = self._stage(path, mode, buffering)
        else:
            raise ValueError(f"mode {mode!r} cannot be rolled back: use 'wb' in a transaction")
        file.path, file.fs, file.size = path, self, file.raw.size()
        return file

    def _stage(self, path: str, mode: str, buffering: int) -> Any:
        """Open a file that replaces `path` when the transaction ends, with its permissions."""
        staged = posixpath.join(posixpath.dirname(path), f".fsspec-{secrets.token_hex(8)}")
        replaced = self._stat(path)
        permissions = 0o666 if replaced is None else replaced.st_mode & 0o777
        file: Any = self.client.open(staged, mode, buffering, permissions=permissions)

        def commit() -> None:
            file.close()
            self.client.rename(staged, path)

        file.commit, file.discard = commit, lambda: self.client.remove(staged)
        return file

    def _expand(self, paths: Any, maxdepth: int | None = None) -> list[str]:
        """Expand patterns. The name of an existing file is no pattern, whatever it contains."""
        found: set[str] = set()
        listed = [paths] if isinstance(paths, str | os.PathLike) else list(paths)
        for path in self._strip_protocol(listed):
            is_pattern = has_magic(path) and not self.lexists(path)
            found.update(self.glob(path, maxdepth=maxdepth) if is_pattern else [path])
        if listed and not found:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), paths)
        return sorted(found)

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

    def _stat(self, path: str, *, follow: bool = True) -> os.stat_result | None:
        try:
            return self.client.stat(self._strip_protocol(path), follow_symlinks=follow)
        except OSError as error:
            _raise_unless_unreachable(error)
            return None

    def _describe(self, path: str, status: os.stat_result, *, listed: bool) -> dict[str, Any]:
        if is_link := stat.S_ISLNK(status.st_mode):
            target = self._stat(path)
            if target is not None and not (listed and stat.S_ISDIR(target.st_mode)):
                status = target
        return {
            "name": path,
            "size": status.st_size,
            "type": _KINDS.get(stat.S_IFMT(status.st_mode), "other"),
            "islink": is_link,
            "mode": status.st_mode,
            "uid": status.st_uid,
            "gid": status.st_gid,
            "ino": status.st_ino,
            "mtime": status.st_mtime,
        }


class _CachedFile(AbstractBufferedFile):  # type: ignore[misc]
    """A read-only file behind one of fsspec's caches, as `cache_type` and `blockcache::` need."""

    def __init__(
        self, fs: CfsFileSystem, path: str, size: int | None = None, **options: Any
    ) -> None:
        self._source: Any = io.BytesIO()  # `close` also runs if the file cannot be opened
        self._source = fs.client.open(path, "rb", buffering=0)
        super().__init__(fs, path, size=self._source.size() if size is None else size, **options)

    def _fetch_range(self, start: int, end: int) -> Any:
        return self._source.pread(max(0, end - start), start)

    def close(self) -> None:
        self._source.close()
        super().close()


def _has_slash(path: Any) -> bool:
    return str(stringify_path(path)).endswith("/")


def _raise_unless_unreachable(error: OSError) -> None:
    if error.errno not in _UNREACHABLE:
        raise error
