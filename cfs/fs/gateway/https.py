"""Certificates that services show to programs from outside: of a file, or made by the cluster.

Either changes while the service runs: each handshake takes the one of that moment.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import structlog
import trio

from cfs.core.api.root import MakeWebCertificate, WebCertificate
from cfs.core.errors import CfsError, Malformed
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import show
from cfs.net.ports import WallClock

_LOG = structlog.get_logger()

RENEW_S = 10 * 86_400
"""A third of a certificate's life: the cluster may be out of reach for the rest of it."""
LOOK_S = 60.0
"""A new authority counts from then on; so long is waited after a failure, too."""


class FileCertificate:
    """A certificate of the user's, read again when its file changes, as renewing tools do it."""

    def __init__(self, certificate: Path, key: Path | None) -> None:
        """Raise Malformed when the files give no certificate with its key."""
        self._files = (certificate,) if key is None else (certificate, key)
        self._seen = self._stamps()
        self._context = self._read()

    def context(self) -> ssl.SSLContext:
        """Give what the next handshake uses; the one before while the files fit no more."""
        stamps = self._stamps()
        if stamps != self._seen:
            self._seen = stamps
            try:
                self._context = self._read()
                _LOG.info("certificate_read", file=str(self._files[0]))
            except Malformed as error:
                _LOG.error("certificate_not_read", error=str(error), advice="the old one is shown")
        return self._context

    def _stamps(self) -> tuple[tuple[int, int], ...]:
        try:
            found = [file.stat() for file in self._files]
        except OSError:
            return ()
        return tuple((one.st_mtime_ns, one.st_ino) for one in found)

    def _read(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_cert_chain(*self._files)
        except (OSError, ssl.SSLError) as error:
            raise Malformed(
                f"{self._files[0]} gives no certificate with its key: {error.strerror or error}"
            ) from None
        return context


class ClusterCertificate:
    """A certificate that the cluster's authority makes for the names of this service."""

    def __init__(
        self, names: Iterable[str], ask: Callable[[MakeWebCertificate], Awaitable[WebCertificate]],
        authority: Callable[[], int], clock: WallClock,
    ) -> None:  # fmt: skip
        """Nothing is asked before `run`. `authority` tells which one the cluster has now."""
        self._names = tuple(dict.fromkeys(names))
        self._ask = ask
        self._authority = authority
        self._clock = clock
        self._renew_at_s = 0.0
        self._made_by = 0
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Give what the next handshake uses."""
        assert self._context is not None, "`run` has not started"
        return self._context

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Get a certificate, then a new one in time; for ever. Raises what the first one raises."""
        await self._renew()
        task_status.started()
        while True:
            await trio.sleep(LOOK_S)
            if self._now_s() < self._renew_at_s and self._made_by == self._authority():
                continue
            try:
                await self._renew()
            except CfsError as error:
                _LOG.warning("web_certificate_not_renewed", error=str(error))

    def _now_s(self) -> float:
        return self._clock.time_ns() / 1e9

    async def _renew(self) -> None:
        authority, key = self._authority(), new_key()
        made = await self._ask(MakeWebCertificate(csr=make_request(key), names=self._names))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        show(context, key + made.certificate)
        self._context, self._made_by = context, authority
        self._renew_at_s = self._now_s() + RENEW_S
