"""Makes single RPC calls, each on a socket of its own: callbacks and port mapper requests."""

from __future__ import annotations

import os
import secrets
import socket
from contextlib import suppress
from typing import NamedTuple

import trio

from cfs.core.errors import Unavailable
from cfs.net.oncrpc.message import decode_reply, encode_call
from cfs.net.oncrpc.records import RecordStream
from cfs.net.oncrpc.xdr import Decoder

TIMEOUT_S = 3.0
REPLY_BYTES_MAX = 8192


class Target(NamedTuple):
    """A server: an IP address and port, or the path of a Unix socket."""

    address: tuple[str, int] | str
    stream: bool = True
    source: str = ""
    """The local IP address to call from."""


async def call(
    target: Target,
    program: int,
    version: int,
    procedure: int,
    arguments: bytes,
    *,
    one_way: bool = False,
) -> Decoder:
    """Call a procedure once and return its results. Raises Unavailable, Refused, XdrError.

    A `one_way` call has no results, and its server may or may not acknowledge it.
    """
    xid = secrets.randbits(32)
    message = encode_call(xid, program, version, procedure, arguments)
    kind = socket.SOCK_STREAM if target.stream else socket.SOCK_DGRAM
    sent = False
    try:
        with trio.fail_after(TIMEOUT_S), socket.socket(_family(target), kind) as sock:
            await _connect(sock, target)
            if target.stream:
                stream = RecordStream(sock, REPLY_BYTES_MAX)
                await stream.send((message,))
                sent = True
                # Linux discards unread calls when a connection closes, so even one-way calls wait.
                return decode_reply(await stream.receive(), xid)
            sock.send(message)
            if not one_way:
                await trio.lowlevel.wait_readable(sock)
                return decode_reply(sock.recv(REPLY_BYTES_MAX), xid)
    except (OSError, EOFError, trio.TooSlowError) as error:
        if not (one_way and sent):
            reason = str(error) or "no reply"
            raise Unavailable(f"RPC program {program} at {target.address}: {reason}") from None
    return Decoder(b"")


def _family(target: Target) -> int:
    if isinstance(target.address, str):
        return socket.AF_UNIX
    return socket.AF_INET6 if ":" in target.address[0] else socket.AF_INET


async def _connect(sock: socket.socket, target: Target) -> None:
    sock.setblocking(False)
    if target.source:
        sock.bind((target.source, 0))
    with suppress(BlockingIOError):
        sock.connect(target.address)
    await trio.lowlevel.wait_writable(sock)
    if number := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))
