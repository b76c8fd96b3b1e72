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
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from cfs.core.api import claims
from cfs.core.errors import CfsError, NotFound, Unavailable
from cfs.fs.csi import ids
from cfs.fs.csi.node import attachments, binds, storing
from cfs.fs.csi.node.capability import Use
from cfs.fs.csi.node.state import NodeState, Publication, VolumeState
from cfs.fs.gateway.fuse import mount_table
from cfs.net.grpc.status import Code, RpcError
from cfs.net.log import LOG

MOUNT_S = 90.0
"""How long a publication waits for its shared mount. The kubelet gives up after two minutes."""
POLL_S = 0.1
_SUBPATHS = "volume-subpaths"
_GROUP_ACCESS = stat.S_IRWXG | stat.S_ISGID


class Request(NamedTuple):
    """A volume as the kubelet asks for it."""

    volume_id: str
    target: str
    use: Use

    def publication(self, modes: Sequence[int] = ()) -> Publication:
        """Return how the volume is mounted if its claim has these access modes."""
        access = self.use.access(modes)
        return Publication(
            volume_id=self.volume_id,
            target=self.target,
            flags=tuple(sorted(self.use.flags | ({"ro"} if access.read_only else set()))),
            group=None if access.read_only else self.use.group,
            exclusive=access.one_pod,
            one_node=access.one_node,
        )


class _ClaimRecord(msgspec.Struct, frozen=True):
    """The part of a claim's record that concerns a node."""

    modes: tuple[int, ...] = ()


class Publications:
    """The volumes that are published on one node. Its methods may run in several threads."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._repaired: dict[str, str] = {}
        """The device to which all publications were bound, by CFS volume."""

    def publish(self, request: Request) -> None:
        """Mount a volume unless it is mounted in this way already. Raises CfsError, OSError."""
        volume, target = self._volume_of(request.volume_id), request.target
        with self._locked(target):
            mounted = bool(_stack(target))
            found = volume.publication(target) if mounted else None
            if mounted and (found is None or found.volume_id != request.volume_id):
                raise _conflict(target)
            if found is None:  # the claim's access modes can be read only through the mount
                volume.add(replace(request.publication(), one_node=False))
            try:
                _bind_when_mounted(volume, request, found)
            except BaseException:
                if found is None:
                    self._remove(target)
                raise

    def unpublish(self, target: str) -> None:
        """Store a target's data, and then unmount and remove it, if it exists. Raises CfsError.

        It works without the cluster if no data is waiting.
        """
        with self._locked(target):
            stacked, released = _stack(target), []
            for volume in self._state.volumes():
                found = volume.publication(target)
                is_reachable = not _has_changes_of(volume, stacked) or storing.store(volume)
                if found is not None and found.one_node and is_reachable:
                    released.append(volume)
            for _ in stacked:
                binds.unmount(target)
            self._remove(target)
        for volume in released:  # `repair` would do it, but a pod on another node may be waiting
            attachments.follow(volume)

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
            if not (device := volume.status().device):
                continue
            if self._repaired.get(volume.name) != device:
                live = {mount.point for mount in mount_table.mounts() if mount.device == device}
                stale = [found for found in volume.publications() if found.target not in live]
                bound = sum(self._bind_again(volume, found, device) for found in stale)
                _detach_dead_subpaths(volume, device)
                if bound == len(stale):
                    self._repaired[volume.name] = device
            attachments.follow(volume)

    def _bind_again(self, volume: VolumeState, found: Publication, device: str) -> bool:
        """Repair one publication; return False if that is worth another attempt."""
        try:
            with self._locked(found.target):
                if volume.publication(found.target) == found and _stack(found.target):
                    with _source(volume, found.volume_id, device) as source:
                        if found.one_node:
                            attachments.require(volume, found, patient=True)
                        _bind(source, found, device)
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


def _conflict(target: str) -> RpcError:
    return RpcError(
        Code.ALREADY_EXISTS, f"{target} has another volume, or other options; unpublish it first"
    )


def _has_changes_of(volume: VolumeState, stacked: list[mount_table.Mount]) -> bool:
    """Return whether a pod could write to a volume's present mount through one of these binds."""
    shared = mount_table.mount_at(volume.mountpoint)
    return shared is not None and any(
        mount.device == shared.device and "ro" not in mount.flags for mount in stacked
    )


def _check_exclusive(volume: VolumeState, wanted: Publication) -> None:
    for other in volume.publications() if wanted.exclusive else ():
        if other.volume_id == wanted.volume_id and other.target != wanted.target:
            raise RpcError(
                Code.FAILED_PRECONDITION,
                f"{wanted.volume_id} is for one pod, and is published at {other.target}",
            )


def _bind_when_mounted(volume: VolumeState, request: Request, found: Publication | None) -> None:
    deadline = time.monotonic() + MOUNT_S
    while time.monotonic() < deadline:
        status = volume.status()
        if status.error and not (found and status.device):
            raise Unavailable(
                f"this node cannot mount the CFS volume {volume.name}: {status.error}"
            )
        try:
            if status.device:
                return _publish_from(volume, request, found, status.device)
        except OSError as error:
            if error.errno not in binds.DISCONNECTED:
                raise
        time.sleep(POLL_S)
    raise Unavailable(
        f"the CFS volume {volume.name} is not mounted on this node yet; see the mount pod's log"
    )


def _publish_from(
    volume: VolumeState, request: Request, found: Publication | None, device: str
) -> None:
    """Bind a volume from the mount `device`; `found` is how the target has it already."""
    with _source(volume, request.volume_id, device) as source:
        wanted = request.publication(_recorded_modes(request.volume_id, source))
        if found is not None:
            # Release 1.0 goes by the first access mode alone, and attaches nothing.
            kept = replace(found, one_node=wanted.one_node)
            if kept not in (wanted, replace(request.publication(), one_node=wanted.one_node)):
                raise _conflict(request.target)
            wanted = kept
        volume.add(wanted)
        if _is_bound(wanted.target, device):
            return
        _check_exclusive(volume, wanted)
        if wanted.one_node:
            attachments.require(volume, wanted)
        _bind(source, wanted, device)


@contextlib.contextmanager
def _source(volume: VolumeState, volume_id: str, device: str) -> Iterator[int]:
    """Yield a descriptor of a volume's directory in the mount `device`."""
    path = ids.parse_volume(volume_id).path
    with contextlib.ExitStack() as stack:
        try:
            source = stack.enter_context(binds.opened(volume.mountpoint, device, path))
        except FileNotFoundError:
            raise NotFound(f"the directory of {volume_id} does not exist") from None
        except NotADirectoryError:
            raise NotFound(
                f"the path of {volume_id} has a file or a symbolic link; name a directory"
            ) from None
        yield source


def _recorded_modes(volume_id: str, source: int) -> tuple[int, ...]:
    if not ids.parse_volume(volume_id).key:
        return ()
    try:
        record = os.getxattr(f"/proc/self/fd/{source}/..", claims.RECORD)
        return msgspec.json.decode(record, type=_ClaimRecord).modes
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
    except msgspec.DecodeError as error:
        LOG.warning("claim_record_damaged", volume=volume_id, error=str(error))
    return ()


def _is_bound(target: str, device: str) -> bool:
    return [mount.device for mount in _stack(target)[-1:]] == [device]


def _bind(source: int, wanted: Publication, device: str) -> None:
    """Make the top mount at a target one of `device`."""
    if _is_bound(wanted.target, device):
        return
    if wanted.group is not None:
        _share_with(source, wanted.group)
    if not (stacked := _stack(wanted.target)):
        Path(wanted.target).mkdir(mode=0o750, exist_ok=True)
    for _ in stacked[1:]:  # one dead mount is enough to hide the node's own directory
        binds.unmount(wanted.target)
    binds.bind(source, wanted.target, wanted.flags)


def _detach_dead_subpaths(volume: VolumeState, device: str) -> None:
    """Remove the kubelet's own binds of a dead mount. It makes new ones only if they are gone.

    The target POD/volumes/PLUGIN/NAME/mount has them at POD/volume-subpaths/NAME/CONTAINER/INDEX.
    """
    dead = [
        mount
        for mount in mount_table.mounts()
        if mount.kind == mount_table.KIND and mount.device != device and _SUBPATHS in mount.point
    ]
    targets = [Path(found.target) for found in volume.publications()] if dead else []
    tops = {
        Path(mount_table.resolved(target.parents[3]), _SUBPATHS, target.parent.name)
        for target in targets
        if len(target.parents) > 3
    }
    for mount in dead:
        if Path(mount.point).parent.parent in tops:
            with contextlib.suppress(FileNotFoundError):  # the kubelet has just removed it
                binds.unmount(mount.point)
                LOG.warning("subpath_detached", target=mount.point)


def _share_with(directory: int, group: int) -> None:
    """Apply `fsGroup` to the top directory, from which new files inherit the group.

    The daemon lets the group write to them; see `cfs.fs.gateway.fuse.kernel.group_writes`.
    """
    status, path = os.fstat(directory), Path(f"/proc/self/fd/{directory}")
    if status.st_gid != group:
        os.chown(path, -1, group)
    if status.st_mode & _GROUP_ACCESS != _GROUP_ACCESS:
        path.chmod(stat.S_IMODE(status.st_mode) | _GROUP_ACCESS)
