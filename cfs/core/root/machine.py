"""The cluster-control Raft group's state machine.

Invariants:
* a node id, session id, round, job number, snapshot epoch or key version is given once;
* the epoch rises by one with every command that changes the map, and with no other;
* a token enrols one public key, before it expires, for its role;
* once a client had a session (data may exist), a placement list grows only at its end, and loses or
  replaces one member at a time, by a move;
* a refused command changes nothing.

What a command should be is decided by the leader's workers (`cfs.fs.root`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.errors import CfsError, Malformed, NotFound, Refused, Retryable
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, first_key_version, volume_of_key
from cfs.core.kv import Reader, Writer
from cfs.core.levels import REVOKED_NODES, Newer
from cfs.core.machine import decode_committed
from cfs.core.root import (
    audit,
    classes,
    commands,
    events,
    findings,
    incarnations,
    jobs,
    moves,
    nodes,
    processes,
    quotas,
    records,
    replication,
    restore_hold,
    rollback,
    rounds,
    settings,
    shards,
    sites,
    snapshots,
    splits,
    volume_copies,
    volume_keys,
    volume_removal,
    volumes,
)
from cfs.core.root.commands import Result
from cfs.core.root.records import (
    CertificateRecord,
    ClusterRecord,
    Counters,
    NodeRecord,
    SecretRecord,
    TokenRecord,
    encode,
    get,
    get_counters,
    long_key,
    number_key,
    volume_key_name,
)

_NODE_ROLES = (Role.META.value, Role.STORAGE.value)


class RootMachine:
    """The state machine that applies the commands of the cluster-control Raft group.

    See `cfs.core.machine.StateMachine`.
    """

    def apply(self, kv: Writer, index: int, command: bytes) -> Result:
        """Apply one command and return its value or its refusal as a `Result`.

        Raises Newer for what this software cannot read: it must not count as applied.
        """
        decoded = decode_committed(commands.decode, command, index)
        try:
            if not isinstance(decoded, commands.CreateCluster) and (
                kv.get(records.CLUSTER_KEY) is None
            ):
                raise Refused("the cluster has not been created yet")
            value = _APPLY[type(decoded)](kv, decoded)
            events.follow(kv, decoded, value)
            return Result(value=value)
        except Newer:
            raise
        except CfsError as error:
            return Result(error=error)


def read_secret(kv: Reader, name: str) -> bytes:
    """Return a wrapped secret. Raises NotFound."""
    record = get(kv, SecretRecord, records.SECRET_PREFIX + name.encode())
    if record is None:
        raise NotFound(f"the root group has no secret {name!r}")
    return record.blob


def read_volume_keys(kv: Reader, volume: int = ALL_VOLUMES) -> dict[int, bytes]:
    """Return the wrapped encryption keys of one volume or all, by version, except retired ones."""
    first, last = (DEFAULT_VOLUME, volume) if volume == ALL_VOLUMES else (volume, volume)
    start, end = (
        records.SECRET_PREFIX + volume_key_name(first_key_version(number)).encode()
        for number in (first, last + 1)
    )
    return {
        int(key.rpartition(b"/")[2]): records.decode(SecretRecord, value).blob
        for key, value in kv.scan(start, end)
    }


# --- creation and secrets ------------------------------------------------------------------------


def _create(kv: Writer, command: commands.CreateCluster) -> int:
    existing = get(kv, ClusterRecord, records.CLUSTER_KEY)
    if existing is not None:
        if existing.cluster_id == command.cluster_id:
            return command.node.node_id
        raise Refused(f"the cluster {existing.name!r} exists already")
    if command.shard_count < 1 or command.placement_count < 1:
        raise Malformed("a cluster needs at least one shard and one placement group")
    node = command.node
    kv.put(
        records.CLUSTER_KEY,
        encode(
            ClusterRecord(
                cluster_id=command.cluster_id,
                name=command.name,
                site=command.site,
                shard_count=command.shard_count,
                placement_count=command.placement_count,
                profile=command.profile,
                ca_bundle=command.ca_bundle,
                created_ms=command.created_ms,
            )
        ),
    )
    records.put_counters(kv, Counters(next_node=node.node_id + 1))
    records.put_node(kv, NodeRecord(node=node, resting=NodeState.IN))
    for group in range(command.shard_count + 1):
        records.put_group(kv, ShardPlacement(group=group, voters=(node.node_id,)))
    for number in range(command.placement_count):
        records.put_list(kv, number, records.PlacementRecord(members=()))
    for name, blob in command.secrets.items():
        records.put_secret(kv, name, blob)
    records.put_secret(kv, volume_key_name(1), command.volume_key)
    records.put_certificate(
        kv,
        CertificateRecord(
            serial=node.serial,
            role=node.role.value,
            name=node.name,
            node_id=node.node_id,
            expires_ms=command.certificate_expires_ms,
        ),
    )
    for certificate in command.others:
        records.put_certificate(kv, certificate)
    return node.node_id


def _put_secret_command(kv: Writer, command: commands.PutSecret) -> int:
    records.put_secret(kv, command.name, command.blob)
    return 0


def _add_volume_key(kv: Writer, command: commands.AddVolumeKey) -> int:
    counters = get_counters(kv)
    if command.version != counters.key_version + 1:
        raise Retryable(f"the current volume key has changed to version {counters.key_version}")
    if volume_of_key(command.version) != DEFAULT_VOLUME:
        raise Refused(f"the volume has had all {counters.key_version} keys that it can have")
    records.put_secret(kv, volume_key_name(command.version), command.blob)
    records.bump(kv, key_version=command.version)
    return command.version


def _retire_volume_keys(kv: Writer, command: commands.RetireVolumeKeys) -> int:
    below = command.below
    if below > get_counters(kv).key_version:
        raise Refused("the current volume key cannot be retired")
    old = [version for version in read_volume_keys(kv) if version < below]
    for version in old:
        kv.delete(records.SECRET_PREFIX + volume_key_name(version).encode())
    return len(old)


def _with_snapshots(apply: Callable[[Writer, Any], int]) -> Callable[[Writer, Any], int]:
    """Make a command also delete the snapshots and schedules of the volumes that it removes."""

    def applied(kv: Writer, command: Any) -> int:
        earlier = volume_removal.removed(kv)
        numbers = [v.number for v in volumes.read_all(kv) if v.number not in earlier]
        value = apply(kv, command)
        for number in filter(volume_removal.removed(kv).__contains__, numbers):
            snapshots.forget_volume(kv, number)
        return value

    return applied


def require_renewed_nodes(kv: Reader) -> None:
    """Raise Refused unless every node in service has a certificate of the current CA version."""
    version, skips_revoked = _authority_version(kv), get_counters(kv).level >= REVOKED_NODES
    for record in records.get_all(kv, NodeRecord, records.NODE_PREFIX):
        node = record.node
        certificate = get(kv, CertificateRecord, long_key(records.CERTIFICATE_PREFIX, node.serial))
        if skips_revoked and certificate is not None and certificate.revoked:
            continue
        renewed = certificate is not None and certificate.authority == version
        if node.state != NodeState.OUT and not renewed and not node.parent:
            raise Refused(
                f"node {node.name} has not renewed its certificate since the last CA "
                "change: start it and wait, or set it out"
                + ("; if it will not return, run cfs node lost" if skips_revoked else "")
            )


def _rotate_authority(kv: Writer, command: commands.RotateAuthority) -> int:
    cluster = get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    if command.version != cluster.authority:
        raise Retryable(f"the CA has changed to version {cluster.authority}")
    require_renewed_nodes(kv)
    version = cluster.authority + 1
    replaced = msgspec.structs.replace(cluster, ca_bundle=command.ca_bundle, authority=version)
    kv.put(records.CLUSTER_KEY, encode(replaced))
    records.put_secret(kv, records.SECRET_CA, command.blob)
    if command.next_blob:
        records.put_secret(kv, records.SECRET_CA_NEXT, command.next_blob)
    else:
        kv.delete(records.SECRET_PREFIX + records.SECRET_CA_NEXT.encode())
    records.bump(kv)
    return version


def _authority_version(kv: Reader) -> int:
    cluster = get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    return cluster.authority


def _set_level(kv: Writer, command: commands.SetLevel) -> int:
    level = max(get_counters(kv).level, command.level)
    records.bump(kv, level=level)
    return level


# --- tokens and certificates ---------------------------------------------------------------------


def _mint(kv: Writer, command: commands.MintToken) -> int:
    for token in records.get_all(kv, TokenRecord, records.TOKEN_PREFIX):
        if token.expires_ms < command.now_ms:
            kv.delete(records.TOKEN_PREFIX + token.token_id)
    key = records.TOKEN_PREFIX + command.token_id
    if kv.get(key) is not None:
        raise Refused("this token exists already")
    records.put_token(
        kv,
        TokenRecord(
            token_id=command.token_id,
            role=command.role,
            expires_ms=command.expires_ms,
            serial=command.serial,
            scope=command.scope,
        ),
    )
    return 0


def _revoke_token(kv: Writer, command: commands.RevokeToken) -> int:
    token = get(kv, TokenRecord, records.TOKEN_PREFIX + command.token_id)
    if token is None:
        raise NotFound("there is no such token; it may have expired")
    records.put_token(kv, msgspec.structs.replace(token, revoked=True))
    return 0


def check_token(kv: Reader, token_id: bytes, role: str, key_digest: bytes, now_ms: int) -> None:
    """Raise Refused unless a join token lets this public key join the cluster in this role."""
    token = get(kv, TokenRecord, records.TOKEN_PREFIX + token_id)
    if token is None:
        raise Refused("this token is unknown or expired: create a new one with cfs node token")
    if token.revoked:
        raise Refused("this token was revoked")
    if token.expires_ms < now_ms:
        raise Refused("this token has expired: create a new one with cfs node token")
    if token.role != role:
        raise Refused(f"this token is for the role {token.role}, not {role}")
    if token.used_by and token.used_by != key_digest:
        raise Refused("this token was used already: create a new one with cfs node token")


def _admit(kv: Writer, command: commands.Admit) -> int:
    check_token(kv, command.token_id, command.role, command.key_digest, command.now_ms)
    token = get(kv, TokenRecord, records.TOKEN_PREFIX + command.token_id)
    assert token is not None
    node_id = token.node_id
    if isinstance(command, commands.AdmitInPlace):
        node_id = _replace_identity(kv, command)
    elif command.role in _NODE_ROLES:
        node_id = _admit_node(kv, command, node_id)
    records.put_token(
        kv, msgspec.structs.replace(token, used_by=command.key_digest, node_id=node_id)
    )
    records.put_certificate(
        kv,
        CertificateRecord(
            serial=command.serial,
            role=command.role,
            name=command.name,
            node_id=node_id,
            expires_ms=command.expires_ms,
            authority=_authority_version(kv),
            scope=token.scope,
        ),
    )
    return node_id


def _replace_identity(kv: Writer, command: commands.AdmitInPlace) -> int:
    before = get(kv, NodeRecord, number_key(records.NODE_PREFIX, command.node_id))
    if before is None or before.node.role != command.role:
        raise NotFound(f"there is no {command.role} node {command.node_id}")
    _check_name(kv, command, command.node_id)
    for certificate in records.get_all(kv, CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.node_id == command.node_id:
            records.put_certificate(kv, msgspec.structs.replace(certificate, revoked=True))
    node = msgspec.structs.replace(
        before.node,
        name=command.name,
        host=command.host,
        port=command.port,
        domain=command.domain or before.node.domain,
        serial=command.serial,
    )
    records.put_node(kv, msgspec.structs.replace(before, node=node))
    records.bump(kv, placed=True)
    return command.node_id


def _check_name(kv: Reader, command: commands.Admit, existing_id: int) -> None:
    for other in records.get_all(kv, NodeRecord, records.NODE_PREFIX):
        node = other.node
        if (
            node.name == command.name
            and node.node_id != existing_id
            and node.state != NodeState.OUT
        ):
            raise Refused(f"a node named {node.name!r} exists already (node {node.node_id})")


def _admit_node(kv: Writer, command: commands.Admit, existing_id: int) -> int:
    _check_name(kv, command, existing_id)
    counters = get_counters(kv)
    node_id = existing_id or counters.next_node
    before = get(kv, NodeRecord, number_key(records.NODE_PREFIX, node_id))
    node = Node(
        node_id=node_id,
        name=command.name,
        role=Role(command.role),
        host=command.host,
        port=command.port,
        domain=command.domain or command.name,
        state=NodeState.JOINING if before is None else before.node.state,
        weight=command.weight,
        serial=command.serial,
    )
    resting = NodeState.JOINING if before is None else before.resting
    records.put_node(kv, NodeRecord(node=node, resting=resting))
    records.bump(kv, placed=True, next_node=max(counters.next_node, node_id + 1))
    return node_id


def _issue(kv: Writer, command: commands.IssueCertificate) -> int:
    for certificate in records.get_all(kv, CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.expires_ms < command.now_ms:
            kv.delete(long_key(records.CERTIFICATE_PREFIX, certificate.serial))
    records.put_certificate(
        kv,
        CertificateRecord(
            serial=command.serial,
            role=command.role,
            name=command.name,
            node_id=command.node_id,
            expires_ms=command.expires_ms,
            authority=_authority_version(kv),
            scope=command.scope,
        ),
    )
    record = get(kv, NodeRecord, number_key(records.NODE_PREFIX, command.node_id))
    if record is not None:
        node = msgspec.structs.replace(record.node, serial=command.serial)
        records.put_node(kv, msgspec.structs.replace(record, node=node))
        records.bump(kv)
    return 0


def _revoke(kv: Writer, command: commands.RevokeCertificates) -> int:
    count = 0
    for serial in command.serials:
        certificate = get(kv, CertificateRecord, long_key(records.CERTIFICATE_PREFIX, serial))
        if certificate is None:
            raise NotFound(f"no current certificate has the serial {serial:x}")
        count += not certificate.revoked
    for serial in command.serials:
        certificate = get(kv, CertificateRecord, long_key(records.CERTIFICATE_PREFIX, serial))
        assert certificate is not None
        records.put_certificate(kv, msgspec.structs.replace(certificate, revoked=True))
    if count:
        records.bump(kv)
    return count


_APPLY: dict[type, Any] = {
    commands.CreateCluster: _create,
    commands.MintToken: _mint,
    commands.RevokeToken: _revoke_token,
    commands.Admit: _admit,
    commands.AdmitInPlace: _admit,
    commands.IssueCertificate: _issue,
    commands.RevokeCertificates: _revoke,
    commands.SetStates: nodes.set_states,
    commands.SetNode: nodes.set_node,
    commands.SetProcesses: processes.set_processes,
    commands.Place: nodes.place,
    commands.PlaceGroups: nodes.place_groups,
    commands.SetWeights: nodes.set_weights,
    commands.SetDisks: nodes.set_disks,
    commands.MarkUnverified: nodes.mark_unverified,
    commands.NoteRollback: rollback.note,
    commands.NoteSoleDisk: nodes.note_sole_disk,
    commands.MarkDegraded: nodes.mark_degraded,
    commands.MarkNodeCleaned: nodes.mark_node_cleaned,
    commands.NoteIncarnations: incarnations.note,
    commands.RemoveNode: nodes.remove_node,
    commands.MarkFullyEncoded: nodes.mark_fully_encoded,
    commands.SetProfile: nodes.set_profile,
    commands.AddVolume: sites.at_primary(volumes.add),
    commands.SetVolume: sites.at_primary(volumes.change),
    commands.RotateKeys: sites.at_primary(volume_keys.rotate),
    commands.RetireOldKeys: sites.at_primary(volume_keys.retire),
    commands.CloseVolume: sites.at_primary(volume_removal.close),
    commands.DestroyKeys: sites.at_primary(_with_snapshots(volume_removal.destroy_keys)),
    commands.ForgetVolume: sites.at_primary(volume_removal.forget),
    commands.AdoptVolumes: volume_copies.adopt,
    commands.DropAdoptedKeys: volume_copies.drop_adopted_keys,
    commands.AddClass: classes.add,
    commands.SetClass: classes.change,
    commands.DropClass: classes.drop,
    commands.LabelDisks: classes.label,
    commands.Set: settings.set_setting,
    commands.BeginMoves: moves.begin,
    commands.SwitchMoves: moves.switch,
    commands.CutLists: moves.cut,
    commands.TurnMoves: moves.turn,
    commands.EndMoves: moves.end,
    commands.SplitGroups: splits.split,
    commands.IssueSessions: nodes.issue_sessions,
    commands.PutSecret: _put_secret_command,
    commands.AddVolumeKey: _add_volume_key,
    commands.RetireVolumeKeys: _retire_volume_keys,
    commands.RotateAuthority: _rotate_authority,
    commands.OpenRound: rounds.open_round,
    commands.AdvanceRound: rounds.advance,
    commands.RoundDeleted: rounds.deleted,
    commands.CloseRound: rounds.close,
    commands.NoteFindings: findings.note,
    commands.CloseFindings: findings.close,
    commands.ResetOverflow: findings.reset_overflow,
    commands.AcceptLosses: findings.accept,
    commands.NoteEvent: events.note_event,
    commands.Audit: audit.append,
    commands.AuditWithExpiry: audit.append,
    commands.StartJob: jobs.start,
    commands.ReportJob: jobs.report,
    commands.ControlJob: jobs.control,
    commands.BeginSnapshot: snapshots.begin,
    commands.BeginLocalSnapshot: snapshots.begin,
    commands.SetLocalSchedule: snapshots.schedule,
    commands.SetReplication: replication.set_replication,
    commands.SettleSnapshot: snapshots.settle,
    commands.DeleteSnapshot: snapshots.delete,
    commands.ForgetSnapshot: snapshots.forget,
    commands.SetSchedule: snapshots.schedule,
    commands.KeepTrash: snapshots.keep_trash,
    commands.PutQuota: quotas.put,
    commands.ForgetQuota: quotas.forget,
    commands.RaiseTerm: quotas.raise_term,
    commands.AddShards: shards.add,
    commands.ActivateShards: shards.activate,
    commands.SetLevel: _set_level,
    commands.SetSite: sites.set_site,
    commands.ReleaseHold: restore_hold.release,
    commands.Mirror: _with_snapshots(sites.copy_settings),
}
