"""Decides which cluster members may renew their certificates, and which member names are taken.

The decisions rest on the root Raft group's records.

A certificate stays on record for `KEPT_MS` after it expires, because its holder may return until
then: a revoked certificate must be recognised, and a lost one must be revocable. (The command
`IssueCertificate` deletes records that expired before its `now_ms`, so the leader proposes a time
that far in the past.)

Older versions delete certificates as soon as they expire, revoked or not. A certificate without a
record is accepted only if it cannot have been revoked, that is, if the event log shows no
revocation since it was issued.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.volumes import Phase, Volume
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME
from cfs.core.kv import Reader
from cfs.core.root import records, volumes
from cfs.core.root.events import may_have_revoked
from cfs.core.root.records import CertificateRecord, NodeRecord, long_key
from cfs.net.certificates import AUTHORITY_VALID_S, SKEW_S, Subject
from cfs.net.clocks import format_time

KEPT_MS = AUTHORITY_VALID_S * 1000
"""How long the cluster remembers expired member certificates: the lifetime of a CA.

They take about 24 x 60 bytes per member and year.
"""
STORAGE_NODES_MAX = 1000
"""The root leader receives every node's heartbeats, and sends them all in one status message."""
_REJOIN_ADVICE = "; join the cluster again with a new token and an empty directory"
_NODE_ROLES = (Role.META, Role.STORAGE)


def check_renewal(state: Reader, peer: Any, now_ms: int) -> None:
    """Raise Refused if this peer must not receive a new certificate.

    `detail["reason"]` is `forgotten` if it is no longer known whether the peer was revoked.
    """
    record = _record(state, peer.serial)
    if record is not None and record.revoked:
        raise Refused(
            f"certificate {peer.serial:x} of {peer.role} {peer.name} is revoked{_REJOIN_ADVICE}"
        )
    if record is None and getattr(peer, "distrusted", False):
        raise Refused(
            f"{peer.role} {peer.name} presented an unrecorded certificate from a "
            "retired CA: join the cluster again"
        )
    subject: Subject | None = getattr(peer, "subject", None)
    if subject is None or not subject.ended(now_ms / 1000):
        return
    nodes = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    if peer.role in _NODE_ROLES and (peer.role, peer.name) not in {(n.role, n.name) for n in nodes}:
        raise Refused(
            f"{peer.role} node {peer.name} was removed while it was offline{_REJOIN_ADVICE}"
        )
    if record is None and may_have_revoked(state, subject.not_before_s * 1000):
        advice = (
            (
                "on a metadata node's machine, create a new administrator: cfs node "
                "recover-admin --dir META_DIR --admin NEW_DIR"
            )
            if peer.role == Role.ADMIN
            else f"to admit it, run cfs node readmit --name {peer.name} --role {peer.role}"
        )
        raise Refused(
            (
                f"the certificate of {peer.role} {peer.name} expired "
                f"{format_time(subject.not_after_s * 1000)}, and an older version of cfs has "
                f"deleted the record of whether it was revoked; {advice}"
            ),
            reason="forgotten",
        )


def check_tenant(state: Reader, peer: Any) -> None:
    """Raise Refused if a peer is confined to a volume that no longer exists."""
    if peer.scope.volume not in (DEFAULT_VOLUME, ALL_VOLUMES):
        tenant_volume(state, peer)


def tenant_volume(state: Reader, peer: Any) -> Volume:
    """Return a tenant's volume. Raises Refused.

    A restore of the metadata skips volume numbers, but a second restore of the same backup gives
    out the same ones. The certificates from between the two are unrecorded, and too old.
    """
    volume = volumes.find(state, peer.scope.volume)
    subject: Subject | None = getattr(peer, "subject", None)
    if volume is not None and volume.phase != Phase.REMOVING:
        if subject is None or _record(state, peer.serial) is not None:
            return volume
        if subject.not_before_s + SKEW_S >= volume.created_ms // 1000:
            return volume
    raise Refused(f"the volume of {peer.name} was removed{_REJOIN_ADVICE}")


def is_revoked(state: Reader, serial: int) -> bool:
    """Return whether a certificate is revoked."""
    record = _record(state, serial)
    return record is not None and record.revoked


def node_of(state: Reader, serial: int) -> int:
    """Return the id of the node that a certificate was issued to; 0 if none or unknown."""
    record = _record(state, serial)
    return 0 if record is None else record.node_id


def certificates(state: Reader) -> list[CertificateRecord]:
    """Return all certificate records."""
    return records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX)


def check_node_limit(state: Reader, role: str) -> None:
    """Raise Refused if the cluster cannot take another member of this role.

    A node that is out does not count, so that a full cluster can replace it.
    """
    if role != Role.STORAGE:
        return
    nodes = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    if sum(n.role == role and n.state != NodeState.OUT for n in nodes) >= STORAGE_NODES_MAX:
        raise Refused(
            f"the cluster has reached the limit of {STORAGE_NODES_MAX} storage nodes: "
            "add disks to the existing nodes, or remove a node first"
        )


def claim_name(state: Reader, role: str, name: str, now_ms: int) -> tuple[int, ...]:
    """Return the certificates to revoke when reusing a name. Raises Refused if it is taken.

    A name is free when its certificates are revoked or expired; a node's name is free when the node
    is out. The revocation keeps an offline former holder from returning as a duplicate.
    """
    nodes = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    same = [n for n in nodes if (n.role, n.name) == (role, name)]
    alive = [n for n in same if n.state != NodeState.OUT]
    if alive:
        advice = f"to free this one, run cfs node drain {name}, then cfs node remove {name}"
        if alive[0].state == NodeState.DOWN:  # it cannot be drained
            advice = f"once the new node has replaced it, run cfs node remove {name}"
        raise Refused(
            f"{role} node {name} ({alive[0].host}:{alive[0].port}) is {alive[0].state}: choose "
            f"another name; {advice}",
            reason="name",
        )
    if same:
        return ()
    held = [c for c in certificates(state) if (c.role, c.name) == (role, name) and not c.revoked]
    last_ms = max((c.expires_ms for c in held), default=0)
    if last_ms >= now_ms:
        raise Refused(
            (
                f"a {role} named {name} is a member already (its certificate expires "
                f"{format_time(last_ms)}): choose another name or, if this machine replaces that "
                f"member, revoke it first: cfs node revoke --name {name} --role {role}"
            ),
            reason="name",
        )
    return tuple(c.serial for c in held)


def check_adoption(state: Reader, node_id: int, disks: Collection[bytes]) -> None:
    """Check that a joining storage node may take the place of the node that wrote its disks.

    Raises Refused, or Unavailable until that node is known to be down.
    """
    record = records.get(state, NodeRecord, records.number_key(records.NODE_PREFIX, node_id))
    if record is None or record.node.role != Role.STORAGE:
        raise Refused(
            f"these disks belong to node {node_id}, which the cluster does not know: if it was "
            "removed, empty them and join again; if it joined after the metadata backup that was "
            "restored, keep them and repeat the restore with --map-from"
        )
    node = record.node
    if not disks or (record.disks and set(record.disks).isdisjoint(disks)):
        raise Refused(f"{node.name} has replaced these disks: empty them, and join again")
    if node.state in (NodeState.IN, NodeState.DRAINING):
        raise Unavailable(f"these disks belong to {node.name}, which is running: stop it first")


def check_again(state: Reader, role: str, name: str) -> None:
    """Raise Refused if a member retries joining the cluster after its certificates were revoked."""
    held = [c for c in certificates(state) if (c.role, c.name) == (role, name)]
    if held and all(c.revoked for c in held):
        raise Refused(f"{role} {name} was revoked together with its token: create a new token")


def _record(state: Reader, serial: int) -> CertificateRecord | None:
    return records.get(state, CertificateRecord, long_key(records.CERTIFICATE_PREFIX, serial))
