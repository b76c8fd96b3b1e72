"""Gives a mount an order (`cfs.fs.gateway.fuse.orders`), whichever binding serves it."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.orders import ATTRIBUTE, Order


class AskedMount:
    """A directory on a mount, open: orders are about it."""

    def __init__(self, directory: Path, descriptor: int) -> None:
        self.directory = directory
        self._descriptor = descriptor

    def flush(self) -> None:
        """Have the kernel hand over every page that it would write back later."""
        ctypes.CDLL(None).syncfs(self._descriptor)

    def sync(self) -> None:
        """Make everything durable that was done through the mount. Raises Refused, OSError."""
        from cfs.fs.gateway.fuse.kernel.controls import SYNC  # noqa: PLC0415 - it comes with a whole client

        self.flush()
        try:
            fcntl.ioctl(self._descriptor, SYNC)
        except OSError as error:
            if error.errno != errno.ENOTTY:
                raise
            self.ask(Order(sync=True))

    def ask(self, order: Order) -> dict[str, Any]:
        """Give an order; give the answer. Raises Refused."""
        from cfs.fs.gateway.fuse.kernel.controls import ORDER, pack, unpack  # noqa: PLC0415 - as above

        body = msgspec.msgpack.encode(order)
        buffer = bytearray(pack(body))
        try:
            try:
                fcntl.ioctl(self._descriptor, ORDER, buffer)
                said = unpack(bytes(buffer))
            except OSError as error:
                if error.errno != errno.ENOTTY:
                    raise
                os.setxattr(self._descriptor, ATTRIBUTE, body)
                said = os.getxattr(self._descriptor, ATTRIBUTE)
        except OSError as error:
            if error.errno in {errno.EOPNOTSUPP, errno.ENODATA}:
                raise Refused(
                    f"{self.directory} is not on a mount of CFS; see 'cfs mount'"
                ) from error
            raise Refused(f"{self.directory}: {error.strerror}") from error
        answer: dict[str, Any] = msgspec.msgpack.decode(said)
        if "error" in answer:
            raise Refused(answer["error"])
        return answer


@contextmanager
def asked_mount(directory: Path) -> Iterator[AskedMount]:
    """Open a directory on a mount, to give orders there. Raises Refused."""
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise Refused(f"{directory}: {error.strerror}") from error
    try:
        yield AskedMount(directory, descriptor)
    finally:
        os.close(descriptor)
