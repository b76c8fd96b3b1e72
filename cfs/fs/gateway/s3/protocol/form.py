"""The body of an HTML form, `multipart/form-data`: fields first, then a file that may be long.

What follows the file is read and means nothing, as S3 has it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import Body, Request

FIELDS_BYTES_MAX = 20 << 10
"""Of all fields but the file."""
HEADS_BYTES_MAX = 64 << 10
"""Of the heads of all parts, which hold the names: thrice what S3 takes before a file in all."""
LINE_BYTES_MAX = 4096
READ_BYTES = 256 << 10
REST_BYTES_MAX = 64 << 10
"""Read behind the file, so that the client hears the answer."""
_BOUNDARY = re.compile(
    r"multipart/form-data\s*;.*?\bboundary=(?:\"([^\"]+)\"|([^;\s]+))", re.IGNORECASE
)
_NAMES = re.compile(rb";\s*(name|filename)=(?:\"((?:[^\"\\]|\\.)*)\"|([^;\s]+))", re.IGNORECASE)


@dataclass(slots=True)
class Form:
    """A form that was sent; names of fields are in small letters."""

    fields: dict[str, str]
    file: FormFile
    file_name: str

    @property
    def key(self) -> str:
        """The key of the object, with the file's name where the form has `${filename}`."""
        return self.fields.get("key", "").replace("${filename}", self.file_name)


class FormFile:
    """The file of a form: a body that ends where the next part begins."""

    length: int | None = None

    def __init__(self, body: Body, delimiter: bytes) -> None:
        self._body = body
        self._delimiter = b"\r\n" + delimiter
        self._held = bytearray()
        """What came and was not given out."""
        self._ended = False
        self._given = 0
        self.least, self.most = 0, 1 << 62
        """Of how many bytes it may be."""

    async def receive_into(self, buffer: memoryview) -> int:
        """See `Body.receive_into`. Raises S3Error for a file of a wrong length, too."""
        while not self._ended:
            at = self._held.find(self._delimiter)
            ready = at if at >= 0 else len(self._held) - len(self._delimiter) + 1
            if ready > 0:
                return self._give(buffer, min(ready, len(buffer)))
            if at == 0:
                await self._end()
                break
            more = memoryview(bytearray(READ_BYTES))
            count = await self._body.receive_into(more)
            if not count:
                raise S3Error("IncompleteBody", "the form ends within its file")
            self._held += more[:count]
        return 0

    def _give(self, buffer: memoryview, count: int) -> int:
        buffer[:count] = self._held[:count]
        del self._held[:count]
        self._given += count
        if self._given > self.most:
            raise S3Error("EntityTooLarge", f"the policy allows a file of {self.most} bytes")
        return count

    async def _end(self) -> None:
        self._ended = True
        rest, room = 0, memoryview(bytearray(LINE_BYTES_MAX))
        while rest < REST_BYTES_MAX and (count := await self._body.receive_into(room)):
            rest += count
        if self._given < self.least:
            raise S3Error("EntityTooSmall", f"the policy wants a file of {self.least} bytes")

    async def line(self, most: int) -> bytes:
        """See `Body.line`."""
        raise NotImplementedError

    async def read(self, most: int) -> bytes:
        """See `Body.read`."""
        raise NotImplementedError


async def read_form(request: Request) -> Form:
    """Read a form up to its file. Raises S3Error, BadRequest."""
    found = _BOUNDARY.match(request.headers.get("content-type", ""))
    if found is None:
        raise S3Error("InvalidRequest", "an upload by POST is a form, multipart/form-data")
    delimiter = b"--" + (found[1] or found[2]).encode("latin-1")
    fields: dict[str, str] = {}
    size = len(await _value(request.body, delimiter, FIELDS_BYTES_MAX))  # what no part has
    heads_left = HEADS_BYTES_MAX
    while True:
        name, file_name, heads_left = await _part(request.body, heads_left)
        if name == "file":
            return Form(fields, FormFile(request.body, delimiter), file_name)
        value = await _value(request.body, delimiter, FIELDS_BYTES_MAX - size)
        size += len(value)
        fields[name] = value.decode("utf-8", "surrogateescape")


async def _part(body: Body, left: int) -> tuple[str, str, int]:
    """Read the head of a part; give its name, that of its file, and how many bytes are `left`."""
    names: dict[str, str] = {}
    while line := (whole := await body.line(LINE_BYTES_MAX)).strip():
        left -= len(whole)
        if left < 0:
            raise S3Error(
                "MaxPostPreDataLengthExceeded",
                f"the heads of a form's parts have {HEADS_BYTES_MAX} bytes together",
            )
        if line.lower().startswith(b"content-disposition:"):
            for kind, quoted, plain in _NAMES.findall(line):
                text = quoted.replace(b'\\"', b'"').replace(b"%22", b'"') or plain
                names[kind.decode().lower()] = text.decode("utf-8", "surrogateescape")
    if "name" not in names:
        raise S3Error("MalformedPOSTRequest", "the form has no field named file")
    return names["name"].lower(), re.split(r"[/\\]", names.get("filename", ""))[-1], left


async def _value(body: Body, delimiter: bytes, most: int) -> bytes:
    """Read up to the next delimiter."""
    value = b""
    while True:
        line = await body.line(LINE_BYTES_MAX)
        if not line:
            raise S3Error("MalformedPOSTRequest", "the form ends before its file")
        if line.rstrip(b"\r\n -") == delimiter.rstrip(b"-") and value[-1:] in {b"", b"\n"}:
            return value.removesuffix(b"\n").removesuffix(b"\r")
        value += line
        if len(value) > most:
            raise S3Error(
                "MaxPostPreDataLengthExceeded", f"fields have {FIELDS_BYTES_MAX} bytes together"
            )
