"""The ids of volumes and snapshots, which Kubernetes stores and which therefore never change.

    VOLUME:PROVISIONER/KEY   a volume that the controller has created
    VOLUME:/PATH             an existing directory, in a PersistentVolume that an operator wrote
    VOLUME:PROVISIONER@KEY   a snapshot

`VOLUME` is the name of a CFS volume. An id says all that a node needs, so volume contexts are
empty.
"""

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple

from cfs.core.api import claims
from cfs.core.errors import NotFound

_VOLUME = r"([A-Za-z0-9][A-Za-z0-9_.-]*)"
_PROVISIONED = re.compile(rf"{_VOLUME}:({claims.PROVISIONER.pattern})([/@])({claims.KEY.pattern})")
_STATIC = re.compile(rf"{_VOLUME}:(/[^\0]*)")
_DIGEST_MARK = "_"


class VolumeId(NamedTuple):
    """A parsed volume id. A static volume has no provisioner and no key."""

    volume: str
    path: str
    """The normalised path from the root of the CFS volume; it starts with a slash."""
    provisioner: str = ""
    key: str = ""


class SnapshotId(NamedTuple):
    """A parsed snapshot id."""

    volume: str
    provisioner: str
    key: str


def key_of(name: str) -> str:
    """Return the key for a name that the caller chose: the name if it is plain, or its digest."""
    if claims.KEY.fullmatch(name) and not name.startswith(_DIGEST_MARK):
        return name
    return _DIGEST_MARK + hashlib.sha256(name.encode()).hexdigest()[:40]


def volume_id(volume: str, provisioner: str, key: str) -> str:
    """Return the id of a provisioned volume."""
    return f"{volume}:{provisioner}/{key}"


def snapshot_id(volume: str, provisioner: str, key: str) -> str:
    """Return the id of a snapshot."""
    return f"{volume}:{provisioner}@{key}"


def parse_volume(text: str) -> VolumeId:
    """Parse a volume id. Raises NotFound, because no volume has a malformed one."""
    if (match := _PROVISIONED.fullmatch(text)) and match[3] == "/":
        return VolumeId(match[1], claims.data_path(match[2], match[4]), match[2], match[4])
    if match := _STATIC.fullmatch(text):
        names = [name for name in match[2].split("/") if name not in ("", ".")]
        if ".." not in names:
            return VolumeId(match[1], "/" + "/".join(names))
    raise NotFound(
        f"{text!r} is not the id of a volume; write a volumeHandle as VOLUME:/PATH without '..', "
        "such as default:/datasets"
    )


def parse_snapshot(text: str) -> SnapshotId:
    """Parse a snapshot id. Raises NotFound, because no snapshot has a malformed one."""
    if (match := _PROVISIONED.fullmatch(text)) and match[3] == "@":
        return SnapshotId(match[1], match[2], match[4])
    raise NotFound(f"{text!r} is not the id of a snapshot")
