"""The job that drains one disk of a storage node, and its commands.

The node moves the fragments to its other disks (`cfs.fs.store.drainer`), so no placement group
changes. The job sets the pace, and finally strikes the disk from the node's record, so that it is
not reported as missing. What has moved is gone from the disk, so the job needs no stored cursor.

A rebuild comes first: the job waits while the other disks lack room for both. It is cancelled if
its disk is replaced.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import Node, Role
from cfs.core.api.disks import DrainDisk, DrainedDisk
from cfs.core.api.methods import STORE_DRAIN_DISK
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.errors import CfsError, Malformed, NoSpace, NotFound, Refused, Unavailable
from cfs.core.place import balance, classes, stacking
from cfs.core.root import commands, records
from cfs.core.root.rates import default_rate
from cfs.core.root.records import JobState
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.nodes import find_node
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.storage.disk_balance import DiskBalance

KIND = "drain-disk"
STEP_BYTES_MAX = 32 << 20
STEP_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 3.0
HEARTBEAT_WAIT_S = 10.0
POLL_S = 0.1


class DiskDrains:
    """The disk drain feature. `store_of` returns a node's recent statistics, if there are any."""

    def __init__(
        self, runtime: Runtime, store_of: Callable[[int], StoreStat | None], disks: DiskBalance
    ) -> None:
        self._replica, self._jobs, self._calls = runtime.replica, runtime.jobs, runtime.calls
        self._store_of, self._disks = store_of, disks
        kind = JobKind(
            name=KIND,
            run=self._run,
            key=lambda spec: f"{KIND}/{spec.get('node', '')}",
            check=self._check,
            rate=lambda: default_rate(self._replica.state, "move_rate"),
        )
        self.feature = Feature(
            commands={admin.DiskDrain: self._start, admin.DiskDrainUndo: self._undo}, jobs=[kind]
        )

    async def _start(self, request: admin.DiskDrain, by: str) -> admin.JobId:
        node = self._node(request.node)
        if (job := self._job_of(node, request.disk)) is not None:
            await self._jobs.control(job.number, state=JobState.RUNNING, rate=request.rate)
            return admin.JobId(id=job.number)
        for job in self._jobs.active(KIND):
            if job.spec["node"] == node.name:
                raise Refused(
                    f"job {job.number} is draining {job.spec['disk']} of {node.name}: wait for it, "
                    "or cancel that drain with --undo"
                )
        disks = self._report_of(node).disks
        disk = next((d for d in disks if _same_path(d.name, request.disk)), None)
        if disk is None:
            names = ", ".join(sorted(d.name for d in disks))
            raise NotFound(f"{node.name} has no disk {request.disk} in use; it has {names}")
        spec = {"node": node.name, "disk": disk.name, "disk_id": disk.disk_id.hex()}
        return admin.JobId(id=await self._jobs.start(KIND, spec, started_by=by, rate=request.rate))

    async def _undo(self, request: admin.DiskDrainUndo, _by: str) -> admin.JobId:
        node = self._node(request.node)
        if (job := self._job_of(node, request.disk)) is None:
            raise Refused(
                f"disk {request.disk} of {node.name} is not being drained; see cfs admin jobs"
            )
        await self._jobs.control(job.number, state=JobState.CANCELLED)
        with trio.move_on_after(STOP_TIMEOUT_S), suppress(CfsError):  # or else the mark expires
            while self._jobs.is_stopping([KIND]):  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(POLL_S)
            await self._call(node, DrainDisk(disk_id=b"", stop=True))
        return admin.JobId(id=job.number)

    def _check(self, spec: dict[str, Any]) -> None:
        levels.require(levels.MAINTENANCE, self._replica.require().level, "draining a disk")
        node = self._node(str(spec.get("node")))
        disks = {disk.disk_id.hex(): disk for disk in self._report_of(node).disks}
        if (disk := disks.pop(str(spec.get("disk_id")), None)) is None:
            raise Malformed(f"{node.name} has no disk with that id: use cfs node drain --disk")
        recorded = find_node(self._replica, node.node_id).disks
        if not disk.usable and disk.disk_id not in recorded:
            return  # its data was rebuilt, so the drain only verifies that
        state = self._replica.state
        share_max = read_settings(state).critical_share
        placements = records.get_all(state, records.PlacementRecord, records.PLACEMENT_PREFIX)
        lists = [record.members for record in placements]
        working = [d for d in disks.values() if d.usable and not d.hung]
        is_useful = disk.usable and all(disk.device != other.device for other in working)
        lost = _bytes_to_rebuild(recorded, [disk, *working]) if is_useful else 0
        for each, groups in classes.pools(self._replica.cluster(), len(lists)):
            if each.disks and not classes.disks_for(node, [disk], each):
                continue
            others = classes.disks_for(node, working, each)
            if each.disks and not others:
                raise Refused(
                    f"{disk.name} is the last {each.disks} disk of {node.name}, and the "
                    f"storage class {each.name} uses it: add another, or first move that class "
                    f"to other nodes (cfs class label {node.name} spare --disk {disk.name})"
                )
            depth = stacking.depths(lists[groups.start : groups.stop]).get(node.node_id, 1)
            if len({d.hardware for d in others}) < depth:  # the node then uses all its disks
                others = working
            check_room(node.name, disk, others, share_max, depth, lost if depth > 1 else 0)

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        node, disk_id = self._node(job.spec["node"]), bytes.fromhex(job.spec["disk_id"])
        context.message = f"emptying {job.spec['disk']} of {node.name}"
        step, error = DrainedDisk(), ""
        checked: tuple[bytes, ...] = ()
        began = context.done
        while not step.removed:
            if (store := self._store_of(node.node_id)) and store.usable_disks != checked:
                await self._review(job, node, store)
                checked = store.usable_disks
            request = DrainDisk(
                disk_id=disk_id,
                bytes_max=min(context.rate or STEP_BYTES_MAX, STEP_BYTES_MAX),
                after=step.after,
                after_index=step.after_index,
            )
            try:
                step = await self._call(node, request)
            except NoSpace:  # the disks that have room may all hold a part of the segment
                if not (await self._disks.balance(node, context)).moved:
                    raise
                continue
            context.advance(step.moved)
            context.total = context.done + step.left
            context.last_error = error = step.error or error
            if error and not step.after:
                if disk_id not in checked:  # a failed disk keeps its data, and is read again
                    context.done = began
                raise Unavailable(f"some data cannot be moved yet: {error}")
            await context.pace(step.moved)
            await context.pace_node(node.node_id, step.moved)
        await self._strike(node, disk_id)
        return {"node": node.name, "disk": job.spec["disk"], "bytes": context.done}

    async def _review(self, job: Job, node: Node, store: StoreStat) -> None:
        """Check a drain again with the node's present disks. Raises Refused, Unavailable."""
        disk = next((d for d in store.disks if d.disk_id.hex() == job.spec["disk_id"]), None)
        if disk is None and any(d.name == job.spec["disk"] for d in store.disks):
            await self._jobs.control(job.number, state=JobState.CANCELLED)
            raise Refused(f"disk {job.spec['disk']} of {node.name} was replaced during its drain")
        if disk is not None and disk.usable and disk.stored:
            try:
                self._check(job.spec)
            except Refused as error:
                await self._call(node, DrainDisk(disk_id=b"", stop=True))
                raise Unavailable(str(error)) from error

    async def _strike(self, node: Node, disk_id: bytes) -> None:
        """Remove a disk from its node's record, and only then from the node's heartbeats.

        A heartbeat from before the drain would add it to the record again.
        """
        await self._wait_while(node, lambda disk: disk.disk_id == disk_id and not disk.draining)
        record = find_node(self._replica, node.node_id)
        disks = tuple(disk for disk in record.disks if disk != disk_id)
        await self._replica.propose(
            commands.SetDisks(
                node_id=node.node_id,
                disks=disks,
                mended_ms=record.mended_ms,
                added=max(0, record.added_disks - 1),
            )
        )
        await self._call(node, DrainDisk(disk_id=b"", stop=True))
        await self._wait_while(node, lambda disk: disk.disk_id == disk_id)

    async def _wait_while(self, node: Node, matches: Callable[[DiskStat], bool]) -> None:
        """Wait for a heartbeat that has no matching disk. Raises Unavailable."""
        with trio.move_on_after(HEARTBEAT_WAIT_S) as waiting:
            while any(map(matches, self._report_of(node).disks)):  # noqa: ASYNC110 - no event
                await trio.sleep(POLL_S)
        if waiting.cancelled_caught:
            raise Unavailable(f"{node.name} still reports the disk")

    async def _call(self, node: Node, request: DrainDisk) -> DrainedDisk:
        reply, _ = await self._calls.call(
            node.node_id, STORE_DRAIN_DISK, request, timeout_s=STEP_TIMEOUT_S
        )
        return reply

    def _node(self, name: str) -> Node:
        node = find_node(self._replica, name).node
        if node.role != Role.STORAGE:
            raise Refused(f"{node.name} is a {node.role} node: name a storage node")
        return node

    def _report_of(self, node: Node) -> StoreStat:
        if (store := self._store_of(node.node_id)) is None:
            raise Unavailable(f"{node.name} has not reported its disks recently: start it")
        return store

    def _job_of(self, node: Node, disk: str) -> Job | None:
        for job in self._jobs.active(KIND):
            if job.spec["node"] == node.name and _same_path(job.spec["disk"], disk):
                return job
        return None


def check_room(
    node: str,
    disk: DiskStat,
    others: list[DiskStat],
    share_max: float,
    depth: int = 1,
    lost: int = 0,
) -> None:
    """Raise Refused unless a node's other disks can take a disk's data and stay below a share.

    `depth` is the most fragments of one segment on the node. `lost` bytes await their rebuild.
    """
    if not others:
        raise Refused(
            f"{disk.name} is the only working disk of {node}: add another, or drain the node"
        )
    spaces = balance.spaces_of(others, 1 - share_max)
    if len(spaces) < depth:
        raise Refused(
            f"{node} holds {depth} fragments of some segments, each on another device, so it needs "
            f"{disk.name}: add a disk first"
        )
    total = balance.room_for(disk.stored, spaces.values(), depth)
    if disk.stored > total and all(disk.device != other.device for other in others):
        raise Refused(
            f"disk {disk.name} holds {disk.stored >> 20:,} MiB, but the other disks of {node} have "
            f"room for {total >> 20:,} MiB: add a disk or delete data; with several machines, a "
            f"lower weight also moves data away (cfs node set {node} --weight)"
        )
    if lost and disk.stored + lost > balance.room_for(disk.stored + lost, spaces.values(), depth):
        raise Refused(
            f"{node} needs {disk.name} to rebuild about {lost >> 20:,} MiB of a missing disk: "
            "replace that disk first, or add one"
        )


def _bytes_to_rebuild(recorded: Collection[bytes], present: Sequence[DiskStat]) -> int:
    """Estimate the data of a node's missing disks, each as the average of those that it has."""
    old = [disk.stored for disk in present if disk.disk_id in recorded]
    rebuilt = sum(disk.stored for disk in present) - sum(old)
    return max(0, (len(recorded) - len(old)) * sum(old) // max(1, len(old)) - rebuilt)


def _same_path(one: str, other: str) -> bool:
    return posixpath.normpath(one) == posixpath.normpath(other)
