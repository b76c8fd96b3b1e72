"""The gRPC methods that the driver serves."""

from __future__ import annotations

from cfs.fs.csi import messages as m
from cfs.net.grpc.methods import Method

_IDENTITY = "/csi.v1.Identity/"
GET_PLUGIN_INFO = Method(_IDENTITY + "GetPluginInfo", m.Empty, m.GetPluginInfoResponse)
GET_PLUGIN_CAPABILITIES = Method(
    _IDENTITY + "GetPluginCapabilities", m.Empty, m.GetPluginCapabilitiesResponse
)
PROBE = Method(_IDENTITY + "Probe", m.Empty, m.ProbeResponse)

_CONTROLLER = "/csi.v1.Controller/"
CONTROLLER_GET_CAPABILITIES = Method(
    _CONTROLLER + "ControllerGetCapabilities", m.Empty, m.RpcCapabilities
)
CREATE_VOLUME = Method(_CONTROLLER + "CreateVolume", m.CreateVolumeRequest, m.CreateVolumeResponse)
DELETE_VOLUME = Method(_CONTROLLER + "DeleteVolume", m.VolumeRequest, m.Empty)
CONTROLLER_GET_VOLUME = Method(_CONTROLLER + "ControllerGetVolume", m.VolumeRequest, m.VolumeEntry)
VALIDATE_VOLUME_CAPABILITIES = Method(
    _CONTROLLER + "ValidateVolumeCapabilities",
    m.ValidateVolumeCapabilitiesRequest,
    m.ValidateVolumeCapabilitiesResponse,
)
LIST_VOLUMES = Method(_CONTROLLER + "ListVolumes", m.ListVolumesRequest, m.ListVolumesResponse)
GET_CAPACITY = Method(_CONTROLLER + "GetCapacity", m.GetCapacityRequest, m.GetCapacityResponse)
CONTROLLER_EXPAND_VOLUME = Method(
    _CONTROLLER + "ControllerExpandVolume",
    m.ControllerExpandVolumeRequest,
    m.ControllerExpandVolumeResponse,
)
CREATE_SNAPSHOT = Method(_CONTROLLER + "CreateSnapshot", m.CreateSnapshotRequest, m.SnapshotEntry)
DELETE_SNAPSHOT = Method(_CONTROLLER + "DeleteSnapshot", m.DeleteSnapshotRequest, m.Empty)
LIST_SNAPSHOTS = Method(
    _CONTROLLER + "ListSnapshots", m.ListSnapshotsRequest, m.ListSnapshotsResponse
)

_NODE = "/csi.v1.Node/"
NODE_GET_CAPABILITIES = Method(_NODE + "NodeGetCapabilities", m.Empty, m.RpcCapabilities)
NODE_GET_INFO = Method(_NODE + "NodeGetInfo", m.Empty, m.NodeGetInfoResponse)
NODE_PUBLISH_VOLUME = Method(_NODE + "NodePublishVolume", m.NodePublishVolumeRequest, m.Empty)
NODE_UNPUBLISH_VOLUME = Method(_NODE + "NodeUnpublishVolume", m.NodeUnpublishVolumeRequest, m.Empty)
NODE_GET_VOLUME_STATS = Method(
    _NODE + "NodeGetVolumeStats", m.NodeGetVolumeStatsRequest, m.NodeGetVolumeStatsResponse
)

_REGISTRATION = "/pluginregistration.Registration/"
GET_INFO = Method(_REGISTRATION + "GetInfo", m.Empty, m.PluginInfo)
NOTIFY_REGISTRATION_STATUS = Method(
    _REGISTRATION + "NotifyRegistrationStatus", m.RegistrationStatus, m.Empty
)
