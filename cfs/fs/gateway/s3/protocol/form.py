"""Parses a `multipart/form-data` upload: the fields, followed by a streamed file.

As in S3, anything after the file is read and ignored.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import Body, Request

FIELDS_BYTES_MAX = 20 << 10
"""Maximum total size of an upload form's fields, excluding the file."""
HEADS_BYTES_MAX = 64 << 10
"""Maximum total size of a form's part headers: three times S3's limit before the file."""
LINE_BYTES_MAX = 4096
READ_BYTES = 256 << 10
REST_BYTES_MAX = 64 << 10
"""Maximum bytes read and discarded after the file in an HTML upload form.

They are drained so that the client gets the response.
"""
_BOUNDARY = re.compile(
    r"multipart/form-data\s*;.*?\bboundary=(?:\"([^\"]+)\"|([^;\s]+))", re.IGNORECASE
)
_NAMES = re.compile(rb";\s*(name|filename)=(?:\"((?:[^\"\\]|\\.)*)\"|([^;\s]+))", re.IGNORECASE)


@dataclass(slots=True)
class Form:
    """A parsed upload form. Field names are in lower case."""

    fields: dict[str, str]
    file: FormFile
    file_name: str

    @property
    def filled(self) -> dict[str, str]:
        """The fields, with the file's name wherever they have `${filename}`."""
        return {n: value.replace("${filename}", self.file_name) for n, value in self.fields.items()}

    @property
    def key(self) -> str:
        """The key of the S3 object."""
        return self.filled.get("key", "")


class FormFile:
    """The file in an HTML upload form, read as a stream that ends at the next MIME boundary."""

    length: int | None = None

    def __init__(self, body: Body, delimiter: bytes) -> None:
        self._body = body
        self._delimiter = b"\r\n" + delimiter
        self._held = bytearray()
        """Received bytes that have not yet been returned to the reader."""
        self._ended = False
        self._delivered = 0
        self.min_bytes, self.max_bytes = 0, 1 << 62
        """The minimum and maximum file size that the POST policy allows."""

    async def receive_into(self, buffer: memoryview) -> int:
        """Read file data into a buffer. Raises S3Error, also if the size violates the policy."""
        while not self._ended:
            at = self._held.find(self._delimiter)
            ready = at if at >= 0 else len(self._held) - len(self._delimiter) + 1
            if ready > 0:
                return self._deliver(buffer, min(ready, len(buffer)))
            if at == 0:
                await self._end()
                break
            more = memoryview(bytearray(READ_BYTES))
            count = await self._body.receive_into(more)
            if not count:
                raise S3Error("IncompleteBody", "the form ends within its file")
            self._held += more[:count]
        return 0

    def _deliver(self, buffer: memoryview, count: int) -> int:
        buffer[:count] = self._held[:count]
        del self._held[:count]
        self._delivered += count
        if self._delivered > self.max_bytes:
            raise S3Error(
                "EntityTooLarge", f"the file exceeds the policy's maximum of {self.max_bytes} bytes"
            )
        return count

    async def _end(self) -> None:
        self._ended = True
        rest, buffer = 0, memoryview(bytearray(LINE_BYTES_MAX))
        while rest < REST_BYTES_MAX and (count := await self._body.receive_into(buffer)):
            rest += count
        if self._delivered < self.min_bytes:
            raise S3Error(
                "EntityTooSmall",
                f"the file is below the policy's minimum of {self.min_bytes} bytes",
            )

    async def line(self, max_bytes: int) -> bytes:
        """Raise NotImplementedError: a form's file cannot be read by line."""
        raise NotImplementedError

    async def read(self, max_bytes: int) -> bytes:
        """Raise NotImplementedError: a form's file can only be streamed."""
        raise NotImplementedError


async def read_form(request: Request) -> Form:
    """Read the fields of an HTML upload form that precede its file. Raises S3Error, BadRequest."""
    match = _BOUNDARY.match(request.headers.get("content-type", ""))
    if match is None:
        raise S3Error(
            "InvalidRequest", "a POST upload must have the content type multipart/form-data"
        )
    delimiter = b"--" + (match[1] or match[2]).encode("latin-1")
    fields: dict[str, str] = {}
    size = len(await _value(request.body, delimiter, FIELDS_BYTES_MAX))  # the preamble
    heads_left = HEADS_BYTES_MAX
    while True:
        name, file_name, heads_left = await _part(request.body, heads_left)
        if name == "file":
            if (
                size + len(file_name) * "".join(fields.values()).count("${filename}")
                > FIELDS_BYTES_MAX
            ):
                raise _too_long()
            return Form(fields, FormFile(request.body, delimiter), file_name)
        value = await _value(request.body, delimiter, FIELDS_BYTES_MAX - size)
        size += len(value)
        fields[name] = value.decode("utf-8", "surrogateescape")


async def _part(body: Body, left: int) -> tuple[str, str, int]:
    """Read a form part's headers; return its name, file name and remaining header budget."""
    names: dict[str, str] = {}
    while line := (raw := await body.line(LINE_BYTES_MAX)).strip():
        left -= len(raw)
        if left < 0:
            raise S3Error(
                "MaxPostPreDataLengthExceeded",
                f"the form's part headers exceed the limit of {HEADS_BYTES_MAX} bytes",
            )
        if line.lower().startswith(b"content-disposition:"):
            for kind, quoted, plain in _NAMES.findall(line):
                text = quoted.replace(b'\\"', b'"').replace(b"%22", b'"') or plain
                names[kind.decode().lower()] = text.decode("utf-8", "surrogateescape")
    if "name" not in names:
        raise S3Error("MalformedPOSTRequest", "the form has no field named file")
    return names["name"].lower(), re.split(r"[/\\]", names.get("filename", ""))[-1], left


async def _value(body: Body, delimiter: bytes, max_bytes: int) -> bytes:
    """Read a form field's value, up to the next boundary."""
    value = b""
    while True:
        line = await body.line(LINE_BYTES_MAX)
        if not line:
            raise S3Error("MalformedPOSTRequest", "the form ends before its file")
        if line.rstrip(b"\r\n -") == delimiter.rstrip(b"-") and value[-1:] in {b"", b"\n"}:
            return value.removesuffix(b"\n").removesuffix(b"\r")
        value += line
        if len(value) > max_bytes:
            raise _too_long()


def _too_long() -> S3Error:
    message = f"the form's fields exceed the limit of {FIELDS_BYTES_MAX} bytes"
    return S3Error("MaxPostPreDataLengthExceeded", message)
