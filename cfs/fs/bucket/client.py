"""A bucket of an S3-compatible service, accessed through obstore.

The library makes its own connections; these are the only ones that bypass `cfs.net.http.client`.

Retries happen here and not in the library, so that one budget also covers what the library does not
retry: S3's transient errors with status 400, wrong bytes, and renewed credentials.

The library would read every `AWS_` environment variable, and some override explicit settings: a
different endpoint, another user's token, or unsigned requests. They are therefore hidden from it.
Without a key it would ask the instance metadata service, so an account must have a key or name that
service itself. Proxy variables describe the machine's network, so they do apply.

Requests name the bucket in the path, and uploads have no checksum header unless the caller asks for
one, because that works with most services. A service that demands otherwise gets what it demands
from then on. So no setting is needed, and every stored destination means what it always meant.

A request times out when the service sends nothing for `Retries.request_s`, however long a download
takes. The library does not report the progress of an upload, so a large one may also take as long
as it would at `UPLOAD_RATE_MIN`, unless the last one showed that the link is fast.
"""

from __future__ import annotations

import functools
import ipaddress
import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import obstore
from obstore.exceptions import BaseError
from obstore.store import S3Store

from cfs.core.errors import CfsError, Corrupt, NotFound, Refused, Unavailable
from cfs.fs.bucket.failures import CHECKSUM, VIRTUAL_HOST, translate
from cfs.fs.bucket.port import PAGE_MAX, Account, Listed, Verify

OBJECT_BYTES_MAX = 1 << 30
"""The size above which an object is refused instead of being read into memory."""
CORRUPT_READS_MAX = 3
"""The number of wrong downloads after which the object itself counts as damaged."""
UPLOAD_RATE_MIN = 16 << 10
"""The bytes per second below which an upload counts as stalled."""
SMALL_BYTES = 64 << 10
REQUEST_S_MAX = 86_400.0

_T = TypeVar("_T")
_ENVIRONMENT = threading.Lock()
_URL = re.compile(r"https?://([\w.-]+|\[[0-9A-Fa-f:.]+\])(:\d{1,5})?(/[\w.~%/-]*)?", re.ASCII)
_HEADER_VALUE = re.compile(r"[ -~]*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Retries:
    """The retry budget of one call, with exponential backoff and jitter."""

    attempts: int = 11
    total_s: float = 180.0
    """The time after which no further attempt starts."""
    request_s: float = 120.0
    """How long a request may make no progress."""
    backoff_s: float = 0.1
    backoff_max_s: float = 5.0


class _Style(NamedTuple):
    """The form of a client's requests."""

    upload_bytes: int
    """The size of the largest upload that it waits for."""
    is_virtual_hosted: bool
    checksums: bool


class S3Bucket:
    """Implements `port.Bucket`. The constructor sends no request, and raises Refused.

    `renew` returns the current account; it is called when the service rejects the credentials.
    `checksums` adds the checksum header to uploads even if the bucket does not require it.
    """

    def __init__(
        self,
        bucket: str,
        prefix: str,
        account: Account,
        *,
        retries: Retries | None = None,
        renew: Callable[[], Account] | None = None,
        checksums: bool = False,
    ) -> None:
        self.location = f"s3://{bucket}/{prefix}".rstrip("/")
        self._bucket, self._prefix = bucket, prefix
        self._retries = retries or Retries()
        self._renew = renew
        self._checksums = checksums
        self.is_virtual_hosted = False
        """Whether requests name the bucket in the host, as far as the service has shown."""
        self._is_ambiguous = _host_of(account.endpoint).startswith(f"{bucket.lower()}.")
        """Whether the endpoint may be the bucket's own, or that of a service with a like name."""
        self._session: tuple[Account, dict[_Style, S3Store]] = account, {}
        """The account, and its clients."""
        self._is_fast = False
        self._store(self._session, self._style(0))
        self.proxy = _proxy_of(account.endpoint)
        """The HTTP proxy that the environment selects, or ""."""

    def put(self, name: str, data: bytes) -> None:
        """Write an object in one request, so that a crash leaves no multipart upload behind."""

        def upload(store: S3Store) -> None:
            began, is_fast = time.monotonic(), False
            try:
                obstore.put(store, name, data, use_multipart=False)
                is_fast = time.monotonic() - began < self._retries.request_s / 8
            finally:
                if len(data) > SMALL_BYTES and (len(data) >= 1 << 20 or not is_fast):
                    self._is_fast = is_fast

        self._call(name, upload, len(data))

    def create(self, name: str, data: bytes) -> bytes:
        """Write a small object unless it exists; return the contents that it has now.

        This is atomic on services with conditional writes. Others ignore or refuse the condition,
        so the object is also read before and after.
        """
        with suppress(NotFound):
            return self.get(name)
        try:
            self._call(name, lambda store: obstore.put(store, name, data, mode="create"))
        except Refused as error:
            if error.detail.get("status") == 501:
                self.put(name, data)
            elif error.detail.get("status") not in (304, 412):
                raise
        return self.get(name)

    def get(self, name: str, verify: Verify | None = None) -> bytes:
        """Read a whole object. Raises NotFound, Corrupt."""

        def download(store: S3Store) -> bytes:
            result = obstore.get(store, name)
            size = result.meta["size"]
            if size > OBJECT_BYTES_MAX:
                raise Corrupt(
                    f"{self.location}/{name} is {size} bytes long, too large for an object that "
                    "CFS wrote: check its origin"
                )
            return self._verify_download(name, bytes(result.bytes()), size, verify)

        return self._call(name, download)

    def get_range(self, name: str, offset: int, length: int, verify: Verify | None = None) -> bytes:
        """Read exactly `length` (more than 0) bytes of an object. Raises NotFound, Corrupt."""

        def download(store: S3Store) -> bytes:
            data = obstore.get_range(store, name, start=offset, length=length)
            return self._verify_download(name, bytes(data), length, verify)

        return self._call(name, download)

    def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""
        try:
            return self._call(name, lambda store: obstore.head(store, name)["size"])
        except NotFound:
            return None
        except Refused:
            pass  # the response to HEAD has no body that gives the reason, so ask again with GET
        try:
            return self._call(name, lambda store: obstore.get(store, name).meta["size"])
        except NotFound:
            return None

    def has(self, name: str) -> bool:
        """Return whether an object exists."""
        return self.size(name) is not None

    def page(self, folder: str, after: str = "", limit: int = PAGE_MAX) -> list[Listed]:
        """List the objects below a folder in order of name. Only the last page is short."""

        def fetch(store: S3Store) -> list[Listed]:
            pages = obstore.list(store, folder or None, offset=after or None, chunk_size=limit)
            rows = next(iter(pages), ())
            return sorted(
                Listed(r["path"], r["size"], r["last_modified"].timestamp()) for r in rows
            )

        page = self._call(folder, fetch)
        if page and page[0].name <= after:
            raise Refused(f"{self.location} does not list objects in order; use another service")
        return page

    def list_all(self, folder: str) -> Iterator[Listed]:
        """Yield all objects below a folder, holding one page in memory."""
        after = ""
        while True:
            page = self.page(folder, after)
            yield from page
            if len(page) < PAGE_MAX:
                return
            after = page[-1].name

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of all objects below a folder, in whatever order S3 lists."""
        return self._call(
            folder,
            lambda store: sorted(
                row["path"] for page in obstore.list(store, folder) for row in page
            ),
        )

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects one by one, since not every service has bulk deletion."""
        for name in names:
            with suppress(NotFound):
                self._call(name, functools.partial(obstore.delete, paths=name))

    def _verify_download(self, name: str, data: bytes, length: int, verify: Verify | None) -> bytes:
        if len(data) != length:
            raise Corrupt(f"{self.location}/{name} returned {len(data)} bytes instead of {length}")
        if verify is not None and not verify(data):
            raise Corrupt(f"{self.location}/{name} does not match its checksum")
        return data

    def _call(self, name: str, request: Callable[[S3Store], _T], upload_bytes: int = 0) -> _T:
        retries = self._retries
        deadline = time.monotonic() + retries.total_s
        attempts = corrupt_reads = 0
        failure: CfsError
        while True:
            session, style = self._session, self._style(upload_bytes)
            store = self._store(session, style)
            try:
                if self._is_ambiguous:
                    self._resolve_ambiguity(store)
                if style.is_virtual_hosted != self.is_virtual_hosted:
                    continue
                return request(store)
            except Corrupt as error:
                failure = error
                corrupt_reads += 1
            except (BaseError, OSError, ValueError) as error:
                failure = translate(error, self.location, name)
            except BaseException as error:
                if type(error).__name__ != "PanicException":  # the class cannot be imported
                    raise
                failure = Refused(f"{self.location}: the S3 library failed; check the endpoint")
            if self._adapted(failure, style):
                continue
            pause_s = min(retries.backoff_max_s, retries.backoff_s * 2**attempts)
            attempts += 1
            retryable = (
                isinstance(failure, Unavailable)
                or (isinstance(failure, Corrupt) and 0 < corrupt_reads < CORRUPT_READS_MAX)
                or (failure.detail.get("credentials") and self._renewed(session[0]))
            )
            if not retryable or attempts >= retries.attempts or time.monotonic() > deadline:
                try:
                    raise failure
                finally:
                    del failure  # or a cycle through this frame would keep the callers' data
            time.sleep(random.uniform(pause_s / 2, pause_s))  # noqa: S311 - only jitter

    def _style(self, upload_bytes: int) -> _Style:
        is_quick = self._is_fast or upload_bytes <= SMALL_BYTES
        size = 0 if is_quick else 1 << (upload_bytes - 1).bit_length()
        return _Style(size, self.is_virtual_hosted, self._checksums)

    def _store(self, session: tuple[Account, dict[_Style, S3Store]], style: _Style) -> S3Store:
        account, stores = session
        if style not in stores:
            stores[style] = self._connect(account, style)
        return stores[style]

    def _resolve_ambiguity(self, store: S3Store) -> None:
        """List in path style, which the bucket's own endpoint takes for a request for an object."""
        try:
            next(iter(obstore.list(store, chunk_size=1)), None)
        except (BaseError, OSError, ValueError) as error:
            failure = translate(error, self.location, "")
            if isinstance(failure, Unavailable) or failure.detail.get("credentials"):
                raise
            if isinstance(failure, NotFound) or failure.detail.get("status") == 501:
                self.is_virtual_hosted = True
        self._is_ambiguous = False

    def _adapted(self, failure: CfsError, refused: _Style) -> bool:
        """Adopt the form that the service demands; return whether the request lacked it."""
        demand = failure.detail.get("demand")
        if demand == VIRTUAL_HOST and not refused.is_virtual_hosted:
            self.is_virtual_hosted = True
        elif demand == CHECKSUM and not refused.checksums:
            self._checksums = True
        else:
            return False
        return True

    def _renewed(self, rejected: Account) -> bool:
        """Switch to the current credentials; return whether they differ from the rejected ones."""
        if self._renew is not None and (account := self._renew()) != self._session[0]:
            self._session = account, {}
        return self._session[0] != rejected

    def _connect(self, account: Account, style: _Style) -> S3Store:
        config: dict[str, Any] = {"region": account.region, "disable_bulk_delete": True}
        if account.key_id and account.secret:
            config |= {"access_key_id": account.key_id, "secret_access_key": account.secret}
        elif account.metadata_endpoint:
            config["metadata_endpoint"] = account.metadata_endpoint.rstrip("/")
        else:
            raise Refused(
                f"{self.location}: the credentials are empty; use another credentials file"
            )
        self._check_syntax(account)
        optional = {
            "endpoint": self._own_endpoint(account)
            if style.is_virtual_hosted
            else account.endpoint,
            "virtual_hosted_style_request": style.is_virtual_hosted,
            "session_token": account.token,
            "checksum_algorithm": "SHA256" if style.checksums else "",
        }
        config |= {name: value for name, value in optional.items() if value}
        options: Any = {
            "allow_http": account.endpoint.startswith("http://"),
            "timeout": timedelta(seconds=REQUEST_S_MAX),
            # This also runs while the request is being sent.
            "read_timeout": timedelta(
                seconds=self._retries.request_s + style.upload_bytes / UPLOAD_RATE_MIN
            ),
        }
        if account.ca_certificate:
            options["root_certificate"] = account.ca_certificate
        try:
            with _without_aws_variables():
                return S3Store(
                    self._bucket,
                    prefix=self._prefix or None,
                    client_options=options,
                    retry_config={"max_retries": 0},
                    **config,
                )
        except (BaseError, ValueError) as error:
            reason = str(error).partition("\n")[0]
            raise Refused(f"{self.location} cannot be opened: {reason}") from None

    def _own_endpoint(self, account: Account) -> str:
        """Return the endpoint with the bucket's name in its host. Raises Refused."""
        host = _host_of(account.endpoint)
        if not host or host.startswith(f"{self._bucket.lower()}."):
            return account.endpoint.rstrip("/")
        with suppress(ValueError):
            ipaddress.ip_address(host)
            raise Refused(
                f"{self.location}: the service requires virtual-hosted addresses (BUCKET.HOST); "
                f"give --s3-endpoint a host name instead of {host}"
            )
        return account.endpoint.replace("://", f"://{self._bucket}.", 1).rstrip("/")

    def _check_syntax(self, account: Account) -> None:
        """Refuse values that cannot be part of a request, on which the library would panic."""
        for url in filter(None, (account.endpoint, account.metadata_endpoint)):
            match = _URL.fullmatch(url)
            if match is None or int((match[2] or ":0")[1:]) > 65535:
                raise Refused(f"{self.location}: invalid endpoint; write https://HOST[:PORT]")
        if not re.fullmatch(r"[\w.-]*", account.region, re.ASCII):
            raise Refused(f"{account.region!r} is not a region; write one such as us-east-1")
        if not _HEADER_VALUE.fullmatch(account.key_id + account.token):
            raise Refused(f"{self.location}: the credentials contain invalid characters")


def _host_of(endpoint: str) -> str:
    match = _URL.fullmatch(endpoint)
    return "" if match is None else match[1].strip("[]").lower()


def _proxy_of(endpoint: str) -> str:
    """Return the proxy that the environment selects for an endpoint, or ""."""
    address = urlsplit(endpoint or "https://s3.amazonaws.com")
    proxies = getproxies()
    proxy = proxies.get(address.scheme) or proxies.get("all", "")
    if not proxy or proxy_bypass(address.netloc, proxies):
        return ""
    parts = urlsplit(proxy if "//" in proxy else f"//{proxy}")
    return parts.netloc.rpartition("@")[2]  # strip any user name and password


@contextmanager
def _without_aws_variables() -> Iterator[None]:
    with _ENVIRONMENT:
        hidden = {key: os.environ.pop(key) for key in list(os.environ) if key.startswith("AWS_")}
        try:
            yield
        finally:
            os.environ.update(hidden)
