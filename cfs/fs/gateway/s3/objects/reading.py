"""Reads S3 objects and byte ranges, streaming at the client's pace.

A file that a program changes in place while it is read fails the download: every piece that is
sent belongs to the version that the response's headers describe.
"""

from __future__ import annotations

import errno
import os
import re
from contextlib import aclosing
from typing import NamedTuple

import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.tree import Bucket, ObjectFile, Principal
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import Buffer, Pieces
from cfs.net.ports import Threads

PIECE_BYTES = 1 << 20
SUMMED_BYTES_MAX = 5 << 30
"""The largest object checksummed during a copy; also AWS's limit for `CopyObject`."""
_RANGE = re.compile(r"bytes\s*=\s*(?:([0-9]{1,30})\s*)?-\s*([0-9]{0,30})")
_EXACT = re.compile(r"bytes=([0-9]{1,18})-([0-9]{1,18})")


class Span(NamedTuple):
    """The half-open byte range `[start, stop)` of an S3 object."""

    start: int
    stop: int


def parse_range(header: str | None, size: int) -> Span | None:
    """Parse a `range` header; None means the entire object. Raises InvalidRange.

    Multiple or malformed ranges are ignored, as RFC 9110 allows.
    """
    match = _RANGE.fullmatch(header.strip()) if header else None
    if match is None or not (match[1] or match[2]):
        return None
    if not match[1]:
        start, stop = max(0, size - int(match[2])), size
        bad = not int(match[2]) or not size
    else:
        start = int(match[1])
        stop = min(size, int(match[2]) + 1) if match[2] else size
        if match[2] and int(match[2]) < start:
            return None
        bad = start >= size
    if bad:
        raise S3Error(
            "InvalidRange",
            "the object ends before this range",
            ActualObjectSize=str(size),
            RangeRequested=header or "",
        )
    return Span(start, stop)


def exact_range(text: str, size: int) -> Span:
    """Parse `x-amz-copy-source-range`, which must lie entirely within the S3 object."""
    match = _EXACT.fullmatch(text.strip())
    if match is None or int(match[2]) < int(match[1]):
        raise S3Error(
            "InvalidArgument", f"x-amz-copy-source-range must be bytes=FIRST-LAST, not {text}"
        )
    if int(match[2]) >= size:
        raise S3Error(
            "InvalidRange",
            f"the source has {size} bytes",
            ActualObjectSize=str(size),
            RangeRequested=text,
        )
    return Span(int(match[1]), int(match[2]) + 1)


async def read(files: Files, file: ObjectFile, principal: Principal, span: Span) -> Buffer | Pieces:
    """Read a byte range of an S3 object: as a buffer if it is small, otherwise as a stream."""
    pieces = _pieces(files, file.attr, principal, span)
    await anext(pieces)  # opens the file; from here on the generator always closes it
    if span.stop - span.start > PIECE_BYTES:
        return pieces
    async with aclosing(pieces):
        return b"".join([bytes(piece) async for piece in pieces])


async def checksum(
    files: Files, file: ObjectFile, principal: Principal, name: str, threads: Threads, span: Span
) -> str:
    """Read a range of an S3 object and return its base64 checksum. Raises InvalidRequest."""
    digest, size = digests.make(name), span.stop - span.start
    if size > SUMMED_BYTES_MAX:
        raise S3Error(
            "InvalidRequest",
            (
                "cannot compute a new checksum for a copy larger than 5 GiB; omit "
                "x-amz-checksum-algorithm"
            ),
        )
    if size:
        async with aclosing(_pieces(files, file.attr, principal, span)) as pieces:
            async for piece in pieces:
                await threads.run(digest.update, piece)
    return digests.encode(digest.digest())


async def check_unchanged(files: Files, attr: Attr) -> None:
    """Raise ENOENT if an S3 object's file was modified since its attributes were read.

    A replaced object raises the same error.
    """
    if (await files.getattr(attr.ino)).data_version != attr.data_version:
        raise FsError(errno.ENOENT, "a program changed the file while it was read")


async def _pieces(files: Files, attr: Attr, principal: Principal, span: Span) -> Pieces:
    handle = await files.open(attr.ino, os.O_RDONLY, caller=principal.caller)
    try:
        yield b""
        at = span.start
        async with aclosing(files.range_reader.read(handle, at, span.stop)) as pieces:
            async for data in pieces:
                await check_unchanged(files, attr)
                at += len(data)
                yield data
                del data  # its buffer can take another piece
        if at < span.stop:
            await check_unchanged(files, attr)
            raise FsError(errno.EIO, "the file was truncated while it was read")
    finally:
        with trio.CancelScope(shield=True):
            await files.release(handle)


async def copy_span(
    files: Files, file: ObjectFile, bucket: Bucket, target: int, to: int, span: Span
) -> None:
    """Copy a byte range of an object into an open file by reference, as the bucket's user."""
    source = await files.open(file.attr.ino, os.O_RDONLY, caller=bucket.principal.caller)
    try:
        at = span.start
        while at < span.stop:
            done = await files.copy_file_range(
                source, at, target, to + at - span.start, span.stop - at
            )
            if not done:
                raise S3Error("ServiceUnavailable", "the source was truncated during the copy")
            at += done
        await check_unchanged(files, file.attr)
    finally:
        with trio.CancelScope(shield=True):
            await files.release(source)
