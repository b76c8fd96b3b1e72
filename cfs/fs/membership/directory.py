"""A node's own directory: who it is and what it last knew. One process owns it at a time.

    identity/identity.pem     private key and certificate in force, 0600 (`cfs.net.identity`)
    identity/ca.pem           certificates of the authorities that are trusted
    identity/pending.pem      private key of an enrolment that was begun and not finished
    identity/member           the cluster's level, as last known (one byte), and msgpack of
                              Membership: ids, name, role, address; beyond level 1 its array ends
                              with the CRC-32C of all before, as five bytes
    map                       the last cluster map known; one version byte, msgpack; a later
                              version ends with the CRC-32C of all before
    master.key                meta nodes: 32 bytes that wrap the root group's secrets, 0600
    master.next               the same while another takes its place: see `master`
    session.key               once another did: 32 bytes that session numbers are made with, 0600
    genesis                   first meta node, until its cluster is made: the command that makes it
    wal/ state/               meta nodes: write-ahead log and applied state (`cfs.fs.meta`)
    disks                     storage nodes: the directories of its disks, one a line

Every file is replaced as a whole: temporary, fsync, rename, fsync of the directory. `member` is
written last, so a directory that has it is complete. Older software takes its first byte for a
version: it refuses a directory whose cluster has risen beyond it by name, whatever else lies there.
The checksums tell that from damage.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.core.formats import CHECK_BYTES, UNREADABLE, Format, has_check, with_check
from cfs.core.session_numbers import session_key
from cfs.fs.disk.whole import sync_directory, write_whole
from cfs.net.identity import Identity

_MEMBER = Format("the directory of a process", "the process does not start", levels=())
_MAP = Format("a process's copy of the cluster map", "the process does not start")
_MAP_VERSION = bytes([_MAP.version])
_MAP_DECODER = msgspec.msgpack.Decoder(ClusterMap)


class Membership(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Who this process is in its cluster."""

    node_id: int
    """0 for clients, gateways and administrators."""
    name: str
    role: str
    cluster_id: bytes
    host: str = ""
    port: int = 0
    domain: str = ""
    authority: int = 0
    """`ClusterMap.authority` when its certificate was issued."""


_MEMBER_DECODER = msgspec.msgpack.Decoder(Membership)


class NodeDirectory:
    """The files above, in one directory. Every method blocks on the disk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.identity_path = path / "identity"

    # --- identity

    def exists(self) -> bool:
        """Tell whether a node's identity is complete here."""
        return (self.identity_path / "member").exists()

    def require_empty(self) -> None:
        """Raise Refused when a node lives here already."""
        if self.exists():
            raise Refused(f"{self.path} holds a node already: choose an empty directory")

    def membership(self) -> Membership:
        """Read who this node is. Raises NotFound, Corrupt, Newer."""
        data = _read(self.identity_path / "member")
        if data is None:
            raise NotFound(
                f"{self.path} holds no node: run cfs cluster init or cfs node join first"
            )
        levels.follow(_level_of(data), f"the cluster of {self.path}")
        try:
            return _MEMBER_DECODER.decode(data[1:])
        except UNREADABLE as error:
            raise Corrupt(
                f"{self.path}/identity/member cannot be read ({error}); restore it, or join anew"
            ) from error

    def identity(self) -> Identity:
        """Read key, certificate and trust. Raises NotFound, Refused."""
        return Identity.load(self.identity_path)

    def write_identity(self, membership: Membership, identity: Identity) -> None:
        """Make an identity complete and durable; `member` goes last."""
        _make_directory(self.path)
        identity.save(self.identity_path)
        known = _level_of(_read(self.identity_path / "member") or b"")
        self._write_member(known, msgspec.msgpack.encode(membership))
        (self.identity_path / "pending.pem").unlink(missing_ok=True)

    def pending_key(self) -> bytes | None:
        """Give the key of an enrolment that was begun: a used token works again only with it."""
        return _read(self.identity_path / "pending.pem")

    def write_pending_key(self, key: bytes) -> None:
        """Keep the key before the token is used."""
        _make_directory(self.path)
        _make_directory(self.identity_path)
        write_whole(self.identity_path / "pending.pem", key, mode=0o600)

    # --- what else a node keeps

    def load_map(self) -> ClusterMap | None:
        """Read the last known map; None when there is none. Raises Corrupt, Newer."""
        data = _read(self.path / "map")
        if data is None:
            return None
        if data[:1] != _MAP_VERSION and has_check(data):
            raise _MAP.later(data[0], f"{self.path}/map")
        try:
            return _MAP_DECODER.decode(data[1:])
        except UNREADABLE as error:
            raise Corrupt(f"{self.path}/map cannot be read: {error}; remove it") from error

    def save_map(self, known: ClusterMap) -> None:
        """Replace the last known map, durably, and mark the directory with its level."""
        write_whole(self.path / "map", _MAP_VERSION + msgspec.msgpack.encode(known), mode=0o644)
        member = _read(self.identity_path / "member")
        if member and member[0] != (level := max(_level_of(member), known.level)):
            self._write_member(level, member[1:])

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
        """Keep the master key, readable by this user alone."""
        _make_directory(self.path)
        write_whole(self.path / "master.key", key, mode=0o600)

    def settled_master_key(self) -> bytes:
        """Read the master key to keep it elsewhere. Raises as `master_key`, Unavailable."""
        if self.next_master_key():
            raise Unavailable(
                f"the master key in {self.path} is being replaced: finish it with "
                "cfs key replace-master"
            )
        return self.master_key()

    def next_master_key(self) -> bytes:
        """Read the key that is to take the master key's place; empty: none."""
        return _read(self.path / "master.next") or b""

    def write_next_master_key(self, key: bytes) -> None:
        """Keep a key beside the master key, durably."""
        write_whole(self.path / "master.next", key, mode=0o600)

    def promote_master_key(self) -> None:
        """Have the next master key take the place of the one in force, which is gone then."""
        self.write_session_key(self.session_key())
        self.write_master_key(self.next_master_key())
        (self.path / "master.next").unlink(missing_ok=True)
        sync_directory(self.path)

    def session_key(self) -> bytes:
        """Give the key of session numbers: of the first master key, whichever is in force."""
        return _read(self.path / "session.key") or session_key(self.master_key())

    def write_session_key(self, key: bytes) -> None:
        """Keep the key of session numbers, readable by this user alone."""
        write_whole(self.path / "session.key", key, mode=0o600)

    def genesis(self) -> bytes | None:
        """Give the command that makes the cluster, until it was applied."""
        return _read(self.path / "genesis")

    def write_genesis(self, command: bytes) -> None:
        """Keep the command that makes the cluster."""
        _make_directory(self.path)
        write_whole(self.path / "genesis", command, mode=0o600)

    def remove_genesis(self) -> None:
        """Forget the command: the cluster is made."""
        (self.path / "genesis").unlink(missing_ok=True)
        sync_directory(self.path)

    def rebuilding(self) -> dict[int, int]:
        """Give the groups whose replicas here must be taken from their peers, and their terms."""
        data = _read(self.path / "rebuild")
        return {} if data is None else msgspec.msgpack.decode(data, type=dict[int, int])

    def begins_empty(self) -> bool:
        """Tell whether a metadata node may start without the log that it had."""
        return (self.path / "rebuild").exists()

    def write_rebuilding(self, terms: dict[int, int], *, begins_empty: bool = False) -> None:
        """Keep which replicas must be taken from their peers, durably, until that is done.

        `begins_empty`: all of them, be there any or none.
        """
        if terms or begins_empty:
            write_whole(self.path / "rebuild", msgspec.msgpack.encode(terms), mode=0o644)
        else:
            (self.path / "rebuild").unlink(missing_ok=True)
            sync_directory(self.path)

    def disks(self) -> list[Path]:
        """Give a storage node's disks."""
        data = _read(self.path / "disks")
        return [] if data is None else [Path(line) for line in data.decode().splitlines() if line]

    def write_disks(self, disks: list[Path]) -> None:
        """Keep the list of a storage node's disks."""
        _make_directory(self.path)
        lines = "".join(f"{disk.absolute()}\n" for disk in disks)
        write_whole(self.path / "disks", lines.encode(), mode=0o644)


def _level_of(member: bytes) -> int:
    """Give the level that a file `member` names; a damaged one names none."""
    if member and (member[0] <= levels.newest() or has_check(member)):
        return member[0]
    return levels.OLDEST


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def _make_directory(path: Path) -> None:
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    sync_directory(path.parent)
