"""Binds the tokens in a browser to one run of a console that has no TLS.

After a console on loopback stops, any local user can listen on its port, and receives what an open
page or an unused link sends there. So pages and links hold their token only encrypted, with a key
that each start of the console replaces.
"""

from __future__ import annotations

import os
from pathlib import Path

from cfs.core.errors import CfsError
from cfs.fs.disk.whole import write_whole
from cfs.net import wrapping
from cfs.net.http.message import BadRequest
from cfs.net.system import SystemEntropy

KEY_FILE = "key"
_PREFIX = "cfs_local_"
_PURPOSE = "console token"


class LocalTokens:
    """Encrypts and decrypts the tokens of one console. Without a key, they pass unchanged."""

    def __init__(self, key: bytes = b"") -> None:
        self._key = key

    @classmethod
    def create(cls, run: Path, *, enabled: bool = True) -> LocalTokens:
        """Replace the key in a console's run directory."""
        key = os.urandom(wrapping.MASTER_KEY_BYTES) if enabled else b""
        write_whole(run / KEY_FILE, key, mode=0o600)
        return cls(key)

    @classmethod
    def load(cls, run: Path) -> LocalTokens:
        """Read the key of the running console. One of an earlier release has none."""
        try:
            return cls((run / KEY_FILE).read_bytes())
        except FileNotFoundError:
            return cls()

    def wrap(self, secret: str) -> str:
        """Return the form of a token that a browser may hold."""
        if not self._key:
            return secret
        blob = wrapping.wrap(self._key, secret.encode(), purpose=_PURPOSE, entropy=SystemEntropy())
        return _PREFIX + blob.hex()

    def unwrap(self, secret: str) -> str:
        """Return a token as the cluster knows it. Raises BadRequest for one of another run."""
        if not (self._key and secret.startswith(_PREFIX)):
            return secret
        try:
            blob = bytes.fromhex(secret.removeprefix(_PREFIX))
            return wrapping.unwrap(self._key, blob, purpose=_PURPOSE).decode()
        except (ValueError, CfsError):
            raise BadRequest(401, "the console was restarted; sign in again") from None
