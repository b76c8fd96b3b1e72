"""Runs the shard processes that the cluster map assigns to this metadata node.

The main process starts them as its children, restarts them when they exit, and deletes the
directory of one that has left the map. The root leader removes a process from the map only after
its replicas have moved (`cfs.fs.root.storage.placement.processes`).
"""

from __future__ import annotations

import contextlib
import shutil
import zlib
from pathlib import Path

import trio

from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.errors import CfsError, Corrupt, NotFound
from cfs.fs.membership.process_directory import ProcessDirectory, process_directories
from cfs.fs.node import processes
from cfs.fs.node.children import keep_restarting, open_child
from cfs.fs.node.process import Process
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

STOP_S = 8.0
"""The time that a process gets to hand over its leaderships and flush before it is killed."""


class ShardSupervisor:
    """Starts, restarts and stops the shard processes of a metadata node."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._supervised: dict[int, trio.CancelScope] = {}
        self._metrics: dict[int, bytes] = {}
        self._changed = trio.Event()
        self._stopping = False
        process.view.watch(lambda _map: self._changed.set())

    async def run(self) -> None:
        """Follow the cluster map until cancelled, then stop the processes."""
        view, me = self._process.view, self._process.member.node_id
        self._supervised.clear()  # an earlier run may have failed
        unused = {home.node_id for home in process_directories(self._process.directory)}
        async with open_tasks() as nursery:
            while not self._stopping:
                self._changed = trio.Event()
                wanted = {node.node_id: node for node in view.map.nodes if node.parent == me}
                for node_id in wanted.keys() - self._supervised.keys():
                    self._supervised[node_id] = trio.CancelScope()
                    nursery.start_soon(self._supervise, wanted[node_id])
                for node_id in self._supervised.keys() - wanted.keys():
                    self._supervised[node_id].cancel()
                    unused.add(node_id)
                for node_id in unused - self._supervised.keys():
                    if await self._process.threads.run(_delete, self._home(node_id), view.map):
                        unused.remove(node_id)
                await self._changed.wait()

    def stop(self) -> None:
        """Begin to stop the processes, which first transfer their leaderships."""
        self._stopping = True
        for scope in self._supervised.values():
            scope.cancel()

    def metrics(self) -> list[bytes]:
        """Return the latest exported metrics page of each running process."""
        return [zlib.decompress(page) for _, page in sorted(self._metrics.items())]

    def _home(self, node_id: int) -> ProcessDirectory:
        return ProcessDirectory(self._process.directory.absolute(), node_id)

    async def _supervise(self, node: Node) -> None:
        home = self._home(node.node_id)

        async def run() -> str:
            await self._process.threads.run(_prepare, home, self._process.view.map)
            status = await self._run_child(home)
            reason = await self._process.threads.run(processes.failure, home.path)
            return f"exited with status {status}: {reason or 'it was stopped'}"

        with self._supervised[node.node_id]:
            worker = Worker("processes", subject=node.name, has_problem=True)
            await keep_restarting(run, node.name, worker, "shard_process_failed")
        del self._supervised[node.node_id]
        self._changed.set()

    async def _run_child(self, node_directory: ProcessDirectory) -> int:
        """Run a shard process until it exits, and return its exit status."""
        arguments = ["serve", "meta", "--shard-process", "--dir", str(node_directory.path)]
        if self._process.metrics:
            arguments += ["--metrics", self._process.metrics]
        async with open_child(arguments, stop_s=STOP_S) as child:
            try:
                async for page in child.reports():
                    self._metrics[node_directory.node_id] = page
                return await child.process.wait()
            finally:
                self._metrics.pop(node_directory.node_id, None)


def _prepare(node_directory: ProcessDirectory, cluster_map: ClusterMap) -> None:
    """Store the newest known map for a process, from which it learns its name and port."""
    if (
        _saved_epoch(node_directory) < cluster_map.epoch
        and processes.running(node_directory.path) is None
    ):
        try:
            node_directory.create(cluster_map)
        except OSError:
            if not _saved_epoch(
                node_directory
            ):  # on a full disk, the process starts with its older map
                raise


def _delete(node_directory: ProcessDirectory, cluster_map: ClusterMap) -> bool:
    """Delete a process's directory if the map proves its removal, and return whether it did."""
    try:
        if cluster_map.node(node_directory.node_id) or cluster_map.epoch < _saved_epoch(
            node_directory
        ):
            return False
        member = node_directory.main.membership()
        if cluster_map.node(member.node_id) is None or _is_foreign(node_directory, cluster_map):
            return False  # the operator deletes what a removed node leaves behind
        # The map goes after the replicas, so that an interrupted deletion still has its evidence.
        for path in (*_replicas_in(node_directory), node_directory.path):
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(path)
    except (CfsError, OSError) as error:
        LOG.warning(
            "shard_process_not_deleted", directory=str(node_directory.path), error=str(error)
        )
        return False
    LOG.info("shard_process_deleted", directory=str(node_directory.path))
    return True


def _is_foreign(node_directory: ProcessDirectory, cluster_map: ClusterMap) -> bool:
    """Return whether a directory belongs to another cluster, as on a wrongly mounted disk.

    Raises NotFound or Corrupt if that is unknown.
    """
    saved = node_directory.load_map()
    if saved is None and _replicas_in(node_directory):
        raise NotFound("it has metadata but no cluster map: delete it if nothing needs it")
    return saved is not None and saved.cluster_id != cluster_map.cluster_id


def _replicas_in(node_directory: ProcessDirectory) -> list[Path]:
    return [path for name in ("wal", "state") if (path := node_directory.path / name).exists()]


def _saved_epoch(node_directory: ProcessDirectory) -> int:
    try:
        saved = node_directory.load_map()
    except Corrupt:
        return 0
    return 0 if saved is None else saved.epoch
