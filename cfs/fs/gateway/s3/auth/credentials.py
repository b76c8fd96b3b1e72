"""Finds the key that signs a request, issues temporary keys, and notices when a key has ended.

Sessions are dated by the cluster's latest time (`cfs.fs.membership.trusted_clock`), so a clock that
is set back revives none. One that was issued while the clocks were ahead is refused after they have
returned, instead of lasting until then.
"""

from __future__ import annotations

import hmac
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import msgspec

from cfs.core import levels
from cfs.core.api.oidc import AHEAD_MS_MAX, source_secret
from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.auth import sessions
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.sessions import Ended, FurtherRule, Given, Session, TemporaryKey
from cfs.fs.gateway.s3.auth.signed import Check, Signed
from cfs.fs.gateway.s3.auth.web_identity import Admission
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.oidc.accounts import Account
from cfs.net.ports import Entropy, WallClock

_NEVER_MS = 1 << 62


class Credentials:
    """The permanent and temporary keys that one process accepts."""

    def __init__(
        self, access: AccessTable, clock: WallClock, latest: WallClock, entropy: Entropy
    ) -> None:
        """Signatures are dated by `clock`, and sessions by `latest`."""
        self.access = access
        self.clock = clock
        self._latest = latest
        self._entropy = entropy

    def now_ms(self) -> int:
        """Return the time by which sessions begin and end."""
        return self._latest.time_ns() // 1_000_000

    async def authenticate(self, check: Check, token: str) -> Signed | None:
        """Verify a signature, given the request's session token, if any. Raises CfsError."""
        now_s, key_of = self.clock.time_ns() / 1e9, partial(self._key, token=token)
        try:
            signed = check(key_of, now_s)
        except S3Error as error:
            if error.name != "InvalidAccessKeyId" and not isinstance(error, Ended):
                raise
            await self.access.refresh()  # the key, the rule or the seal may be new
            signed = check(key_of, now_s)
        if signed is None:
            return None
        key = await self.access.current(signed.key)
        return replace(signed, key=key, confirm=partial(self.confirm, key))

    def claimed(self, access: str, token: str) -> Key | None:
        """Return the valid key that a request names, without verifying its signature."""
        with suppress(S3Error):
            return self._key(access, token)
        return None

    def open(self, token: str) -> TemporaryKey:
        """Return the key of a session token. Raises ExpiredToken."""
        seal = self.access.seal
        session = sessions.open_token(seal, token)
        self._check_time(session, 0)
        secret, identity, given = self._source(session)
        key = sessions.derive(seal, secret, identity, session, token)
        return msgspec.structs.replace(key, given=given) if given else key

    def confirm(self, key: Key, grace_ms: int = 0) -> None:
        """Raise S3Error if a key was withdrawn, or expired more than `grace_ms` ago."""
        if isinstance(key, TemporaryKey):
            self._check_time(key.session, grace_ms)
            self._source(key.session)
            return
        stored = self.access.key(key.access)
        if stored is None or sessions.secret_of(stored) != sessions.secret_of(key):
            message = f"the access key {key.access} was removed or disabled, or has expired"
            raise S3Error("InvalidAccessKeyId", message)

    async def assume(self, key: Key, name: str, valid_s: int, policy: str) -> TemporaryKey:
        """Issue a temporary key that has at most the rights and the lifetime of another key."""
        await self._require_seal()
        self.confirm(key)
        if isinstance(key, TemporaryKey):
            return self._issue(key.session, name, valid_s, policy)
        return self._issue(self._origin(key.access, sessions.secret_of(key)), name, valid_s, policy)

    async def federate(
        self, admission: Admission, name: str, valid_s: int, policy: str
    ) -> TemporaryKey:
        """Issue a temporary key for the users that rules have made of a token."""
        await self._require_seal()
        provider, rule, account, others = admission
        further = tuple(
            FurtherRule(
                source=one.rule.name,
                stamp=sessions.stamp_of(self.access.seal, source_secret(provider, one.rule)),
                account=None if one.account == account else one.account,
            )
            for one in others
        )
        origin = self._origin(rule.name, source_secret(provider, rule), account)
        origin = msgspec.structs.replace(origin, further=further)
        return self._issue(origin, name, valid_s, policy)

    def _origin(self, source: str, secret: bytes, account: Account | None = None) -> Session:
        """Return a session with all rights of a source, from which narrower ones are made."""
        stamp = sessions.stamp_of(self.access.seal, secret)
        return Session(
            source=source, stamp=stamp, name="", issued_ms=0, expires_ms=_NEVER_MS, account=account
        )

    def _issue(self, parent: Session, name: str, valid_s: int, policy: str) -> TemporaryKey:
        now_ms = self.now_ms()
        session = msgspec.structs.replace(
            parent,
            name=name,
            issued_ms=now_ms,
            expires_ms=min(parent.expires_ms, now_ms + 1000 * valid_s),
            policies=(*parent.policies, policy) if policy else parent.policies,
        )
        return self.open(sessions.seal_session(self.access.seal, session, self._entropy))

    async def _require_seal(self) -> None:
        """Fetch the newest seal: a key under the cached one might never work."""
        await self.access.refresh_if_possible()
        if not self.access.seal:
            raise S3Error(
                "NotImplemented",
                f"temporary keys (STS) require feature level {levels.TEMPORARY_KEYS}, and a site "
                "that is the primary or follows it; see cfs status",
            )

    def _key(self, access: str, token: str) -> Key | None:
        """Look up an access key. A permanent one needs no token, and ignores one."""
        key = self.access.key(access)
        if key is not None or not token:
            return key
        temporary = self.open(token)
        return temporary if temporary.temporary_access == access else None

    def _source(self, session: Session) -> tuple[bytes, Key, tuple[Given, ...]]:
        """Return the secret, the identity and the rules of a session's source. Raises Ended."""
        if session.account is None:
            key = self.access.key(session.source)
            if key is None or not self._has_stamp(session.stamp, sessions.secret_of(key)):
                raise _ended()
            return sessions.secret_of(key), key, ()
        secrets, given = [], []
        for one in (FurtherRule(source=session.source, stamp=session.stamp), *session.further):
            source = self.access.rule(one.source)
            if source is None or not self._has_stamp(one.stamp, source[0]):
                raise _ended()
            secrets.append(source[0])
            given.append(Given(source[1], one.account or session.account))
        if len({one.rule.volume for one in given}) > 1:
            raise _ended()
        return secrets[0], given[0].identity(), tuple(given)

    def _has_stamp(self, stamp: bytes, secret: bytes) -> bool:
        return hmac.compare_digest(stamp, sessions.stamp_of(self.access.seal, secret))

    def _check_time(self, session: Session, grace_ms: int) -> None:
        now_ms = self.now_ms()
        if now_ms >= session.expires_ms + grace_ms:
            raise S3Error(
                "ExpiredToken",
                f"the temporary key expired at {timestamp(session.expires_ms)}; get a new one",
            )
        if session.issued_ms > now_ms + AHEAD_MS_MAX:
            raise S3Error(
                "ExpiredToken",
                "the temporary key was issued while the cluster's clock was ahead; get a new one",
            )


def _ended() -> Ended:
    return Ended("the session has ended with the key or the rule from which it came")


def timestamp(at_ms: int) -> str:
    """Format a time as STS does."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%FT%TZ}"
