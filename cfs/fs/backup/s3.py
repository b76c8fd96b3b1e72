"""A backup store in an S3-compatible bucket.

The obstore library retries transient errors, and is the only holder of the credentials. It would
read every `AWS_` environment variable, and some override explicit settings: a different endpoint,
another user's token, or unsigned requests. They are therefore hidden from it. Proxy variables
describe the machine's network, so they do apply, and `proxy` reports the result.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import obstore
from obstore import exceptions
from obstore.store import S3Store

from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.fs.backup.port import check_size

_DENIED = (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError)


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The endpoint and credentials of an S3 service; the credentials are never printed."""

    endpoint: str = ""
    """The URL of the S3 service; empty means AWS."""
    region: str = "us-east-1"
    key_id: str = field(default="", repr=False)
    secret: str = field(default="", repr=False)
    token: str = field(default="", repr=False)


class Bucket:
    """A backup store (`port.Objects`) below a prefix in an S3 bucket."""

    def __init__(self, bucket: str, prefix: str, account: Account) -> None:
        self.location = f"s3://{bucket}/{prefix}".rstrip("/")
        # the library would search for other credentials
        if not (account.key_id and account.secret):
            raise Refused(
                f"{self.location}: the credentials are empty; use another credentials file"
            )
        self.proxy = _proxy_of(account.endpoint)
        options = {
            "endpoint": account.endpoint, "session_token": account.token,
            "access_key_id": account.key_id, "secret_access_key": account.secret,
        }  # fmt: skip
        with _without_aws_variables():
            self._store = S3Store(
                bucket, prefix=prefix or None, region=account.region,
                client_options={"allow_http": account.endpoint.startswith("http://")},
                **{name: value for name, value in options.items() if value},  # type: ignore[arg-type]
            )  # fmt: skip

    def put(self, name: str, data: bytes) -> None:
        """Store a backup object in the S3 bucket, atomically and durably."""
        with self._translating_errors(name):
            obstore.put(self._store, name, data)

    def get(self, name: str) -> bytes:
        """Return the contents of a backup object in the S3 bucket."""
        with self._translating_errors(name):
            result = obstore.get(self._store, name)
            check_size(f"{self.location}/{name}", result.meta["size"])
            return bytes(result.bytes())

    def has(self, name: str) -> bool:
        """Return whether a backup object exists in the S3 bucket."""
        try:
            with self._translating_errors(name):
                obstore.head(self._store, name)
        except NotFound:
            return False
        return True

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the backup objects in a folder."""
        with self._translating_errors(folder):
            pages = obstore.list(self._store, prefix=folder)
            return sorted(result["path"] for page in pages for result in page)

    @contextmanager
    def _translating_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except (FileNotFoundError, exceptions.NotFoundError) as error:
            raise NotFound(f"{self.location}/{name} does not exist") from error
        except _DENIED as error:
            raise Refused(f"{self.location} rejects these credentials") from error
        except exceptions.BaseError as error:
            if "NoSuchBucket" in str(error):
                raise Refused(
                    f"{self.location}: there is no such bucket; create it first"
                ) from error
            message = str(error).splitlines()[0]
            raise Unavailable(f"{self.location}/{name} cannot be reached: {message}") from error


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
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("AWS_")}
    try:
        yield
    finally:
        os.environ.update(hidden)
