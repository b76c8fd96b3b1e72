"""A bucket of S3, or what speaks its protocol, as a place for backups.

The library tries again by itself what may pass. Credentials are given to it and kept nowhere else.
It would take every `AWS_` variable of the environment for a setting, some of them before what it is
given: another endpoint, another's token, no signature. None of them reaches it. A proxy is a matter
of the machine's network, so those variables count, and `proxy` tells of it.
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
    """Where the service is and who asks; never shown."""

    endpoint: str = ""
    """Empty: that of AWS in the region."""
    region: str = "us-east-1"
    key_id: str = field(default="", repr=False)
    secret: str = field(default="", repr=False)
    token: str = field(default="", repr=False)


class Bucket:
    """See `port.Objects`."""

    def __init__(self, bucket: str, prefix: str, account: Account) -> None:
        self.place = f"s3://{bucket}/{prefix}".rstrip("/")
        if not (account.key_id and account.secret):  # the library would look for others elsewhere
            raise Refused(f"{self.place}: the credentials are empty; name a file that holds some")
        self.proxy = _proxy_of(account.endpoint)
        options = {
            "endpoint": account.endpoint, "session_token": account.token,
            "access_key_id": account.key_id, "secret_access_key": account.secret,
        }  # fmt: skip
        with _no_settings_around():
            self._store = S3Store(
                bucket, prefix=prefix or None, region=account.region,
                client_options={"allow_http": account.endpoint.startswith("http://")},
                **{name: value for name, value in options.items() if value},  # type: ignore[arg-type]
            )  # fmt: skip

    def put(self, name: str, data: bytes) -> None:
        """See `Objects.put`."""
        with self._telling(name):
            obstore.put(self._store, name, data)

    def get(self, name: str) -> bytes:
        """See `Objects.get`."""
        with self._telling(name):
            found = obstore.get(self._store, name)
            check_size(f"{self.place}/{name}", found.meta["size"])
            return bytes(found.bytes())

    def has(self, name: str) -> bool:
        """See `Objects.has`."""
        try:
            with self._telling(name):
                obstore.head(self._store, name)
        except NotFound:
            return False
        return True

    def names(self, folder: str) -> list[str]:
        """See `Objects.names`."""
        with self._telling(folder):
            pages = obstore.list(self._store, prefix=folder)
            return sorted(found["path"] for page in pages for found in page)

    @contextmanager
    def _telling(self, name: str) -> Iterator[None]:
        try:
            yield
        except (FileNotFoundError, exceptions.NotFoundError) as error:
            raise NotFound(f"{self.place}/{name} is not there") from error
        except _DENIED as error:
            raise Refused(f"{self.place} does not let these credentials in") from error
        except exceptions.BaseError as error:
            if "NoSuchBucket" in str(error):
                raise Refused(f"{self.place}: there is no such bucket; make it first") from error
            said = str(error).splitlines()[0]
            raise Unavailable(f"{self.place}/{name} cannot be reached: {said}") from error


def _proxy_of(endpoint: str) -> str:
    """Name the proxy through which the environment has an endpoint reached; empty: none."""
    address = urlsplit(endpoint or "https://s3.amazonaws.com")
    known = getproxies()
    proxy = known.get(address.scheme) or known.get("all", "")
    if not proxy or proxy_bypass(address.netloc, known):
        return ""
    parts = urlsplit(proxy if "//" in proxy else f"//{proxy}")
    return parts.netloc.rpartition("@")[2]  # a password may be in front


@contextmanager
def _no_settings_around() -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("AWS_")}
    try:
        yield
    finally:
        os.environ.update(hidden)
