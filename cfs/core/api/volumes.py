"""Volumes, which are trees with their own keys, and the scope of a member's certificate.

Inodes, segment ids and key versions carry their volume's number (`cfs.core.ids`), so a server can
check a request without walking a path. See `docs/design/volumes.md`.
"""

from __future__ import annotations

import enum
import re
from typing import ClassVar

import msgspec

from cfs.core import levels
from cfs.core.errors import Malformed
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME

DEFAULT_NAME = "default"
"""The name of the volume that holds everything outside the others. It has no record."""
DIRECTORY = b".volumes"
"""The root's entry that holds the volumes' roots. Its inode has the volume `ALL_VOLUMES`."""
VOLUMES_MAX = 4096
"""The most volumes at one time. Gateways keep the keys of all, and fetch them in one reply."""
_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")


class Scope(msgspec.Struct, frozen=True, array_like=True):
    """The volumes that a member may reach."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    volume: int = DEFAULT_VOLUME
    """The number of one volume, or `ALL_VOLUMES`."""
    tenant: bool = False
    """Whether the member is also denied the methods and secrets that concern the whole cluster."""

    def covers(self, volume: int) -> bool:
        """Return whether the member may reach a volume's inodes, segments and keys."""
        return self.volume in (volume, ALL_VOLUMES)


DEFAULT_SCOPE = Scope()
"""The scope of a client or gateway whose certificate names none."""
WHOLE_CLUSTER = Scope(ALL_VOLUMES)


class Phase(enum.StrEnum):
    """The lifecycle phase of a volume."""

    CREATING = "creating"
    """It has a number and a key, but perhaps no root yet."""
    READY = "ready"
    REMOVING = "removing"
    """Its tenants are revoked. A job destroys its keys, and then deletes its files."""


class Limits(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The load that a volume's tenants may cause together; 0 means unlimited."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    operations_per_s: int = 0
    bytes_per_s: int = 0
    stored_bytes: int = 0
    """The space on the storage nodes, whether or not files refer to it."""


class Volume(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The root group's record of a volume. Its quota and storage class are kept like a tree's."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    number: int
    """Identifies the volume at both sites and in backups. It is never reused."""
    name: str
    phase: Phase
    created_ms: int
    root: int = 0
    limits: Limits = Limits()

    @property
    def path(self) -> str:
        """The path of the volume's root, for members that reach all volumes."""
        return path_of(self.name)

    @property
    def quota_name(self) -> str:
        """The name of the volume's quota in lists and messages."""
        return f"volume {self.name}"


class Volumes(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All volumes except the default one, as of `ClusterMap.volume_epoch`."""

    epoch: int
    volumes: tuple[Volume, ...]
    last_volume: int = 0
    least_key: int = 0
    """The counters of the root group that the other site must not fall behind."""


def path_of(name: str) -> str:
    """Return the path of a volume's root, for members that reach all volumes."""
    return "/" if name == DEFAULT_NAME else f"/{DIRECTORY.decode()}/{name}"


def split_path(path: str) -> tuple[str, str]:
    """Return the name of the volume that a full path lies in, and the path within that volume."""
    names = [name for name in path.split("/") if name not in ("", ".")]
    if len(names) < 2 or names[0] != DIRECTORY.decode() or names[1] == DEFAULT_NAME:
        return DEFAULT_NAME, path
    return names[1], "/" + "/".join(names[2:])


def name_in(path: str, volume: int) -> str:
    """Return the name of a volume, given its number and a full path in it."""
    return split_path(path)[0] if volume else DEFAULT_NAME


def check_name(name: str) -> str:
    """Return the name of a volume. Raises Malformed."""
    if not _NAME.fullmatch(name):
        raise Malformed(
            f"{name!r} cannot be the name of a volume: use up to 63 lowercase letters and digits, "
            "with hyphens and underscores between them"
        )
    return name
