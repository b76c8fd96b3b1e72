"""The checksum algorithms that S3 clients can use, and their base64 encoding."""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Callable, Iterable
from typing import Protocol

import crc32c
from awscrt import checksums

from cfs.fs.gateway.s3.protocol.errors import S3Error

PREFIX = "x-amz-checksum-"
Buffer = bytes | bytearray | memoryview


class Digest(Protocol):
    """An incremental checksum with the interface of `hashlib`."""

    def update(self, data: Buffer, /) -> None: ...
    def digest(self) -> bytes: ...


class _Crc:
    """Adapts a CRC function to the `hashlib` interface."""

    def __init__(self, step: Callable[[Buffer, int], int], size: int) -> None:
        self._step = step
        self._size = size
        self._value = 0

    def update(self, data: Buffer, /) -> None:
        self._value = self._step(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size, "big")


ALGORITHMS: dict[str, Callable[[], Digest]] = {
    "crc32": lambda: _Crc(checksums.crc32, 4),
    "crc32c": lambda: _Crc(crc32c.crc32c, 4),
    "crc64nvme": lambda: _Crc(checksums.crc64nvme, 8),
    "sha1": lambda: hashlib.sha1(usedforsecurity=False),
    "sha256": hashlib.sha256,
    "sha512": hashlib.sha512,
    "md5": lambda: hashlib.md5(usedforsecurity=False),
}
"""Checksum constructors, by the suffix of their `x-amz-checksum-` header."""


def named_in(headers: Iterable[str]) -> list[str]:
    """Return the checksum algorithms in these header names, including unsupported ones."""
    names = (name.removeprefix(PREFIX) for name in headers if name.startswith(PREFIX))
    return [name for name in names if name not in {"algorithm", "mode", "type"}]


def make(name: str) -> Digest:
    """Create an incremental checksum. Raises InvalidRequest for an unsupported algorithm."""
    if name not in ALGORITHMS:
        supported = ", ".join(ALGORITHMS).upper()
        raise S3Error(
            "InvalidRequest",
            f"the checksum algorithm {name.upper()} is not supported; use one of {supported}",
        )
    return ALGORITHMS[name]()


def size_of(name: str) -> int:
    """Return an algorithm's checksum size in bytes. Raises InvalidRequest."""
    return len(make(name).digest())


def decode(text: str, size: int, what: str, code: str = "InvalidRequest") -> bytes:
    """Decode a base64 digest of `size` bytes. Raises S3Error with `code`."""
    try:
        value = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        value = b""
    if len(value) != size:
        raise S3Error(code, f"{what} is not {size} bytes in base64: {text}")
    return value


def encode(value: bytes) -> str:
    """Encode a digest as base64."""
    return base64.b64encode(value).decode()
