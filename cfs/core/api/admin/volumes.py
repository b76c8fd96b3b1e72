"""Administrative commands for volumes."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.request import Request, Rules

_FEATURE = "a volume"


class VolumeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A volume with its limits and usage. A limit of None means unlimited."""

    name: str
    number: int
    state: str
    path: str
    created_ms: int
    storage_class: str
    bytes: int
    inodes: int
    bytes_max: int | None
    inodes_max: int | None
    stored_bytes_max: int | None
    operations_per_s: int | None
    bytes_per_s: int | None
    stored_bytes: int
    """The raw space on the storage nodes, as of their last reports."""
    stored_bytes_allowed: int | None
    """The limit in effect: `stored_bytes_max`, or else the default for the quota."""
    clients: int
    """The members whose unrevoked certificates are confined to the volume."""


class VolumeRows(msgspec.Struct, frozen=True, kw_only=True):
    """A listing of volumes, sorted by name."""

    volumes: tuple[VolumeRow, ...]


class VolumeCreated(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of `VolumeCreate`."""

    number: int
    changed: bool
    """False if the volume existed already."""


class VolumeCreate(Request[VolumeCreated], frozen=True, kw_only=True):
    """Create a volume without limits. Repeating it completes an interrupted creation."""

    RULES = Rules("volume_create", level=levels.VOLUMES, feature=_FEATURE, primary_only=True)

    name: str
    incomplete: bool = False
    """Leaves the volume without tenants and exports until the next request, for a restore."""


class VolumeRemove(Request[JobId], frozen=True, kw_only=True):
    """Start the job that removes a volume, or return the one that is running."""

    RULES = Rules("volume_remove", level=levels.VOLUMES, feature=_FEATURE, primary_only=True)

    name: str
    number: int = 0
    """If not 0, the request is refused unless the name still belongs to this volume."""


class VolumeChanged(msgspec.Struct, frozen=True, kw_only=True):
    """The job that applies a new quota, or 0 if there is nothing to wait for."""

    job: int


class VolumeSet(Request[VolumeChanged], frozen=True, kw_only=True):
    """Change the given limits of a volume; `quota.UNLIMITED` removes one."""

    RULES = Rules("volume_set", level=levels.VOLUMES, feature=_FEATURE, primary_only=True)

    name: str
    bytes: int | None = None
    inodes: int | None = None
    stored_bytes: int | None = None
    operations_per_s: int | None = None
    bytes_per_s: int | None = None


class VolumeList(Request[VolumeRows], frozen=True, kw_only=True):
    """List the volumes other than the default one, or only the one with a name."""

    RULES = Rules("volume_list", role="viewer", audited=False)

    name: str = ""
