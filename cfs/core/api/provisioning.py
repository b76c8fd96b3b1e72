"""The messages between a provisioner, which is the Kubernetes driver, and the root leader.

A request names no path: the leader derives it from the name in the caller's certificate
(`cfs.core.api.claims`). Every request may be repeated. Refusals are POSIX errors:

    EACCES  the provisioner may not use that volume
    EEXIST  the name is in use, with other properties
    ERANGE  the size is impossible
    EBUSY   the claim is incomplete, or too many copies are running; try again
"""

from __future__ import annotations

import enum

import msgspec

from cfs.core.api import claims
from cfs.core.api.quota import UNLIMITED

PAGE_MAX = 250
ATTACHED_MAX = 1000
"""The most directories that one node can have to itself in a volume."""


class Kind(enum.StrEnum):
    """Whether a tree is a claim or a snapshot; the value is the name of its directory."""

    CLAIM = claims.CLAIMS
    SNAPSHOT = claims.SNAPSHOTS


class Name(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a provisioner's claim or snapshot."""

    volume: str
    kind: Kind
    key: str

    def __str__(self) -> str:
        return f"the {self.kind.name.lower()} {self.key} in the volume {self.volume}"


class ClaimOptions(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The choices of a StorageClass. A copy takes its owner and mode from its source instead."""

    storage_class: str = ""
    """As operators name it; empty for the class of the volume."""
    mode: int = 0o777
    uid: int = 0
    gid: int = 0
    inodes: int = UNLIMITED


class Create(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="create"):
    """Create a claim or snapshot, or report the progress of that. An empty volume is the first."""

    name: Name
    required_bytes: int = 0
    limit_bytes: int = 0
    """The largest acceptable size, or 0."""
    settings: ClaimOptions = ClaimOptions()
    source: Name | None = None
    label: str = ""
    """The namespace and name of the object in Kubernetes, for operators."""
    modes: tuple[int, ...] = ()
    """The claim's access modes, as CSI numbers them; recorded from level 8."""


class Expand(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="expand"):
    """Raise a claim's size to at least `required_bytes`."""

    name: Name
    required_bytes: int
    limit_bytes: int = 0


class Delete(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="delete"):
    """Remove a claim or snapshot, if it exists. A job frees its space later."""

    name: Name


class Provision(msgspec.Struct, frozen=True, array_like=True):
    """The request of `root.provision`."""

    change: Create | Expand | Delete


class Item(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A claim or snapshot."""

    name: Name
    size: int
    settings: ClaimOptions
    source: Name | None
    cut_ms: int
    """The time that a copy shows; 0 until that is fixed."""
    ready: bool
    problem: str = ""
    """Only in listings: why a claim is unhealthy."""


class ListItems(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List the caller's claims or snapshots, in an order that changes do not disturb."""

    kind: Kind
    only: Name | None = None
    source: Name | None = None
    after: tuple[int, int] = (0, 0)
    """A volume's number and a position in its directory."""
    limit: int = PAGE_MAX


class Items(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The result of a change, or a page of a listing. Only the last page has no `after`."""

    items: tuple[Item, ...] = ()
    after: tuple[int, int] | None = None


class GetGrant(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the caller's volumes, and for the free space in one of them, or in the first."""

    with_space: bool = False
    volume: str = ""
    storage_class: str = ""


class GrantReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The volumes that a provisioner may use, and the requested free space in bytes."""

    volumes: tuple[str, ...]
    free: int = 0


class EnrolNode(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Make a Kubernetes node a tenant of one volume."""

    node: str
    volume: str
    csr: bytes
    replaces: int = 0
    """The serial number of the node's present certificate, which is revoked with its renewals."""


class Attach(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Reserve these directories of its volume for the calling node, and release its others."""

    paths: tuple[str, ...]


class Attached(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `Attach`: the caller has the directories that are not `elsewhere`."""

    elsewhere: dict[str, str]
    """The member that has each of the others."""
