"""A process identity: private key, certificate and trusted CAs.

On disk these are `identity.pem` (key, then certificate) and `ca.pem` (the bundle), both mode 0600.
Each is replaced atomically by write, sync and rename. The bundle goes first, so a crash between the
two leaves an identity that its bundle still covers.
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

    def save(self, directory: Path) -> None:
        """Write the identity and CA bundle files; both are durable on return."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _replace(directory / _BUNDLE, self.ca_bundle)
        _replace(directory / _IDENTITY, self.key + self.certificate)
        _sync_directory(directory)

    @classmethod
    def load(cls, directory: Path) -> Identity:
        """Load an identity. Raises NotFound for a missing file, Refused for an unsafe mode."""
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
        return cls(content[:at], content[at:], bundle)

    def context(self, *, server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context that presents this identity and requires the peer's."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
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


def _replace(path: Path, content: bytes) -> None:
    temporary = path.with_name(f"{path.name}.{os.getpid()}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        os.fchmod(descriptor, 0o600)
        view = memoryview(content)
        while view:
            view = view[os.write(descriptor, view) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    temporary.replace(path)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
