"""The file names of a release, and their offline verification.

    SHA256SUMS       a line `DIGEST  NAME` for each file of the release, as sha256sum(1) prints it
    SHA256SUMS.sig   base64 of a DER-encoded ECDSA P-256 signature over the SHA-256 of SHA256SUMS

This is the signature that `cosign sign-blob` makes, and the public key is cosign's PEM file. A
package's name contains its version, so a signed older package cannot pass for a newer one.
"""

from __future__ import annotations

import base64
import hashlib
import platform
import re
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cfs.core.errors import Refused
from cfs.core.releases import check_version

CHECKSUMS = "SHA256SUMS"
SIGNATURE = "SHA256SUMS.sig"
CHECKSUMS_BYTES_MAX = 1 << 20
"""The size limit of a release's checksum file and of its signature file.

Both are read into memory before they are trusted.
"""
KIND_FILE = Path("/usr/share/cfs/installed-by-rpm")
"""An empty file that only the RPM has."""
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_LINE = re.compile(r"([0-9a-f]{64}) [ *]([A-Za-z0-9][A-Za-z0-9._+~-]*)")


def installed_kind() -> str:
    """Return the kind of package that this machine upgrades with: "deb" or "rpm"."""
    return "rpm" if KIND_FILE.is_file() else "deb"


def package_name(version: str, kind: str = "deb", machine: str = "") -> str:
    """Return the file name of a version's package, of the kind "deb" or "rpm". Raises Refused.

    `machine` is an architecture as uname(1) prints it, by default that of this machine.
    """
    machine = machine or platform.machine()
    if kind == "rpm":
        return f"cfs-{check_version(version)}-1.{machine}.rpm"
    return f"cfs_{check_version(version)}_{_ARCHITECTURES.get(machine, machine)}.deb"


def sha256_of(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def checksums_of(directory: Path) -> bytes:
    """Return the content of SHA256SUMS for the files of a directory."""
    paths = sorted(path for path in directory.iterdir() if path.name not in {CHECKSUMS, SIGNATURE})
    return "".join(f"{sha256_of(path)}  {path.name}\n" for path in paths).encode()


def verify(directory: Path, name: str, key_pem: bytes) -> Path:
    """Return the path of a release's file if the key signed its content. Raises Refused.

    The result holds only while no untrusted user can write to the directory.
    """
    path = directory / name
    try:
        digests = signed_checksums(
            _read(directory / CHECKSUMS), _read(directory / SIGNATURE), key_pem
        )
        if name not in digests:
            raise Refused(f"{name} is not listed in {CHECKSUMS}; check the version of the release")
        if sha256_of(path) != digests[name]:
            raise Refused(f"{name} does not match its signed checksum; download it again")
    except OSError as error:
        raise Refused(f"{error.filename}: {error.strerror}; download the release again") from None
    return path


def signed_checksums(checksums: bytes, signature: bytes, key_pem: bytes) -> dict[str, str]:
    """Verify the signature of SHA256SUMS and return its digests by file name. Raises Refused."""
    key = _public_key(key_pem)
    try:
        decoded = base64.b64decode(signature.strip(), validate=True)
        key.verify(decoded, checksums, ec.ECDSA(hashes.SHA256()))
    except (InvalidSignature, ValueError):
        raise Refused(
            f"the signature of {CHECKSUMS} does not match the release key; "
            "check the key, and download the release again"
        ) from None
    digests: dict[str, str] = {}
    for number, line in enumerate(checksums.decode(errors="replace").splitlines(), 1):
        match = _LINE.fullmatch(line)
        if match is None or match[2] in digests:
            raise Refused(f"line {number} of {CHECKSUMS} is invalid; tell the release's publisher")
        digests[match[2]] = match[1]
    return digests


def _public_key(pem: bytes) -> ec.EllipticCurvePublicKey:
    try:
        key = serialization.load_pem_public_key(pem)
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Refused("the release key is not a P-256 public key in PEM format; use cosign.pub")
    return key


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        content = file.read(CHECKSUMS_BYTES_MAX + 1)
    if len(content) > CHECKSUMS_BYTES_MAX:
        raise Refused(f"{path} is larger than 1 MiB; download the release again")
    return content
