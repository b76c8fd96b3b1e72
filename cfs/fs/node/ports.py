"""The interface between a process and its machine: disks, network, clock and threads.

The role modules reach the machine only through `Ports`, so they run unchanged under the simulator
(`tests/sim`). Every process imports this module, so the databases and disks of a role are imported
only by the methods that open them.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, TypeVar, TypeVarTuple

import trio

from cfs.fs.disk.port import Directory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import RealStateFile, StateFile, make_directory
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.heartbeat import rss_anon_bytes
from cfs.fs.node.address import NodeTransport
from cfs.fs.node.configuration import FILE_NAME, Configuration, load
from cfs.fs.node.links import uses_rdma
from cfs.net import boot_clock
from cfs.net.counters import Counters
from cfs.net.identity import Identity
from cfs.net.ports import Entropy, Threads, Transport, WallClock
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads

if TYPE_CHECKING:
    from cfs.core.kv import ViewableStore
    from cfs.fs.bucket.port import Account, Bucket
    from cfs.fs.meta.journal.link_server import LinkServer
    from cfs.fs.store.layout import DiskHandle, DiskPath
    from cfs.fs.store.tier.link import Buckets

DEFAULT_DISK = "disk"
"""The data directory of a storage node that has none configured."""
ADDED_DISKS = "disks.added"
"""The note with the paths from `cfs node add-disk`, each ended by a NUL."""
BUCKET_THREADS = 48

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class Network(Transport, Protocol):
    """A transport whose identity can be replaced while it is in use."""

    def reload(self, identity: Identity) -> None:
        """Present a new certificate on future connections."""
        ...


class Ports(Protocol):
    """The machine resources available to one process, real or simulated."""

    node_directory: NodeDirectory
    configuration: Configuration
    clock: WallClock
    entropy: Entropy
    threads: Threads
    core_count: int
    inline_log: bool
    """Write a metadata node's log in the event loop: for the simulator."""
    journal_links: LinkServer | None
    """A stand-in for a metadata node's native engine: for the simulator."""
    meta_reserve_bytes: int
    """Space preallocated for each of the metadata log and state, for use on a full disk."""

    def network(self, counters: Counters) -> Network:
        """Return a transport that authenticates with this node's identity."""
        ...

    async def watch_suspends(self, resumed: Callable[[], Awaitable[None]]) -> None:
        """Call `resumed` whenever the machine wakes up, until cancelled."""
        ...

    def log_directory(self) -> Directory:
        """Lock and return the directory of the metadata node's write-ahead log."""
        ...

    def state_store(self) -> ViewableStore:
        """Open the store of the metadata state."""
        ...

    def disks(self) -> Sequence[DiskHandle | DiskPath]:
        """Return the configured locations of a storage node's disks."""
        ...

    def added_disks(self) -> Sequence[DiskPath]:
        """Return the disks that were added since the start. Blocks."""
        ...

    def disk_threads(self) -> Threads:
        """Return a thread pool for one disk, so that a hung disk takes no thread from others."""
        ...

    def buckets(self) -> Buckets:
        """Return a storage node's access to S3 services."""
        ...

    def note(self, name: str) -> StateFile:
        """Return a handle for a small state file in the node's directory."""
        ...

    def memory_bytes(self) -> int:
        """Return the size of this process's anonymous memory in bytes."""
        ...


class SystemBuckets:
    """Implements `cfs.fs.store.tier.link.Buckets`."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(BUCKET_THREADS)

    def open(self, bucket: str, prefix: str, account: Account) -> Bucket:
        """Return a client with few retries, because readers and jobs have their own."""
        from cfs.fs.bucket.client import Retries, S3Bucket  # noqa: PLC0415 - 5 MB, rarely needed

        retries = Retries(attempts=5, total_s=10.0, request_s=30.0)
        return S3Bucket(bucket, prefix, account, retries=retries)

    async def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Run a request in a thread. Cancellation does not wait for a stalled bucket."""
        return await trio.to_thread.run_sync(
            function, *args, abandon_on_cancel=True, limiter=self._limiter
        )


class SystemPorts:
    """A process's real (not simulated) disks, network, clock and threads.

    `directory` is the process's node directory.
    """

    inline_log = False
    journal_links: LinkServer | None = None
    meta_reserve_bytes = 32 << 20

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.node_directory = NodeDirectory(directory)
        self.configuration = load(directory / FILE_NAME)
        self.clock: WallClock = SystemClock()
        self.entropy: Entropy = SystemEntropy()
        self.threads: Threads = TrioThreads()
        self.core_count = len(os.sched_getaffinity(0))

    def network(self, counters: Counters) -> Network:
        """Return a transport that authenticates with this node's identity."""
        transport = NodeTransport(
            self.node_directory, counters, clock=self.clock, threads=self.threads
        )
        transport.rdma = uses_rdma(self.configuration, self.directory)
        return transport

    async def watch_suspends(self, resumed: Callable[[], Awaitable[None]]) -> None:
        """Call `resumed` whenever the machine wakes up, until cancelled."""
        await boot_clock.watch_suspends(resumed)

    def log_directory(self) -> Directory:
        """Lock and return the directory of the metadata node's write-ahead log."""
        return RealDirectory(self.directory / "wal")

    def state_store(self) -> ViewableStore:
        """Open the key-value store of the metadata state."""
        from cfs.fs.kv.lmdb_store import LmdbStore, largest_map_bytes  # noqa: PLC0415
        from cfs.fs.meta.log.log_owner import STATE_NAME, require_own_state  # noqa: PLC0415

        path = self.directory / "state"
        member = self.node_directory.membership()
        make_directory(path)
        require_own_state(
            RealStateFile(path / STATE_NAME),
            owner=(member.cluster_id, member.node_id),
            name=str(path),
        )
        return LmdbStore(
            path,
            map_bytes=largest_map_bytes(),
            reserve_bytes=self.meta_reserve_bytes,
            prefetches=True,
        )

    def disks(self) -> list[DiskPath]:
        """Return the configured locations of a storage node's disks."""
        return self._located(self.configuration.storage.disks or (DEFAULT_DISK,))

    def added_disks(self) -> list[DiskPath]:
        """Return the disks that `cfs node add-disk` has configured since the start. Blocks."""
        noted = {os.fsdecode(path) for path in (self.note(ADDED_DISKS).read() or b"").split(b"\0")}
        if not (added := noted - {"", *self.configuration.storage.disks}):
            return []
        return self._located(
            d for d in load(self.directory / FILE_NAME).storage.disks if d in added
        )

    def _located(self, disks: Iterable[str]) -> list[DiskPath]:
        from cfs.fs.store.layout import path_of  # noqa: PLC0415

        paths = [self.directory / disk for disk in disks]
        index_dir = self.configuration.storage.index_dir
        return [path_of(path, self.directory / index_dir if index_dir else None) for path in paths]

    def disk_threads(self) -> Threads:
        """Return a thread pool for one disk, so that a hung disk takes no thread from others."""
        return TrioThreads()

    def buckets(self) -> Buckets:
        """Return a storage node's access to S3 services."""
        return SystemBuckets()

    def note(self, name: str) -> StateFile:
        """Return a handle for a small state file in the node's directory."""
        return RealStateFile(self.directory / name)

    def memory_bytes(self) -> int:
        """Return the size of this process's anonymous memory in bytes."""
        return rss_anon_bytes()
