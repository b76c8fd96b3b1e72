"""`cfs admin restore` and `cfs node recover-meta`: when a majority of metadata nodes is lost.

*Restore* makes a metadata node of a backup: it takes the place of one of the lost ones (name, id
and address), so storage nodes and clients find it where they look. It is the only voter of every
group; the other metadata nodes are forgotten, new ones join as usual. Numbers that must never be
given twice (sessions, nodes, rounds, inodes) go on far beyond the backup's; so does its epoch.

*Recover* makes a surviving node the only voter of its groups, from what it has. Both may lose what
came later, and say so.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from cfs.cli.commands.backup import (
    Records,
    key_of,
    read_manifest,
    read_records,
    root_state,
    say_proxy,
)
from cfs.cli.mounted import place_of
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.places import Credentials, Endpoint, Region, open_place
from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.errors import Corrupt, NotFound, Refused
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import MemoryStore
from cfs.core.meta import keys
from cfs.core.meta.records import STATE, since_of
from cfs.core.raft.membership import encode_config
from cfs.core.raft.message import Config, EntryKind, HardState, SnapshotMeta
from cfs.core.root import records
from cfs.core.root.map import read_map
from cfs.core.root.records import CertificateRecord, NodeRecord
from cfs.fs.disk.real import RealDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.group_record import (
    GroupRecord,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from cfs.fs.meta.state.state import GroupState, State
from cfs.fs.node import processes
from cfs.fs.node.configuration import Configuration, LogSection, NodeSection, write_configuration
from cfs.fs.root.keys.vault import Vault
from cfs.fs.root.segments import relinker
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.system import SystemEntropy
from cfs.net.wrapping import MASTER_KEY_BYTES

COUNTER_SKIP = 1 << 20
"""How far counters skip ahead in a restore: more than is allocated between two backups."""
ID_SKIP = 1000
_MASK = (1 << 128) - 1


def restore(
    source: Annotated[str, typer.Argument(help="The backup directory or s3://BUCKET/PREFIX.")],
    directory: Annotated[Path, typer.Option("--dir", help="The new metadata node's directory.")],
    key: Annotated[
        Path | None,
        typer.Option("--master-key", help="Master key file. Default: the key saved in SOURCE."),
    ] = None,
    name: Annotated[str, typer.Option("--backup", help="Backup name. Default: the newest.")] = "",
    node: Annotated[str, typer.Option(help="Metadata node to replace. Default: the first.")] = "",
    log_file: Annotated[str, typer.Option(help="Log file. Default: standard error.")] = "",
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Restore the metadata from a backup after losing all metadata nodes.

    Creates one metadata node with the name and address of a lost one. It needs the master key, and
    the storage nodes must still have the file data. Changes since the backup are lost.
    """
    home = NodeDirectory(directory)
    home.require_empty()
    parts = [directory / "state", directory / "wal"]
    if any(part.exists() for part in parts):
        raise Refused(f"{directory} contains files from an interrupted restore: empty it first")
    _require_local_disk(directory)
    objects = open_place(source, endpoint, region, credentials)
    say_proxy(objects)
    manifest = read_manifest(objects, name)
    state = root_state(objects, manifest)
    master = key.read_bytes() if key is not None else key_of(objects, state)
    if master is None:
        raise NotFound(f"the master key is not in {source}: specify it with --master-key FILE")
    if len(master) != MASTER_KEY_BYTES:
        raise Refused(f"{key} is not a master key; combine shares first with 'cfs key combine'")
    replaced = _node_to_replace(state, node)
    identity = _issue_identity(state, master, replaced)
    _rewrite_root(state, replaced, identity)
    config = Config(voters=(replaced.node_id,))
    store = LmdbStore(directory / "state")
    log = Wal(RealDirectory(directory / "wal"))
    total = sum(group["records"] for group in manifest["groups"].values())
    complete = False
    try:
        with Meter("restore", unit="records", total=total, as_json=as_json) as meter:
            for number, group in sorted(manifest["groups"].items(), key=lambda g: int(g[0])):
                pages = _counted(read_records(objects, group["pieces"]), meter, f"group {number}")
                _restore_group(store, log, int(number), pages, group, config, state)
        complete = True
    finally:
        log.close()
        store.close()
        for part in () if complete else parts:  # partial metadata is useless
            shutil.rmtree(part, ignore_errors=True)
    _write_node_directory(home, state, replaced, identity, master)
    write_configuration(
        directory,
        Configuration(
            node=NodeSection(
                name=replaced.name,
                role="meta",
                host=replaced.host,
                port=replaced.port,
                domain=replaced.domain,
            ),
            log=LogSection(file=log_file),
        ),
    )
    age_min = (time.time() - manifest["made_ms"] / 1000) / 60
    report(
        "restored",
        f"{replaced.name} is restored as of {age_min:.0f} minutes ago; later changes are "
        "missing, and files whose data was deleted since cannot be read\n"
        "start all storage nodes: a job locates the data that has moved since (cfs admin jobs)\n"
        f"next: cfs serve meta --dir {directory}; join other metadata nodes; mount again;\n"
        "      cfs admin fsck and cfs admin scrub --deep report missing data",
        as_json=as_json, name=replaced.name, directory=directory, made_ms=manifest["made_ms"],
    )  # fmt: skip


def _require_local_disk(directory: Path) -> None:
    """Raise Refused if the new metadata node's directory is itself on a CFS mount."""
    try:
        mount = place_of(directory).root
    except Refused:
        return  # not on a CFS mount
    raise Refused(f"{directory} is on {mount}, a mount of CFS: a metadata node needs a local disk")


def recover_meta(
    directory: Annotated[Path, typer.Option("--dir", help="The surviving node's directory.")],
    confirmed: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--accept-loss", help="Accept losing the changes that only the lost nodes had."
        ),
    ] = False,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Recover from a lost quorum, using one surviving metadata node.

    Use this only if a majority of the metadata nodes is permanently lost. Stop the survivor first.
    It becomes the only voter of its Raft groups, and acknowledged changes that had not reached it
    are lost.
    """
    with acting_as_owner(directory):
        _recover(directory, confirmed=confirmed, as_json=as_json)


def _recover(directory: Path, *, confirmed: bool, as_json: bool) -> None:
    home = NodeDirectory(directory)
    member = home.membership()
    if processes.running(directory) is not None:
        raise Refused(f"{member.name} is running: stop it first")
    log = Wal(RealDirectory(directory / "wal"))
    store = LmdbStore(directory / "state")
    try:
        state = State(store)
        if not as_json:
            typer.echo(f"{member.name} has {len(log.replayed)} groups:")
        for number, replayed in sorted(log.replayed.items()):
            last = replayed.entries[-1].index if replayed.entries else replayed.snapshot.index
            term = replayed.state.term
            message = f"  group {number}: up to entry {last} of term {term}"
            report("found", message, as_json=as_json, group=number, last=last, term=term)
        if not confirmed:
            raise Refused(
                "nothing was changed. Changes acknowledged after these entries will be "
                "lost; run again with --accept-loss if the other nodes are permanently "
                "gone"
            )
        _only_voter(log, store, state, member.node_id)
    finally:
        log.close()
        store.close()
    report(
        "recovered",
        f"{member.name} is the only voter of its groups\nnext: cfs serve meta --dir {directory}; "
        "the lost nodes are removed and revoked, so join new ones; then run cfs admin fsck",
        as_json=as_json, name=member.name, groups=len(log.replayed),
    )  # fmt: skip


def _only_voter(log: Wal, store: LmdbStore, state: State, node_id: int) -> None:
    config = Config(voters=(node_id,))
    writes: list[tuple[bytes, bytes | None]] = []
    for number, replayed in log.replayed.items():
        entries = tuple(
            msgspec.structs.replace(e, data=encode_config(config))
            if e.kind is EntryKind.CONFIG
            else e
            for e in replayed.entries
        )
        snapshot = msgspec.structs.replace(replayed.snapshot, config=config)
        batch = [Record(Kind.RESET, number, snapshot), Record(Kind.STATE, number, replayed.state)]
        if entries:
            batch.append(Record(Kind.ENTRIES, number, entries))
        log.write([*batch, Record(Kind.DOUBT, number, False)])
        held = state.groups.get(number)
        if held is not None:
            kept = msgspec.structs.replace(held.record(), config=config)
            if number == ROOT_GROUP:
                kept = _remove_other_nodes(held, kept, node_id, writes)
            writes.append((meta_key(number), encode_group(kept)))
    store.write(writes, sync=True)


def _remove_other_nodes(
    group: GroupState, record: GroupRecord, node_id: int, writes: list[tuple[bytes, bytes | None]]
) -> GroupRecord:
    """Remove the other metadata nodes from the root state; return the updated group record."""
    before = dict(group.scan(b"\0", b"\xff"))
    after = MemoryStore()
    after.write(before.items(), sync=False)
    node_record = records.get(after, NodeRecord, records.number_key(records.NODE_PREFIX, node_id))
    if node_record is None:
        return record  # the root group has not been flushed yet, so its log holds everything
    _rewrite_root(after, node_record.node, None)
    total = int.from_bytes(record.digest, "little")
    for key in [k for k in before if after.get(k) is None]:
        total -= record_hash(key, before[key])
        writes.append((pack_slot(group.slot) + key, None))
    for key, value in after.scan(b"\0", b"\xff"):
        old = before.get(key)
        if old != value:
            total += record_hash(key, value) - (0 if old is None else record_hash(key, old))
            writes.append((pack_slot(group.slot) + key, value))
    return msgspec.structs.replace(record, digest=(total & _MASK).to_bytes(16, "little"))


def _counted(pages: Iterator[Records], meter: Meter, label: str) -> Iterator[Records]:
    for page in pages:
        yield page
        meter.advance(len(page), label)


def _node_to_replace(state: MemoryStore, name: str) -> Node:
    nodes = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    metas = [n for n in nodes if n.role == Role.META and (n.name == name if name else True)]
    if not metas:
        raise NotFound(f"the backup has no metadata node {name}")
    return metas[0]


def _issue_identity(state: MemoryStore, master: bytes, node: Node) -> Identity:
    authority = Vault(master, SystemEntropy()).authority(state)
    key = new_key()
    certificate = authority.issue(
        make_request(key), role=Role.META.value, name=node.name, now_s=int(time.time())
    )
    return Identity(key, certificate, authority.bundle)


def _rewrite_root(state: MemoryStore, replaced: Node, identity: Identity | None) -> None:
    """Rewrite the root state to have a single metadata node, and advance its counters."""
    subject = None if identity is None else identity.subject
    for record in records.get_all(state, NodeRecord, records.NODE_PREFIX):
        node = record.node
        if node.node_id == replaced.node_id:
            serial = node.serial if subject is None else subject.serial
            node = msgspec.structs.replace(node, state=NodeState.IN, serial=serial)
        elif node.role == Role.META:
            state.delete(records.number_key(records.NODE_PREFIX, node.node_id))
            continue
        resting = record.resting if node.role != Role.META else node.state
        records.put_node(state, msgspec.structs.replace(record, node=node, resting=resting))
    kept = replaced.serial if subject is None else subject.serial
    for certificate in records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.role == Role.META and certificate.serial != kept:
            revoked = msgspec.structs.replace(certificate, revoked=True)
            records.put_certificate(state, revoked)
    for group in records.get_all(state, ShardPlacement, records.GROUP_PREFIX):
        records.put_group(state, ShardPlacement(group=group.group, voters=(replaced.node_id,)))
    cluster = records.get(state, records.ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    if subject is not None:
        records.put_certificate(
            state,
            CertificateRecord(
                serial=subject.serial, role=Role.META.value, name=replaced.name,
                node_id=replaced.node_id, expires_ms=subject.not_after_s * 1000,
                authority=cluster.authority,
            ),
        )  # fmt: skip
    counters = records.get_counters(state)
    epoch = counters.epoch + COUNTER_SKIP
    records.put_counters(
        state,
        msgspec.structs.replace(
            counters,
            epoch=epoch,
            placement_epoch=epoch,
            next_node=counters.next_node + ID_SKIP,
            next_session=counters.next_session + COUNTER_SKIP,
            next_round=counters.next_round + COUNTER_SKIP,
            next_job=counters.next_job + ID_SKIP,
        ),
    )
    relinker.begin(state, int(time.time() * 1000))


def _restore_group(
    store: LmdbStore, log: Wal, number: int, pages: Iterator[Records], group: dict[str, Any],
    config: Config, root_state: MemoryStore,
) -> None:  # fmt: skip
    prefix = pack_slot(number)
    total = arrived = 0
    for page in pages:
        arrived += sum(record_hash(key, value) for key, value in page)
        kept = page if number else []
        total += _write(store, prefix, [(k, _advance_counters(k, v)) for k, v in kept])
    if (arrived & _MASK).to_bytes(16, "little").hex() != group["digest"]:
        raise Corrupt(f"group {number}: the pieces do not match the digest of the backup")
    if not number:
        total = _write(store, prefix, list(root_state.scan(b"\0", b"\xff")))
    digest = (total & _MASK).to_bytes(16, "little")
    level = group.get("level", levels.OLDEST)
    record = GroupRecord(level, number, group["index"], group["term"], config, digest)
    store.write([(meta_key(number), encode_group(record))], sync=True)
    meta = SnapshotMeta(index=group["index"], term=group["term"], config=config)
    hard = HardState(term=group["term"], vote=0, commit=group["index"])
    log.write([Record(Kind.RESET, number, meta), Record(Kind.STATE, number, hard)])


def _write(store: LmdbStore, prefix: bytes, page: list[tuple[bytes, bytes]]) -> int:
    store.write([(prefix + key, value) for key, value in page], sync=False)
    return sum(record_hash(key, value) for key, value in page)


def _advance_counters(key: bytes, value: bytes) -> bytes:
    """Advance the inode counter and clock in a shard's state record; keep other records."""
    if key != keys.STATE:
        return value
    state = STATE.decode(value)
    state.serial += COUNTER_SKIP
    state.hlc = max(state.hlc, time.time_ns())
    return STATE.encode(state, since_of(value))


def _write_node_directory(
    home: NodeDirectory, state: MemoryStore, replaced: Node, identity: Identity, master: bytes
) -> None:
    cluster_map = read_map(state)
    cluster = records.get(state, records.ClusterRecord, records.CLUSTER_KEY)
    assert cluster_map is not None
    assert cluster is not None
    home.write_master_key(master)
    # A new session key rejects earlier mounts, which may encrypt with keys newer than the backup.
    home.write_session_key(SystemEntropy().random_bytes(32))
    home.save_map(cluster_map)
    member = Membership(
        node_id=replaced.node_id, name=replaced.name, role=Role.META, cluster_id=cluster.cluster_id,
        host=replaced.host, port=replaced.port, domain=replaced.domain,
    )  # fmt: skip
    home.write_identity(member, identity)
