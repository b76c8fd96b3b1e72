"""Signs with cosign and a private key. No transparency log or other service is contacted."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from tools.shell import BuildError, run

PROGRAM = Path(sys.prefix, "bin/cosign")
_OFFLINE = ("--use-signing-config=false", "--new-bundle-format=false", "--tlog-upload=false")


class Signer:
    """A cosign key: a file or `env://VARIABLE`, with its password in COSIGN_PASSWORD."""

    def __init__(self, key: str) -> None:
        if not key.startswith("env://") and not Path(key).is_file():
            raise BuildError(
                f"the signing key {key} does not exist; name one with KEY=FILE, or create one with "
                f"'{PROGRAM} generate-key-pair'"
            )
        if "COSIGN_PASSWORD" not in os.environ:
            raise BuildError(f"COSIGN_PASSWORD is not set; export the password of {key} in it")
        self._key = key
        self.public_pem = run(PROGRAM, "public-key", "--key", key).encode()

    def sign(self, content: bytes) -> bytes:
        """Return the signature of `content` in base64."""
        with tempfile.TemporaryDirectory() as directory:
            blob, signature = Path(directory, "blob"), Path(directory, "signature")
            blob.write_bytes(content)
            run(
                PROGRAM,
                "sign-blob",
                *_OFFLINE,
                "--key",
                self._key,
                "--output-signature",
                signature,
                blob,
            )
            return signature.read_bytes().strip()
