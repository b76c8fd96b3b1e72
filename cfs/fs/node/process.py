"""The parts common to all CFS processes: identity, transport, cluster view, connections.

The role modules (`meta_node`, `storage_node`, `client_node`) add their own parts and pass each
component its dependencies.
"""

from __future__ import annotations

import functools
import gc
import importlib
import os
import resource
import signal
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from cfs.core.api.cluster import Role
from cfs.core.api.incarnations import ID_BYTES, DiskMark
from cfs.core.api.methods import ROOT_MISSING
from cfs.core.errors import NotFound, Unavailable, cause_of
from cfs.fs.data.missing import MissingReporter
from cfs.fs.membership.directory import IF_ALONE, Membership
from cfs.fs.membership.incarnation import EXCLUDED_NAME, ThisIncarnation, require_not_excluded
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.load_reporter import LoadReporter
from cfs.fs.membership.renewal import Renewal
from cfs.fs.membership.view import ClusterView
from cfs.fs.node import processes, self_test
from cfs.fs.node.configuration import FILE_NAME, Configuration, load
from cfs.fs.node.links import LinkReporter
from cfs.fs.node.malloc import DATA, Memory, keep_freed, trim_periodically
from cfs.fs.node.ports import Ports, SystemPorts
from cfs.fs.node.stopping import wait_for_mounts
from cfs.fs.node.unapplied import edited_domain, keys_of_later_levels, keys_of_other_roles
from cfs.net import native
from cfs.net.accounts import BOUNDS
from cfs.net.activity import Activity
from cfs.net.boot_clock import BootClock
from cfs.net.counters import Counters
from cfs.net.handlers import Handler
from cfs.net.log import LOG
from cfs.net.meter import Meter
from cfs.net.pool import Pool
from cfs.net.rpc import OutdatedPeers, Server
from cfs.net.tls import TlsTransport
from cfs.net.usage import Usage
from cfs.net.workers import Workers

if TYPE_CHECKING:
    import cfs_engine

    from cfs.fs.metrics.page import Page

BEFORE_STOP_S = 3.0
OPEN_FILES = 65_536
"""The limit in the systemd units. The 1,024 of a shell are too few for 300 nodes, or 20 disks."""
GC_THRESHOLDS = 50_000, 20, 50
"""Garbage collector thresholds of long-running processes; see `gc.set_threshold`."""


class Process:
    """A cluster member's process, built from its node directory and the machine's resources."""

    def __init__(
        self,
        directory: Path,
        *,
        handlers: Mapping[str, Handler] | None = None,
        ports: Ports | None = None,
        is_child: bool = False,
    ) -> None:
        self.directory = directory
        self.ports: Ports = ports or SystemPorts(directory)
        self.node_directory = self.ports.node_directory
        self.configuration = self.ports.configuration
        self.member: Membership = self.node_directory.membership()
        self.clock = self.ports.clock
        self.entropy = self.ports.entropy
        self.threads = self.ports.threads
        self.counters = Counters()
        self.outgrown = OutdatedPeers()
        self.usage = Usage()
        self.meter = Meter()
        self.activity = Activity()
        self.workers = Workers(self.member.name, self.activity)
        self.extra_handlers: dict[str, Handler] = {}
        """RPC handlers that `listen` serves besides those of the role."""
        self._links: LinkReporter | None = None
        self.metrics = self.configuration.metrics.listen
        """The listen address for `/metrics` and `/health`; empty disables them."""
        self.started_ms = self.clock.time_ns() // 1_000_000
        # This is read before the transport reads it, so that no renewal is missed.
        self._inherited = self.node_directory.identity() if is_child else None
        self.transport = self.ports.network(self.counters)
        cluster_map = self.node_directory.load_map()
        if cluster_map is None:
            raise NotFound(
                f"{directory} holds no cluster map: fetch it with cfs node rediscover; {IF_ALONE}"
            )
        self.view = ClusterView(
            cluster_map,
            node_id=self.member.node_id,
            save=self.node_directory.save_map,
            threads=self.threads,
            clock=self.clock,
            load_moves=self.node_directory.moves,
            load_map=self.node_directory.load_map,
            advice=self.node_directory.rediscovery_advice,
        )
        self.time = self.view.time
        """The cluster's time. `clock` is this machine's own, for certificates."""
        self.file_clock = self.time.for_files
        """The clock for the times of files. A gateway, which is never suspended, replaces it."""
        self.pool = Pool(
            transport=self.transport,
            resolve=self.view.resolve,
            name_of=self.view.name_of,
            epoch=lambda: self.view.epoch,
            on_epoch=self.view.on_epoch,
            refused=self.view.refused,
            level=lambda: self.view.map.level,
            handlers=handlers,
            counters=self.counters,
        )
        self.view.attach(self.pool)
        self.view.watch(lambda _map: self.pool.close_old())
        self.view.watch(lambda _map: self.activity.note())
        self.leader = RootLeader(self.pool, self.view)
        self.missing = MissingReporter(
            lambda: self.view.map, functools.partial(self.leader.call, ROOT_MISSING)
        )

    @functools.cached_property
    def trust(self) -> cfs_engine.Trust | None:
        """The native engine's certificates and revocations, kept current; None without it."""
        transport = self.transport
        if not isinstance(transport, TlsTransport) or not native.available():
            return None
        import cfs_engine  # noqa: PLC0415 - optional

        trust = cfs_engine.Trust(transport.identity, self.view.map.revoked, rdma=transport.rdma)

        def update(*_: object) -> None:
            trust.replace(transport.identity, self.view.map.revoked)

        transport.on_reload.append(update)
        self.view.watch(update)
        return trust

    def incarnate(
        self,
        *,
        histories: Callable[[], Sequence[Sequence[DiskMark]]] = tuple,
        committed: Callable[[], Mapping[int, int]] = dict,
    ) -> ThisIncarnation:
        """Begin a run of a node, and let `listen` answer for it. Raises Excluded."""
        note = self.ports.note(EXCLUDED_NAME)
        require_not_excluded(note, self.node_directory.path)
        incarnation = ThisIncarnation(
            process=self.entropy.random_bytes(ID_BYTES),
            member=self.member,
            view=self.view,
            note=note,
            histories=histories,
            committed=committed,
        )
        self.extra_handlers.update(incarnation.handlers)
        return incarnation

    def unapplied_keys(self) -> tuple[str, ...]:
        """Describe the keys of a node's configuration that have no effect."""
        node = self.view.node(self.member.node_id)
        if node is None or node.parent:
            return ()
        domain = edited_domain(self.configuration, joined=self.member.domain, current=node.domain)
        later = keys_of_later_levels(self.configuration, self.view.map.level)
        return (*self._keys_of_other_roles, *domain, *later)

    @functools.cached_property
    def _keys_of_other_roles(self) -> tuple[str, ...]:
        return keys_of_other_roles(self.configuration, self.member.role)

    async def listen(self, handlers: Mapping[str, Handler]) -> Server:
        """Bind the node's address. Raises ProcessError when it is taken."""
        try:
            listener = await self.transport.listen(self.member.host, self.member.port)
        except Unavailable as error:
            message = f"{error}; 'ss -ltnp' shows which process uses the port"
            raise processes.ProcessError(message) from None
        if isinstance(self.transport, TlsTransport) and self.transport.rdma:
            self._links = LinkReporter(listener.port, self.transport.peer_names)
            self.extra_handlers["node.links"] = self._links.handle
        is_storage = self.member.role == Role.STORAGE
        server = Server(
            listener=listener,
            handlers=self.usage.wrap(handlers) | self.extra_handlers,
            epoch=lambda: self.view.epoch,
            on_epoch=self.view.on_epoch,
            refused=self.view.refused,
            level=lambda: self.view.map.level,
            counters=self.counters,
            connections_max=BOUNDS.storage_connections if is_storage else BOUNDS.connections,
            outgrown=self.outgrown,
            meter=self.meter,
        )
        self.view.watch(lambda _map: server.close_refused())
        return server

    def load_reporter(self, stored: Callable[[], Mapping[int, int]] | None = None) -> LoadReporter:
        """Create the worker that exchanges this server's `meter` with the root leader."""
        return LoadReporter(
            node_id=self.member.node_id,
            meter=self.meter,
            view=self.view,
            leader=self.leader,
            stored=stored,
        )

    def connections(self) -> dict[str, int] | None:
        """Count the incoming connections by transport; None unless this node offers RDMA."""
        return None if self._links is None else self._links.totals()

    async def observe(
        self,
        nursery: trio.Nursery,
        show: Callable[[Page], None],
        health_error: Callable[[], str],
        *,
        timeout_s: float = 0.0,
    ) -> None:
        """Serve `/metrics` and `/health` in `nursery`, if an address is configured."""
        if self.metrics:
            serve = importlib.import_module("cfs.fs.node.metrics").serve  # rarely needed
            await nursery.start(
                functools.partial(serve, self, show, health_error, timeout_s=timeout_s)
            )

    def serial(self) -> int:
        """Return the serial number of the current certificate, or 0 without TLS."""
        return self.transport.subject.serial if isinstance(self.transport, TlsTransport) else 0

    async def renew(self) -> None:
        """Renew the certificate at half of its lifetime, and whenever the CA changes.

        A child process adopts the renewals of its main process instead.
        """
        renewal = Renewal(
            node_directory=self.node_directory,
            view=self.view,
            leader=self.leader,
            reload=self.transport.reload,
            clock=self.clock,
            threads=self.threads,
        )
        await (renewal.run() if self._inherited is None else renewal.follow(self._inherited))


def configuration_of(directory: Path) -> Configuration:
    """Read a node directory's configuration. Raises ConfigurationError."""
    return load(directory / FILE_NAME)


def allow_open_files() -> None:
    """Raise the soft limit on descriptors to `OPEN_FILES`, as far as the hard limit permits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(OPEN_FILES, hard)), hard))


def _defer_signals(*numbers: signal.Signals) -> list[int]:
    """Install handlers that append signals to the returned list instead of acting on them.

    They record the signals that arrive while no receiver is open.

    At startup they are handled a moment later. At shutdown the process is exiting anyway, and if it
    were killed before recording a clean exit, it would be reported as having lost data.
    """
    received: list[int] = []
    for number in numbers:
        signal.signal(number, lambda number, _frame: received.append(number))
    return received


def _test_libraries(role: str) -> None:
    """Run the self-test of the native libraries and log its findings. Raises ProcessError."""
    try:
        for library in self_test.check_imported():
            LOG.warning("slow_library_fallback", library=library, action="reinstall CFS")
    except processes.ProcessError as error:
        LOG.critical("process_failed", role=role, error=str(error))
        raise
    if reason := native.why_unavailable():
        LOG.info("python_data_path", reason=reason)


def run_until_signal(
    directory: Path,
    main: Callable[[trio.Nursery], Awaitable[None]],
    *,
    name: str,
    claim: bool = True,
    before_stop: Callable[[], Awaitable[None]] | None = None,
    memory: Memory = DATA,
    configuration: Configuration | None = None,
) -> None:
    """Lock the node directory, set up logging and run `main` until SIGTERM or SIGINT.

    If `claim` is false, another process still holds the directory, and `main` claims it later.
    After the signal, a node waits for local mounts that are still flushing (`stopping`). Then
    `before_stop` may run for `BEFORE_STOP_S`.

    Any error is logged, recorded in the pid file (`processes.failure`) and raised.
    """
    from cfs.fs.node import logs  # noqa: PLC0415 - short commands do not need it

    configuration = configuration or configuration_of(directory)
    logs.configure(configuration.log, directory)
    for advice in keys_of_other_roles(configuration, configuration.node.role or name):
        LOG.warning("key_not_applied", directory=str(directory), advice=advice)
    _test_libraries(name)
    if claim:
        processes.claim(directory, lock=name in {"meta", "storage", "gateway"})
    # A node's files are private, but a mount's entries in system tables must be readable.
    os.umask(0o022 if name == "client" else 0o077)
    tempfile.tempdir = str(directory)  # the system's temporary directory may be small, or in memory
    keep_freed(memory)
    allow_open_files()
    gc.freeze()  # imported objects are never garbage
    gc.set_threshold(*GC_THRESHOLDS)

    early = _defer_signals(signal.SIGTERM, signal.SIGINT)

    async def supervise() -> None:
        async with trio.open_nursery() as nursery:
            with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
                if early:
                    return
                nursery.start_soon(trim_periodically, memory)
                nursery.start_soon(main, nursery)
                async for number in signals:
                    LOG.info("process_stop", role=name, signal=signal.Signals(number).name)
                    processes.announce_stop(directory)
                    if name in {"meta", "storage"}:
                        await wait_for_mounts(directory)
                    if before_stop is not None:
                        with trio.move_on_after(BEFORE_STOP_S):
                            await before_stop()
                    break
            nursery.cancel_scope.cancel()

    from cfs.fs.node.version import VERSION  # noqa: PLC0415 - slow import

    LOG.info("process_start", role=name, directory=str(directory), version=VERSION)
    try:
        trio.run(supervise, clock=BootClock(), strict_exception_groups=True)
    except BaseException as error:
        reason = str(cause_of(error) or repr(error))
        LOG.critical("process_failed", role=name, error=reason)
        processes.leave(directory, reason)
        raise
    processes.leave(directory)
