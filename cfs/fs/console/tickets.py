"""Signed tickets: the console session of an S3 key, and the link to a file.

    KIND base64url(HMAC-SHA-256 + msgpack of `Ticket`)

A ticket is stored nowhere. It is signed with a secret that every console can fetch, so it works at
all of them, and ends when that secret does. It shows its contents, but not the secret.
"""

from __future__ import annotations

import base64
import hmac
from typing import NamedTuple

import msgspec

SESSION, LINK = "cfs_key_", "cfs_link_"
_MAC_BYTES = 32


class Ticket(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Whom a ticket stands for, and until when. A link also names its file."""

    holder: str
    """An access key or a session token, or with `volume` the id of an administrator's API token."""
    expires_ms: int
    nonce: bytes = b""
    volume: int | None = None
    bucket: str = ""
    path: bytes = b""
    version: str = ""
    ino: int = 0
    uid: int = 0
    """The file that had the path, and its owner. A link of an earlier release has no inode."""
    since_ns: int = 0
    """The time after which an upload must have been made for the link to follow it."""


class Presented(NamedTuple):
    """A ticket that has not been verified yet."""

    ticket: Ticket
    signed: bytes
    mac: bytes

    def is_signed_with(self, secret: bytes) -> bool:
        """Return whether the ticket is genuine."""
        return hmac.compare_digest(self.mac, _mac(secret, self.signed))


def seal(kind: str, ticket: Ticket, secret: bytes) -> str:
    """Sign a ticket."""
    packed = msgspec.msgpack.encode(ticket)
    blob = _mac(secret, kind.encode() + packed) + packed
    return kind + base64.urlsafe_b64encode(blob).decode().rstrip("=")


def read(kind: str, text: str) -> Presented | None:
    """Decode a ticket of this kind; None if the text is not one."""
    try:
        blob = base64.urlsafe_b64decode(text.removeprefix(kind) + "==")
        mac, packed = blob[:_MAC_BYTES], blob[_MAC_BYTES:]
        return Presented(msgspec.msgpack.decode(packed, type=Ticket), kind.encode() + packed, mac)
    except (ValueError, RecursionError):
        return None


def _mac(secret: bytes, signed: bytes) -> bytes:
    return hmac.digest(hmac.digest(secret, b"console ticket", "sha256"), signed, "sha256")
