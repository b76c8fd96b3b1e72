"""A bucket of an S3-compatible service, accessed through obstore.

Retries happen here and not in the library, so that one budget also covers what the library does not
retry: S3's transient errors with status 400, wrong bytes, and renewed credentials.

The library would read every `AWS_` environment variable, and some override explicit settings: a
different endpoint, another user's token, or unsigned requests. They are therefore hidden from it.
Without a key it would ask the instance metadata service, so an account must have a key or name that
service itself. Proxy variables describe the machine's network, so they do apply.

A request times out when the service sends nothing for `Retries.request_s`, however long a download
takes. The library does not report the progress of an upload, so a large one may also take as long
as it would at `UPLOAD_RATE_MIN`, unless the last one showed that the link is fast.
"""

from __future__ import annotations

import functools
import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import obstore
from obstore.exceptions import BaseError
from obstore.store import S3Store

from cfs.core.errors import CfsError, Corrupt, NotFound, Refused, Unavailable
from cfs.fs.bucket.failures import translate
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


class S3Bucket:
    """Implements `port.Bucket`. The constructor sends no request, and raises Refused.

    `renew` returns the current account; it is called when the service rejects the credentials.
    `checksums` adds the checksum header to uploads, which a bucket under Object Lock requires.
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
        self._session = account, {0: self._connect(account, 0)}
        """The account, and its clients by the size of the largest upload that they wait for."""
        self._is_fast = False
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
            account, stores = self._session
            size = (
                0
                if self._is_fast or upload_bytes <= SMALL_BYTES
                else 1 << (upload_bytes - 1).bit_length()
            )
            if size not in stores:
                stores[size] = self._connect(account, size)
            try:
                return request(stores[size])
            except Corrupt as error:
                failure = error
                corrupt_reads += 1
            except (BaseError, OSError, ValueError) as error:
                failure = translate(error, self.location, name)
            except BaseException as error:
                if type(error).__name__ != "PanicException":  # the class cannot be imported
                    raise
                failure = Refused(f"{self.location}: the S3 library failed; check the endpoint")
            pause_s = min(retries.backoff_max_s, retries.backoff_s * 2**attempts)
            attempts += 1
            retryable = (
                isinstance(failure, Unavailable)
                or (isinstance(failure, Corrupt) and 0 < corrupt_reads < CORRUPT_READS_MAX)
                or (failure.detail.get("credentials") and self._renewed(account))
            )
            if not retryable or attempts >= retries.attempts or time.monotonic() > deadline:
                try:
                    raise failure
                finally:
                    del failure  # or a cycle through this frame would keep the callers' data
            time.sleep(random.uniform(pause_s / 2, pause_s))  # noqa: S311 - only jitter

    def _renewed(self, rejected: Account) -> bool:
        """Switch to the current credentials; return whether they differ from the rejected ones."""
        if self._renew is not None and (account := self._renew()) != self._session[0]:
            self._session = account, {0: self._connect(account, 0)}
        return self._session[0] != rejected

    def _connect(self, account: Account, upload_bytes: int) -> S3Store:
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
            "endpoint": account.endpoint,
            "session_token": account.token,
            "checksum_algorithm": "SHA256" if self._checksums else "",
        }
        config |= {name: value for name, value in optional.items() if value}
        options: Any = {
            "allow_http": account.endpoint.startswith("http://"),
            "timeout": timedelta(seconds=REQUEST_S_MAX),
            # This also runs while the request is being sent.
            "read_timeout": timedelta(
                seconds=self._retries.request_s + upload_bytes / UPLOAD_RATE_MIN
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
