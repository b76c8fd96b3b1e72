"""A node's state directory: identity, keys and last cluster map, owned by one process.

    identity/identity.pem     current private key and certificate, 0600 (`cfs.net.identity`)
    identity/ca.pem           certificates of the trusted CAs
    identity/pending.pem      private key of an unfinished enrolment
    identity/member           the cluster's last known feature level (one byte), then msgpack of
                              Membership: ids, name, role, address; above level 1 the array ends
                              with the CRC-32C of all preceding bytes, encoded in five bytes
    map                       the last known cluster map: one version byte, then msgpack; from
                              version 2 (level 13), the CRC-32C of all preceding bytes follows
    moves                     address changes that the map does not show yet; see `moves`
    resolved                  the last addresses of host names, a cache; see `cfs.net.resolver`
    master.key                metadata nodes: 32 bytes that wrap the root group's secrets, 0600
    master.next               the new master key during a rotation; see `root.cluster.keys.master`
    master.saved              the hash of the key that `cfs key confirm` has last seen, as text
    session.key               after a rotation: 32 bytes from which session numbers derive, 0600
    genesis                   first metadata node: the command that creates the cluster, until it is
                              applied
    rebuild                   msgpack: the term of each replica that is to be rebuilt, by group
    awaits-map                a restored metadata node; see `cfs.fs.recovery.first_start`
    gone-back                 empty: a lone metadata node has met a newer copy of its mirror
    access                    storage nodes: the access tables; see `cfs.fs.store.last_state`
    wal/ state/               metadata nodes: write-ahead log and applied state (`cfs.fs.meta`)
    disks                     storage nodes: the directories of the disks, one per line

`session.key`, `genesis` and `rebuild` are stored in an `envelope`.

Every file is replaced atomically: temporary file, fsync, rename, fsync of the directory. `member`
is written last, so a directory that contains it is complete. Older software reads its first byte as
a version, and so explicitly refuses the directory of a cluster whose feature level is too high,
whatever else the directory contains. The checksums distinguish that case from corruption.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import CfsError, Corrupt, NotFound, Refused, Unavailable
from cfs.core.formats import CHECK_BYTES, UNREADABLE, Format, has_check, with_check
from cfs.core.session_numbers import session_key
from cfs.fs.disk.whole import make_directory, remove_file, write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.membership import envelope, moves
from cfs.fs.membership.moves import Move
from cfs.net.identity import Identity

_MEMBER = Format("the directory of a process", "the process does not start", levels=())
_MAP = Format(
    "a process's copy of the cluster map",
    "the process does not start",
    levels=(levels.OLDEST, levels.CHECKED_FILES),
)
_SESSION_KEY_BYTES = 32
IF_ALONE = (
    "on the only metadata node, stop it, move its directory away and run cfs node restore-meta"
)
BEFORE_RESTORE = "before-restore"
AWAITS_MAP = "awaits-map"
GONE_BACK = "gone-back"
NEXT_KEY, SAVED_KEY = "master.next", "master.saved"
_MAP_DECODER = msgspec.msgpack.Decoder(ClusterMap)


class Membership(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The id, name, role and address of this process in its cluster."""

    node_id: int
    """The node id; 0 for clients, gateways and administrators."""
    name: str
    role: str
    cluster_id: bytes
    host: str = ""
    port: int = 0
    domain: str = ""
    authority: int = 0
    """The CA version (`ClusterMap.authority`) at which the certificate was issued."""


_MEMBER_DECODER = msgspec.msgpack.Decoder(Membership)


class NodeDirectory:
    """Reads and writes a node's state directory. Every method blocks on disk I/O."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.identity_path = path / "identity"

    # --- identity

    def exists(self) -> bool:
        """Return whether the directory contains a complete identity."""
        return (self.identity_path / "member").exists()

    def require_empty(self, *, gets_key: bool = False) -> None:
        """Raise Refused if the directory already belongs to a node.

        With `gets_key`, a master key is refused too, unless an interrupted creation has left it.
        """
        if self.exists():
            raise Refused(f"{self.path} holds a node already: choose an empty directory")
        if not gets_key or not (self.path / "master.key").exists():
            return
        marks = (self.path / "genesis", self.identity_path / "pending.pem")
        if any(self.path.glob("wal/wal-*")) or not any(map(Path.exists, marks)):
            raise Refused(
                f"{self.path} holds the master key of a cluster, but no identity: move the "
                "directory away, and keep it while that cluster or its backups are needed"
            )

    def membership(self) -> Membership:
        """Read this node's membership record. Raises NotFound, Corrupt, Newer."""
        data = _read(self.identity_path / "member")
        if data is None:
            raise NotFound(
                f"{self.path} holds no node: run cfs cluster init or cfs node join first"
            )
        levels.require_supported(_level_of(data), f"the cluster of {self.path}")
        try:
            _verify_member(data)
            return _MEMBER_DECODER.decode(data[1:])
        except UNREADABLE as error:
            raise Corrupt(
                f"{self.path}/identity/member cannot be read ({error}); restore it, or "
                f"join the cluster again; {IF_ALONE}"
            ) from error

    def identity(self) -> Identity:
        """Read the private key, certificate and CA bundle. Raises NotFound, Refused."""
        return Identity.load(self.identity_path)

    def write_identity(self, membership: Membership, identity: Identity) -> None:
        """Durably write a node's key, certificate and membership, the `member` file last."""
        make_directory(self.path)
        make_directory(self.identity_path)
        for name, data in identity.files().items():
            write_whole(self.identity_path / name, data, mode=0o600)
        self.write_membership(membership)
        remove_file(self.identity_path / "pending.pem")

    def write_membership(self, membership: Membership) -> None:
        """Durably replace the membership record."""
        level = _level_of(_read(self.identity_path / "member") or b"")
        self._write_member(level, msgspec.msgpack.encode(membership))

    def pending_key(self) -> bytes | None:
        """Return the private key saved by an unfinished attempt to join the cluster, if any.

        A used join token accepts only this key.
        """
        return _read(self.identity_path / "pending.pem")

    def write_pending_key(self, key: bytes) -> None:
        """Store the private key with which this machine is about to join the cluster.

        Call this before using the join token.
        """
        make_directory(self.path)
        make_directory(self.identity_path)
        write_whole(self.identity_path / "pending.pem", key, mode=0o600)

    # --- other node state

    def load_map(self) -> ClusterMap | None:
        """Read the last known cluster map; None when there is none. Raises Corrupt, Newer."""
        data = _read(self.path / "map")
        return None if data is None else decode_map(data, f"{self.path}/map")

    def save_map(self, cluster_map: ClusterMap) -> None:
        """Store the cluster map durably and mark the directory with its feature level.

        The last map from before a metadata restore is kept in `BEFORE_RESTORE`, for `--map-from`.
        """
        with suppress(CfsError):  # an unreadable map is simply replaced
            if cluster_map.held and (old := self.load_map()) is not None and not old.held:
                make_directory(self.path / BEFORE_RESTORE)
                NodeDirectory(self.path / BEFORE_RESTORE).save_map(old)
        write_whole(self.path / "map", _encode_map(cluster_map), mode=0o644)
        if cluster_map.level >= levels.CHECKED_FILES:
            key = _read(self.path / "session.key")
            if key and len(key) == _SESSION_KEY_BYTES:  # it is written only once otherwise
                self.write_session_key(key)
        member = _read(self.identity_path / "member")
        if member and member[0] != (level := max(_level_of(member), cluster_map.level)):
            with suppress(*UNREADABLE):  # damage must not get a valid checksum
                _verify_member(member)
                self._write_member(level, member[1:])
        if (self.path / "moves").exists():
            self.write_moves(moves.pending(self.moves(), cluster_map))

    @property
    def rediscovery_advice(self) -> str:
        """The action for a member that reaches none of the metadata nodes in its map."""
        return (
            "if they have been replaced, run 'cfs node rediscover HOST --dir "
            f"{quoted(str(self.path))}' with the address of a current one"
        )

    def moves(self) -> tuple[Move, ...]:
        """Return the address changes that the stored map does not show. Raises Corrupt, Newer."""
        data = _read(self.path / "moves")
        return () if data is None else moves.decode(data, str(self.path / "moves"))

    def write_moves(self, changes: tuple[Move, ...]) -> None:
        """Durably replace the pending address changes."""
        if changes:
            write_whole(self.path / "moves", moves.encode(changes), mode=0o644)
        else:
            remove_file(self.path / "moves")

    def _write_member(self, level: int, membership: bytes) -> None:
        data = bytes([level]) + membership
        if level > levels.OLDEST:
            fields = msgspec.msgpack.decode(membership)[: len(Membership.__struct_fields__)]
            checked = msgspec.msgpack.encode([*fields, (1 << 32) - 1])
            data = with_check(data[:1] + checked[:-CHECK_BYTES])
        write_whole(self.identity_path / "member", data, mode=0o644)

    def master_key(self) -> bytes:
        """Read the master key. Raises NotFound on nodes that have none."""
        data = _read(self.path / "master.key")
        if data is None:
            raise NotFound(f"{self.path} has no master.key; name a metadata node's directory")
        return data

    def write_master_key(self, key: bytes) -> None:
        """Store the master key, readable only by this user."""
        make_directory(self.path)
        write_whole(self.path / "master.key", key, mode=0o600)

    def settled_master_key(self) -> bytes:
        """Read the master key for export. Raises NotFound, or Unavailable during a rotation."""
        if self.next_master_key():
            raise Unavailable(
                f"the master key in {self.path} is being replaced: finish it with "
                "cfs key replace-master"
            )
        return self.master_key()

    def next_master_key(self) -> bytes:
        """Read the new master key of a rotation in progress; empty if there is none."""
        return _read(self.path / NEXT_KEY) or b""

    def write_next_master_key(self, key: bytes) -> None:
        """Store the new master key durably, beside the current one."""
        self.write_session_key(self.session_key())  # the mirror needs it before the promotion
        write_whole(self.path / NEXT_KEY, key, mode=0o600)

    def promote_master_key(self, key: bytes) -> None:
        """Overwrite the current master key with the new one, which the caller has verified."""
        self.write_session_key(self.session_key())
        self.write_master_key(key)
        remove_file(self.path / NEXT_KEY)

    def session_key(self) -> bytes:
        """Return the key that authenticates client session ids.

        It always derives from the first master key. Raises Corrupt, Newer.
        """
        remedy = f"copy it from another metadata node; {IF_ALONE}"
        key = self._unwrap("session.key", remedy)
        if key is not None and len(key) != _SESSION_KEY_BYTES:
            raise Corrupt(f"{self.path}/session.key cannot be read (its size is wrong): {remedy}")
        return key or session_key(self.master_key())

    def write_session_key(self, key: bytes) -> None:
        """Store the key that authenticates client session ids, readable only by this user."""
        write_whole(self.path / "session.key", envelope.wrap(key, self._level()), mode=0o600)

    def genesis(self) -> bytes | None:
        """Return the command that creates the cluster, or None once it has been applied.

        Raises Corrupt, Newer.
        """
        return self._unwrap("genesis", "create the cluster again if it has never been used")

    def write_genesis(self, command: bytes, *, level: int | None = None) -> None:
        """Store the command that creates a cluster of some feature level."""
        make_directory(self.path)
        write_whole(self.path / "genesis", envelope.wrap(command, level), mode=0o600)

    def remove_genesis(self) -> None:
        """Delete the stored cluster bootstrap command, once the cluster has been created."""
        remove_file(self.path / "genesis")

    def rebuilding(self) -> dict[int, int]:
        """Return the term of each Raft group whose replica must be rebuilt from its peers."""
        remedy = "run cfs node rebuild-meta again"
        data = self._unwrap("rebuild", remedy)
        try:
            return {} if data is None else msgspec.msgpack.decode(data, type=dict[int, int])
        except UNREADABLE as error:
            raise Corrupt(f"{self.path}/rebuild cannot be read ({error}): {remedy}") from error

    def begins_empty(self) -> bool:
        """Return whether this metadata node is marked for rebuild, and so may lack its Raft log."""
        return (self.path / "rebuild").exists()

    def write_rebuilding(self, terms: dict[int, int], *, begins_empty: bool = False) -> None:
        """Record durably which replicas must still be rebuilt from their peers.

        `begins_empty` means that all replicas are rebuilt, even if `terms` lists none.
        """
        if terms or begins_empty:
            data = envelope.wrap(msgspec.msgpack.encode(terms), self._level())
            write_whole(self.path / "rebuild", data, mode=0o644)
        else:
            remove_file(self.path / "rebuild")

    def disks(self) -> list[Path]:
        """Return the directories of a storage node's disks."""
        data = _read(self.path / "disks")
        return [] if data is None else [Path(line) for line in data.decode().splitlines() if line]

    def write_disks(self, disks: list[Path]) -> None:
        """Store the list of a storage node's disks."""
        make_directory(self.path)
        lines = "".join(f"{disk.absolute()}\n" for disk in disks)
        write_whole(self.path / "disks", lines.encode(), mode=0o644)

    def _level(self) -> int | None:
        """Return the feature level of the stored map; None if there is no readable one."""
        with suppress(CfsError):
            if (cluster_map := self.load_map()) is not None:
                return cluster_map.level
        return None

    def _unwrap(self, name: str, remedy: str) -> bytes | None:
        data = _read(self.path / name)
        try:
            return None if data is None else envelope.unwrap(data, f"{self.path}/{name}")
        except Corrupt as error:
            raise Corrupt(f"{self.path}/{name} cannot be read ({error}): {remedy}") from error


def decode_map(data: bytes, name: str) -> ClusterMap:
    """Decode the contents of a directory's file `map`. Raises Corrupt, Newer."""
    is_checked = data[:1] != b"\x01" and len(data) > CHECK_BYTES and has_check(data)
    if is_checked and data[0] != _MAP.version:
        raise _MAP.later(data[0], name)
    remedy = f"fetch it with cfs node rediscover; {IF_ALONE}"
    if not is_checked and data[:1] == bytes([_MAP.version]):
        raise Corrupt(f"{name} cannot be read (it fails its checksum): {remedy}")
    try:
        return _MAP_DECODER.decode(data[1:-CHECK_BYTES] if is_checked else data[1:])
    except UNREADABLE as error:
        raise Corrupt(f"{name} cannot be read ({error}): {remedy}") from error


def _encode_map(cluster_map: ClusterMap) -> bytes:
    packed = msgspec.msgpack.encode(cluster_map)
    if cluster_map.level < levels.CHECKED_FILES:
        return b"\x01" + packed
    return with_check(bytes([_MAP.version]) + packed)


def _verify_member(member: bytes) -> None:
    """Raise DecodeError if a membership file fails its checksum, apart from its first byte."""
    fields = msgspec.msgpack.decode(member[1:], type=list)
    marked = (bytes([level]) + member[1:] for level in range(256))
    if len(fields) > len(Membership.__struct_fields__) and not any(map(has_check, marked)):
        raise msgspec.DecodeError("it fails its checksum")


def _level_of(member: bytes) -> int:
    """Return the cluster feature level in a node's membership file; the oldest if corrupt."""
    if member and (member[0] <= levels.newest() or has_check(member)):
        return member[0]
    return levels.OLDEST


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
