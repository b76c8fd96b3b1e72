"""External Data Representation (RFC 4506): big-endian values, padded to four bytes."""

from __future__ import annotations

import struct
from collections.abc import Iterable

from cfs.core.errors import Malformed

_U32, _U64 = struct.Struct(">I"), struct.Struct(">Q")
u32, u64 = _U32.pack, _U64.pack
FALSE, TRUE = u32(0), u32(1)


class XdrError(Malformed):
    """A message is truncated, or has a value outside the range of its type."""


def padding(length: int) -> bytes:
    """Return the zeroes that follow `length` bytes of data."""
    return bytes(-length & 3)


def opaque(data: bytes) -> bytes:
    """Encode a string or variable-length opaque data."""
    return u32(len(data)) + data + padding(len(data))


def linked_list(items: Iterable[bytes]) -> bytes:
    """Encode a list in which each item points to the next."""
    return b"".join(TRUE + item for item in items) + FALSE


class Decoder:
    """Reads the values of one message in order. Every method raises only XdrError."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes | bytearray | memoryview) -> None:
        self._data = memoryview(data)
        self._at = 0

    def numbers(self, layout: struct.Struct) -> tuple[int, ...]:
        """Decode several XDR integers at once."""
        try:
            values = layout.unpack_from(self._data, self._at)
        except struct.error:
            raise XdrError("the message is truncated") from None
        self._at += layout.size
        return values

    def u32(self) -> int:
        """Read an unsigned 32-bit integer."""
        return self.numbers(_U32)[0]

    def u64(self) -> int:
        """Read an unsigned 64-bit integer."""
        return self.numbers(_U64)[0]

    def up_to(self, highest: int) -> int:
        """Decode an XDR enumeration or count."""
        value = self.numbers(_U32)[0]
        if value > highest:
            raise XdrError(f"{value} is above the limit of {highest}")
        return value

    def flag(self) -> bool:
        """Decode an XDR boolean."""
        return bool(self.up_to(1))

    def view(self, limit: int) -> memoryview:
        """Read variable-length data of at most `limit` bytes, without copying it."""
        length = self.up_to(limit)
        start = self._at
        self._at += (length + 3) & ~3
        if self._at > len(self._data):
            raise XdrError("the message is truncated")
        return self._data[start : start + length]

    def opaque(self, limit: int) -> bytes:
        """Read a string or variable-length data of at most `limit` bytes."""
        return bytes(self.view(limit))

    def rest(self) -> memoryview:
        """Return the unread bytes without consuming them."""
        return self._data[self._at :]
