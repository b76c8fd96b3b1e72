"""The Node service of CSI: checks the kubelet's requests, and runs them in threads.

A thread may wait for the cluster long after its call was cancelled. Each kind of call therefore has
threads of its own, so that an outage does not keep pods from being deleted.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

import trio

from cfs.core.errors import Malformed, NotFound
from cfs.fs.csi import identity, ids, methods
from cfs.fs.csi import messages as m
from cfs.fs.csi.node import capability
from cfs.fs.csi.node.binds import DISCONNECTED
from cfs.fs.csi.node.publications import Publications, Request
from cfs.net.grpc.methods import Handlers, serves
from cfs.net.grpc.status import Code, RpcError
from cfs.net.log import LOG

THREADS_MAX = 4
"""The threads for each kind of call. More would only compete for the interpreter."""
SHARED_MOUNTS_MAX = 64
USAGE_S = 15.0
"""A volume that does not report its usage in this time is abnormal."""
REPAIR_S = 2.0
APPLY_GROUP = "applyFsGroup"
"""The attribute with which a static volume lets `fsGroup` change its top directory."""
_OF_KUBERNETES = ("csi.storage.k8s.io/", "storage.kubernetes.io/")
_CONDITIONS: dict[int | None, str] = {
    **dict.fromkeys(DISCONNECTED, "its mount has ended; restart the containers of its pods"),
    **dict.fromkeys((errno.ENOENT, errno.ESTALE), "its directory has been deleted"),
    errno.ETIMEDOUT: "the cluster does not answer; see 'cfs status'",
}
_T = TypeVar("_T")


class NodeService:
    """The Node service of the node `name`."""

    def __init__(self, name: str, publications: Publications) -> None:
        self._name, self._publications = name, publications
        self._unpublishing = trio.CapacityLimiter(THREADS_MAX)
        self._measuring = trio.CapacityLimiter(THREADS_MAX)
        self._publishing: dict[str, trio.CapacityLimiter] = {}
        """By CFS volume, so that one that cannot be mounted does not delay the others."""

    def handlers(self) -> Handlers:
        """Return the methods of the service."""
        return {
            **identity.constant(methods.NODE_GET_CAPABILITIES, identity.offering(*m.NodeRpc)),
            **identity.constant(methods.NODE_GET_INFO, m.NodeGetInfoResponse(self._name)),
            **serves(methods.NODE_PUBLISH_VOLUME, self._publish),
            **serves(methods.NODE_UNPUBLISH_VOLUME, self._unpublish),
            **serves(methods.NODE_GET_VOLUME_STATS, self._statistics),
        }

    async def keep_repaired(self) -> None:
        """Repair publications whenever a shared mount has been replaced, until cancelled."""
        work = self._publications.forget_unmounted
        while True:
            try:
                await _in_thread(work, None)
                work = self._publications.repair
            except OSError as error:
                LOG.warning("volumes_not_checked", error=str(error))
            await trio.sleep(REPAIR_S)

    async def _publish(self, request: m.NodePublishVolumeRequest) -> m.Empty:
        target = _target(request.volume_id, request.target_path)
        use = capability.parse(request.volume_capability)
        volume = ids.parse_volume(request.volume_id)
        flags = use.flags | ({"ro"} if request.readonly else set())
        may_change = _allows_group(request.volume_context) or bool(volume.provisioner)
        use = use._replace(flags=flags, group=use.group if may_change else None)
        wanted = Request(request.volume_id, target, use)
        await _in_thread(partial(self._publications.publish, wanted), self._limiter(volume.volume))
        LOG.info("volume_published", volume=wanted.volume_id, target=target)
        return m.Empty()

    def _limiter(self, volume: str) -> trio.CapacityLimiter:
        self._publishing = {v: busy for v, busy in self._publishing.items() if busy.borrowed_tokens}
        if volume not in self._publishing and len(self._publishing) >= SHARED_MOUNTS_MAX:
            raise RpcError(Code.UNAVAILABLE, "this node is mounting too many CFS volumes at once")
        return self._publishing.setdefault(volume, trio.CapacityLimiter(THREADS_MAX))

    async def _unpublish(self, request: m.NodeUnpublishVolumeRequest) -> m.Empty:
        target = _target(request.volume_id, request.target_path)
        await _in_thread(partial(self._publications.unpublish, target), self._unpublishing)
        LOG.info("volume_unpublished", volume=request.volume_id, target=target)
        return m.Empty()

    async def _statistics(
        self, request: m.NodeGetVolumeStatsRequest
    ) -> m.NodeGetVolumeStatsResponse:
        if request.volume_id and request.volume_path and request.volume_path[0] != "/":
            raise NotFound(f"{request.volume_id} is not published at {request.volume_path}")
        target = _target(request.volume_id, request.volume_path)
        measure = partial(self._publications.usage, request.volume_id, target)
        problem = _CONDITIONS[errno.ETIMEDOUT]
        try:
            with trio.move_on_after(USAGE_S):
                usage = _usage(await _in_thread(measure, self._measuring))
                return m.NodeGetVolumeStatsResponse(usage, m.VolumeCondition(False, "in service"))
        except OSError as error:
            problem = _CONDITIONS.get(error.errno, f"{error.strerror}; see the mount pod's log")
        condition = m.VolumeCondition(True, f"{request.volume_id}: {problem}")
        # The kubelet discards a reply that has no usage.
        return m.NodeGetVolumeStatsResponse((m.VolumeUsage(unit=m.Unit.BYTES),), condition)


async def _in_thread(work: Callable[[], _T], limiter: trio.CapacityLimiter | None) -> _T:
    return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)


def _target(volume_id: str, path: str) -> str:
    if not volume_id or not path.startswith("/") or "\0" in path:
        raise Malformed("a volume id and an absolute path are required")
    return os.path.normpath(path)


def _allows_group(attributes: Mapping[str, str]) -> bool:
    """Check the attributes of a volume, and return the value of `APPLY_GROUP`."""
    if attributes.get("csi.storage.k8s.io/ephemeral") == "true":
        # The author of a pod would choose the directory.
        raise Malformed("CFS has no inline volumes; use an ephemeral volume with a claim template")
    for name, value in attributes.items():
        known = name == APPLY_GROUP and value in ("true", "false")
        if not known and not name.startswith(_OF_KUBERNETES):
            raise Malformed(
                f"the volume attribute {name} is unknown or invalid; the only one is "
                f'{APPLY_GROUP}: "true" or "false"'
            )
    return attributes.get(APPLY_GROUP) == "true"


def _usage(found: os.statvfs_result) -> tuple[m.VolumeUsage, ...]:
    blocks = (found.f_bavail, found.f_blocks, found.f_blocks - found.f_bfree)
    inodes = (found.f_favail, found.f_files, found.f_files - found.f_ffree)
    largest = (1 << 63) - 1
    return tuple(
        m.VolumeUsage(min(largest, free * size), min(largest, total * size), used * size, unit)
        for (free, total, used), size, unit in (
            (blocks, found.f_frsize, m.Unit.BYTES),
            (inodes, 1, m.Unit.INODES),
        )
    )
