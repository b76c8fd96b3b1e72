"""Keeps the copy of the access tables, and tells a restored metadata node what this node knows.

The file `access` in the node's directory is replaced atomically:

    byte 0        version (1)
    bytes 1..16   the root group's map epoch and log index, u64 big endian each
    bytes 17..    the tables, wrapped under the master key (`cfs.fs.root.access.copies`)
    last 4 bytes  the CRC-32C of all preceding bytes
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.last_state import KeepAccess, LastState, Position
from cfs.core.api.meta import Empty
from cfs.core.api.methods import STORE_KEEP_ACCESS, STORE_LAST_STATE
from cfs.core.errors import Corrupt, Unavailable
from cfs.core.formats import CHECK_BYTES, Format, has_check, with_check
from cfs.fs.disk.whole import StateFile
from cfs.fs.membership.view import ClusterView
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Threads

ACCESS_FILE = "access"
_FORMAT = Format(
    "a storage node's copy of the access tables",
    "a metadata restore does not use it, and asks for a review",
    levels=(levels.RECOVERIES,),
)
_HEAD = struct.Struct(">BQQ")


def encode_file(position: Position, wrapped: bytes) -> bytes:
    """Return the contents of the file."""
    return with_check(_HEAD.pack(_FORMAT.version, *position) + wrapped)


def decode_file(data: bytes) -> tuple[Position, bytes]:
    """Return a file's position and wrapped tables. Raises Corrupt, Newer."""
    if len(data) < _HEAD.size + CHECK_BYTES or not has_check(data):
        raise Corrupt(f"the file {ACCESS_FILE} is missing or damaged")
    if data[0] != _FORMAT.version:
        raise _FORMAT.later(data[0])
    _, epoch, index = _HEAD.unpack_from(data)
    return (epoch, index), data[_HEAD.size : -CHECK_BYTES]


class LastStateFiles:
    """Serves `store.keep_access` and `store.last_state`."""

    def __init__(
        self, file: StateFile, view: ClusterView, threads: Threads, was_answered: Callable[[], bool]
    ) -> None:
        """`was_answered` returns whether a root leader has answered a heartbeat of this process."""
        self._file = file
        self._view = view
        self._threads = threads
        self._was_answered = was_answered
        self._lock = trio.Lock()
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_KEEP_ACCESS, self._keep),
            **handles(STORE_LAST_STATE, self._tell),
        }

    async def _keep(self, _context: Context, request: KeepAccess, payload: Any) -> Empty:
        data = encode_file(request.position, bytes(payload))
        async with self._lock:
            stored = (0, 0)
            with suppress(Corrupt):
                stored = decode_file(await self._read())[0]
            if stored < request.position:
                try:
                    await self._threads.run(self._file.write, data)
                except OSError as error:
                    raise Unavailable(f"the file {ACCESS_FILE} is not written: {error}") from error
        await self._view.hold(request.position[0])
        return Empty()

    async def _tell(
        self, _context: Context, _request: Empty, _payload: Any
    ) -> tuple[LastState, Any]:
        data = await self._read()
        return LastState(map=self._view.map, has_stayed_up=self._was_answered()), data

    async def _read(self) -> bytes:
        try:
            return await self._threads.run(self._file.read) or b""
        except OSError:
            return b""  # the leader sends it again, and a restore asks the other nodes too
