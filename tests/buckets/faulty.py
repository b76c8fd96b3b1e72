"""An in-memory S3 server with one bucket, which fails on request.

It checks the access key id but not the signature. Changing `key_id` expires the old credentials,
and changing `objects` loses or damages data.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

from tests.buckets.service import Service

ERRORS = {
    "throttle": (503, "SlowDown"),
    "too_many": (429, "TooManyRequests"),
    "error": (500, "InternalError"),
    "idle": (400, "RequestTimeout"),
    "expired": (400, "ExpiredToken"),
    "denied": (403, "AccessDenied"),
}
FAULTS = {
    *ERRORS,
    "unreachable",  # closes the connection before doing anything
    "lost_reply",  # closes it after carrying out the request
    "slow",  # waits for `delay_s`, or until healed
    "hang",  # waits until healed
    "cut",  # closes it in the middle of the body
    "short",  # sends half the bytes as a complete response
    "wrong",  # flips a bit in the bytes that it sends or stores
}


@dataclass
class _Fault:
    kind: str
    times: float
    method: str
    containing: str
    after: int


class FaultyBucket(Service):
    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self.objects: dict[str, bytes] = {}
        self.requests: list[tuple[str, str]] = []
        """The method and key of every request. A listing has the method LIST."""
        self.bytes_sent = 0
        self.page_size = 1000
        self.delay_s = 2.0
        self.rate = 0
        """The bytes per second of each request's body; 0 is unlimited."""
        self.locked = False
        """Whether uploads need a checksum, and objects can be neither replaced nor deleted."""
        self.host_refusal = ""
        """If not empty, the error code for a request that has the bucket's name in its path."""
        self.domain = "store.example"
        """The domain whose subdomains are buckets."""
        self.healed = threading.Event()
        self.lock = threading.Lock()
        self._faults: list[_Fault] = []

    def fail(self, kind: str, times=math.inf, *, method="", containing="", after=0) -> None:
        """Let `after` matching requests pass, then fail the next `times`."""
        assert kind in FAULTS
        self.healed.clear()
        self._faults.append(_Fault(kind, times, method, containing, after))

    def heal(self) -> None:
        self._faults = []
        self.healed.set()

    def fault_for(self, method: str, key: str) -> str:
        with self.lock:
            self.requests.append((method, key))
            for fault in self._faults:
                if fault.times > 0 and fault.method in ("", method) and fault.containing in key:
                    fault.after -= 1
                    if fault.after < 0:
                        fault.times -= 1
                        return fault.kind
        return ""


@contextlib.contextmanager
def faulty_bucket() -> Iterator[FaultyBucket]:
    with _Server(("127.0.0.1", 0), _Handler) as server:
        server.bucket = FaultyBucket(f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server.bucket
        finally:
            server.bucket.heal()
            server.shutdown()


class _Server(ThreadingHTTPServer):
    request_queue_size = 128
    bucket: FaultyBucket


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, *_arguments) -> None:
        pass

    def serve(self) -> None:
        bucket = self.server.bucket
        url = urlsplit(self.path)
        hosted, dot, _ = self.headers["Host"].partition(f".{bucket.domain}")
        name, _, key = ((hosted + "/" if dot else "") + unquote(url.path)[1:]).partition("/")
        query = dict(parse_qsl(url.query))
        length = int(self.headers.get("Content-Length", 0))
        body = b"".join(self.rfile.read(end - at) for at, end in self._paced(length))
        fault = bucket.fault_for(self.command if key else "LIST", key or query.get("prefix", ""))
        self.close_connection = fault in ("unreachable", "lost_reply", "cut") or len(body) < length
        if fault == "unreachable" or len(body) < length:
            return
        if fault in ("slow", "hang"):
            bucket.healed.wait(bucket.delay_s if fault == "slow" else 600)
        if f"Credential={bucket.key_id}/" not in self.headers.get("Authorization", ""):
            fault = "expired"
        with bucket.lock:
            if fault in ERRORS:
                reply = _error(*ERRORS[fault])
            elif bucket.host_refusal and not dot:
                reply = _error(403, bucket.host_refusal)
            elif name != bucket.bucket:
                reply = _error(404, "NoSuchBucket")
            elif not key:
                reply = self._list(query)
            elif self.command in ("GET", "HEAD"):
                reply = self._read(key, fault)
            else:
                reply = self._change(key, _spoiled(body, fault))
        if fault != "lost_reply":
            self._send(*reply, cut=fault == "cut")

    do_GET = do_HEAD = do_PUT = do_DELETE = serve  # noqa: N815

    def _read(self, key: str, fault: str):
        data = self.server.bucket.objects.get(key)
        if data is None:
            return _error(404, "NoSuchKey")
        if "Range" not in self.headers:
            return 200, _spoiled(data, fault), {}
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        if first >= len(data):
            return _error(416, "InvalidRange")
        span = f"bytes {first}-{min(last, len(data) - 1)}/{len(data)}"
        return 206, _spoiled(data[first : last + 1], fault), {"Content-Range": span}

    def _change(self, key: str, body: bytes):
        bucket = self.server.bucket
        if key in bucket.objects and self.headers.get("If-None-Match") == "*":
            return _error(412, "PreconditionFailed")
        if bucket.locked and key in bucket.objects:
            return _error(403, "AccessDenied")
        if self.command == "DELETE":
            bucket.objects.pop(key, None)
            return 204, b"", {}
        if bucket.locked and "x-amz-checksum-sha256" not in self.headers:
            return _error(400, "InvalidRequest")
        bucket.objects[key] = body
        return 200, b"", {}

    def _list(self, query: dict[str, str]):
        bucket = self.server.bucket
        after = query.get("continuation-token") or query.get("start-after", "")
        prefix = query.get("prefix", "")
        rows = sorted(
            r for r in bucket.objects.copy().items() if r[0].startswith(prefix) and r[0] > after
        )
        page = rows[: bucket.page_size]
        text = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(data)}</Size>"
            "<LastModified>2024-01-01T00:00:00.000Z</LastModified></Contents>"
            for key, data in page
        )
        if len(page) < len(rows):
            text += f"<NextContinuationToken>{escape(page[-1][0])}</NextContinuationToken>"
        return 200, f"<ListBucketResult>{text}</ListBucketResult>".encode(), {}

    def _send(self, status: int, body: bytes, headers: dict[str, str], *, cut: bool) -> None:
        self.send_response(status)
        fixed = {"ETag": '"0"', "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}
        for name, value in {**fixed, **headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.server.bucket.bytes_sent += len(body)
            for at, end in self._paced(len(body) // 2 if cut else len(body)):
                self.wfile.write(body[at:end])

    def _paced(self, length: int) -> Iterator[tuple[int, int]]:
        rate = self.server.bucket.rate
        step = rate // 50 if rate else max(1, length)
        for at in range(0, length, step):
            if rate:
                time.sleep(step / rate)
            yield at, min(length, at + step)


def _error(status: int, code: str):
    return status, f"<Error><Code>{code}</Code><Token-0>private</Token-0></Error>".encode(), {}


def _spoiled(data: bytes, fault: str) -> bytes:
    middle = len(data) // 2
    if fault == "wrong" and data:
        return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
    return data[:middle] if fault == "short" else data
