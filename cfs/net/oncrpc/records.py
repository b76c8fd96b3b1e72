"""Record marking: each fragment of a message follows a word with its length and a last bit."""

from __future__ import annotations

import socket
from collections.abc import Sequence

import trio

from cfs.net.oncrpc.xdr import XdrError, u32

FRAGMENTS_MAX = 1024
RECEIVE_BYTES = 1 << 16
STALL_S = 30.0
"""How long a peer may take to accept one message."""
_LAST = 1 << 31


class RecordStream:
    """Frames ONC RPC messages on a non-blocking socket, for one receiver and many senders."""

    def __init__(self, sock: socket.socket, limit: int) -> None:
        self._socket = sock
        self._limit = limit
        self._received = bytearray()
        self._sending = trio.StrictFIFOLock()

    async def receive(self) -> bytearray:
        """Return the next message. Raises EOFError, OSError, or XdrError above the limits."""
        message = bytearray()
        for _ in range(FRAGMENTS_MAX):
            mark = int.from_bytes(await self._read(4), "big")
            length = mark & ~_LAST
            if len(message) + length > self._limit:
                raise XdrError(f"a message has more than {self._limit} bytes")
            if message:
                message += await self._read(length)
            else:
                message = await self._read(length)
            if mark & _LAST:
                return message
        raise XdrError(f"a message has more than {FRAGMENTS_MAX} fragments")

    async def send(self, pieces: Sequence[bytes]) -> None:
        """Send one message. After OSError, TooSlowError or cancellation the stream is unusable."""
        left: list[bytes | memoryview] = [u32(_LAST | sum(map(len, pieces))), *pieces]
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            if self._write(left):
                return
            with trio.fail_after(STALL_S):
                while not self._write(left):
                    await trio.lowlevel.wait_writable(self._socket)
        finally:
            self._sending.release()

    def _write(self, left: list[bytes | memoryview]) -> bool:
        """Send as much of the pending buffers as the socket accepts; return whether all went.

        What was sent is removed from `left`.
        """
        try:
            sent = self._socket.sendmsg(left)
        except BlockingIOError:
            return False
        while left and sent >= len(left[0]):
            sent -= len(left.pop(0))
        if sent:
            left[0] = memoryview(left[0])[sent:]
        return not left

    async def _read(self, count: int) -> bytearray:
        received = self._received
        if count - len(received) > RECEIVE_BYTES:
            return await self._read_large(count)
        while len(received) < count:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                more = self._socket.recv(RECEIVE_BYTES)
            except BlockingIOError:
                continue
            if not more:
                raise EOFError
            received += more
        data = received[:count]
        del received[:count]
        return data

    async def _read_large(self, count: int) -> bytearray:
        data, at = bytearray(count), len(self._received)
        data[:at] = self._received
        self._received.clear()
        while at < count:
            try:
                more = self._socket.recv_into(memoryview(data)[at:])
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._socket)
                continue
            if not more:
                raise EOFError
            at += more
        return data
