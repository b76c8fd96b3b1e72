"""Signs release directories in cosign's format, for tests that run without cosign."""

import base64
from pathlib import Path

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from cfs.fs.node import release


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def public_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def sign(content: bytes, key: ec.EllipticCurvePrivateKey) -> bytes:
    return base64.b64encode(key.sign(content, ec.ECDSA(hashes.SHA256())))


def sign_directory(directory: Path, key: ec.EllipticCurvePrivateKey) -> None:
    """Write the checksums of a directory's files, and their signature."""
    checksums = release.checksums_of(directory)
    (directory / release.CHECKSUMS).write_bytes(checksums)
    (directory / release.SIGNATURE).write_bytes(sign(checksums, key))
