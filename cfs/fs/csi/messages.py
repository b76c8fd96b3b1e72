"""The messages of CSI 1.12 and of the kubelet's plugin registration, as far as CFS uses them.

Only the field numbers matter on the wire, so messages of the same shape share one class. The
`secrets` of requests are left out: the driver needs none, and so cannot log them.
"""

from __future__ import annotations

import enum
from typing import Annotated

from cfs.net.grpc.codec import Message, Tag

CONTROLLER_SERVICE = 1
"""A value of `PluginCapability.service`."""
ONLINE_EXPANSION = 1
"""A value of `PluginCapability.volume_expansion`."""


class Mode(enum.IntEnum):
    """The ways in which nodes and pods share a volume."""

    SINGLE_NODE_WRITER = 1
    SINGLE_NODE_READER_ONLY = 2
    MULTI_NODE_READER_ONLY = 3
    MULTI_NODE_SINGLE_WRITER = 4
    MULTI_NODE_MULTI_WRITER = 5
    SINGLE_NODE_SINGLE_WRITER = 6
    SINGLE_NODE_MULTI_WRITER = 7


class ControllerRpc(enum.IntEnum):
    """The capabilities of the Controller service."""

    CREATE_DELETE_VOLUME = 1
    LIST_VOLUMES = 3
    GET_CAPACITY = 4
    CREATE_DELETE_SNAPSHOT = 5
    LIST_SNAPSHOTS = 6
    CLONE_VOLUME = 7
    EXPAND_VOLUME = 9
    VOLUME_CONDITION = 11
    GET_VOLUME = 12
    SINGLE_NODE_MULTI_WRITER = 13


class NodeRpc(enum.IntEnum):
    """The capabilities of the Node service."""

    GET_VOLUME_STATS = 2
    VOLUME_CONDITION = 4
    SINGLE_NODE_MULTI_WRITER = 5
    VOLUME_MOUNT_GROUP = 6


class Unit(enum.IntEnum):
    """The unit of a `VolumeUsage`."""

    BYTES = 1
    INODES = 2


class Empty(Message, frozen=True):
    """A request or reply without fields."""


class BoolValue(Message, frozen=True):
    """A boolean that can be absent."""

    value: Annotated[bool, Tag(1)] = False


class Int64Value(Message, frozen=True):
    """An integer that can be absent."""

    value: Annotated[int, Tag(1)] = 0


class Timestamp(Message, frozen=True):
    """A time since the Unix epoch."""

    seconds: Annotated[int, Tag(1)] = 0
    nanos: Annotated[int, Tag(2)] = 0


class Feature(Message, frozen=True):
    """One value of an enumeration of capabilities."""

    type: Annotated[int, Tag(1)] = 0


class RpcCapability(Message, frozen=True):
    """A `ControllerRpc` or `NodeRpc` that the driver has."""

    rpc: Annotated[Feature | None, Tag(1)] = None


class RpcCapabilities(Message, frozen=True):
    """The reply to `ControllerGetCapabilities` and `NodeGetCapabilities`."""

    capabilities: Annotated[tuple[RpcCapability, ...], Tag(1)] = ()


# --- identity


class GetPluginInfoResponse(Message, frozen=True):
    """The driver's name and version."""

    name: Annotated[str, Tag(1)] = ""
    vendor_version: Annotated[str, Tag(2)] = ""


class PluginCapability(Message, frozen=True):
    """Either a service or a kind of expansion that the driver offers."""

    service: Annotated[Feature | None, Tag(1)] = None
    volume_expansion: Annotated[Feature | None, Tag(2)] = None


class GetPluginCapabilitiesResponse(Message, frozen=True):
    """A capability of the driver as a whole."""

    capabilities: Annotated[tuple[PluginCapability, ...], Tag(1)] = ()


class ProbeResponse(Message, frozen=True):
    """Whether the driver takes calls."""

    ready: Annotated[BoolValue | None, Tag(1)] = None


# --- volumes


class MountVolume(Message, frozen=True):
    """How a volume is to be mounted; `volume_mount_group` is the pod's `fsGroup`."""

    fs_type: Annotated[str, Tag(1)] = ""
    mount_flags: Annotated[tuple[str, ...], Tag(2)] = ()
    volume_mount_group: Annotated[str, Tag(3)] = ""


class AccessMode(Message, frozen=True):
    """A `Mode`."""

    mode: Annotated[int, Tag(1)] = 0


class VolumeCapability(Message, frozen=True):
    """One way to use a volume: as a block device, or mounted."""

    block: Annotated[Empty | None, Tag(1)] = None
    mount: Annotated[MountVolume | None, Tag(2)] = None
    access_mode: Annotated[AccessMode | None, Tag(3)] = None


class CapacityRange(Message, frozen=True):
    """The bounds of a volume's size, where 0 is no bound."""

    required_bytes: Annotated[int, Tag(1)] = 0
    limit_bytes: Annotated[int, Tag(2)] = 0


class SnapshotSource(Message, frozen=True):
    """The snapshot that a volume is restored from."""

    snapshot_id: Annotated[str, Tag(1)] = ""


class VolumeSource(Message, frozen=True):
    """The volume that another is cloned from."""

    volume_id: Annotated[str, Tag(1)] = ""


class VolumeContentSource(Message, frozen=True):
    """The origin of a new volume's files; one field is set."""

    snapshot: Annotated[SnapshotSource | None, Tag(1)] = None
    volume: Annotated[VolumeSource | None, Tag(2)] = None


class Volume(Message, frozen=True):
    """A provisioned volume."""

    capacity_bytes: Annotated[int, Tag(1)] = 0
    volume_id: Annotated[str, Tag(2)] = ""
    volume_context: Annotated[dict[str, str], Tag(3)] = {}
    content_source: Annotated[VolumeContentSource | None, Tag(4)] = None


class VolumeCondition(Message, frozen=True):
    """The health of a volume."""

    abnormal: Annotated[bool, Tag(1)] = False
    message: Annotated[str, Tag(2)] = ""


class VolumeStatus(Message, frozen=True):
    """The state of a volume as the controller sees it."""

    volume_condition: Annotated[VolumeCondition | None, Tag(2)] = None


class VolumeEntry(Message, frozen=True):
    """A volume in a listing, and the reply to `ControllerGetVolume`."""

    volume: Annotated[Volume | None, Tag(1)] = None
    status: Annotated[VolumeStatus | None, Tag(2)] = None


# --- the controller


class CreateVolumeRequest(Message, frozen=True):
    """Create the volume with this name, unless it exists."""

    name: Annotated[str, Tag(1)] = ""
    capacity_range: Annotated[CapacityRange | None, Tag(2)] = None
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], Tag(3)] = ()
    parameters: Annotated[dict[str, str], Tag(4)] = {}
    volume_content_source: Annotated[VolumeContentSource | None, Tag(6)] = None
    accessibility_requirements: Annotated[Empty | None, Tag(7)] = None
    mutable_parameters: Annotated[dict[str, str], Tag(8)] = {}


class CreateVolumeResponse(Message, frozen=True):
    """A volume that is ready for use."""

    volume: Annotated[Volume | None, Tag(1)] = None


class VolumeRequest(Message, frozen=True):
    """The request of `DeleteVolume` and `ControllerGetVolume`."""

    volume_id: Annotated[str, Tag(1)] = ""


class ValidateVolumeCapabilitiesRequest(Message, frozen=True):
    """Ask whether a volume can be used in all these ways."""

    volume_id: Annotated[str, Tag(1)] = ""
    volume_context: Annotated[dict[str, str], Tag(2)] = {}
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], Tag(3)] = ()
    parameters: Annotated[dict[str, str], Tag(4)] = {}
    mutable_parameters: Annotated[dict[str, str], Tag(6)] = {}


class Confirmed(Message, frozen=True):
    """The parts of a validation request that the driver has checked."""

    volume_context: Annotated[dict[str, str], Tag(1)] = {}
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], Tag(2)] = ()
    parameters: Annotated[dict[str, str], Tag(3)] = {}


class ValidateVolumeCapabilitiesResponse(Message, frozen=True):
    """Either a confirmation, or the reason for its absence."""

    confirmed: Annotated[Confirmed | None, Tag(1)] = None
    message: Annotated[str, Tag(2)] = ""


class ListVolumesRequest(Message, frozen=True):
    """Ask for a page of volumes."""

    max_entries: Annotated[int, Tag(1)] = 0
    starting_token: Annotated[str, Tag(2)] = ""


class ListVolumesResponse(Message, frozen=True):
    """A page of volumes; the last has no `next_token`."""

    entries: Annotated[tuple[VolumeEntry, ...], Tag(1)] = ()
    next_token: Annotated[str, Tag(2)] = ""


class GetCapacityRequest(Message, frozen=True):
    """Ask for the free space of a StorageClass."""

    volume_capabilities: Annotated[tuple[VolumeCapability, ...], Tag(1)] = ()
    parameters: Annotated[dict[str, str], Tag(2)] = {}


class GetCapacityResponse(Message, frozen=True):
    """Free space in bytes."""

    available_capacity: Annotated[int, Tag(1)] = 0
    maximum_volume_size: Annotated[Int64Value | None, Tag(2)] = None


class ControllerExpandVolumeRequest(Message, frozen=True):
    """Raise a volume's size."""

    volume_id: Annotated[str, Tag(1)] = ""
    capacity_range: Annotated[CapacityRange | None, Tag(2)] = None
    volume_capability: Annotated[VolumeCapability | None, Tag(4)] = None


class ControllerExpandVolumeResponse(Message, frozen=True):
    """A volume's size after its expansion."""

    capacity_bytes: Annotated[int, Tag(1)] = 0
    node_expansion_required: Annotated[bool, Tag(2)] = False


class Snapshot(Message, frozen=True):
    """A snapshot; `size_bytes` is the least size of a volume that is restored from it."""

    size_bytes: Annotated[int, Tag(1)] = 0
    snapshot_id: Annotated[str, Tag(2)] = ""
    source_volume_id: Annotated[str, Tag(3)] = ""
    creation_time: Annotated[Timestamp | None, Tag(4)] = None
    ready_to_use: Annotated[bool, Tag(5)] = False


class SnapshotEntry(Message, frozen=True):
    """A snapshot in a listing, and the reply to `CreateSnapshot`."""

    snapshot: Annotated[Snapshot | None, Tag(1)] = None


class CreateSnapshotRequest(Message, frozen=True):
    """Take the snapshot with this name, unless it exists."""

    source_volume_id: Annotated[str, Tag(1)] = ""
    name: Annotated[str, Tag(2)] = ""
    parameters: Annotated[dict[str, str], Tag(4)] = {}


class DeleteSnapshotRequest(Message, frozen=True):
    """Delete a snapshot, if it exists."""

    snapshot_id: Annotated[str, Tag(1)] = ""


class ListSnapshotsRequest(Message, frozen=True):
    """Ask for a page of snapshots, optionally of one volume or with one id."""

    max_entries: Annotated[int, Tag(1)] = 0
    starting_token: Annotated[str, Tag(2)] = ""
    source_volume_id: Annotated[str, Tag(3)] = ""
    snapshot_id: Annotated[str, Tag(4)] = ""


class ListSnapshotsResponse(Message, frozen=True):
    """A page of snapshots; the last has no `next_token`."""

    entries: Annotated[tuple[SnapshotEntry, ...], Tag(1)] = ()
    next_token: Annotated[str, Tag(2)] = ""


# --- the node


class NodePublishVolumeRequest(Message, frozen=True):
    """Mount a volume at a path of a pod."""

    volume_id: Annotated[str, Tag(1)] = ""
    publish_context: Annotated[dict[str, str], Tag(2)] = {}
    staging_target_path: Annotated[str, Tag(3)] = ""
    target_path: Annotated[str, Tag(4)] = ""
    volume_capability: Annotated[VolumeCapability | None, Tag(5)] = None
    readonly: Annotated[bool, Tag(6)] = False
    volume_context: Annotated[dict[str, str], Tag(8)] = {}


class NodeUnpublishVolumeRequest(Message, frozen=True):
    """Unmount a volume, and remove its mount point."""

    volume_id: Annotated[str, Tag(1)] = ""
    target_path: Annotated[str, Tag(2)] = ""


class NodeGetVolumeStatsRequest(Message, frozen=True):
    """Ask for the usage and health of a mounted volume."""

    volume_id: Annotated[str, Tag(1)] = ""
    volume_path: Annotated[str, Tag(2)] = ""


class VolumeUsage(Message, frozen=True):
    """A volume's usage in one `Unit`."""

    available: Annotated[int, Tag(1)] = 0
    total: Annotated[int, Tag(2)] = 0
    used: Annotated[int, Tag(3)] = 0
    unit: Annotated[int, Tag(4)] = 0


class NodeGetVolumeStatsResponse(Message, frozen=True):
    """The usage and health of a mounted volume."""

    usage: Annotated[tuple[VolumeUsage, ...], Tag(1)] = ()
    volume_condition: Annotated[VolumeCondition | None, Tag(2)] = None


class NodeGetInfoResponse(Message, frozen=True):
    """A node's name, and its limit of volumes or 0."""

    node_id: Annotated[str, Tag(1)] = ""
    max_volumes_per_node: Annotated[int, Tag(2)] = 0


# --- registration with the kubelet


class PluginInfo(Message, frozen=True):
    """The kind, name and socket of a plugin."""

    type: Annotated[str, Tag(1)] = ""
    name: Annotated[str, Tag(2)] = ""
    endpoint: Annotated[str, Tag(3)] = ""
    supported_versions: Annotated[tuple[str, ...], Tag(4)] = ()


class RegistrationStatus(Message, frozen=True):
    """Whether the kubelet has accepted a plugin."""

    plugin_registered: Annotated[bool, Tag(1)] = False
    error: Annotated[str, Tag(2)] = ""
