"""The part `repair` of `bench.disks`: what the rebuild of a lost node costs its sources' disks.

The root leader's code chooses the batches, lists them and orders the fetches, without a rate limit.
Two nodes with modelled disks hold the rest of the data at 2+1. The target's disks are in memory.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio

from bench.cluster_map import map_of
from bench.hard_disk import BYTES_PER_S, HardDisks, new_image
from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.store import PutFragment
from cfs.core.ids import make_segment_id
from cfs.core.place.classes import group_of_segment
from cfs.fs.root.storage.placement.batches import BATCH_GROUPS, next_batch
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.store.layout import path_of
from cfs.fs.store.service import StorageService
from cfs.fs.store.transfer import Transfers
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from cfs.net.tasks import run_all, run_until_error

SOURCES, TARGET, LOST = (1, 2), 3, 4
DISKS, WRITERS, SEGMENTS, FRAGMENT_BYTES = 4, 8, 512, 2 << 20
NODE_BYTES = DISKS * 20 * 10**12
"""The batches are those of a node of this size."""


class Cluster:
    """Storage nodes in one process, with the view and the calls that the root leader needs."""

    def __init__(self, groups):
        self._handlers = {}
        placement = ((*SOURCES, TARGET), (*SOURCES[::-1], TARGET)) * (groups // 2)
        self.map = map_of(bytes(16), Profile(2, 1), placement)

    def node(self, node):
        return SimpleNamespace(role=Role.STORAGE, state=NodeState.IN) if node else None

    def name_of(self, node):
        return f"s{node}"

    async def call(self, node, method, request, payload=b"", **_options):
        reply = await self._handlers[node][method](None, request, payload)
        return reply if isinstance(reply, tuple) else (reply, b"")

    async def start(self, nursery, node, paths):
        shared = {"node_id": node, "threads": TrioThreads(), "cluster_map": lambda: self.map}
        service = StorageService(
            **shared,
            cluster_id=self.map.cluster_id,
            disks=[path_of(path, None) for path in paths],
            disk_threads=TrioThreads,
            clock=SystemClock(),
            entropy=SystemEntropy(),
        )
        put = service.handlers["store.put"]
        transfers = Transfers(
            **shared, committers=service.committers, put=put, calls=self, hold_epoch=None
        )
        self._handlers[node] = {**service.handlers, **transfers.handlers}
        await nursery.start(service.run)

    async def write(self, number):
        segment = make_segment_id(1000 + number % WRITERS, number)
        members = self.map.placement[group_of_segment(self.map, segment)]
        form = {"segment": segment, "data": 2, "parity": 1, "segment_length": 2 * FRAGMENT_BYTES}

        async def put(node):
            request = PutFragment(index=members.index(node), **form)
            await self.call(node, "store.put", request, bytes(FRAGMENT_BYTES))

        await run_all(put, SOURCES)

    async def rebuild(self, paths):
        """Copy batch after batch to the target, and return their number."""
        mover = Mover(
            replica=Mock(nodes=tuple),
            fragments=Fragments(view=self, calls=self, unreferred=None),
            judge=SimpleNamespace(find_unlisted=AsyncMock(return_value={})),
        )
        lists = [SimpleNamespace(members=members) for members in self.map.placement]
        mover.lists = lambda: lists
        moves, copied, batches = [(group, LOST, TARGET) for group in range(len(lists))], [], 0
        context, sizes = AsyncMock(rate=0, moved=copied.append), {LOST: NODE_BYTES // len(lists)}
        while moves:
            evict_logs(paths)
            batch, moves = next_batch(moves, sizes, {LOST}, BATCH_GROUPS)
            failed = await mover.complete(context, TARGET, [group for group, _, _ in batch])
            assert not failed, failed
            batches += 1
        assert sum(copied) == SEGMENTS * FRAGMENT_BYTES
        return batches


def evict_logs(paths):
    """Drop what the kernel has read ahead, which would not outlast a batch of real size."""
    for log in (log for path in paths for log in path.glob("*.volume")):
        with log.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def repair(target, disks, groups):
    cluster, paths = Cluster(groups), [path / "disk" for path in disks.paths]
    async with trio.open_nursery() as nursery:
        for number, node in enumerate(SOURCES):
            await cluster.start(nursery, node, paths[number :: len(SOURCES)])
        await cluster.start(nursery, TARGET, [Path(target, str(n)) for n in range(DISKS)])
        await run_until_error(cluster.write, range(SEGMENTS), at_once=WRITERS)
        await trio.sleep(7)  # for the last checkpoint, and the commit of ext4's journal
        seeks, busy_s = sum(disks.seeks), sum(disks.busy_s)
        batches, reads = await cluster.rebuild(paths), len(SOURCES) * SEGMENTS
        seeks, busy_s = sum(disks.seeks) - seeks, sum(disks.busy_s) - busy_s
        print(
            f"| {groups} | {batches} | {seeks / reads:.2f} "
            f"| {100 * reads * FRAGMENT_BYTES / BYTES_PER_S / busy_s:.0f} % |",
            flush=True,
        )
        nursery.cancel_scope.cancel()


def measure_repair(top, _options):
    print(
        "| Placement groups of the lost node | Batches | Seeks per fragment read "
        "| Share of the sequential rate, in disk time |\n|---|---|---|---|"
    )
    for groups in (128, 1024):
        images = [new_image(top / f"repair{n}.img") for n in range(len(SOURCES) * DISKS)]
        with HardDisks(images) as disks, TemporaryDirectory(dir="/dev/shm") as target:
            trio.run(repair, target, disks, groups)
