"""Sends control requests to a running mount daemon, whichever FUSE implementation it uses.

`cfs.fs.gateway.fuse.control_requests` defines the requests.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from cfs.cli.mounted import locate
from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.control_requests import ATTRIBUTE, HANDLE_ATTRIBUTE, ControlRequest


class MountControl:
    """An open directory on a mount, through which control requests reach the mount daemon."""

    def __init__(self, directory: Path, descriptor: int) -> None:
        self.directory = directory
        self.descriptor = descriptor

    def flush(self) -> None:
        """Start the write-back of the kernel's dirty pages; the daemon waits for its end."""
        ctypes.CDLL(None).syncfs(self.descriptor)

    def sync(self) -> None:
        """Make all changes on the mount durable. Raises Refused, OSError."""
        from cfs.fs.gateway.fuse.kernel.controls import SYNC  # noqa: PLC0415 - imports the client

        self.flush()
        try:
            fcntl.ioctl(self.descriptor, SYNC)
        except OSError as error:
            if error.errno != errno.ENOTTY:
                raise
            self.call(ControlRequest(sync=True))

    def call(self, order: ControlRequest) -> dict[str, Any]:
        """Send a control request to the mount daemon and return the reply. Raises Refused."""
        from cfs.fs.gateway.fuse.kernel.controls import ORDER, pack, unpack  # noqa: PLC0415 - slow import

        if order.job:  # it may work anywhere in this process's view of the mount
            with suppress(Refused):
                order = msgspec.structs.replace(
                    order, handle=handle_of(locate(self.directory).root)
                )
        body = msgspec.msgpack.encode(order)
        buffer = bytearray(pack(body))
        try:
            try:
                fcntl.ioctl(self.descriptor, ORDER, buffer)
                encoded = unpack(bytes(buffer))
            except OSError as error:
                if error.errno != errno.ENOTTY:
                    raise
                os.setxattr(self.descriptor, ATTRIBUTE, body)
                encoded = os.getxattr(self.descriptor, ATTRIBUTE)
        except OSError as error:
            if error.errno in {errno.EOPNOTSUPP, errno.ENODATA}:
                raise Refused(
                    f"{self.directory} is not on a mount of CFS; see 'cfs mount'"
                ) from error
            raise Refused(f"{self.directory}: {error.strerror}") from error
        reply: dict[str, Any] = msgspec.msgpack.decode(encoded)
        if "error" in reply:
            raise Refused(reply["error"])
        return reply


def handle_of(path: Path) -> bytes:
    """Return the proof that this process can reach a path on a mount. Raises Refused.

    It is empty if the mount runs an earlier release, which needs none.
    """
    try:
        return os.getxattr(path, HANDLE_ATTRIBUTE, follow_symlinks=False)
    except OSError as error:
        if error.errno in {errno.EOPNOTSUPP, errno.ENODATA}:
            return b""
        raise Refused(f"{path}: {error.strerror}") from error


@contextmanager
def open_control(directory: Path) -> Iterator[MountControl]:
    """Open a directory on a mount for control requests. Raises Refused."""
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise Refused(f"{directory}: {error.strerror}") from error
    try:
        yield MountControl(directory, descriptor)
    finally:
        os.close(descriptor)
