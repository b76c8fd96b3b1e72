"""Keeps the cluster informed of the volumes that this node needs to itself.

They are those of its publications with `one_node`. The list is sent whole, whenever it changes and
for each new daemon. The last answer is in the state directory, because two plugins may overlap.
"""

from __future__ import annotations

import time

import msgspec

from cfs.core.errors import CfsError
from cfs.fs.csi import ids
from cfs.fs.csi.node import errands
from cfs.fs.csi.node.state import Attachments, Lock, Publication, VolumeState
from cfs.fs.node import processes
from cfs.net.grpc.status import Code, RpcError
from cfs.net.log import LOG

ASK_S = 25.0
RETRY_S = 15.0
"""How long a refusal or a failure stands, unless the kubelet asks again."""
REFRESH_S = 600.0
"""How long an answer stands. A restore of the metadata or a new feature level outdates it."""


def require(volume: VolumeState, wanted: Publication, *, patient: bool = False) -> None:
    """Obtain the volume of a recorded publication. Raises RpcError unless this node has it.

    A `patient` caller accepts a recent refusal.
    """
    answer = _update(volume, RETRY_S if patient else 0)
    if answer.error:
        raise RpcError(Code.UNAVAILABLE, f"{wanted.volume_id} cannot be attached: {answer.error}")
    if holder := answer.elsewhere.get(ids.parse_volume(wanted.volume_id).path):
        # After a final status, the kubelet deletes its record of the volume. If it has restarted
        # since it first mounted the volume, it can then never finish deleting the pod.
        raise RpcError(
            Code.UNAVAILABLE,
            f"{wanted.volume_id} is for one node at a time, and {holder} has it: end its pods "
            "there, or list ReadWriteMany first in the accessModes of the PersistentVolume",
        )


def follow(volume: VolumeState) -> None:
    """Send the list if that is due. Without a daemon, the node has no session and keeps nothing."""
    if processes.running(volume.client):
        _update(volume, RETRY_S)


def _update(volume: VolumeState, retry_s: float) -> Attachments:
    """Send the list unless the last answer still stands, and return the answer."""
    with volume.wait_for(Lock.ATTACHMENTS):
        wanted = {ids.parse_volume(p.volume_id).path for p in volume.publications() if p.one_node}
        paths, pid = tuple(sorted(wanted)), processes.running(volume.client)
        daemon = f"{pid} {processes.start_time(pid)}" if pid else ""
        last = volume.attachments()
        stands_s = retry_s if last.error or last.elsewhere else REFRESH_S
        if (last.daemon, last.paths) == (daemon, paths) and abs(time.time() - last.at) < stands_s:
            return last
        volume.set_attachments(Attachments())  # the request may take effect without an answer
        elsewhere, error = {}, ""
        try:
            request = msgspec.json.encode(paths)
            reply = errands.run("attach", str(volume.client), request=request, timeout_s=ASK_S)
            elsewhere = msgspec.json.decode(reply, type=dict[str, str])
        except CfsError as failure:
            LOG.warning("attachments_not_sent", volume=volume.name, error=(error := str(failure)))
        answer = Attachments(
            daemon=daemon, paths=paths, at=time.time(), elsewhere=elsewhere, error=error
        )
        volume.set_attachments(answer)
        return answer
