"""The HTTP/1.1 client for webhooks, OIDC providers, downloads of releases and the MinIO import.

Only buckets have another client, the library obstore (`cfs.fs.bucket`).

A connection is used again for `IDLE_S`. A firewall can forget connections sooner and without a
word, so one failed or cancelled request also discards all idle connections.

A URL's password, path and query may be credentials, so no error contains any part of a URL.
"""

from __future__ import annotations

import math
import os
import ssl
import string
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple
from urllib.parse import quote, urljoin, urlsplit

import h11
import trio

from cfs.core.errors import CfsError
from cfs.net.http.routes import Origin, Router, basic_login
from cfs.net.http.stream import Gone, Stream

IDLE_S = 30.0
"""Less than the minute after which many load balancers drop an idle connection."""
REDIRECTS_MAX = 10
RESPONSE_HEAD_BYTES_MAX = 256 << 10
Headers = Iterable[tuple[str, str]]
_PIECE_BYTES = 16 << 10
_REDIRECTS = frozenset({301, 302, 303, 307, 308})


class RequestFailure(CfsError):
    """An HTTP request got no complete response. The text is only the cause, without the URL."""


class UntrustedServer(RequestFailure):
    """The server's certificate was refused. `detail["check"]` says why."""


class _Connection(NamedTuple):
    origin: Origin
    stream: Stream
    http: h11.Connection


class Client:
    """The connections to one service, one for each concurrent request.

    With `ca`, certificates in PEM format, HTTPS trusts only those instead of the system's.
    `silence_s` limits the wait for a response, and for each further part of its body.
    `direct_first` is described in `routes`.
    """

    def __init__(
        self, *, ca: str = "", silence_s: float = math.inf, direct_first: bool = False
    ) -> None:
        self._router = Router(ca, direct_first=direct_first)
        self._silence_s = silence_s
        self._idle: dict[_Connection, float] = {}
        """The time at which each idle connection expires, in rising order."""
        self._is_closed = False

    async def look_up(self, url: str) -> None:
        """Resolve the name that a request needs, ahead of its deadline. Raises RequestFailure."""
        with self._guarded():
            await self._router.look_up(_origin_of(url))

    async def request(
        self, method: str, url: str, headers: Headers = (), body: bytes | None = None
    ) -> Response:
        """Send a request, and return its response, which the caller closes. Raises RequestFailure.

        The request may arrive twice, unless all requests have the header `Connection: close`.
        """
        origin = _origin_of(url)
        request = self._compose(method, url, origin, headers, body)
        if connection := self._take_idle(origin):
            with suppress(RequestFailure):  # the server may have closed it meanwhile
                return await self._exchange(connection, request, body)
        with self._guarded():
            stream = await self._router.connect(origin)
        http = h11.Connection(h11.CLIENT, RESPONSE_HEAD_BYTES_MAX)
        return await self._exchange(_Connection(origin, stream, http), request, body)

    async def get_redirected(self, url: str) -> Response:
        """Send GET requests until a response is not a redirect. Raises RequestFailure."""
        for _ in range(1 + REDIRECTS_MAX):
            response = await self.request("GET", url)
            if response.status not in _REDIRECTS or "location" not in response.headers:
                return response
            with closing(response), _valid_url():
                location = response.headers["location"].encode("latin-1")
                url = urljoin(url, quote(location, string.punctuation))
        raise RequestFailure(f"more than {REDIRECTS_MAX} redirects")

    def close(self) -> None:
        """Close the idle connections, and the others when their responses are closed."""
        self._is_closed = True
        self._discard_idle()

    def _compose(
        self, method: str, url: str, origin: Origin, more: Headers, body: bytes | None
    ) -> h11.Request:
        parts = urlsplit(url)
        headers = [
            ("Host", origin.authority),
            ("User-Agent", "cfs"),
            ("Accept-Encoding", "identity"),
        ]
        if body is not None:
            headers.append(("Content-Length", str(len(body))))
        if parts.username is not None:
            headers.append(("Authorization", basic_login(parts.netloc)))
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        with self._guarded():
            if proxy := self._router.forwarder(origin):
                target = f"http://{origin.authority}{target}"
                headers += proxy.headers
        unique = {name.lower(): (name, value) for name, value in (*headers, *more)}
        try:
            target = quote(target, string.punctuation)
            return h11.Request(method=method, target=target, headers=list(unique.values()))
        except (h11.ProtocolError, ValueError):
            raise RequestFailure("the request has a character that HTTP does not allow") from None

    async def _exchange(
        self, connection: _Connection, request: h11.Request, body: bytes | None
    ) -> Response:
        _, stream, http = connection
        events = request, h11.Data(data=body or b""), h11.EndOfMessage()
        scratch = memoryview(bytearray(_PIECE_BYTES))
        try:
            with self._guarded():
                await stream.send(b"".join(http.send(event) or b"" for event in events))
                while not isinstance(event := await _next_event(connection, scratch), h11.Response):
                    if not isinstance(event, h11.InformationalResponse):
                        raise h11.RemoteProtocolError("no response")  # noqa: TRY301 - as h11 does
        except BaseException:
            stream.close()
            raise
        return Response(self, connection, event)

    @contextmanager
    def _guarded(self, invalid: str = "no valid HTTP response") -> Iterator[None]:
        """Limit one wait for the server, and translate its errors."""
        has_failed = True
        try:
            with trio.fail_after(self._silence_s):
                yield
            has_failed = False
        except trio.TooSlowError:
            raise RequestFailure(f"no response within {self._silence_s:g} s") from None
        except h11.ProtocolError:
            raise RequestFailure(invalid) from None
        except ssl.SSLCertVerificationError as error:
            raise UntrustedServer(str(error), check=error.verify_message) from None
        except Gone as error:
            raise RequestFailure(_reason(error.__context__ or error)) from None
        except (OSError, ValueError) as error:
            raise RequestFailure(_reason(error)) from None
        finally:
            if has_failed:
                self._discard_idle()

    def _take_idle(self, origin: Origin) -> _Connection | None:
        self._discard_idle(trio.current_time())
        connection = next((one for one in reversed(self._idle) if one.origin == origin), None)
        if connection is not None:
            del self._idle[connection]
        return connection

    def _discard_idle(self, expiring_by: float = math.inf) -> None:
        for connection in [one for one, at in self._idle.items() if at <= expiring_by]:
            del self._idle[connection]
            connection.stream.close()

    def _release(self, connection: _Connection) -> None:
        http = connection.http
        is_done = http.our_state is http.their_state is h11.DONE
        if is_done and http.trailing_data == (b"", False) and not self._is_closed:
            http.start_next_cycle()
            self._idle[connection] = trio.current_time() + IDLE_S
        else:
            connection.stream.close()


class Response:
    """A response whose body has not been read yet. The names of its headers are in lower case."""

    def __init__(self, client: Client, connection: _Connection, head: h11.Response) -> None:
        self.status = head.status_code
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        self._client, self._connection = client, connection
        self._unread = memoryview(b"")
        self._has_ended = self._is_closed = False

    async def read_into(self, buffer: memoryview) -> int:
        """Fill a buffer, unless the body ends; return the byte count. Raises RequestFailure."""
        filled = 0
        while filled < len(buffer) and not self._has_ended:
            if self._unread:
                count = min(len(self._unread), len(buffer) - filled)
                buffer[filled : filled + count] = self._unread[:count]
                filled, self._unread = filled + count, self._unread[count:]
                continue
            with self._client._guarded("the response is incomplete"):  # noqa: SLF001 - its own client
                event = await _next_event(self._connection, buffer[filled:])
            if isinstance(event, h11.Data):
                self._unread = memoryview(event.data)
            else:
                self._has_ended = True
        return filled

    async def read(self, limit: int) -> bytes:
        """Return the body, or its first `limit` bytes. Raises RequestFailure."""
        data, piece = bytearray(), memoryview(bytearray(_PIECE_BYTES))
        while count := await self.read_into(piece[: limit - len(data)]):
            data += piece[:count]
        return bytes(data)

    def close(self) -> None:
        """Keep the connection for another request if the whole body has arrived, or else end it."""
        if not self._is_closed:
            if not self._has_ended:
                with suppress(h11.ProtocolError):
                    self._connection.http.next_event()  # the end, if only that is left
            self._has_ended = self._is_closed = True
            self._client._release(self._connection)  # noqa: SLF001 - its own client


async def _next_event(connection: _Connection, scratch: memoryview) -> object:
    while (event := connection.http.next_event()) is h11.NEED_DATA:
        count = await connection.stream.receive_into(scratch)
        connection.http.receive_data(scratch[:count])  # type: ignore[arg-type]
    return event


def _origin_of(url: str) -> Origin:
    with _valid_url():
        return Origin.of(url)


@contextmanager
def _valid_url() -> Iterator[None]:
    try:
        yield
    except ValueError:
        raise RequestFailure("the address is not a valid HTTP or HTTPS URL") from None


def _reason(error: BaseException) -> str:
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return str(error)
