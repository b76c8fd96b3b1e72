"""Runs the shard processes that the cluster map assigns to this metadata node.

The main process starts them as its children, restarts them when they exit, and deletes the
directory of one that has left the map. The root leader removes a process from the map only after
its replicas have moved (`cfs.fs.root.storage.placement.processes`).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import sys
import zlib
from pathlib import Path

import trio

from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.errors import CfsError, Corrupt, NotFound
from cfs.fs.gateway import supervisor
from cfs.fs.membership.process_directory import ProcessDirectory, process_directories
from cfs.fs.node import processes
from cfs.fs.node.process import Process
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

RESTART_S = 2.0
RESTART_S_MAX = 30.0
"""The longest pause between restarts of a process that keeps failing."""
STOP_S = 8.0
"""The time that a process gets to hand over its leaderships and flush before it is killed."""
MESSAGE_BYTES_MAX = 1 << 18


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
        home, pause_s = self._home(node.node_id), 0.0

        async def run_once() -> None:
            nonlocal pause_s
            pause_s = min(max(RESTART_S, 2 * pause_s), RESTART_S_MAX)
            started_at = trio.current_time()
            await self._process.threads.run(_prepare, home, self._process.view.map)
            status = await self._run_child(home)
            if trio.current_time() - started_at > RESTART_S_MAX:
                pause_s = RESTART_S
            reason = await self._process.threads.run(processes.failure, home.path)
            reason = reason or "it was stopped"
            raise processes.ProcessError(f"{node.name} exited with status {status}: {reason}")

        with self._supervised[node.node_id]:
            await run_periodically(
                run_once,
                lambda: pause_s,
                tolerate=(CfsError, OSError),
                worker=Worker("processes", subject=node.name, has_problem=True),
                failure_event="shard_process_failed",
                process=node.name,
            )
        del self._supervised[node.node_id]
        self._changed.set()

    async def _run_child(self, node_directory: ProcessDirectory) -> int:
        """Run a shard process until it exits, and return its exit status."""
        command = [sys.executable, "-P", "-m", "cfs.cli.main", "serve", "meta", "--shard-process"]
        command += ["--dir", str(node_directory.path)]
        if self._process.metrics:
            command += ["--metrics", self._process.metrics]
        environment = {k: v for k, v in os.environ.items() if k != supervisor.VARIABLE}
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with trio.socket.from_stdlib_socket(ours) as channel:
            with theirs:
                child = await trio.lowlevel.open_process(
                    command, stdin=theirs, cwd="/", env=environment
                )
            try:
                while page := await channel.recv(MESSAGE_BYTES_MAX):
                    self._metrics[node_directory.node_id] = page
                return await child.wait()
            finally:
                self._metrics.pop(node_directory.node_id, None)
                await _stop(child)


async def _stop(child: trio.Process) -> None:
    for send_signal in (child.terminate, child.kill):
        send_signal()
        with trio.move_on_after(STOP_S) as scope:
            scope.shield = True
            await child.wait()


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
