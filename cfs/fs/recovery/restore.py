"""Creates a metadata node from a backup, after all metadata nodes have been lost.

The node takes the name, id and address of a lost one, so that storage nodes and clients find it. It
is the only voter of every Raft group. The other metadata nodes are removed, and new ones join as
usual. The epoch, and the ids that must never be reused (sessions, nodes, rounds, inodes, volumes),
skip far beyond their values in the backup. Changes made after the backup are lost.

The file `restored` marks the directory as a restore's work. It has the index of the root group's
last log entry, in decimal. If the log still ends there, the node has never served, and an abort
removes it. Otherwise the abort needs the operator's consent, and the hold must be unreleased.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.api.last_state import Position
from cfs.core.errors import Corrupt, NotFound, Refused
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import MemoryStore, Reader, Store
from cfs.core.meta import keys
from cfs.core.meta.records import STATE, since_of
from cfs.core.raft.message import Config, HardState, SnapshotMeta
from cfs.core.root import records, rollback
from cfs.core.root.map import read_map
from cfs.core.root.records import CertificateRecord, NodeRecord, TokenRecord
from cfs.core.root.rollback import COUNTER_SKIP
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import (
    RealStateFile,
    make_directory,
    remove_directory,
    remove_file,
    write_whole,
)
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import AWAITS_MAP, Membership, NodeDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.group_record import (
    GroupRecord,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from cfs.fs.meta.state.state import GroupState
from cfs.fs.node.configuration import (
    FILE_NAME,
    Configuration,
    LogSection,
    NodeSection,
    write_configuration,
)
from cfs.fs.node.processes import require_stopped
from cfs.fs.recovery.format import (
    DIGEST_MASK,
    Records,
    read_records,
)
from cfs.fs.recovery.port import Objects, Progress
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments import retained
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.system import SystemEntropy

_DATA_DIRECTORIES = ("state", "wal")
_NODE_FILES = ("master.key", "session.key", "map", AWAITS_MAP, FILE_NAME)
_MARK = "restored"


def require_empty(directory: Path) -> None:
    """Raise Refused if a directory holds a node or the remains of an interrupted restore."""
    NodeDirectory(directory).require_empty()
    if any((directory / name).exists() for name in _DATA_DIRECTORIES):
        raise Refused(
            f"{directory} contains files from an interrupted restore: remove them with --abort"
        )


def abort(directory: Path, *, accept_loss: bool = False) -> bool:
    """Remove an interrupted restore, or a restored node. Raises Refused.

    Returns whether there was anything to remove.
    """
    mark, home = directory / _MARK, NodeDirectory(directory)
    if not mark.exists():
        if home.exists() or any((directory / name).exists() for name in _DATA_DIRECTORIES):
            raise Refused(
                f"{directory} has metadata that is not marked as a restore, so it stays: if "
                "nothing needs it, empty the directory yourself"
            )
        return False
    require_stopped(directory, "the restored node")
    root = None
    if (directory / "wal").exists():
        with closing(Wal(RealDirectory(directory / "wal"))) as log:
            root = log.replayed.get(ROOT_GROUP)
    is_as_restored = root and not root.entries and b"%d" % root.snapshot.index == mark.read_bytes()
    if not is_as_restored and (root or home.exists()):
        _require_abortable(home, accept_loss=accept_loss)
    for path in (home.identity_path, *(directory / name for name in _DATA_DIRECTORIES)):
        remove_directory(path)
    for name in (*_NODE_FILES, _MARK):
        for unfinished in directory.glob(f"{name}.*.new"):  # it may hold a key
            remove_file(unfinished)
        remove_file(directory / name)
    return True


def _require_abortable(home: NodeDirectory, *, accept_loss: bool) -> None:
    """Raise Refused unless a restored node that has run may be removed."""
    last = home.load_map()
    is_held = last is not None and last.held
    if not (is_held and accept_loss):
        advice = (
            "to give them up, stop all metadata nodes and add --accept-loss"
            if is_held
            else "move the directory away to restore another backup"
        )
        raise Refused(
            f"the node in {home.path} has run since its restore, and may have the only copy of "
            f"some changes, so it stays: {advice}"
        )


def restore_node(
    directory: Path,
    objects: Objects,
    manifest: dict[str, Any],
    state: MemoryStore,
    master: bytes,
    *,
    node: str,
    log_file: str,
    show_progress: Callable[[], AbstractContextManager[Progress]],
    awaits_map: bool = False,
) -> Node:
    """Create a metadata node from a backup, and return the lost node that it replaces.

    `directory` must have passed `require_empty`. `state` is the backup's root state, and is
    modified. An empty `node` selects the first metadata node. With `awaits_map`, the node asks the
    storage nodes for newer state when it starts (`first_start`). Raises NotFound, Corrupt.
    """
    position = position_of(manifest, state)
    replaced = _node_to_replace(state, node)
    identity = _issue_identity(state, master, replaced)
    rewrite_root(state, replaced, identity, {})
    for token in records.get_all(state, TokenRecord, records.TOKEN_PREFIX):
        state.delete(records.TOKEN_PREFIX + token.token_id)  # it may be used or revoked by now
    retained.end_backup(state, Vault(master, SystemEntropy()))
    config = Config(voters=(replaced.node_id,))
    make_directory(directory)
    write_whole(directory / _MARK, b"%d" % manifest["groups"]["0"]["index"], mode=0o644)
    store = LmdbStore(directory / "state")
    log = Wal(RealDirectory(directory / "wal"))
    complete = False
    try:
        with show_progress() as progress:
            for number, group in sorted(manifest["groups"].items(), key=lambda g: int(g[0])):
                pages = _counted(
                    read_records(objects, group["pieces"]), progress, f"group {number}"
                )
                _restore_group(store, log, int(number), pages, group, config, state)
        complete = True
    finally:
        log.close()
        store.close()
        if not complete:  # partial metadata is useless
            with suppress(OSError):  # the mark then stays, so that `abort` can remove the rest
                for name in _DATA_DIRECTORIES:
                    remove_directory(directory / name)
                remove_file(directory / _MARK)
    if awaits_map:
        RealStateFile(directory / AWAITS_MAP).write(b"%d %d" % position)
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
    # The identity comes last, because it makes the directory a node.
    _write_node_directory(NodeDirectory(directory), state, replaced, identity, master)
    return replaced


def position_of(manifest: dict[str, Any], state: Reader) -> Position:
    """Return the position of a backup's root group, whose state must still be unchanged."""
    return records.get_counters(state).epoch, manifest["groups"]["0"]["index"]


@contextmanager
def edit_group(store: Store, group: GroupState) -> Iterator[MemoryStore]:
    """Yield a copy of a stopped replica's records, and store it durably after the block."""
    after, writes = MemoryStore(), list[tuple[bytes, bytes | None]]()
    after.write(group.scan(b"\0", b"\xff"), sync=False)
    yield after
    record = replace_records(group, group.record(), after, writes)
    store.write([*writes, (meta_key(group.group), encode_group(record))], sync=True)


def replace_records(
    group: GroupState, record: GroupRecord, after: Reader, writes: list[tuple[bytes, bytes | None]]
) -> GroupRecord:
    """Add the writes that give a replica the records `after`; return its header for them."""
    before = dict(group.scan(b"\0", b"\xff"))
    total = int.from_bytes(record.digest, "little")
    for key in [k for k in before if after.get(k) is None]:
        total -= record_hash(key, before[key])
        writes.append((pack_slot(group.slot) + key, None))
    for key, value in after.scan(b"\0", b"\xff"):
        old = before.get(key)
        if old != value:
            total += record_hash(key, value) - (0 if old is None else record_hash(key, old))
            writes.append((pack_slot(group.slot) + key, value))
    return msgspec.structs.replace(record, digest=(total & DIGEST_MASK).to_bytes(16, "little"))


def rewrite_root(
    state: MemoryStore, replaced: Node, identity: Identity | None, moved: Mapping[int, Node]
) -> None:
    """Rewrite the cluster state to have one metadata node, advance its ids, and put it on hold.

    `moved` has the shard process of each Raft group that is not in the node's main process.
    """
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
        holder = moved.get(group.group, replaced)
        records.put_group(state, ShardPlacement(group=group.group, voters=(holder.node_id,)))
    for process in moved.values():
        serving = msgspec.structs.replace(process, state=NodeState.IN)
        records.put_node(state, NodeRecord(node=serving, resting=NodeState.IN))
    cluster = records.get(state, records.ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    if subject is not None:
        records.put_certificate(
            state,
            CertificateRecord(
                serial=subject.serial,
                role=Role.META.value,
                name=replaced.name,
                node_id=replaced.node_id,
                expires_ms=subject.not_after_s * 1000,
                authority=cluster.authority,
            ),
        )
    epoch = _next_epoch(records.get_counters(state).epoch)
    rollback.begin(state, epoch, time.time_ns() // 1_000_000)


def _next_epoch(epoch: int) -> int:
    return rollback.next_epoch(epoch, time.time_ns() // 1000)


def _counted(pages: Iterator[Records], progress: Progress, label: str) -> Iterator[Records]:
    for page in pages:
        yield page
        progress.advance(len(page), label)


def _node_to_replace(state: MemoryStore, name: str) -> Node:
    nodes = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    metas = [n for n in nodes if n.is_meta_node and (n.name == name if name else True)]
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


def _restore_group(
    store: LmdbStore,
    log: Wal,
    number: int,
    pages: Iterator[Records],
    group: dict[str, Any],
    config: Config,
    root_state: MemoryStore,
) -> None:
    prefix = pack_slot(number)
    total = arrived = 0
    for page in pages:
        arrived += sum(record_hash(key, value) for key, value in page)
        kept = page if number else []
        total += _write(store, prefix, [(k, _advance_counters(k, v)) for k, v in kept])
    if (arrived & DIGEST_MASK).to_bytes(16, "little").hex() != group["digest"]:
        raise Corrupt(f"group {number}: the pieces do not match the digest of the backup")
    if not number:
        total = _write(store, prefix, list(root_state.scan(b"\0", b"\xff")))
    digest = (total & DIGEST_MASK).to_bytes(16, "little")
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
    """Advance a restored shard's inode counter and clock past values used since the backup.

    Records other than the shard's state record are returned unchanged.
    """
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
        node_id=replaced.node_id,
        name=replaced.name,
        role=Role.META,
        cluster_id=cluster.cluster_id,
        host=replaced.host,
        port=replaced.port,
        domain=replaced.domain,
    )
    home.write_identity(member, identity)
