"""Routes for signing in with an S3 key. Such a session reaches only the routes for a `user`.

The root leader records a sign-out, and every request asks it. A restore could lose that record, and
the other site never has it, so a session works only at its site and under the seal that it began
with (`cfs.fs.root.access.seals`).
"""

from __future__ import annotations

import hashlib
import hmac
from collections import OrderedDict
from typing import Annotated

import msgspec

from cfs.core.api import admin, audit
from cfs.core.api.oidc import AHEAD_MS_MAX
from cfs.core.api.s3 import Key
from cfs.core.errors import Refused
from cfs.fs.console import tickets
from cfs.fs.console.cluster import Cluster
from cfs.fs.console.routing import Input, Routes, UserCall, Visit
from cfs.fs.console.shared_gateway import FETCH_S, TABLE_AGE_S
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey, secret_of, stamp_of
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.http.message import BadRequest

routes = Routes()
SESSION_MS = 12 * 3_600_000
ENDED_MAX = 10_000
_ended: OrderedDict[bytes, None] = OrderedDict()
"""The ids of the latest sessions that were signed out at this console, for old feature levels."""
_RANDOM_BYTES = 8
_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]


class KeyCredentials(Input, frozen=True, kw_only=True):
    """An S3 access key and its secret."""

    access: _Text
    secret: _Text


class User(msgspec.Struct, frozen=True, kw_only=True):
    """The user of a session that began with an S3 key."""

    name: str
    access: str
    volume: str


class KeySession(msgspec.Struct, frozen=True, kw_only=True):
    """The token for further requests. It works for 12 hours, or until the key is removed."""

    user: User
    secret: str


async def key_of_holder(cluster: Cluster, holder: str, age_s: float = TABLE_AGE_S) -> Key | None:
    """Return the valid key that a ticket names, without verifying the ticket.

    The holder of any temporary key can sign a ticket. Snapshots and the trash have no actions in
    policies, so a key with a session policy is not accepted.
    """
    if key := (await cluster.s3.access(age_s=age_s)).key(holder):
        return key
    try:
        temporary = cluster.s3.credentials.open(holder)
    except S3Error:
        return None
    return None if temporary.session.policies else temporary


async def key_of_session(cluster: Cluster, secret: str) -> Key:
    """Return the key that a session stands for. Raises BadRequest."""
    presented = tickets.read(tickets.SESSION, secret)
    key = presented and await key_of_holder(cluster, presented.ticket.holder)
    if presented and not key:  # another console may have seen a new key first
        key = await key_of_holder(cluster, presented.ticket.holder, age_s=0)
    if not (presented and key and presented.is_signed_with(secret_of(key))):
        raise BadRequest(401, "the S3 key of this session was removed or has ended; sign in again")
    session, now_ms = _session(key, presented), cluster.now_ms()
    if (
        not session.began_ms - AHEAD_MS_MAX <= now_ms < session.expires_ms
        or not await _has_own_stamp(cluster, presented.ticket)
        or await is_signed_out(cluster, key, presented)
    ):
        raise BadRequest(401, "the session has ended; sign in again")
    return key


async def is_signed_out(cluster: Cluster, key: Key, presented: tickets.Presented) -> bool:
    """Return whether the session of a verified ticket was signed out. Raises CfsError."""
    session = _session(key, presented)
    if session.session_id in _ended:
        return True
    if cluster.process.view.map.level < admin.SIGN_OUTS_LEVEL:
        return False
    check = admin.FileSessionCheck(session=session)
    return (await cluster.command(check, audit.Actor(), FETCH_S)).ended


async def begin_session(visit: Visit, key: Key) -> KeySession:
    """Begin the session of an authenticated key; that of a temporary key lasts as long as it."""
    cluster = visit.cluster
    holder, expires_ms = key.access, cluster.now_ms() + SESSION_MS
    if isinstance(key, TemporaryKey):
        holder, expires_ms = key.token, key.session.expires_ms
    nonce = cluster.process.entropy.random_bytes(_RANDOM_BYTES) + await _stamp(cluster)
    ticket = tickets.Ticket(holder=holder, expires_ms=expires_ms, nonce=nonce)
    secret = tickets.seal(tickets.SESSION, ticket, secret_of(key))
    return KeySession(user=await user_of(cluster, key), secret=visit.tokens.wrap(secret))


def _session(key: Key, presented: tickets.Presented) -> admin.FileSession:
    """Describe a ticket's session. All tickets of a temporary key belong to one, even its links."""
    user, expires_ms = f"{key.volume}/{key.uid}/{key.access}", presented.ticket.expires_ms
    began_ms, identity = expires_ms - SESSION_MS, presented.mac
    if isinstance(key, TemporaryKey):
        began_ms, expires_ms = key.session.issued_ms, key.session.expires_ms
        identity = hashlib.sha256(key.token.encode()).digest()
    return admin.FileSession(
        user=user, session_id=identity[:16], began_ms=began_ms, expires_ms=expires_ms
    )


async def _stamp(cluster: Cluster, age_s: float = TABLE_AGE_S) -> bytes:
    """Return a value that differs between the sites, and changes with the seal, if there is one."""
    seal = (await cluster.s3.access(age_s=age_s)).seal
    return seal and stamp_of(seal, b"console %d" % cluster.process.view.map.site)


async def _has_own_stamp(cluster: Cluster, ticket: tickets.Ticket) -> bool:
    stamp = ticket.nonce[_RANDOM_BYTES:]
    return stamp in {b"", await _stamp(cluster)} or stamp == await _stamp(cluster, age_s=0)


@routes.action("/session/key", "anybody", lambda _: "aws configure")
async def sign_in_with_key(visit: Visit, request: KeyCredentials) -> KeySession:
    """Sign in with an S3 key."""
    cluster = visit.cluster
    key = (await cluster.s3.access(age_s=0)).key(request.access)
    if key is None or not hmac.compare_digest(key.secret.encode(), request.secret.encode()):
        _record(visit, "s3_sign_in", key, audit.DENIED)
        raise BadRequest(401, "the access key or its secret is wrong; check both")
    _record(visit, "s3_sign_in", key, audit.OK)
    return await begin_session(visit, key)


@routes.query("/session/key", "user")
async def get_user(call: UserCall, _request: Input) -> User:
    """Get the user of a session that began with an S3 key."""
    return await user_of(call.cluster, _key(call))


@routes.action("/session/key/revoke", "user", lambda _: "aws configure")
async def sign_out_key(call: UserCall, _request: Input) -> admin.Done:
    """End a session that began with an S3 key, at all consoles. The key stays valid."""
    cluster, key, presented = call.cluster, _key(call), tickets.read(tickets.SESSION, call.secret)
    assert presented is not None
    session = _session(key, presented)
    if cluster.process.view.map.level >= admin.SIGN_OUTS_LEVEL:
        await cluster.command(admin.FileSessionEnd(session=session), call.actor)
    else:
        _ended[session.session_id] = None
        if len(_ended) > ENDED_MAX:
            _ended.popitem(last=False)
    _record(call, "s3_sign_out", key, audit.OK)
    return admin.Done()


def _key(call: UserCall) -> Key:
    if not isinstance(call.holder, Key):
        raise Refused("this session did not begin with an S3 key; use /session")
    return call.holder


async def user_of(cluster: Cluster, key: Key) -> User:
    """Describe the user of a key."""
    volume = (await cluster.s3.access()).namespace(key).name
    return User(name=key.user, access=key.access, volume=volume)


def _record(visit: Visit, name: str, key: Key | None, outcome: str) -> None:
    """Audit a sign-in or sign-out. An unknown id is left out, since it may be a secret."""
    actor = msgspec.structs.replace(visit.actor, user=key.user if key else "")
    arguments = audit.describe({"access": key.access} if key else {})
    action = audit.Action(name=name, outcome=outcome, actor=actor, arguments=arguments)
    visit.cluster.audit.report_limited(action)
