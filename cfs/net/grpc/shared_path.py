"""The path of a Unix socket that several servers share, in whatever order they start and end.

Each server listens under a hidden name of its own, and the path is a hard link to one of these
sockets. A server takes the path atomically when it starts, and passes it to another when it ends.
The others take it from a server that was killed. The kubelet ignores hidden sockets, and registers
a plugin again whenever its path is replaced.
"""

from __future__ import annotations

import os
import socket
import stat
from contextlib import suppress
from pathlib import Path

from cfs.core.errors import Refused

BACKLOG = 1024
PATH_BYTES_MAX = 107


class SharedPath:
    """One server's part in a path. Its methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._prefix = f".{path.name}."
        self._own = self._hidden_name()

    def listen(self, listener: socket.socket) -> None:
        """Bind a socket that only this user can use, and take the path. Raises Refused."""
        path = self._path
        if len(bytes(path)) > PATH_BYTES_MAX:
            raise Refused(f"{path} is too long for a socket: use at most {PATH_BYTES_MAX} bytes")
        if os.path.lexists(path) and not stat.S_ISSOCK(path.lstat().st_mode):
            raise Refused(f"{path} exists and is not a socket: choose another path")
        path.parent.mkdir(parents=True, exist_ok=True)
        unready = self._temporary_name()  # another server would remove it as a dead one
        listener.bind(bytes(unready))
        unready.chmod(0o600)
        listener.listen(BACKLOG)
        unready.replace(self._own)
        self.take()
        self._others()

    def is_own(self) -> bool:
        """Return whether the path leads to this server."""
        with suppress(FileNotFoundError):
            return os.path.samestat(self._path.lstat(), self._own.lstat())
        return False

    def is_served(self) -> bool:
        """Return whether the path leads to any live server."""
        return self.is_own() or _is_listening(self._path)

    def take(self) -> None:
        """Make the path lead to this server."""
        with suppress(FileNotFoundError):
            # A server of release 1.0 has no hidden name, and cannot take the path again itself.
            if self._path.lstat().st_nlink == 1:
                self._hidden_name().hardlink_to(self._path)
        self._point_to(self._own)

    def leave(self) -> None:
        """Pass the path to the newest other server, or remove it, if it leads to this one."""
        was_own = self.is_own()
        self._own.unlink(missing_ok=True)
        others = self._others()
        if was_own and others:
            self._point_to(max(others, key=lambda other: other.lstat().st_mtime_ns))
        elif was_own:
            self._path.unlink(missing_ok=True)

    def _others(self) -> list[Path]:
        """Return the hidden names of the other live servers, and remove those of dead ones."""
        names = {p for p in self._path.parent.iterdir() if p.name.startswith(self._prefix)}
        live = [name for name in names - {self._own} if _is_listening(name)]
        for dead in names - {self._own, *live}:
            dead.unlink(missing_ok=True)
        return live

    def _point_to(self, hidden: Path) -> None:
        link = self._temporary_name()
        link.hardlink_to(hidden)
        link.replace(self._path)
        link.unlink(missing_ok=True)  # rename(2) keeps both names of one file

    def _hidden_name(self) -> Path:
        return self._path.with_name(self._prefix + os.urandom(6).hex())

    def _temporary_name(self) -> Path:
        return self._path.with_name(f".{os.urandom(3).hex()}")


def _is_listening(path: Path) -> bool:
    try:
        short = os.open(path, os.O_PATH)  # a hidden name may be too long for an address
    except FileNotFoundError:
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
            probe.connect(f"/proc/self/fd/{short}")
    except ConnectionRefusedError:
        return False
    except BlockingIOError:  # its backlog is full
        pass
    finally:
        os.close(short)
    return True
