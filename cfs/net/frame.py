"""The wire format of an RPC frame.

All integers big endian; 40 bytes of header, then `message_bytes` of msgpack, then `payload_bytes`
of raw bytes that never enter msgpack:

    offset  size  field
         0     3  magic      "CFS"
         3     1  version    1
         4     1  kind       see `Kind`
         5     1  flags      0; a bit that is not known is malformed
         6     2  method     number in `cfs.core.api.methods`; 0 where none applies
         8     8  request    id, chosen by the caller, unique among its calls on this connection
        16     4  message    length of the msgpack part, at most 8 MiB
        20     4  payload    length of the raw part, at most 16 MiB
        24     8  epoch      of the sender's cluster map
        32     4  deadline   ms the caller still waits; 0: no limit (requests only)
        36     4  crc32c     of bytes 0..35

Kinds: a connection starts with one HELLO from each side. A REQUEST is answered by one REPLY or
ERROR with its id, or not at all after a CANCEL. An ERROR with request id 0 tells why the
connection is closed. ONEWAY is not answered. PING is answered by PONG at once.

Bytes are protected by the transport (TLS); the checksum distinguishes a foreign protocol, a corrupt
stream and a later version, which keeps the header's length and checksum. Every release sends
HELLO in version 1, so that a refusal can name the versions involved.
"""

from __future__ import annotations

import enum
import struct
from typing import Any

import msgspec
from crc32c import crc32c

from cfs.core.errors import Malformed
from cfs.core.formats import Format

Buffer = bytes | bytearray | memoryview
"""The buffer types that can be sent over an RPC connection."""
Received = bytes | memoryview
"""The type of bytes received over RPC, which the recipient owns and may keep.

They are never overwritten.
"""

_FORMAT = Format("a frame", "the connection ends")
MAGIC = b"CFS" + bytes([_FORMAT.version])
HEADER_BYTES = 40
MESSAGE_BYTES_MAX = 8 << 20
"""The size limit of the msgpack message in an RPC frame.

`meta.readdir` and `meta.layout` replies stay far below it.
"""
PAYLOAD_BYTES_MAX = 16 << 20
"""The maximum size of an RPC frame's bulk payload.

A fragment is at most a 4 MiB segment, and snapshots are chunked.
"""

_HEADER = struct.Struct(">4sBBHQIIQII")
_CRC = struct.Struct(">I")
_CRC_AT = HEADER_BYTES - 4
assert _HEADER.size == HEADER_BYTES

_ENCODER = msgspec.msgpack.Encoder()
_BLANK = bytes(HEADER_BYTES)
_DEADLINE_MS_MAX = 0xFFFF_FFFF


class Kind(enum.IntEnum):
    """The type of an RPC frame, such as request, reply or ping."""

    HELLO = 1
    REQUEST = 2
    REPLY = 3
    ERROR = 4
    CANCEL = 5
    ONEWAY = 6
    PING = 7
    PONG = 8


_KINDS = frozenset(int(kind) for kind in Kind)


class Header(msgspec.Struct, frozen=True, gc=False):
    """The parsed and validated header of an RPC frame."""

    kind: int
    method: int
    request: int
    message_bytes: int
    payload_bytes: int
    epoch: int
    deadline_ms: int


def encode(
    kind: int,
    message: Any = None,
    *,
    method: int = 0,
    request: int = 0,
    payload_bytes: int = 0,
    epoch: int = 0,
    deadline_ms: int = 0,
) -> bytearray:
    """Encode an RPC frame's header and msgpack message; any bulk payload is sent after them.

    `message` None leaves the msgpack part out. Raises Malformed when a bound is exceeded.
    """
    frame = bytearray(_BLANK)
    if message is not None:
        _ENCODER.encode_into(message, frame, HEADER_BYTES)
    message_bytes = len(frame) - HEADER_BYTES
    if message_bytes > MESSAGE_BYTES_MAX or payload_bytes > PAYLOAD_BYTES_MAX:
        raise Malformed(
            f"message of {message_bytes} and payload of {payload_bytes} bytes exceed "
            f"the frame limits ({MESSAGE_BYTES_MAX}, {PAYLOAD_BYTES_MAX}): send less at "
            "a time"
        )
    _HEADER.pack_into(
        frame,
        0,
        MAGIC,
        kind,
        0,
        method,
        request,
        message_bytes,
        payload_bytes,
        epoch,
        min(deadline_ms, _DEADLINE_MS_MAX),
        0,
    )
    _CRC.pack_into(frame, _CRC_AT, crc32c(frame[:_CRC_AT]))
    return frame


def parse_header(buffer: bytearray | bytes | memoryview, offset: int = 0) -> Header:
    """Validate and parse the RPC frame header at `offset`.

    Raises Malformed, whose `detail["reason"]` selects the error counter.
    """
    magic, kind, flags, method, request, message_bytes, payload_bytes, epoch, deadline_ms, crc = (
        _HEADER.unpack_from(buffer, offset)
    )
    if magic != MAGIC and magic[:3] != MAGIC[:3]:
        raise Malformed("the received bytes are not a CFS frame", reason="magic")
    if crc != crc32c(buffer[offset : offset + _CRC_AT]):
        raise Malformed("the header's checksum does not match", reason="checksum")
    if magic != MAGIC:
        raise Malformed(str(_FORMAT.later(magic[3])), reason="version")
    if kind not in _KINDS or flags:
        raise Malformed(f"frame of unknown kind {kind} or flags {flags}", reason="kind")
    if message_bytes > MESSAGE_BYTES_MAX or payload_bytes > PAYLOAD_BYTES_MAX:
        raise Malformed(
            f"frame of {message_bytes} + {payload_bytes} bytes exceeds the size limits",
            reason="oversized",
        )
    return Header(kind, method, request, message_bytes, payload_bytes, epoch, deadline_ms)
