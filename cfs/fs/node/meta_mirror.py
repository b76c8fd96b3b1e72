"""Decides when a metadata process mirrors its log and state, and on which disks.

The mirror (`cfs.fs.meta.mirror`) is needed while the node votes in a Raft group that cannot lose
it. The disks are those in the list of the machine's storage node, so they follow `add-disk`,
`replace-disk` and drains. The simulator has no mirror, because a copy needs real paths and threads.
"""

from __future__ import annotations

from pathlib import Path

import trio

from cfs.core import levels
from cfs.core.errors import CfsError, Unavailable
from cfs.core.kv import ViewableStore
from cfs.core.place.replicas import REPLICAS
from cfs.fs.disk import media
from cfs.fs.disk.port import Directory
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.mirror.copy_format import Owner
from cfs.fs.meta.mirror.keeper import Device, Mirror, device_of
from cfs.fs.meta.replicas.host import Host
from cfs.fs.node.ports import SystemPorts
from cfs.fs.node.process import Process
from cfs.fs.store import identity, ledger
from cfs.net.periodic import run_periodically
from cfs.net.supervision import keep_running
from cfs.net.workers import Worker

COPIES_MIN = 2
"""With two copies, the metadata stays protected while a failed disk's copy is replaced."""
POLL_S = 1.0
STORAGE_DIRECTORIES = ("storage", "storage1")
"""The names that `cfs node join` and `cfs up` give to the storage node beside a metadata node."""


class MetaMirror:
    """Wraps a process's log directory and state store, and keeps their mirror."""

    def __init__(self, process: Process, log_directory: Directory, store: ViewableStore) -> None:
        self.log_directory, self.store = log_directory, store
        self._process = process
        self._mirror: Mirror | None = None
        self._node = process.view.node(process.member.node_id)
        if not isinstance(process.ports, SystemPorts):
            return
        self._mount_point = media.mount_point(process.node_directory.path)
        parent = self._node.parent if self._node is not None else 0
        self._mirror = Mirror(
            process.node_directory.path,
            Owner(process.member.cluster_id, process.member.node_id, parent),
            log=log_directory,
            store=store,
            list_disks=self._list_disks,
            probe=_probe,
            master_key=NodeDirectory(process.directory).master_key,
            clock=process.clock,
            entropy=process.entropy,
        )
        self.log_directory, self.store = self._mirror.log, self._mirror.store

    def resume(self, host: Host, *, rebuilt: bool) -> None:
        """Continue the existing copies before the node serves. Raises Refused.

        This overwrites their logs, so the host must have accepted the node's own log and state.
        """
        if self._mirror is not None and self._wanted(host):
            self._mirror.resume(may_be_behind=rebuilt)

    def start(self, nursery: trio.Nursery, host: Host) -> None:
        """Keep the mirror in the background."""
        if self._mirror is not None:
            nursery.start_soon(keep_running, self._run, self._mirror, host)

    def counters(self) -> dict[str, int]:
        """Return the number of complete copies, for the heartbeat."""
        return {} if self._mirror is None else {"mirror_copies": len(self._mirror.complete)}

    async def _run(self, mirror: Mirror, host: Host) -> None:
        worker = Worker("mirror")

        async def tend(wanted: int, used_bytes: int) -> bool:
            if wanted:  # a new copy would miss the engine's writes
                await host.writer.keep_tail()
            else:
                host.writer.lends_tail = True
            return await self._process.threads.run(mirror.tend, wanted, used_bytes)

        async def step() -> None:
            used_bytes = host.log.bytes_used() + self.store.bytes_used()
            while await tend(self._wanted(host), used_bytes):
                worker.state = "copying"
            worker.state, worker.progress = "idle", ", ".join(map(str, mirror.complete))

        await run_periodically(
            step, POLL_S, tolerate=(CfsError, OSError), worker=worker, failure_event="mirror_failed"
        )

    def _wanted(self, host: Host) -> int:
        """Return the number of copies to keep. The map names new voters before they vote."""
        view = self._process.view
        if view.map.level < levels.META_MIRROR or not self._process.configuration.meta.mirror:
            return 0
        main_id = self._node.main_id if self._node is not None else self._process.member.node_id
        own = {node.node_id for node in view.map.nodes if node.main_id == main_id}
        groups = [group.voters for group in view.map.groups]
        groups += [group.config.voters for group in host.groups.values()]
        is_needed = any(len(voters) < REPLICAS and own.intersection(voters) for voters in groups)
        return max(COPIES_MIN, view.map.profile.parity) if is_needed else 0

    def _list_disks(self) -> dict[str, str]:
        """Return the storage node's disks on other file systems, by id. Raises Corrupt, OSError."""
        for storage in self._storage_directories():
            file = RealStateFile(storage / ledger.FILE_NAME)
            try:
                disks = ledger.Ledger(file, str(storage)).read()
            except PermissionError:  # the node of another user, whose disks are not writable either
                continue
            if disks is not None and self._is_of_this_cluster(storage):
                return {
                    disk.disk_id: disk.path
                    for disk in disks
                    if disk.disk_id and not disk.given_up and not disk.removed
                    if disk.mount_point != self._mount_point
                }
        return {}

    def _storage_directories(self) -> list[Path]:
        directory = self._process.directory.absolute()
        if configured := self._process.configuration.meta.storage_dir:
            return [directory / configured]
        return [directory.parent / name for name in STORAGE_DIRECTORIES]

    def _is_of_this_cluster(self, storage: Path) -> bool:
        return NodeDirectory(storage).membership().cluster_id == self._process.member.cluster_id


def _probe(path: Path, disk_id: str) -> Device:
    """Return the device of a data disk. Raises Unavailable or OSError unless it is mounted."""
    if (found := identity.peek(path)) is None or found.disk_id != disk_id:
        raise Unavailable("the disk is not mounted there")
    return device_of(path)
