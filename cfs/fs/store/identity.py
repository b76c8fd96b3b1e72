"""The identity file, stored twice, that ties a disk to its cluster and node.

`cfs-disk.json` and `cfs-disk.copy.json`, each one JSON object:

    format       1
    cluster_id   hexadecimal
    node_id      number
    disk_id      hexadecimal, 16 bytes; covered by every record's checksum
    check        crc32c of the others, joined by commas

Every later version keeps these members and what `check` covers.

A directory of another cluster or node is refused: its fragments would be served under a wrong name.
So is one with log files and no readable identity: without the disk id no record can be verified.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from pathlib import Path

import msgspec
from crc32c import crc32c

from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import Refused
from cfs.core.formats import UNREADABLE, Format
from cfs.fs.disk.port import Directory
from cfs.fs.store.fragment_log import LOG_FILE_NAME
from cfs.net.ports import Entropy

_FORMAT = Format("the identity of a disk", "the disk stays as it is, out of use")
FORMAT = _FORMAT.version
FILE_NAME = "cfs-disk.json"
NAMES = (FILE_NAME, "cfs-disk.copy.json")
_PROBE = "cfs-probe"
_REMEDY = f"restore {FILE_NAME}, or remove the files of CFS and let the cluster repair the disk"


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a disk's identity file."""

    format: int
    cluster_id: str
    node_id: int
    disk_id: str
    check: int = 0

    def checksum(self) -> int:
        """Compute the checksum of a disk's identity file."""
        text = f"{self.format},{self.cluster_id},{self.node_id},{self.disk_id}"
        return int(crc32c(text.encode()))


def identify(
    directory: Directory, *, name: str, cluster_id: bytes, node_id: int, entropy: Entropy
) -> bytes:
    """Return a directory's disk id, durably initialising a new directory for this node.

    Raises Newer, Refused (another owner, unusable file system), OSError.
    """
    identity, copies = _find(directory, name)
    if identity is None:
        identity = _make(directory, name, cluster_id, node_id, entropy)
    _require_owner(identity, name=name, cluster_id=cluster_id, node_id=node_id)
    if len(copies) < len(NAMES) or None in copies:
        for file_name in NAMES:
            directory.write_whole(file_name, msgspec.json.encode(identity))
    return bytes.fromhex(identity.disk_id)


def read_disk_id(
    directory: Directory,
    *,
    name: str,
    cluster_id: bytes,
    node_id: int,
    cluster_map: ClusterMap | None = None,
) -> str:
    """Return a directory's disk id in hex, or "" if it has none. Changes nothing.

    Raises Refused as `identify` does, with the owner's name if it is in `cluster_map`; OSError.
    """
    identity, _ = _find(directory, name)
    if identity is None:
        return ""
    is_swapped = identity.cluster_id == cluster_id.hex() and identity.node_id != node_id
    if is_swapped and cluster_map and (owner := cluster_map.node(identity.node_id)):
        raise Refused(
            f"{name} belongs to node {owner.node_id}, which is {owner.name} at {owner.host}: put "
            "the disk back into that machine, and mount this node's own disk here"
        )
    _require_owner(identity, name=name, cluster_id=cluster_id, node_id=node_id)
    return identity.disk_id


def read_identity(directory: Directory, name: str) -> Identity | None:
    """Return a directory's identity, for any owner. Raises Refused, Newer, OSError."""
    return _find(directory, name)[0]


def peek(path: Path) -> Identity | None:
    """Return the identity of a disk without locking it, as its node may run. Raises OSError."""
    for name in NAMES:
        with suppress(FileNotFoundError):
            if identity := _decode((path / name).read_bytes()):
                return identity
    return None


def _find(directory: Directory, name: str) -> tuple[Identity | None, list[Identity | None]]:
    """Return the first valid disk identity, if any, and all copies. Raises Refused, Newer."""
    copies = []
    for file_name in NAMES:  # a full disk has too many files to list them for this
        with suppress(FileNotFoundError):
            copies.append(_read(directory, file_name))
    for identity in copies:
        if identity is not None and identity.format != FORMAT:
            raise _FORMAT.later(identity.format)
    valid = next((identity for identity in copies if identity is not None), None)
    if valid is None and copies:
        raise Refused(f"{name} has no readable {FILE_NAME}: {_REMEDY}")
    if valid is None and (found := next(filter(LOG_FILE_NAME.fullmatch, directory.names()), None)):
        raise Refused(
            f"{name} has no readable {FILE_NAME}, but {found} is named like a file of CFS: if it "
            f"is another program's, rename it or give CFS a new subdirectory; otherwise {_REMEDY}"
        )
    return valid, copies


def _require_owner(identity: Identity, *, name: str, cluster_id: bytes, node_id: int) -> None:
    if identity.cluster_id != cluster_id.hex() or identity.node_id != node_id:
        raise Refused(
            f"{name} belongs to node {identity.node_id} of cluster {identity.cluster_id}, this is"
            f" node {node_id} of cluster {cluster_id.hex()}: choose another directory"
        )


def _read(directory: Directory, name: str) -> Identity | None:
    file = directory.open(name)
    try:
        return _decode(file.pread(0, 1 << 16))
    finally:
        file.close()


def _decode(data: bytes) -> Identity | None:
    try:
        identity = msgspec.json.decode(data, type=Identity)
    except UNREADABLE:
        return None
    return identity if identity.check == identity.checksum() else None


def _make(
    directory: Directory, name: str, cluster_id: bytes, node_id: int, entropy: Entropy
) -> Identity:
    probe_punching(directory, name)
    identity = Identity(
        format=FORMAT,
        cluster_id=cluster_id.hex(),
        node_id=node_id,
        disk_id=entropy.random_bytes(16).hex(),
    )
    return msgspec.structs.replace(identity, check=identity.checksum())


def probe_punching(directory: Directory, name: str) -> None:
    """Raise Refused if a file system cannot punch holes, and OSError if it cannot be written."""
    file = directory.open(_PROBE, create=True)
    try:
        file.append([bytes(8192)])
        file.punch(0, 4096)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.ENOSYS):
            raise Refused(
                f"{name} is on a file system that cannot punch holes: use ext4, xfs or btrfs"
            ) from None
        raise
    finally:
        file.close()
        directory.remove(_PROBE)
