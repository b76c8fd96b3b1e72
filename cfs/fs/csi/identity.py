"""The Identity service of CSI, which every process of the driver offers."""

from __future__ import annotations

import re

import trio

from cfs.core.errors import Malformed
from cfs.fs.csi import messages as m
from cfs.fs.csi import methods
from cfs.net.grpc.methods import Handlers, Method, ReplyT, serves

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")


def handlers(name: str, version: str) -> Handlers:
    """Return the service of the driver with this name. Raises Malformed for an invalid name.

    A probe does not ask the cluster, because restarting the driver would not end an outage there.
    """
    if not _NAME.fullmatch(name):
        raise Malformed(f"{name!r} is not a driver name; use up to 63 of a-z, 0-9, '.' and '-'")
    capabilities = (
        m.PluginCapability(service=m.Feature(m.CONTROLLER_SERVICE)),
        m.PluginCapability(volume_expansion=m.Feature(m.ONLINE_EXPANSION)),
    )
    return {
        **constant(methods.GET_PLUGIN_INFO, m.GetPluginInfoResponse(name, version)),
        **constant(methods.GET_PLUGIN_CAPABILITIES, m.GetPluginCapabilitiesResponse(capabilities)),
        **constant(methods.PROBE, m.ProbeResponse(m.BoolValue(True))),
    }


def constant(method: Method[m.Empty, ReplyT], reply: ReplyT) -> Handlers:
    """Return the handler of a method whose reply never changes."""

    async def answer(_request: m.Empty) -> ReplyT:
        await trio.lowlevel.checkpoint()
        return reply

    return serves(method, answer)


def offering(*rpcs: m.ControllerRpc | m.NodeRpc) -> m.RpcCapabilities:
    """Return the reply that announces the capabilities of a service."""
    return m.RpcCapabilities(tuple(m.RpcCapability(m.Feature(rpc)) for rpc in rpcs))
