"""Temporary keys, and the session tokens from which any gateway can reconstruct them.

    token       base64url of the msgpack of `Session`, wrapped under the cluster's seal
    access key  "ASIA" and 16 characters of a digest of the token
    secret key  an HMAC of the token, under the seal and the secret of the session's source

A session is stored nowhere. It holds no right itself: it names its source, which is looked up for
every request, and a stamp that changes when that source does. The seal alone cannot forge one, so
a member that knows only the default volume's secrets gains nothing in the others.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from typing import Annotated, NamedTuple

import msgspec

from cfs.core import levels
from cfs.core.api.oidc import Rule
from cfs.core.api.s3 import Key
from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.oidc.accounts import Account
from cfs.net import wrapping
from cfs.net.ports import Entropy

PREFIX = "ASIA"
"""Begins the id of a temporary key, as in AWS."""
_PURPOSE = "s3 session"


class Ended(S3Error):
    """A session is not valid by this gateway's table. SDKs get a new key only for this code."""

    def __init__(self, reason: str) -> None:
        super().__init__("ExpiredToken", f"{reason}; get a new temporary key")


class FurtherRule(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An OIDC rule whose rights add to those of a session's source."""

    source: str
    stamp: bytes
    account: Account | None = None
    """The user that the rule has made of the token; None if it is the session's."""


class Given(NamedTuple):
    """An OIDC rule, and the user that it has made of a token."""

    rule: Rule
    account: Account

    def identity(self) -> Key:
        """Return a key without a secret that has the rule's rights."""
        rule, account = self
        return Key(
            access=f"oidc:{rule.name}",  # no principal of a policy has a colon
            secret="",
            user=account.user,
            uid=account.uid,
            gid=account.gid,
            groups=account.groups(account.own_groups),
            grants=rule.grants,
            volume=rule.volume,
        )


class Session(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The contents of a session token."""

    source: str
    """The id of the access key from which the session has its rights; with `account`, a rule."""
    stamp: bytes
    name: str
    """The `RoleSessionName`, which the client chooses."""
    issued_ms: int
    expires_ms: int
    policies: tuple[str, ...] = ()
    """One for each `AssumeRole` in the chain that had one. A request needs all of them."""
    account: Account | None = None
    """The user that an OIDC rule has made of a token."""
    further: Annotated[tuple[FurtherRule, ...], levels.Since(levels.S3_USERS)] = ()
    """The other rules that the token has matched. The session ends with any of them."""


class TemporaryKey(Key, frozen=True, kw_only=True):
    """The identity of a session's source, with the session's secret.

    `access` stays the source's, so a bucket policy that names the source applies.
    """

    session: Session
    token: str
    given: tuple[Given, ...] = ()
    """The OIDC rules of the session, if it came from any; see `added_rules`."""
    account: Account | None = None
    """The user of those that the other fields describe."""

    @property
    def temporary_access(self) -> str:
        """The id with which the client signs."""
        return PREFIX + base64.b32encode(hashlib.sha256(self.token.encode()).digest()[:10]).decode()


def secret_of(key: Key) -> bytes:
    """Return what ties a session to a key. A key that is removed and imported again has another."""
    return f"{key.created_ms}/{key.secret}".encode()


def stamp_of(seal: bytes, secret: bytes) -> bytes:
    """Return the stamp of a source with this secret."""
    return hmac.digest(seal, b"stamp" + secret, "sha256")[:12]


def seal_session(seal: bytes, session: Session, entropy: Entropy) -> str:
    """Return a new token for a session."""
    blob = wrapping.wrap(seal, levels.pack(session), purpose=_PURPOSE, entropy=entropy)
    return base64.urlsafe_b64encode(blob).decode().rstrip("=")


def open_token(seal: bytes, token: str) -> Session:
    """Decrypt a session token. Raises Ended."""
    try:
        blob = base64.urlsafe_b64decode(token + "==")
        if seal and base64.urlsafe_b64encode(blob).decode().rstrip("=") == token:
            packed = wrapping.unwrap(seal, blob, purpose=_PURPOSE)
            return msgspec.msgpack.decode(packed, type=Session)
    except (ValueError, CfsError):
        pass
    raise Ended(
        "the session token is damaged, comes from another cluster, or was ended by a revocation, "
        "restore or failover"
    )


def derive(seal: bytes, secret: bytes, identity: Key, session: Session, token: str) -> TemporaryKey:
    """Return the temporary key of a token, whose source has this secret and identity."""
    digest = hmac.digest(hmac.digest(seal, b"secret" + secret, "sha256"), token.encode(), "sha256")
    fields = msgspec.structs.asdict(identity) | {"secret": digest.hex()[:40]}
    return TemporaryKey(**fields, session=session, token=token, account=session.account)
