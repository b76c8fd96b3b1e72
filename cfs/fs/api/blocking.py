"""The blocking client: the operations of `AsyncClient` for programs that do not use trio."""

from __future__ import annotations

import functools
import io
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import IO, Any, Self, TypeVar, cast

from cfs.fs.api.async_file import flags_of
from cfs.fs.api.asynchronous import AsyncClient, find_identity
from cfs.fs.api.connection import Connection
from cfs.fs.api.raw_file import RawFile, UnbufferedFile
from cfs.fs.api.records import AnyPath, DirEntry, Snapshot
from cfs.fs.api.streams import Reader, Updater, Writer

BUFFER_BYTES = 128 << 10
"""The default buffer size of a file, large enough to amortize the switch between threads."""

_T = TypeVar("_T")


def connect(directory: AnyPath | None = None) -> Client:
    """Connect to a cluster and return a blocking client.

    `directory` holds the identity of a client, reader or administrator, as `cfs node join` creates
    it. The default is found as the `cfs` command finds it, starting with `CFS_DIR`.

    Raises `CfsError` if there is no such identity or the cluster does not answer.
    """
    connection = Connection(find_identity(directory))
    connection.thread()
    return Client(connection)


class Client:
    """A connection to a cluster. File operations raise `OSError`.

    Threads may share a client. A forked or unpickled copy opens its own session at its first call.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Callable[[Path], Client], tuple[Path]]:
        return shared_client, (self._connection.directory,)

    def close(self) -> None:
        """Close all open files and end the session. Raises `OSError` if data was not stored."""
        self._connection.close()

    def open(
        self,
        path: AnyPath,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        *,
        permissions: int = 0o666,
    ) -> IO[Any]:
        """Open a file as the built-in `open` does. Closing the file makes its contents durable.

        A new file gets `permissions`, less the umask.
        """
        flags_of(mode)
        is_text = "b" not in mode
        if not is_text and (encoding, errors, newline) != (None, None, None):
            raise ValueError("a binary mode takes no encoding, errors or newline argument")
        if is_text and buffering == 0:
            raise ValueError("a text file cannot be unbuffered")
        binary_mode = mode.replace("t", "") + "b" if is_text else mode
        connection = self._connection
        stream: Any
        if buffering:
            size = buffering if buffering > 1 else BUFFER_BYTES
            layer = Updater if "+" in mode else Reader if "r" in mode else Writer
            stream = layer(RawFile(connection, path, binary_mode, permissions, size), size)
            if layer is Reader:
                stream.reopen = functools.partial(Client.open, self, path, "rb", size)
        else:
            stream = UnbufferedFile(connection, path, binary_mode, permissions)
        if is_text:
            # Text that waited in this layer would be dropped if a signal interrupted its write.
            stream = io.TextIOWrapper(
                stream, encoding, errors, newline, buffering == 1, write_through=True
            )
            stream.mode = mode
        self._connection.thread().open_files.add(stream)
        return cast("IO[Any]", stream)

    def stat(self, path: AnyPath, *, follow_symlinks: bool = True) -> os.stat_result:
        """Return the attributes of a file or directory."""
        return self._call(lambda client: client.stat(path, follow_symlinks=follow_symlinks))

    def exists(self, path: AnyPath) -> bool:
        """Return whether a path exists. A timeout or a denied search raises an error."""
        return self._call(lambda client: client.exists(path))

    def listdir(self, path: AnyPath = "/") -> list[str]:
        """Return the names in a directory, in arbitrary order."""
        return self._call(lambda client: client.listdir(path))

    def scandir(self, path: AnyPath = "/") -> list[DirEntry]:
        """Return the entries of a directory with their attributes, in arbitrary order."""
        return self._call(lambda client: client.scandir(path))

    def mkdir(self, path: AnyPath, mode: int = 0o777) -> None:
        """Create a directory."""
        self._call(lambda client: client.mkdir(path, mode))

    def makedirs(self, path: AnyPath, mode: int = 0o777, *, exist_ok: bool = False) -> None:
        """Create a directory and its missing parents. `mode` applies to the last directory."""
        self._call(lambda client: client.makedirs(path, mode, exist_ok=exist_ok))

    def remove(self, path: AnyPath) -> None:
        """Remove a file or a symbolic link."""
        self._call(lambda client: client.remove(path))

    def rmdir(self, path: AnyPath) -> None:
        """Remove an empty directory."""
        self._call(lambda client: client.rmdir(path))

    def rename(self, source: AnyPath, target: AnyPath) -> None:
        """Rename a file or directory atomically, replacing an existing target."""
        self._call(lambda client: client.rename(source, target))

    def symlink(self, target: AnyPath, path: AnyPath) -> None:
        """Create a symbolic link at `path` that points to `target`."""
        self._call(lambda client: client.symlink(target, path))

    def readlink(self, path: AnyPath) -> str:
        """Return the target of a symbolic link."""
        return self._call(lambda client: client.readlink(path))

    def chmod(self, path: AnyPath, mode: int) -> None:
        """Change the permission bits of a file or directory."""
        self._call(lambda client: client.chmod(path, mode))

    def utime(self, path: AnyPath, *, ns: tuple[int, int] | None = None) -> None:
        """Set the access and modification times in nanoseconds, by default to the present."""
        self._call(lambda client: client.utime(path, ns=ns))

    def copyfile(self, source: AnyPath, target: AnyPath) -> None:
        """Copy the contents of a file. The copy shares the stored data of a large source."""
        self._call(lambda client: client.copyfile(source, target))

    def sync(self) -> None:
        """Make the writes to all files that are still open durable."""
        self._call(lambda client: client.sync())

    def list_snapshots(self, path: AnyPath = "/") -> list[Snapshot]:
        """Return all snapshots of the volume that contains a path, oldest first."""
        return self._call(lambda client: client.list_snapshots(path))

    def create_snapshot(self, name: str, path: AnyPath = "/") -> None:
        """Take a snapshot of a directory. This needs an administrator's identity."""
        self._call(lambda client: client.create_snapshot(name, path))

    def delete_snapshot(self, name: str, path: AnyPath = "/") -> None:
        """Delete a snapshot of the volume that contains a path, as an administrator."""
        self._call(lambda client: client.delete_snapshot(name, path))

    def _call(self, operation: Callable[[AsyncClient], Awaitable[_T]]) -> _T:
        thread = self._connection.thread()
        return thread.call(lambda: operation(thread.client))


class _SharedClient(Client):
    """A client that independent tasks share, and that stays open until the process exits."""

    def close(self) -> None:
        """Make all writes durable, and keep the session for the other tasks."""
        self.sync()


@functools.cache
def shared_client(directory: Path) -> Client:
    """Return the process-wide cluster connection that fsspec and unpickled clients share."""
    return _SharedClient(Connection(directory))
