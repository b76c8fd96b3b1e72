"""HTTPS server certificates, loaded from a file or issued by the cluster's CA.

Both kinds can be replaced while the service runs. Each handshake uses the current certificate.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import trio

from cfs.core.api.root import MakeWebCertificate, WebCertificate
from cfs.core.errors import Malformed
from cfs.net.certificates import WEB_VALID_S, make_request, new_key
from cfs.net.identity import load_certificate
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

RENEW_S = WEB_VALID_S // 4
"""Renewal interval: a quarter of the shortest lifetime, leaving time for outages."""
POLL_S = 60.0
"""Interval for checking whether a renewal is due. A change of the CA does not wait for it."""
RETRY_S = 5.0
"""Pause after a failed renewal."""


class FileCertificate:
    """An operator-supplied certificate, reloaded whenever its files change."""

    def __init__(self, certificate: Path, key: Path | None) -> None:
        """Load the certificate and its private key. Raises Malformed if they are invalid."""
        self._files = (certificate,) if key is None else (certificate, key)
        self._key = key
        self._seen = self._stamps()
        self._failure: tuple[object, str] | None = None
        self._context = self._read()

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for the next handshake; the last good one if a reload fails.

        A failed reload is repeated at every handshake, because its cause can end without a change
        of the files, as with their permissions or a lack of descriptors.
        """
        stamps = self._stamps()
        if stamps != self._seen:
            try:
                self._context = self._read(password=b"")  # a prompt would block the event loop
            except Malformed as error:
                if self._failure != (stamps, str(error)):
                    self._failure = stamps, str(error)
                    LOG.error(
                        "certificate_not_read",
                        error=str(error),
                        advice="the previous certificate stays in use",
                    )
            else:
                self._seen, self._failure = stamps, None
                LOG.info("certificate_read", file=str(self._files[0]))
        return self._context

    def _stamps(self) -> tuple[tuple[int, ...], ...]:
        try:
            stats = [file.stat() for file in self._files]
        except OSError:
            return ()
        # A copy can keep the mtime, but no program can set the ctime.
        return tuple((one.st_mtime_ns, one.st_ctime_ns, one.st_size, one.st_ino) for one in stats)

    def _read(self, password: bytes | None = None) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_cert_chain(self._files[0], self._key, password)
        except (OSError, ssl.SSLError) as error:
            raise Malformed(
                f"cannot load a certificate and its key from {self._files[0]}: "
                f"{error.strerror or error}"
            ) from None
        return context


class ClusterCertificate:
    """An HTTPS server certificate that the cluster's own CA issues for given host names."""

    def __init__(
        self,
        names: Iterable[str],
        issue: Callable[[MakeWebCertificate], Awaitable[WebCertificate]],
        authority: Callable[[], int],
        clock: WallClock,
    ) -> None:
        """Prepare to request HTTPS certificates; `authority` identifies the current CA."""
        self._names = tuple(dict.fromkeys(names))
        self.omitted: tuple[str, ...] = ()
        """The names that the CA left out of the current certificate."""
        self._issue = issue
        self._authority = authority
        self._clock = clock
        self._renew_at_s = 0.0
        self._issuer = 0
        self._replaced = trio.Event()
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for the next handshake."""
        assert self._context is not None, "`run` has not started"
        return self._context

    def check_authority(self) -> None:
        """Renew the certificate now if the CA has changed; call this for every new cluster map."""
        if self._issuer != self._authority():
            self._replaced.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Obtain a certificate and keep renewing it. Raises only if the first request fails."""
        await self._renew()
        task_status.started()

        async def step() -> None:
            if self._is_due():
                await self._renew()
                return
            self._replaced = trio.Event()
            with trio.move_on_after(POLL_S):
                await self._replaced.wait()

        await run_periodically(
            step,
            lambda: 0.0,
            retry_s=RETRY_S,
            worker=Worker("web-certificate"),
            failure_event="web_certificate_not_renewed",
        )

    def _is_due(self) -> bool:
        return self._now_s() >= self._renew_at_s or self._issuer != self._authority()

    def _now_s(self) -> float:
        return self._clock.time_ns() / 1e9

    async def _renew(self) -> None:
        authority, key = self._authority(), new_key()
        issued = await self._issue(MakeWebCertificate(csr=make_request(key), names=self._names))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_certificate(context, key + issued.certificate)
        self._context, self._issuer = context, authority
        self._renew_at_s = self._now_s() + RENEW_S
        self.omitted = issued.omitted
        if issued.omitted:
            LOG.warning(
                "https_names_omitted", names=issued.omitted, advice="see cfs gateway domains"
            )
