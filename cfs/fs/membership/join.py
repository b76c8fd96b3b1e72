"""Enrols this machine with a token: creates a key, gets it signed, writes the node directory.

The key is stored on disk before the token is used. If the reply is lost or this machine crashes,
repeating the call resumes the enrolment: the root group accepts a used token again for the same
key.
"""

from __future__ import annotations

from pathlib import Path

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_ENROL
from cfs.core.errors import DeadlineExceeded, Malformed, Refused
from cfs.fs.membership.by_address import call_by_address
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.net.certificates import make_request, new_key
from cfs.net.clocks import SKEW_MS_MAX, format_duration, format_time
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
    adopted_node: int = 0,
    adopted_disks: tuple[bytes, ...] = (),
    timeout_s: float = 60.0,
    transport: Transport | None = None,
    clock: WallClock = SystemClock(),  # noqa: B008 - it has no state
) -> Membership:
    """Enrol this machine and write its identity to `directory`; durable on return.

    `role`, if given, must match the token. `host` and `port` are the address at which a metadata or
    storage node will listen. Raises Malformed (invalid token), Refused (token used or expired, name
    taken, directory in use), or DeadlineExceeded if no root leader responded in time. The cluster's
    clock decides whether the token has expired, because this machine's may be wrong.
    """
    token = decode_token(token_text)
    if token.role == Role.PROVISIONER:
        raise Refused("a provisioner's token does not join a machine: give it to cfs serve csi")
    if role and role != token.role:
        raise Refused(f"this token is for the role {token.role}, not {role}")
    if token.role in (Role.META, Role.STORAGE) and not (host and port):
        raise Malformed(
            f"a {token.role} node needs an address to listen on: give --host and --port"
        )
    node_directory = NodeDirectory(directory)
    node_directory.require_empty(gets_key=token.role == Role.META)
    key = node_directory.pending_key()
    if key is None:
        key = new_key()
        node_directory.write_pending_key(key)
    request = root.Enrol(
        token_id=token.token_id,
        role=token.role,
        name=name,
        csr=make_request(key),
        host=host,
        port=port,
        domain=domain,
        adopted_node=adopted_node,
        adopted_disks=adopted_disks,
    )
    transport = transport or TlsTransport(token.identity, clock=clock)
    reply = await _enrol(token, request, transport, timeout_s, clock)
    if adopted_node not in (0, reply.node_id):
        raise Refused(
            f"the root leader runs older software, which cannot adopt disks: run cfs node out "
            f"{name} and cfs node remove {name}, finish the upgrade, and join with a new token"
        )
    if token.role == Role.META:
        node_directory.write_master_key(reply.secrets["master_key"])
        if "session_key" in reply.secrets:  # an older leader does not send it
            node_directory.write_session_key(reply.secrets["session_key"])
    if disks:
        node_directory.write_disks(list(disks))
    node_directory.save_map(reply.map)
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
    node_directory.write_identity(member, Identity(key, reply.certificate, reply.ca_bundle))
    return member


async def _enrol(
    token: Token, request: root.Enrol, transport: Transport, timeout_s: float, clock: WallClock
) -> root.EnrolReply:
    """Enrol with the cluster leader. A refusal mentions the clocks if they may be the cause."""
    try:
        reply = await call_by_address(
            transport, token.addresses, ROOT_ENROL, request, timeout_s=timeout_s
        )
    except DeadlineExceeded as error:
        raise DeadlineExceeded(f"could not enrol {request.name}: {error}") from None
    except Refused as error:
        local_ms, cluster_ms = clock.time_ns() // 1_000_000, error.detail.get("now_ms", 0)
        expires_ms = token.expires_s * 1000
        if (
            error.detail.get("reason") == "alert" and expires_ms < local_ms
        ):  # older nodes do not say why
            raise Refused(
                f"this token has expired: it was valid until {format_time(expires_ms)}, and "
                f"this machine's clock says {format_time(local_ms)}; create a new one with "
                "cfs node token"
            ) from None
        if not cluster_ms or abs(local_ms - cluster_ms) < SKEW_MS_MAX:
            raise
        off = format_duration((local_ms - cluster_ms) / 1000)
        raise Refused(
            f"{error} (this machine's clock, {off} off, says {format_time(local_ms)})"
        ) from None
    assert isinstance(reply, root.EnrolReply)
    return reply
