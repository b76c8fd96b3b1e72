"""Decodes an S3 request body and verifies its declared length, checksums and signatures.

Some clients use the `aws-chunked` encoding, with signed or unsigned chunks and optional trailers.
`receive_into` removes the framing, and the data goes straight from the socket to the caller's
buffer.

    size[;chunk-signature=HEX] CRLF  bytes CRLF  ...  0[;chunk-signature=HEX] CRLF
    [name:value CRLF ...] [x-amz-trailer-signature:HEX CRLF] CRLF

Hashing is the slowest step, so it is deferred. The work is queued in order in `due`, and the caller
may run it in a thread (`run_hashing`). `finish` runs the remainder and verifies the results.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping

from cfs.fs.gateway.s3.auth.signature import UNSIGNED
from cfs.fs.gateway.s3.auth.signed import Signed
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.digests import Digest
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.http.message import Request

STREAMING = "STREAMING-"
SIGNED_CHUNKS = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
SIGNED_CHUNKS_TRAILER = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"
UNSIGNED_TRAILER = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
LINE_BYTES_MAX = 4096
TRAILERS_MAX = 16
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,12})(?:;chunk-signature=([0-9a-f]{64}))?")
_EMPTY = hashlib.sha256().hexdigest()


class Payload:
    """A reader that decodes and verifies the body of an S3 request."""

    def __init__(
        self, request: Request, signed: Signed | None, *, md5: bool = False, summed: bool = True
    ) -> None:
        """Set up decoding and verification from the request's headers. Raises S3Error.

        `md5` computes the MD5 even if the client sent none. `summed` means that checksum headers
        describe this body, rather than the object that the request refers to.
        """
        headers = request.headers
        declared = headers.get("x-amz-content-sha256", UNSIGNED) if signed else UNSIGNED
        if declared == UNSIGNED and _is_wrapped(headers):
            declared = UNSIGNED_TRAILER
        self._body = request.body
        self._signed = signed
        self._wrapped = declared.startswith(STREAMING)
        self._trailing = self._wrapped and declared.endswith("-TRAILER")
        if self._wrapped and declared not in {
            SIGNED_CHUNKS,
            SIGNED_CHUNKS_TRAILER,
            UNSIGNED_TRAILER,
        }:
            raise S3Error(
                "NotImplemented", f"the payload signing method {declared} is not supported"
            )
        self._previous = signed.signature if signed and declared != UNSIGNED_TRAILER else ""
        self.length = self._length_of(headers.get("x-amz-decoded-content-length"))
        self.received = 0
        self._digests: list[Digest] = []
        self._wanted: list[tuple[Digest, bytes, S3Error]] = []
        self.due: list[Callable[[], None]] = []
        self.md5: Digest | None = None
        self.checksum: tuple[str, Digest] | None = None
        """The name and running digest of the checksum algorithm that the client chose."""
        self.sums: dict[str, Digest] = {}
        """The running digests of all checksums to store, by algorithm."""
        self._left = 0
        self._open = True
        self._chunk: Digest | None = None
        self._chunk_signature = ""
        self._first = True
        self._announced = ""
        """The name of an announced HTTP checksum trailer that has not arrived yet."""
        if md5 or "content-md5" in headers:
            self.md5 = self._digest(hashlib.md5(usedforsecurity=False))
        if "content-md5" in headers:
            wanted = digests.decode(headers["content-md5"], 16, "content-md5", "InvalidDigest")
            assert self.md5 is not None
            mismatch = S3Error("BadDigest", "the body's MD5 does not match content-md5")
            self._wanted.append((self.md5, wanted, mismatch))
        if not self._wrapped and declared != UNSIGNED:
            self._want_sha256(declared)
        if summed:
            self._choose_checksum(headers)

    def compute(self, name: str) -> None:
        """Also compute the checksum with this name, if any. Call it before the first read."""
        if name and name not in self.sums:
            self.sums[name] = self._digest(digests.make(name))

    def _length_of(self, decoded: str | None) -> int | None:
        if not self._wrapped:
            return self._body.length
        length = read_decimal(decoded or "")
        if length is None:
            raise S3Error("MissingContentLength", "x-amz-decoded-content-length is missing")
        return length

    def _want_sha256(self, declared: str) -> None:
        if not re.fullmatch("[0-9a-f]{64}", declared):
            raise S3Error("InvalidArgument", f"x-amz-content-sha256 cannot be {declared}")
        mismatch = S3Error(
            "XAmzContentSHA256Mismatch", "the body does not match x-amz-content-sha256"
        )
        self._wanted.append((self._digest(hashlib.sha256()), bytes.fromhex(declared), mismatch))

    def _choose_checksum(self, headers: Mapping[str, str]) -> None:
        given = digests.named_in(headers)
        trailer = headers.get("x-amz-trailer", "").strip().lower()
        if trailer.startswith(digests.PREFIX):
            self._announced = trailer
            given.append(trailer.removeprefix(digests.PREFIX))
        if len(given) > 1:
            raise S3Error("InvalidRequest", "a request may have only one checksum")
        chosen = headers.get("x-amz-sdk-checksum-algorithm", "").lower()
        chosen = chosen or headers.get("x-amz-checksum-algorithm", "").lower()
        if not given and not chosen:
            return
        name = given[0] if given else chosen
        self.sums[name] = self._digest(digests.make(name))
        self.checksum = name, self.sums[name]
        if digests.PREFIX + name in headers:
            self._want_checksum(headers[digests.PREFIX + name])

    def _want_checksum(self, value: str) -> None:
        assert self.checksum is not None
        name, digest = self.checksum
        wanted = digests.decode(value, digests.size_of(name), digests.PREFIX + name)
        mismatch = S3Error(
            "BadDigest", f"the body's {name.upper()} does not match the checksum in the request"
        )
        self._wanted.append((digest, wanted, mismatch))

    def _digest(self, digest: Digest) -> Digest:
        self._digests.append(digest)
        return digest

    # --- reading

    async def receive_into(self, buffer: memoryview) -> int:
        """Read part of an S3 request body into a buffer; return the byte count, or 0 at the end.

        Raises S3Error, BadRequest.
        """
        if self._wrapped:
            count = await self._unwrap(buffer)
        else:
            count = await self._body.receive_into(buffer)
        if not count:
            self._end()
            return 0
        self.received += count
        if self._digests or self._chunk is not None:
            taken, chunk = buffer[:count], self._chunk
            self.due.append(lambda: self._take(taken, chunk))
        return count

    async def expect_end(self) -> None:
        """Read what follows the declared length of a body. Raises S3Error if that has data."""
        if await self.receive_into(memoryview(bytearray(1))):
            raise S3Error("IncompleteBody", f"the body has more than {self.length} bytes")

    async def read(self, max_bytes: int) -> bytes:
        """Read and verify the entire body. Raises S3Error, also if it exceeds the size limit."""
        if (self.length or 0) > max_bytes:
            raise S3Error(
                "EntityTooLarge", f"the request body exceeds the limit of {max_bytes} bytes"
            )
        data = bytearray(max_bytes + 1 if self.length is None else self.length + 1)
        view, size = memoryview(data), 0
        while count := await self.receive_into(view[size:]):
            size += count
            run_hashing(self.take_due())  # or a million short chunks would each queue work
            if size > max_bytes:
                raise S3Error(
                    "EntityTooLarge", f"the request body exceeds the limit of {max_bytes} bytes"
                )
        self.finish()
        return bytes(view[:size])

    def take_due(self) -> list[Callable[[], None]]:
        """Dequeue the pending checksum computations of an S3 request body.

        They must run in order and before any later ones.
        """
        due, self.due = self.due, []
        return due

    def finish(self) -> None:
        """Verify the body's checksums after its last byte has been read. Raises S3Error."""
        run_hashing(self.take_due())
        for digest, wanted, mismatch in self._wanted:
            if digest.digest() != wanted:
                raise mismatch

    def _take(self, data: memoryview, chunk: Digest | None) -> None:
        if chunk is not None:
            chunk.update(data)
        for digest in self._digests:
            digest.update(data)

    def _end(self) -> None:
        if self.length is not None and self.received != self.length:
            message = f"the body has {self.received} bytes, not {self.length}"
            raise S3Error("IncompleteBody", message)
        if self._announced:
            raise S3Error("IncompleteBody", f"the body lacks its trailer {self._announced}")

    # --- aws-chunked decoding

    async def _unwrap(self, buffer: memoryview) -> int:
        if not self._left:
            if not self._open:
                return 0
            await self._next_chunk()
            if not self._left:
                self._open = False
                await self._trailers()
                return 0
        count = await self._body.receive_into(buffer[: self._left])
        if not count:
            raise S3Error("IncompleteBody", "the body ends within a chunk")
        self._left -= count
        return count

    async def _next_chunk(self) -> None:
        if not self._first:
            if await self._line(strict=True):
                raise S3Error("IncompleteBody", "a chunk is longer than its declared size")
            self._close_chunk()
        self._first = False
        match = _CHUNK.fullmatch(await self._line(strict=True))
        if match is None or bool(match[2]) != bool(self._previous):
            raise S3Error("InvalidRequest", "a chunk does not begin with its size and signature")
        self._left = int(match[1], 16)
        if match[2]:
            self._chunk, self._chunk_signature = hashlib.sha256(), match[2].decode()
            if not self._left:
                self._close_chunk()

    def _close_chunk(self) -> None:
        """Queue the signature check for the body chunk that just ended."""
        chunk, declared = self._chunk, self._chunk_signature
        if chunk is None:
            return
        self._chunk = None

        def compare() -> None:
            assert self._signed is not None
            digest = chunk.digest().hex()
            expected = self._signed.sign("PAYLOAD", self._previous, _EMPTY, digest)
            if expected != declared:
                raise S3Error(
                    "SignatureDoesNotMatch", "the signature of a body chunk does not match"
                )
            self._previous = expected

        self.due.append(compare)

    async def _trailers(self) -> None:
        if not self._trailing:
            await self._line()
            return
        lines: list[bytes] = []
        signature = ""
        for _ in range(TRAILERS_MAX):
            line = await self._line()
            if not line:
                break
            name, _, value = line.decode("latin-1").partition(":")
            name, value = name.strip().lower(), value.strip()
            if name == "x-amz-trailer-signature":
                signature = value
                continue
            lines.append(f"{name}:{value}\n".encode("latin-1"))
            if self.checksum is not None and name == digests.PREFIX + self.checksum[0]:
                self._want_checksum(value)
                self._announced = ""
            elif name.startswith(digests.PREFIX) and not self._announced:
                raise S3Error("InvalidRequest", f"x-amz-trailer does not announce {name}")
        if self._previous:
            self.due.append(lambda: self._compare_trailer(lines, signature))

    def _compare_trailer(self, lines: list[bytes], declared: str) -> None:
        assert self._signed is not None
        digest = hashlib.sha256(b"".join(lines)).hexdigest()
        if self._signed.sign("TRAILER", self._previous, digest) != declared:
            raise S3Error(
                "SignatureDoesNotMatch", "the signature of the body's trailer does not match"
            )

    async def _line(self, *, strict: bool = False) -> bytes:
        """Read a line of a chunked request body; `strict` requires CRLF, as around a chunk.

        Some SDKs end a trailer with a bare LF.
        """
        line = await self._body.line(LINE_BYTES_MAX)
        if line.endswith(b"\n"):
            if strict and not line.endswith(b"\r\n"):
                raise S3Error("InvalidRequest", "the lines around a chunk must end with CRLF")
            return line.rstrip(b"\r\n")
        if not line and not self._open:  # some clients omit the final line
            return b""
        raise S3Error("IncompleteBody", "the body ends before its last chunk")


def _is_wrapped(headers: Mapping[str, str]) -> bool:
    """Return whether an unsigned body is `aws-chunked`; SDKs use that even without keys."""
    encoding = headers.get("content-encoding", "")
    return "aws-chunked" in encoding and "x-amz-decoded-content-length" in headers


def run_hashing(due: list[Callable[[], None]]) -> None:
    """Run queued hashing work in order, in any thread. Raises S3Error."""
    for step in due:
        step()
