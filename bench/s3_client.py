"""The load generator of the S3 benchmarks.

Requests are signed and serialized before the clock starts. The timed part only sends bytes, finds
the end of each response and checks it, so that Python can keep up with the fastest server.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import socket
import time
from dataclasses import dataclass
from urllib.parse import quote, urlencode
from xml.etree import ElementTree as ET

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from bench.mounts import SystemFailedError

HOST = "127.0.0.1"
REGION = "us-east-1"
MIB = 1 << 20
TIMEOUT_S = 120


@dataclass(frozen=True)
class Request:
    """A signed request. `size` and `content` are those that the response must have, if given."""

    port: int
    name: str
    head: bytes
    body: bytes
    size: int | None
    content: bytes | None


@dataclass(frozen=True)
class Bucket:
    """A bucket on a loopback port, with the key that signs its requests."""

    port: int
    name: str
    access: str
    secret: str

    def request(self, method, key="", body=b"", query=(), *, signed=False, size=None, content=None):
        """Sign a request; `signed` includes the SHA-256 of the body in the signature."""
        target = quote(f"/{self.name}/{key}".removesuffix("/"))
        if query:
            target += f"?{urlencode(query, quote_via=quote)}"
        digest = hashlib.sha256(body).hexdigest() if signed else "UNSIGNED-PAYLOAD"
        headers = {"Host": f"{HOST}:{self.port}", "X-Amz-Content-SHA256": digest}
        message = AWSRequest(method, f"http://{HOST}:{self.port}{target}", headers)
        SigV4Auth(Credentials(self.access, self.secret), "s3", REGION).add_auth(message)
        lines = [f"{method} {target} HTTP/1.1", *map(": ".join, message.headers.items())]
        if method in {"PUT", "POST"}:
            lines.append(f"Content-Length: {len(body)}")
        head = "\r\n".join((*lines, "", "")).encode()
        size = size if content is None else len(content)
        return Request(self.port, f"{method} {target}", head, body, size, content)

    def keys(self, prefix):
        """List the keys under a prefix. Each page is signed and parsed on the way."""
        query, found = {"list-type": "2", "prefix": prefix}, []
        with Connection(self.port) as connection:
            while True:
                page = ET.fromstring(connection.call(self.request("GET", query=query))[1])
                found += (key.text for key in page.iterfind("{*}Contents/{*}Key"))
                if page.findtext("{*}IsTruncated") != "true":
                    return found
                query["continuation-token"] = page.findtext("{*}NextContinuationToken")

    def upload(self, key, parts):
        """Store an object by a multipart upload, one part after the other."""
        with Connection(self.port) as connection:
            _, text = connection.call(self.request("POST", key, query={"uploads": ""}))
            upload = {"uploadId": ET.fromstring(text).findtext("{*}UploadId")}
            manifest = ET.Element("CompleteMultipartUpload")
            for number, body in enumerate(parts, 1):
                request = self.request("PUT", key, body, upload | {"partNumber": number})
                part = ET.SubElement(manifest, "Part")
                ET.SubElement(part, "PartNumber").text = str(number)
                ET.SubElement(part, "ETag").text = connection.call(request)[0][b"etag"].decode()
            connection.call(self.request("POST", key, ET.tostring(manifest), upload, signed=True))


class Connection:
    """A persistent HTTP/1.1 connection. It never repeats a request."""

    def __init__(self, port):
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        self._block = memoryview(bytearray(MIB))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._input.close()
        self._socket.close()

    def call(self, request):
        """Return the headers of the response, and its body unless the request states its size.

        Raises SystemFailedError for an error status, a wrong size or wrong bytes.
        """
        if len(request.body) < MIB:
            self._socket.sendall(request.head + request.body)
        else:
            self._socket.sendall(request.head)
            self._socket.sendall(request.body)
        status, headers = self._line().split()[1], {}
        while line := self._line():
            name, _, value = line.partition(b":")
            headers[name.lower()] = value.strip()
        is_head = request.name.startswith("HEAD")
        blocks = () if is_head or status == b"204" else self._blocks(headers)
        if not status.startswith(b"2"):
            text = b"".join(map(bytes, blocks)).decode(errors="replace")
            raise SystemFailedError(f"{request.name} got status {status.decode()}: {text[:500]}")
        if request.size is None:
            return headers, b"".join(map(bytes, blocks))
        size = int(headers[b"content-length"]) if is_head else 0
        for block in blocks:
            if request.content is not None and not request.content.startswith(block, size):
                raise SystemFailedError(f"{request.name} got wrong bytes after offset {size}")
            size += len(block)
        if size != request.size:
            raise SystemFailedError(f"{request.name} got {size} bytes instead of {request.size}")
        return headers, b""

    def _blocks(self, headers):
        if headers.get(b"transfer-encoding") != b"chunked":
            yield from self._read(int(headers[b"content-length"]))
            return
        while size := int(self._line(), 16):
            yield from self._read(size)
            self._line()
        self._line()

    def _read(self, size):
        while size:
            count = self._input.readinto(self._block[:size])
            if not count:
                raise SystemFailedError("the server closed the connection within a body")
            size -= count
            yield self._block[:count]

    def _line(self):
        if not (line := self._input.readline()):
            raise SystemFailedError("the server closed the connection")
        return line.rstrip()


def send(requests):
    """Send requests one after the other on one connection, and check each response."""
    with Connection(requests[0].port) as connection:
        for request in requests:
            connection.call(request)


def at_once(function, *arguments):
    """Time concurrent calls, each in a process of its own, without the processes' start and exit.

    Each argument is a list with one value for each call, as in `map`.
    """
    context = multiprocessing.get_context("fork")
    calls = list(zip(*arguments, strict=True))
    start, finish, results = _Gate(), _Gate(), context.SimpleQueue()

    def work(*mine):
        start.wait()
        began, failure = time.monotonic(), ""
        try:
            function(*mine)
        except (SystemFailedError, OSError) as error:
            failure = str(error)[:1000]
        ended = time.monotonic()
        finish.wait()
        results.put((began, ended, failure))

    processes = [context.Process(target=work, args=call, daemon=True) for call in calls]
    for process in processes:
        process.start()
    start.wait()
    finish.wait()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise SystemFailedError("a process of the load generator failed")
    starts, ends, failures = zip(*(results.get() for _ in processes), strict=True)
    if any(failures):
        raise SystemFailedError(max(failures))
    return max(ends) - min(starts)


class _Gate:
    """A barrier that opens when its creator and all processes forked since wait or have exited.

    It wakes them together, whereas `multiprocessing.Barrier` wakes one after the other.
    """

    def __init__(self):
        self._output, self._input = os.pipe()

    def wait(self):
        os.close(self._input)
        os.read(self._output, 1)
        os.close(self._output)
