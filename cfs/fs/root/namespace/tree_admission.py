"""Decides which clones and restores a member may start.

Their jobs run as a client that reaches all volumes, so the shards cannot confine them. A job stays
in one volume because its source and target are checked here, and no entry leads out of a volume.
An inode of another volume gets the same refusal as one that does not exist.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection

from msgspec.structs import replace

from cfs.core.api.meta import Attr
from cfs.core.api.trees import CloneTree
from cfs.core.api.volumes import DIRECTORY, Scope
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO, Ino, shard_of
from cfs.core.root import records, snapshots, volumes
from cfs.core.root.jobs import ACTIVE_MAX
from cfs.fs.client.numbers import SNAPSHOT_BIT, live_ino, slot_of, slot_of_epoch
from cfs.fs.client.tree_copy import RECORD_BYTES
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.replica import RootReplica

RATE = 8 << 20
"""The default rate limit of clone and restore jobs, in bytes of metadata per second.

That is about 2,000 files, more than a client creates.
"""
VOLUME_JOBS_MAX = 4
"""The unfinished clones and restores in a volume at which its tenants can start no more."""
JOBS_MAX = ACTIVE_MAX // 2
"""The same for all volumes together, which leaves room for the cluster's own jobs."""
OPERATIONS_PER_FILE = 4
"""About how many requests a client needs to copy a file."""


class TreeAdmission:
    """Checks requests for clones and restores against the scope of their caller."""

    def __init__(self, replica: RootReplica, view: ClusterView, paths: Paths) -> None:
        """`paths` must recall no lease, or a caller could disturb the clients of other volumes."""
        self._replica = replica
        self._view = view
        self._paths = paths

    async def bind(self, request: CloneTree, scope: Scope) -> tuple[CloneTree, int]:
        """Return the request to carry out, and the volume that it stays in. Raises Refused."""
        if not records.get_counters(await self._replica.read()).volume_epoch:
            return request, DEFAULT_VOLUME
        source = await self._attr(request.source, scope)
        parent = await self._attr(request.parent, scope)
        if source is None or parent is None:
            raise Refused(f"the source or the directory of {request.path} does not exist any more")
        volume = parent.volume
        if volume == ALL_VOLUMES:  # the target is a volume's root
            target = volumes.require(self._replica.state, os.fsdecode(request.name))
            request, volume = replace(request, parent=target.root, name=b""), target.number
        if (request.parent, request.name) == (ROOT_INO, DIRECTORY):
            raise Refused(f"{request.path} is reserved for volumes: choose another target")
        if source.volume != volume:
            raise Refused(
                f"{request.path} is in another volume than its source, and volumes share no data "
                "because their keys differ: copy it with cp -a"
            )
        return request, volume

    def root_of(self, number: int) -> int:
        """Return the root of a job's volume. Raises Refused."""
        if number == DEFAULT_VOLUME:
            return ROOT_INO
        if (volume := volumes.find(self._replica.state, number)) is None:
            raise Refused("the volume of this job was removed: cancel the job")
        return volume.root

    def check_room(self, scope: Scope, unfinished: Collection[tuple[int, int]]) -> None:
        """Refuse a tenant another job, given the number and the volume of each unfinished one."""
        if not scope.tenant:
            return
        own = [str(number) for number, volume in unfinished if volume == scope.volume]
        if len(own) >= VOLUME_JOBS_MAX:
            raise Refused(
                f"the volume has {len(own)} unfinished clones and restores, which is the limit "
                f"(jobs {', '.join(own)}): wait, or run cfs admin job cancel JOB --on MOUNT"
            )
        if len(unfinished) >= JOBS_MAX:
            raise Refused("the cluster is busy with other clones and restores: try again later")

    def rate(self, scope: Scope, wanted: int | None) -> int | None:
        """Return a job's rate. A tenant's is bounded by its volume's limit on operations."""
        if not scope.tenant:
            return wanted
        volume, most = volumes.find(self._replica.state, scope.volume), RATE
        if volume is not None and (operations := volume.limits.operations_per_s):
            most = min(most, operations * RECORD_BYTES // OPERATIONS_PER_FILE)
        if wanted is not None and not 0 < wanted <= most:
            raise Refused(f"a job in this volume can have a rate of 1 to {most} bytes a second")
        return wanted or most

    async def _attr(self, number: int, scope: Scope) -> Attr | None:
        """Return the attributes of an inode that the caller may reach, live or in a snapshot."""
        cluster, ino, epoch = self._view.map, number, 0
        if number >= SNAPSHOT_BIT:
            ino = live_ino(number, cluster.site)
            if slot_of(number) and not (epoch := self._epoch(slot_of(number), scope)):
                return None
        if ino <= 0 or shard_of(Ino(ino)) >= cluster.shard_count:
            return None
        try:
            attr = await self._paths.attributes(ino, epoch)
        except FsError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            return None
        return attr if scope.covers(attr.volume) else None

    def _epoch(self, slot: int, scope: Scope) -> int:
        state = self._replica.state
        if scope.volume == ALL_VOLUMES:
            epochs = snapshots.epochs(state)
        else:
            epochs = tuple(snapshot.epoch for snapshot in snapshots.visible(state, scope.volume))
        return next((epoch for epoch in epochs if slot_of_epoch(epoch) == slot), 0)
