"""Assembles the file system client that a mount, a gateway or a Python program uses.

The client is a `Files`:

async with open_files(Path("/var/lib/cfs/client")) as files:
    await files.write_file("/hello", b"world")
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import trio

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.loads import GetStanding, Standing
from cfs.core.api.meta import Recall, RecallReply
from cfs.core.api.methods import (
    CLIENT_RECALL,
    META_ACCESSED,
    ROOT_KEYS,
    ROOT_SESSION,
    ROOT_STANDING,
)
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO, volume_of_key
from cfs.fs.client.claim import Claim
from cfs.fs.client.files import Files
from cfs.fs.client.handover import ClientState
from cfs.fs.client.limits import Limits
from cfs.fs.data.cache_directory import CacheDirectory
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.native_reader import NativeReader
from cfs.fs.data.native_writer import NativeWriter
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.uploader import Uploader
from cfs.fs.gateway import supervisor
from cfs.fs.metrics import clients
from cfs.fs.metrics import disk_cache as cache_metrics
from cfs.fs.metrics.page import Page
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.ports import Ports
from cfs.fs.node.process import Process
from cfs.fs.node.volume_keys import VolumeKeys
from cfs.net.handlers import handles
from cfs.net.log import LOG
from cfs.net.ports import Calls
from cfs.net.tasks import run_all

PROBE_S = 10.0
"""How long one attempt to reach the cluster leader may take: several elections."""
RETRY_S = 0.5
STANDING_S = 3.0


class ClientNode:
    """A process that accesses the cluster as a file system client once it is started."""

    def __init__(
        self,
        directory: Path,
        *,
        ports: Ports | None = None,
        cache: CacheSettings | None = None,
        is_child: bool = False,
    ) -> None:
        self.files: Files
        self.has_files = False
        """Whether this process's file system client has been created."""
        self._others: list[Files] = []
        self.collectors: list[Callable[[Page], None]] = []
        """Callbacks through which other services of this client process export their metrics.

        Services that start later register here.
        """
        self.process = Process(
            directory, handlers=handles(CLIENT_RECALL, self._recall), ports=ports, is_child=is_child
        )
        self._disk: DiskCache | None = None
        cache = (cache or CacheSettings()).resolve(directory, self.process.configuration.client)
        if cache is not None:
            cluster_id = self.process.member.cluster_id
            self._disk = DiskCache(
                CacheDirectory(Path(cache.directory), cluster_id, cache.bytes_max)
            )

    async def start(
        self, nursery: trio.Nursery, adopt: Callable[[], Awaitable[ClientState]] | None = None,
        *, exclusive: bool = False, wait_s: float = 0.0, serves_programs: bool = True,
        call_s: float | None = None,
    ) -> Files:  # fmt: skip
        """Connect to the cluster, waiting up to `wait_s`, and return a file system client.

        `call_s` is `Limits.wait_s`.
        """
        process = self.process
        process.workers.adopt()
        if self._disk is not None:
            await self._disk.start(nursery)
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        nursery.start_soon(process.view.ask_all)
        nursery.start_soon(process.renew)
        nursery.start_soon(process.ports.watch_suspends, self._woke_up)
        # A remount inherits open files, so it waits at a limit like any running client.
        with nullcontext() if adopt else process.pool.starting():
            if wait_s:
                await wait_for_cluster(self._reach_leader, wait_s)
            else:
                await process.view.refresh()
            return await connect(
                process,
                nursery,
                self._register,
                adopt,
                exclusive=exclusive,
                disk=self._disk,
                serves_programs=serves_programs,
                call_s=call_s,
            )

    async def _woke_up(self) -> None:
        LOG.info("machine_resumed")
        clients = [self.files, *self._others] if self.has_files else self._others
        await run_all(lambda files: files.client.woke_up(), clients)

    async def _reach_leader(self) -> None:
        await self.process.view.refresh()
        await self.process.leader.call(ROOT_KEYS, root.GetVolumeKeys(), timeout_s=PROBE_S)

    async def add_client(
        self, nursery: trio.Nursery, *, delegate: bool = True, serves_programs: bool = False
    ) -> Files:
        """Create another client in this process, with its own leases; call after `start`."""
        return await connect(
            self.process,
            nursery,
            self._others.append,
            beside=True,
            delegate=delegate,
            serves_programs=serves_programs,
            disk=self._disk,
        )

    def _register(self, files: Files) -> None:
        self.files = files
        self.has_files = True

    async def observe(
        self, nursery: trio.Nursery, show: Callable[[Page], None], *, timeout_s: float = 0.0
    ) -> None:
        """Serve `/metrics` and `/health` if configured; `show` adds further metrics."""
        self.collectors.insert(0, show)
        await self.process.observe(nursery, self.show, self.health_error, timeout_s=timeout_s)

    def show(self, page: Page) -> None:
        """Add the metrics of this process's clients and services to a page."""
        if self.has_files:
            clients.client(page, self.files, self._others)
        if self._disk is not None:
            cache_metrics.show(page, self._disk)
        for collector in self.collectors:
            collector(page)

    def health_error(self) -> str:
        """Return why this process's clients are unhealthy, or ""."""
        return clients.health_error(self.files if self.has_files else None, self._others)

    async def _recall(self, context: object, request: Recall, payload: object) -> RecallReply:
        for files in self._others:
            if files.client.session.id == request.session:
                return await files.on_recall(context, request, payload)
        return await self.files.on_recall(context, request, payload)


async def wait_for_cluster(probe: Callable[[], Awaitable[None]], wait_s: float) -> None:
    """Wait for the cluster by retrying a probe; raise the last error after `wait_s` seconds.

    A cluster that rejects this client, as revoked or too old, is not waited for.
    """
    deadline = trio.current_time() + wait_s
    reported = False
    while True:
        try:
            return await probe()
        except (Unavailable, DeadlineExceeded) as error:
            if error.is_turned_away or error.is_outdated or trio.current_time() >= deadline:
                raise
            if not reported:
                LOG.warning("cluster_awaited", wait_s=wait_s, error=str(error))
                supervisor.notify_status(f"Waiting for the cluster: {error}")
                reported = True
        await trio.sleep(RETRY_S)


async def connect(
    process: Process, nursery: trio.Nursery, register: Callable[[Files], None],
    adopt: Callable[[], Awaitable[ClientState]] | None = None, *, exclusive: bool = False,
    beside: bool = False, delegate: bool = True, disk: DiskCache | None = None,
    reads: Calls | None = None, serves_programs: bool = False, top: int | None = None,
    call_s: float | None = None,
) -> Files:  # fmt: skip
    """Create a client with volume encryption keys and a session, running its tasks in `nursery`.

    `register` receives the client before any lease can be recalled, so that the caller can route
    `client.recall` to it. With `exclusive`, no other client may use the file system; EBUSY names
    the conflicting one. With `beside`, the client starts even while another is exclusive, and the
    caller must respect `Files.beside_exclusive`. `adopt` is called when everything else is ready,
    to take over the session of another process. `reads` replaces the process's pool and the native
    engine for reading file data. `Limits` explains `delegate` and `serves_programs`. `top` confines
    the client to the volume with that root.
    """
    section = process.configuration.client
    keys = VolumeKeys(process)
    cipher = await keys.cipher()
    if exclusive and keys.root != ROOT_INO:
        raise Refused("only the default volume can be mounted exclusively; omit --exclusive")
    if keys.root != ROOT_INO and not beside:
        await _follow_limits(process, nursery, volume_of_key(cipher.current))
    session = await process.leader.call(
        ROOT_SESSION, root.NewSession(client=process.member.name), timeout_s=60
    )
    nodes = Nodes(lambda: process.view.map)
    fetcher = Fetcher(
        pool=reads or process.pool,
        cluster_map=lambda: process.view.map,
        cipher=cipher,
        threads=process.threads,
        cache_bytes=section.cache_bytes,
        refresh=process.view.refresh,
        nodes=nodes,
        keys=keys.fetch,
        few_cores=process.ports.core_count <= 2,
        missing=process.missing,
        disk=disk,
    )
    uploader = Uploader(
        pool=process.pool,
        cluster_map=lambda: process.view.map,
        cipher=cipher,
        threads=process.threads,
        session=lambda: session.session,
        refresh=process.view.refresh,
        nodes=nodes,
        nursery=nursery,
        keep=fetcher.keep,
        keys=keys.fetch,
    )
    if reads is None:
        _start_engine(process, nursery, fetcher, uploader)
    files = Files(
        pool=process.pool,
        view=process.view,
        uploader=uploader,
        fetcher=fetcher,
        clock=process.file_clock,
        expiry_clock=process.time.earliest,
        name=process.member.name,
        pacer=process.pool.pacer,
        limits=_limits(process, delegate=delegate, serves_programs=serves_programs, call_s=call_s),
    )
    files.client.session.serial = process.serial
    _apply_identity(files, process.member.role, keys, top, exclusive=exclusive)
    nursery.start_soon(keys.follow, uploader, fetcher)
    register(files)
    handed = await adopt() if adopt is not None else None
    own = session.session if handed is None else handed.session
    await files.start(nursery, session=own)
    await _enter(files, nursery, handed, exclusive=exclusive, beside=beside)
    return files


def _limits(
    process: Process, *, delegate: bool, serves_programs: bool, call_s: float | None
) -> Limits:
    section = process.configuration.client
    return Limits(
        wait_s=call_s,
        dirty=section.dirty_bytes,
        flush_age_s=section.flush_s / 2,
        delegate=delegate,
        serves_programs=serves_programs,
    )


def _apply_identity(
    files: Files, role: str, keys: VolumeKeys, top: int | None, *, exclusive: bool
) -> None:
    """Configure a client for its role and scope."""
    client = files.client
    # Calling a method that the role may not use closes the connection.
    client.access_times.enabled = role in META_ACCESSED.callers
    client.volume_space.enabled = role != Role.META
    client.root, client.volume_name = top or keys.root, keys.name
    client.reaches_volumes = keys.all_volumes and not exclusive and top is None


async def _follow_limits(process: Process, nursery: trio.Nursery, volume: int) -> None:
    """Keep a tenant's process within the limits of its volume."""

    async def fetch(timeout_s: float = STANDING_S) -> Standing:
        request = GetStanding(volume=volume)
        return await process.leader.call(ROOT_STANDING, request, timeout_s=timeout_s)

    process.pool.pacer.adopt(await fetch(60))
    nursery.start_soon(process.pool.pacer.follow, fetch, lambda: process.view.map.volume_epoch)


async def _enter(
    files: Files,
    nursery: trio.Nursery,
    handed: ClientState | None,
    *,
    exclusive: bool,
    beside: bool,
) -> None:
    """Continue another process's session, if any, and claim the file system."""
    if handed is not None:
        files.take_over(handed)
    claim = Claim(files.client, exclusive=exclusive)
    if handed is not None and handed.unstored is not None:
        if next(files.handles.mappable(), None) is not None:
            files.client.locks.keep_inherited()
        await files.recover()
    if files.client.root != ROOT_INO:
        return  # an exclusive mount reaches only the default volume
    try:
        await claim.take()
    except CfsError as error:
        if beside and isinstance(error, FsError) and error.errno == errno.EBUSY:
            files.beside_exclusive = True
            return
        await files.close()
        raise
    nursery.start_soon(claim.keep)


def _start_engine(
    process: Process, nursery: trio.Nursery, fetcher: Fetcher, uploader: Uploader
) -> None:
    """Let the native engine serve a client's healthy reads and writes, if it is available."""

    async def run(reader: NativeReader) -> None:
        with process.view.watching(reader.set_map), reader.paced_by(process.pool.pacer):
            await reader.run()

    async def write(writer: NativeWriter) -> None:
        with process.view.watching(writer.set_map):
            await writer.run()

    if process.trust is not None:
        congestion = process.pool.congestion
        uploader.sender.native = NativeWriter(process.trust, process.pool.pacer, congestion)
        nursery.start_soon(write, uploader.sender.native)
        reader = NativeReader(process.trust, lambda: fetcher.cipher, congestion)
        fetcher.use(reader)
        nursery.start_soon(run, reader)


@asynccontextmanager
async def open_files(directory: Path) -> AsyncIterator[Files]:
    """Yield the file system client enrolled in `directory`, and commit all data on exit."""
    node = ClientNode(directory)
    async with trio.open_nursery() as nursery:
        files = await node.start(nursery)
        yield files
        await files.close()
        nursery.cancel_scope.cancel()
