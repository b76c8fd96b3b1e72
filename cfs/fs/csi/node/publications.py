"""Publishes volumes at the paths of pods, and binds them again after their mount was lost.

Every function blocks, for as long as the cluster does not answer if it accesses a mount. The mount
table decides whether a volume is published; a record says how, and keeps the shared mount wanted.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from cfs.core.errors import CfsError, NotFound, Unavailable
from cfs.fs.csi import ids
from cfs.fs.csi.node import binds
from cfs.fs.csi.node.state import NodeState, Publication, VolumeState
from cfs.fs.gateway.fuse import mount_table
from cfs.net.grpc.status import Code, RpcError
from cfs.net.log import LOG

MOUNT_S = 90.0
"""How long a publication waits for its shared mount. The kubelet gives up after two minutes."""
POLL_S = 0.1
DISCONNECTED = (errno.ENOTCONN, errno.ECONNABORTED)
"""The errors of a call on a dead mount, and of one that was in flight when it died."""
_GROUP_ACCESS = stat.S_IRWXG | stat.S_ISGID


class Publications:
    """The volumes that are published on one node. Its methods may run in several threads."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._repaired: dict[str, str] = {}
        """The device to which all publications were bound, by CFS volume."""

    def publish(self, wanted: Publication) -> None:
        """Mount a volume unless it is mounted in this way already. Raises CfsError, OSError."""
        volume, target = self._volume_of(wanted.volume_id), wanted.target
        with self._locked(target):
            mounted = bool(_stack(target))
            if mounted and volume.publication(target) != wanted:
                raise RpcError(
                    Code.ALREADY_EXISTS,
                    f"{target} has another volume, or other options; unpublish it first",
                )
            volume.add(wanted)
            try:
                _check_exclusive(volume, wanted)
                _bind_when_mounted(volume, wanted)
            except BaseException:
                if not mounted:
                    self._remove(target)
                raise

    def unpublish(self, target: str) -> None:
        """Unmount and remove a target, if it exists. It works without the cluster."""
        with self._locked(target):
            for _ in _stack(target):
                binds.unmount(target)
            self._remove(target)

    def usage(self, volume_id: str, target: str) -> os.statvfs_result:
        """Return a published volume's usage. Raises NotFound, and OSError if it is unusable."""
        found = self._volume_of(volume_id).publication(target)
        if found is None or found.volume_id != volume_id or not mount_table.stack(target):
            raise NotFound(f"{volume_id} is not published at {target}")
        if not Path(target).stat().st_nlink:
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        return os.statvfs(target)

    def forget_unmounted(self) -> None:
        """Remove the records that a reboot has left. The kubelet publishes or removes the paths."""
        points = {mount.point for mount in mount_table.mounts()}
        for volume in self._state.volumes():
            volume.remove_unreadable()
            for target in {found.target for found in volume.publications()} - points:
                with self._state.lock_target(target) as locked:
                    if locked and not mount_table.stack(target):
                        volume.remove(target)

    def repair(self) -> None:
        """Cover the binds of dead mounts with live ones, which restarted containers then get."""
        for volume in self._state.volumes():
            device = volume.status().device
            if device and self._repaired.get(volume.name) != device:
                live = {mount.point for mount in mount_table.mounts() if mount.device == device}
                stale = [found for found in volume.publications() if found.target not in live]
                if sum(self._bind_again(volume, found, device) for found in stale) == len(stale):
                    self._repaired[volume.name] = device

    def _bind_again(self, volume: VolumeState, found: Publication, device: str) -> bool:
        """Repair one publication; return False if that is worth another attempt."""
        try:
            with self._locked(found.target):
                if volume.publication(found.target) == found and _stack(found.target):
                    _bind(volume, found, device)
                    LOG.warning("volume_bound_again", volume=found.volume_id, target=found.target)
        except (CfsError, OSError) as error:
            LOG.warning("volume_not_bound_again", volume=found.volume_id, error=str(error))
            return isinstance(error, NotFound)
        return True

    def _volume_of(self, volume_id: str) -> VolumeState:
        return self._state.volume(ids.parse_volume(volume_id).volume)

    def _remove(self, target: str) -> None:
        for volume in self._state.volumes():
            volume.remove(target)
        with contextlib.suppress(FileNotFoundError):
            Path(target).rmdir()

    @contextlib.contextmanager
    def _locked(self, target: str) -> Iterator[None]:
        with self._state.lock_target(target) as locked:
            if not locked:
                raise RpcError(Code.ABORTED, f"an earlier call for {target} is in progress")
            yield


def _stack(target: str) -> list[mount_table.Mount]:
    """Return the mounts at a target, which must all be of CFS."""
    stacked = mount_table.stack(target)
    if foreign := next((mount for mount in stacked if mount.kind != mount_table.KIND), None):
        raise RpcError(
            Code.FAILED_PRECONDITION, f"{target} has a mount of type {foreign.kind}; unmount it"
        )
    return stacked


def _check_exclusive(volume: VolumeState, wanted: Publication) -> None:
    for other in volume.publications() if wanted.exclusive else ():
        if other.volume_id == wanted.volume_id and other.target != wanted.target:
            raise RpcError(
                Code.FAILED_PRECONDITION,
                f"{wanted.volume_id} is for one pod, and is published at {other.target}",
            )


def _bind_when_mounted(volume: VolumeState, wanted: Publication) -> None:
    deadline = time.monotonic() + MOUNT_S
    while time.monotonic() < deadline:
        status = volume.status()
        if status.error:
            raise Unavailable(
                f"this node cannot mount the CFS volume {volume.name}: {status.error}"
            )
        try:
            if status.device:
                return _bind(volume, wanted, status.device)
        except OSError as error:
            if error.errno not in DISCONNECTED:
                raise
        time.sleep(POLL_S)
    raise Unavailable(
        f"the CFS volume {volume.name} is not mounted on this node yet; see the mount pod's log"
    )


def _bind(volume: VolumeState, wanted: Publication, device: str) -> None:
    """Make the top mount at a target one of `device`."""
    stacked, path = _stack(wanted.target), ids.parse_volume(wanted.volume_id).path
    with contextlib.ExitStack() as stack:
        try:
            source = stack.enter_context(binds.opened(volume.mountpoint, device, path))
        except FileNotFoundError:
            raise NotFound(f"the directory of {wanted.volume_id} does not exist") from None
        except NotADirectoryError:
            raise NotFound(
                f"the path of {wanted.volume_id} has a file or a symbolic link; name a directory"
            ) from None
        if stacked and stacked[-1].device == device:
            return
        if wanted.group is not None:
            _share_with(source, wanted.group)
        if not stacked:
            Path(wanted.target).mkdir(mode=0o750, exist_ok=True)
        for _ in stacked[1:]:  # one dead mount is enough to hide the node's own directory
            binds.unmount(wanted.target)
        binds.bind(source, wanted.target, wanted.flags)


def _share_with(directory: int, group: int) -> None:
    """Apply `fsGroup` to the top directory, from which new files inherit the group."""
    status, path = os.fstat(directory), Path(f"/proc/self/fd/{directory}")
    if status.st_gid != group:
        os.chown(path, -1, group)
    if status.st_mode & _GROUP_ACCESS != _GROUP_ACCESS:
        path.chmod(stat.S_IMODE(status.st_mode) | _GROUP_ACCESS)
