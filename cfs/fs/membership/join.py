"""Enrols this machine with a token: makes a key, has it signed, writes the node's directory.

The key is kept on disk before the token is used. So when the answer is lost, or this machine dies,
the same call again continues: the root group lets a used token enrol the same key once more.
"""

from __future__ import annotations

from pathlib import Path

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.errors import DeadlineExceeded, Malformed, Refused
from cfs.fs.membership.by_address import ask_by_address
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.net.certificates import make_request, new_key
from cfs.net.clocks import APART_MS, moment, span
from cfs.net.identity import Identity
from cfs.net.ports import Transport, WallClock
from cfs.net.system import SystemClock
from cfs.net.tls import TlsTransport
from cfs.net.token import Token, decode_token


async def join(
    token_text: str,
    directory: Path,
    *,
    name: str,
    role: str = "",
    host: str = "",
    port: int = 0,
    domain: str = "",
    disks: tuple[Path, ...] = (),
    timeout_s: float = 60.0,
    transport: Transport | None = None,
    clock: WallClock = SystemClock(),  # noqa: B008 - it has no state
) -> Membership:
    """Enrol and write `directory`; durable on return.

    `role`: must be the token's when given. `host` and `port`: where meta and storage nodes will
    serve. Raises Malformed (the token), Refused (used, expired, name taken, directory in use) and
    DeadlineExceeded when no root leader answered in time. Whether the token has expired is decided
    by the cluster's clock: this machine's may be wrong.
    """
    token = decode_token(token_text)
    if role and role != token.role:
        raise Refused(f"this token is for the role {token.role}, not {role}")
    if token.role in (Role.META, Role.STORAGE) and not (host and port):
        raise Malformed(
            f"a {token.role} node needs the address it serves at: give --host and --port"
        )
    home = NodeDirectory(directory)
    home.require_empty()
    key = home.pending_key()
    if key is None:
        key = new_key()
        home.write_pending_key(key)
    request = root.Enrol(
        token_id=token.token_id,
        role=token.role,
        name=name,
        csr=make_request(key),
        host=host,
        port=port,
        domain=domain,
    )
    transport = transport or TlsTransport(token.identity, clock=clock)
    reply = await _enrol(token, request, transport, timeout_s, clock)
    if token.role == Role.META:
        home.write_master_key(reply.secrets["master_key"])
        if "session_key" in reply.secrets:  # not from an older leader
            home.write_session_key(reply.secrets["session_key"])
    if disks:
        home.write_disks(list(disks))
    home.save_map(reply.map)
    member = Membership(
        node_id=reply.node_id,
        name=name,
        role=token.role,
        cluster_id=reply.cluster_id,
        host=host,
        port=port,
        domain=domain or name,
        authority=reply.map.authority,
    )
    home.write_identity(member, Identity(key, reply.certificate, reply.ca_bundle))
    return member


async def _enrol(
    token: Token, request: root.Enrol, transport: Transport, timeout_s: float, clock: WallClock
) -> root.EnrolReply:
    """Enrol with the root leader; name the clocks when they have to do with a refusal."""
    try:
        reply = await ask_by_address(
            transport, token.addresses, "root.enrol", request, timeout_s=timeout_s
        )
    except DeadlineExceeded as error:
        raise DeadlineExceeded(f"nobody could enrol {request.name}: {error}") from None
    except Refused as error:
        ours_ms, theirs_ms = clock.time_ns() // 1_000_000, error.detail.get("now_ms", 0)
        ends_ms = token.expires_s * 1000
        if (
            error.detail.get("reason") == "alert" and ends_ms < ours_ms
        ):  # older nodes do not say why
            raise Refused(
                f"this token has expired: it was good until {moment(ends_ms)}, and this machine's "
                f"clock says {moment(ours_ms)}; make a new one with cfs node token"
            ) from None
        if not theirs_ms or abs(ours_ms - theirs_ms) < APART_MS:
            raise
        off = span((ours_ms - theirs_ms) / 1000)
        raise Refused(
            f"{error} (this machine's clock, {off} off, says {moment(ours_ms)})"
        ) from None
    assert isinstance(reply, root.EnrolReply)
    return reply
