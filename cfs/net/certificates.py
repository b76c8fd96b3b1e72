"""The cluster CA and the certificates that identify processes.

A leaf certificate carries one URI, `cfs://<cluster id, hex>/<role>/<name>`, in its subject
alternative name; nothing else in it is trusted. Nodes (meta, storage) may serve and call, while all
other roles may only call. TLS enforces this through the extended key usage. Keys are ECDSA P-256: a
mutual TLS 1.3 handshake takes 0.62 ms of CPU on each side, the same as with Ed25519 (one run, one
core). Serial numbers are 62 random bits, so that they fit every message.

The URI of a client or gateway may end in its scope: `?tenant=<volume number>` or `?volumes=all`.
Without either, it reaches the default volume.

During rotation the bundle holds the old and the new CA, and the new CA issues certificates. The old
CA is removed once every leaf has been renewed. A leaf is renewed at half its lifetime.

An expired leaf still identifies its holder, so metadata nodes admit it for renewal (`cfs.net.tls`,
docs/security.md). CFS ignores the start date of a certificate, because only a wrong clock can put
it in the future.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import ipaddress
import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import Malformed, Refused
from cfs.core.ids import ALL_VOLUMES

LEAF_VALID_S = 30 * 86_400
WEB_VALID_S = 2 * 86_400
"""The lifetime of a gateway's HTTPS certificate: short, since S3 clients check no revocations."""
AUTHORITY_VALID_S = 10 * 365 * 86_400
SKEW_S = 86_400
"""How far a certificate's start date is backdated.

Older releases refuse a certificate that is not yet valid, and clocks are often set to the wrong
zone or day.
"""
NAME_BYTES_MAX = 255
WEB_NAMES_MAX = 64
_HOST_NAME = re.compile(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_.-]{0,250}[A-Za-z0-9])?")
_SERVING = frozenset({"meta", "storage"})
_SERIAL_BITS = 62
_ALL_VOLUMES = "volumes=all"
_TENANT = re.compile(r"tenant=([0-9]{1,5})")


class Subject(NamedTuple):
    """The identity and validity period in a certificate."""

    cluster_id: bytes
    role: str
    name: str
    serial: int
    not_before_s: int
    not_after_s: int
    scope: Scope = DEFAULT_SCOPE
    """The scope as written; see `cfs.core.api.cluster.effective_scope`."""

    @property
    def renew_at_s(self) -> int:
        """Wall time, in seconds, from which the certificate should be renewed: half its life."""
        return (self.not_before_s + self.not_after_s) // 2

    def ended(self, now_s: float) -> bool:
        """Return whether the certificate has expired."""
        return now_s > self.not_after_s


def member_uri(cluster_id: bytes, role: str, name: str, scope: Scope = DEFAULT_SCOPE) -> str:
    """Return the URI that identifies a cluster member in its certificate."""
    uri = f"cfs://{cluster_id.hex()}/{role}/{quote(name, safe='')}"
    if scope.tenant:
        return f"{uri}?tenant={scope.volume}"
    return f"{uri}?{_ALL_VOLUMES}" if scope == WHOLE_CLUSTER else uri


def member_of(uri: str) -> tuple[str, Scope]:
    """Return the name and the scope in the URI of a verified certificate."""
    parts = urlsplit(uri)
    return unquote(parts.path.rpartition("/")[2]), _scope_of(parts.query)


def _scope_of(query: str) -> Scope:
    """Parse the query of a member's URI. Raises ValueError."""
    if not query:
        return DEFAULT_SCOPE
    if query == _ALL_VOLUMES:
        return WHOLE_CLUSTER
    tenant = _TENANT.fullmatch(query)
    if tenant is None or int(tenant[1]) >= ALL_VOLUMES:
        raise ValueError(f"its scope {query!r} is unknown")
    return Scope(int(tenant[1]), tenant=True)


@functools.lru_cache(maxsize=8)  # every process looks at its own certificate all the time
def subject_of(certificate: bytes) -> Subject:
    """Read a cluster member's identity from its certificate, in DER or PEM format.

    Raises Refused when it is not a cluster's.
    """
    try:
        if certificate.startswith(b"-----"):
            parsed = x509.load_pem_x509_certificate(certificate)
        else:
            parsed = x509.load_der_x509_certificate(certificate)
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        parts = urlsplit(uri)
        role, name = parts.path[1:].split("/")
        cluster_id = bytes.fromhex(parts.netloc)
        scope = _scope_of(parts.query)
    except (ValueError, x509.ExtensionNotFound) as error:
        raise Refused(f"the certificate does not identify a cluster member: {error}") from None
    if parts.scheme != "cfs" or not role or not name:
        raise Refused(f"the certificate does not identify a cluster member: {uri}")
    return Subject(
        cluster_id,
        role,
        unquote(name),
        parsed.serial_number,
        int(parsed.not_valid_before_utc.timestamp()),
        int(parsed.not_valid_after_utc.timestamp()),
        scope,
    )


def new_key() -> bytes:
    """Generate a private key as unencrypted PEM."""
    return _pem_of(ec.generate_private_key(ec.SECP256R1()))


def make_request(key: bytes) -> bytes:
    """Make a signing request (DER) that proves possession of `key` (PEM)."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return request.sign(_load_key(key), hashes.SHA256()).public_bytes(serialization.Encoding.DER)


class Authority:
    """The cluster CA: its key, its certificate and any other trusted CA certificates."""

    def __init__(self, *, key: bytes, certificate: bytes, others: bytes = b"") -> None:
        self.key = key
        self.certificate = certificate
        self.others = others
        self._key = _load_key(key)
        self._certificate = x509.load_pem_x509_certificate(certificate)
        self.cluster_id = _cluster_of(self._certificate)

    @property
    def bundle(self) -> bytes:
        """The trusted CA certificates as PEM, with this CA's first."""
        return self.certificate + self.others

    @classmethod
    def create(
        cls, cluster_id: bytes, *, now_s: int, valid_s: int = AUTHORITY_VALID_S
    ) -> Authority:
        """Create a new self-signed CA."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name(
            [
                x509.NameAttribute(NameOID.COMMON_NAME, f"CFS {cluster_id.hex()}"),
                x509.NameAttribute(NameOID.SERIAL_NUMBER, f"{_new_serial():x}"),
            ]
        )
        public = key.public_key()
        certificate = (
            x509.CertificateBuilder(name, name, public, _new_serial())
            .not_valid_before(_time(now_s - SKEW_S))
            .not_valid_after(_time(now_s + valid_s))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage(authority=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
            .add_extension(_uri(f"cfs://{cluster_id.hex()}/authority/ca"), critical=False)
            .sign(key, hashes.SHA256())
        )
        return cls(key=_pem_of(key), certificate=_pem(certificate))

    def rotated(self, *, now_s: int, valid_s: int = AUTHORITY_VALID_S) -> Authority:
        """Return a new CA for a rotation, with this CA still in its trust bundle.

        It stays trusted until `retired` is called.
        """
        fresh = Authority.create(self.cluster_id, now_s=now_s, valid_s=valid_s)
        return Authority(key=fresh.key, certificate=fresh.certificate, others=self.certificate)

    def retired(self) -> Authority:
        """Return a copy of this CA whose trust bundle no longer includes earlier CAs."""
        return Authority(key=self.key, certificate=self.certificate)

    def issue(
        self,
        request: bytes,
        *,
        role: str,
        name: str,
        now_s: int,
        valid_s: int = LEAF_VALID_S,
        scope: Scope = DEFAULT_SCOPE,
    ) -> bytes:
        """Sign a request (DER) for a role and name, and return the certificate (PEM).

        Raises Malformed when the request does not prove possession of its key, or the name is bad.
        """
        if not name or len(name.encode()) > NAME_BYTES_MAX or not role.isalpha():
            raise Malformed(f"{role!r} {name!r} cannot be the role and name of a member")
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if role in _SERVING:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        uri = member_uri(self.cluster_id, role, name, scope)
        return self._sign(request, _uri(uri), usages, now_s, valid_s)

    def issue_web(
        self, request: bytes, *, names: Sequence[str], now_s: int, valid_s: int = LEAF_VALID_S
    ) -> bytes:
        """Issue an HTTPS certificate (PEM) for host names or IP addresses from a request (DER).

        The certificate has no URI, so it does not grant cluster membership. Raises Malformed like
        `issue`.
        """
        if not 0 < len(names) <= WEB_NAMES_MAX:
            raise Malformed(f"an HTTPS certificate needs 1 to {WEB_NAMES_MAX} names")
        try:
            alternatives = x509.SubjectAlternativeName([_general_name(name) for name in names])
        except ValueError as error:
            raise Malformed(f"{', '.join(names)}: invalid names for HTTPS: {error}") from None
        usages = [ExtendedKeyUsageOID.SERVER_AUTH]
        return self._sign(request, alternatives, usages, now_s, valid_s)

    def _sign(
        self,
        request: bytes,
        names: x509.SubjectAlternativeName,
        usages: list[x509.ObjectIdentifier],
        now_s: int,
        valid_s: int,
    ) -> bytes:
        public = _public_of(request)
        issuer = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        builder = (
            x509.CertificateBuilder(self._certificate.subject, x509.Name([]), public, _new_serial())
            .not_valid_before(_time(now_s - SKEW_S))
            .not_valid_after(_time(now_s + valid_s))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer.value),
                critical=False,
            )
            .add_extension(names, critical=True)
        )
        return _pem(builder.sign(self._key, hashes.SHA256()))


def is_signed_by(certificate: bytes, authorities: Sequence[bytes]) -> bool:
    """Return whether one of the CAs (PEM) signed a certificate (DER)."""
    parsed = x509.load_der_x509_certificate(certificate)
    for authority in map(x509.load_pem_x509_certificate, authorities):
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            parsed.verify_directly_issued_by(authority)
            return True
    return False


def fingerprint(certificate: bytes) -> bytes:
    """Return the SHA-256 of a PEM certificate's DER encoding."""
    return x509.load_pem_x509_certificate(certificate).fingerprint(hashes.SHA256())


def _public_of(request: bytes) -> ec.EllipticCurvePublicKey:
    try:
        parsed = x509.load_der_x509_csr(request)
        public = parsed.public_key()
        if not isinstance(public, ec.EllipticCurvePublicKey):
            raise Malformed("the signing request's key is not ECDSA P-256")
        if not isinstance(public.curve, ec.SECP256R1) or not parsed.is_signature_valid:
            raise Malformed("the signing request is not signed by its P-256 key")
    except (ValueError, InvalidSignature) as error:
        raise Malformed(f"the signing request cannot be read: {error}") from None
    return public


def _cluster_of(certificate: x509.Certificate) -> bytes:
    return subject_of(_pem(certificate)).cluster_id


def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise Malformed("the key is not ECDSA P-256")
    return key


def _pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def is_web_name(name: str) -> bool:
    """Return whether a host name or IP address is valid in an HTTPS certificate."""
    try:
        return bool(_general_name(name))
    except ValueError:
        return False


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        if not _HOST_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a valid host name") from None
        return x509.DNSName(name.lower())


def _uri(uri: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])


def _usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=authority,
        crl_sign=authority,
        encipher_only=False,
        decipher_only=False,
    )


def _new_serial() -> int:
    return (x509.random_serial_number() & ((1 << _SERIAL_BITS) - 1)) | 1


def _time(seconds: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(seconds, dt.UTC)
