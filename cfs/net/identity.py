"""A process identity: private key, certificate and trusted CAs.

On disk these are `identity.pem` (key, then certificate) and `ca.pem` (the bundle), both mode 0600.
"""

from __future__ import annotations

import ctypes
import os
import ssl
from pathlib import Path
from typing import NamedTuple

from cfs.core.errors import NotFound, Refused
from cfs.net.certificates import Subject, subject_of

_IDENTITY = "identity.pem"
_BUNDLE = "ca.pem"
_BEGIN = b"-----BEGIN CERTIFICATE-----"
_NO_CHECK_TIME = 0x200000
"""`X509_V_FLAG_NO_CHECK_TIME` of OpenSSL's x509_vfy.h, for which `ssl` has no name."""
_MFD_CLOEXEC = 1


class Identity(NamedTuple):
    """A private key, its certificate and the CA bundle, all as PEM."""

    key: bytes
    certificate: bytes
    ca_bundle: bytes

    @property
    def subject(self) -> Subject:
        """The subject of this identity's certificate."""
        return subject_of(self.certificate)

    @property
    def authorities(self) -> tuple[bytes, ...]:
        """The trusted CA certificates, split from the bundle."""
        return tuple(_BEGIN + pem for pem in self.ca_bundle.split(_BEGIN)[1:])

    def needs_renewal(self, now_s: float) -> bool:
        """Return whether half of the certificate's lifetime has passed."""
        return now_s >= self.subject.renew_at_s

    def files(self) -> dict[str, bytes]:
        """Return the names and contents of the files, in the order in which they must be written.

        The bundle goes first, so a crash between the two leaves an identity that it still covers.
        """
        return {_BUNDLE: self.ca_bundle, _IDENTITY: self.key + self.certificate}

    @classmethod
    def load(cls, directory: Path) -> Identity:
        """Load an identity. Raises NotFound, or Refused for an unsafe mode or damage."""
        try:
            mode = (directory / _IDENTITY).stat().st_mode
            if mode & 0o077:
                raise Refused(f"{directory / _IDENTITY} is accessible to other users: chmod 600 it")
            content = (directory / _IDENTITY).read_bytes()
            bundle = (directory / _BUNDLE).read_bytes()
        except FileNotFoundError as error:
            raise NotFound(f"{error.filename} does not exist: enrol first") from None
        at = content.find(_BEGIN)
        if at <= 0:
            raise Refused(
                f"{directory / _IDENTITY} holds no key and certificate; restore it, or "
                "rejoin the cluster"
            )
        identity = cls(content[:at], content[at:], bundle)
        try:
            identity.context(server=False)
        except (ssl.SSLError, ValueError) as error:
            raise Refused(
                f"{directory} holds a damaged key or certificate ({error}); restore it, or "
                "rejoin the cluster"
            ) from error
        return identity

    def context(self, *, server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context that presents this identity and requires the peer's."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Otherwise OpenSSL answers a close with an alert, whose failure consumes the socket error
        # that `hung_up` reads. Frames have lengths, so a truncation is noticed anyway.
        context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # since OpenSSL 3
        context.check_hostname = False  # peers are identified by the certificate's URI
        context.verify_mode = ssl.CERT_REQUIRED
        # `cfs.net.tls` checks the dates, to admit expired members and report clock skew.
        context.verify_flags |= ssl.VerifyFlags(_NO_CHECK_TIME)
        context.load_verify_locations(cadata=self.ca_bundle.decode("ascii"))
        if server:
            context.num_tickets = 0  # connections are long-lived and never resumed
        load_certificate(context, self.key + self.certificate)
        return context


def load_certificate(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a certificate and its key, both in `pem`, into a TLS context."""
    memory = memory_file(b"identity")
    try:  # ssl reads keys from files only; this one has no name on any disk
        os.write(memory, pem)
        context.load_cert_chain(f"/proc/self/fd/{memory}")
    finally:
        os.close(memory)


def memory_file(name: bytes) -> int:
    """Call memfd_create(2), which `os` lacks in the Python builds of conda-forge and uv."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name, _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
