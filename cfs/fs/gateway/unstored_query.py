"""Asks a mount daemon for its uncommitted changes. It imports little; `unstored` is the server.

command   one byte: `?` report; `=` report without calling the cluster; `!` report, then exit
          without storing; `+` take over the kernel's dirty pages, then as `=`; `s` the same, and
          save a local copy of all that is unstored
daemon    `Unstored` in msgpack, then the end of the stream
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec

SOCKET = "unstored.sock"
REPORT, REPORT_AT_ONCE, GIVE_UP, TAKE_PAGES, SAVE = b"?", b"=", b"!", b"+", b"s"
SAVE_TIMEOUT_S = 300.0
"""How long the local disk may take for `SAVE`; 64 MiB need that long at 220 kB/s."""
REPLY_TIMEOUT_S = 15.0
"""How long a command waits for a reply from the mount daemon, which may be busy."""


class Unstored(msgspec.Struct, frozen=True, kw_only=True):
    """The uncommitted changes that would be lost if the client exited now."""

    size: int = 0
    """Bytes of dirty file data."""
    files: tuple[bytes, ...] = ()
    """The paths of dirty files relative to the mount's root, where known."""
    count: int = 0
    """Number of files with dirty data."""
    changes: int = 0
    """Number of other inodes with metadata changes that the cluster has not confirmed."""
    cause: str = ""
    """Why the cluster is unreachable; empty if it responds."""
    refused: bool = False
    """The cluster no longer admits this client."""
    io_errors: int = 0
    """The requests that this daemon has failed with EIO or ETIMEDOUT."""
    sent_bytes: int = 0
    """A total that grows while the daemon sends; see `upload_meter`."""
    cached: int = 0
    """The number of open files of which the kernel may have dirty pages, which are not counted."""
    lacks_pages: bool = False
    """Whether the kernel was asked for them, and has not passed them on in time."""
    save_failure: str = ""
    """Why some lost files were not saved."""

    def __bool__(self) -> bool:
        return bool(self.count or self.changes)


def query_unstored(directory: Path, command: bytes = REPORT) -> Unstored | None:
    """Query a mount daemon for its uncommitted changes; None if it does not respond."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(SAVE_TIMEOUT_S if command == SAVE else REPLY_TIMEOUT_S)
            with reachable(directory, SOCKET) as short:
                connection.connect(short)
            connection.sendall(command)
            reply = b"".join(iter(lambda: connection.recv(1 << 16), b""))
        return msgspec.msgpack.decode(reply, type=Unstored)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):  # `formats` would take 3 MB
        return None


def give_up(directory: Path) -> Unstored | None:
    """Make a daemon save a local copy of its unstored changes and exit; None if it is silent."""
    if query_unstored(directory, REPORT_AT_ONCE) is None:
        return None
    saved, last = query_unstored(directory, SAVE), query_unstored(directory, GIVE_UP)
    if saved is None or last is None:
        return last
    return msgspec.structs.replace(last, lacks_pages=saved.lacks_pages)


@contextlib.contextmanager
def reachable(directory: Path, name: str) -> Iterator[str]:
    """Yield a short path to a Unix socket, whose address is limited to 107 bytes."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)
