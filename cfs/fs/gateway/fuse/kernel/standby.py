"""A standby: a process that holds a copy of what a `keeper` holds, and outlives its container.

If the keeper and the daemon both die, the standby starts a keeper and sends it the dead daemon's
`hold` message. That keeper sees a daemon that has crashed, and replaces it as usual.

A copy is used only if no other keeper has listened since, because a later daemon may write another
recovery log. It is closed as soon as it is useless, since programs hang on a connection that is
held but not served.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from cfs.fs.gateway.fuse.kernel import keeper


class Standby:
    """Follows the keeper of the client in `directory`. One thread uses it."""

    def __init__(self, directory: Path, mountpoint: Path) -> None:
        self._directory, self._mountpoint = directory, mountpoint
        self._link: socket.socket | None = None
        self._linked_to: tuple[int, int] | None = None
        self._copied_from: tuple[int, int] | None = None
        self.connection: keeper.Connection | None = None
        self.pid = 0
        """The daemon of `connection`."""

    @property
    def has_keeper(self) -> bool:
        """Whether a keeper was alive at the last `watch`."""
        return self._link is not None

    def watch(self, timeout_s: float) -> None:
        """Bring the copy up to date, waiting up to `timeout_s` for a change."""
        if self._link is None and not self._connect():
            time.sleep(timeout_s)
        while self._link is not None and _is_readable(self._link, timeout_s):
            self._receive(self._link)
            timeout_s = 0
        if self._link is None and not self._connect() and self._identity() != self._copied_from:
            self.release()

    def revive(self, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start a keeper with the copy. The caller knows that the daemon has died."""
        assert self.connection is not None
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, theirs:
            message = b"\0".join((keeper.HOLD, *self.connection.words))
            socket.send_fds(ours, [message], self.connection.descriptors())
            return subprocess.Popen(  # noqa: S603 - our own program
                keeper.command(theirs, self.pid, str(self._directory), str(self._mountpoint)),
                env=environment,
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                start_new_session=True,
            )

    def release(self) -> None:
        """Close the copy."""
        if self.connection is not None:
            self.connection.close()
        self.connection, self.pid = None, 0

    def close(self) -> None:
        """Close the copy, and stop following the keeper."""
        self.release()
        if self._link is not None:
            self._link.close()
            self._link = None

    def _identity(self) -> tuple[int, int] | None:
        """Identify the last keeper by the file of its socket."""
        try:
            status = (self._directory / keeper.STANDBY_SOCKET).stat()
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns

    def _connect(self) -> bool:
        if (identity := self._identity()) is None:
            return False
        link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with contextlib.suppress(OSError):
            short = os.open(self._directory, os.O_PATH)
            try:
                link.connect(f"/proc/self/fd/{short}/{keeper.STANDBY_SOCKET}")
            finally:
                os.close(short)
            if identity == self._identity():
                self._link, self._linked_to = link, identity
                return True
        link.close()
        return False

    def _receive(self, link: socket.socket) -> None:
        try:
            message, descriptors, _, _ = socket.recv_fds(link, keeper.MESSAGE_BYTES_MAX, 3)
        except ConnectionError:
            message = b""
        if not message:
            link.close()
            self._link = None
            return
        self.release()
        if message != keeper.END:
            pid, *words = message.split(b"\0")
            self.connection, self.pid = keeper.Connection(words, descriptors), int(pid)
            self._copied_from = self._linked_to


def _is_readable(link: socket.socket, timeout_s: float) -> bool:
    poll = select.poll()  # select(2) fails for a descriptor above 1023
    poll.register(link, select.POLLIN)
    return bool(poll.poll(1000 * timeout_s))
