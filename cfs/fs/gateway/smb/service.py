"""The SMB service of a gateway: a FUSE mount, Samba on top of it, and the loops that steer Samba.

One loop polls the cluster, and another makes Samba match the last answer. They are separate so that
Samba is restarted, and the SMB-only shares are withdrawn, while the cluster is unreachable.

From feature level 7 only the holder of the lease runs Samba, and the other gateways forward their
connections to it. Below, every gateway runs Samba, and the lease covers the SMB-only shares.

This process serves the mount, so it must never access a path inside it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from ipaddress import ip_address

import trio
from msgspec.structs import replace

from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.api.gateways import ServiceReport
from cfs.core.api.smb import LEASE_S, PATH_MAX, POLL_S, Poll, PollReply, Server, Table
from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import MountOptions, detach
from cfs.fs.gateway.fuse.kernel.mount import serve_mount
from cfs.fs.gateway.fuse.kernel.mountpoint import Mountpoint, attach
from cfs.fs.gateway.fuse.mount_table import stack
from cfs.fs.gateway.served_paths import CHECK_S, ServedPaths
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.service import listen_address
from cfs.fs.gateway.smb import dos_attributes, names
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.fs.gateway.smb.domain import winbind
from cfs.fs.gateway.smb.forwarder import Forwarder
from cfs.fs.gateway.smb.links import check_target
from cfs.fs.gateway.smb.mount import SambaMount
from cfs.fs.gateway.smb.permissions.trustees import Trustees
from cfs.fs.gateway.smb.previous_versions import names_by_time
from cfs.fs.gateway.smb.samba import Samba, SambaError
from cfs.net import interfaces
from cfs.net.log import LOG
from cfs.net.mandate import Mandate
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

SUPERVISE_S = 0.25
RESTART_S = 2.0
WITHDRAW_S = 2.0
"""How long before its lease expires a gateway stops using it."""
RESIGN_S = 3.0
"""How long a gateway whose Samba does not start leaves the lease to the others."""


class SmbService:
    """Serves the cluster's SMB shares; a `cfs.fs.gateway.service.Service`."""

    def __init__(
        self,
        *,
        files: Files,
        volumes: ServedVolumes,
        configuration: Configuration,
        cluster: Callable[[], ClusterMap],
        poll: Callable[[Poll], Awaitable[PollReply]],
        disconnect: Callable[[Collection[int]], None],
    ) -> None:
        """Prepare the SMB service, which takes sole ownership of the given file system client.

        It closes `files` at the end. `disconnect` discards the data that is queued for some nodes.
        """
        self._disconnect = disconnect
        self._worker = Worker("smb", has_problem=True)
        self._files = files
        self._configuration = configuration
        self._options = MountOptions(name=f"cfs:{cluster().name}", signals=False)
        self._call = poll
        self._samba = Samba(configuration, cluster().cluster_id)
        self._cluster = cluster
        self._trustees = Trustees(cluster().cluster_id, self._samba.winbind)
        self._adapter = SambaMount(files, self._trustees)
        self._forwarder: Forwarder
        self._table, self._digest = Table(), b""
        self._polled_index = self._applied_index = 0
        """The log indexes of the last poll, and of the last one that Samba has been given."""
        self._volumes = volumes
        self._paths = ServedPaths(files, volumes, "smb_share_path_not_a_directory")
        self._spelled: dict[tuple[str, int], str] = {}
        """The usable paths of shares by path and volume, as Samba has to spell them."""
        self._addresses: set[str] = set()
        self._stranded: set[tuple[str, int]] = set()
        """The peers of connections to a floating IP address that has moved away."""
        self._leased_until = -math.inf
        self._polled = Mandate(self._adapter.fence.renew)
        """Never lapses, and is renewed by every answered poll."""
        self._forwarders: dict[str, tuple[tuple[str, int], ...]] = {}
        """See `Poll.forwarders`."""
        self._holding = False
        """Whether Samba may be serving the SMB-only shares."""
        self._server: Server | None = None
        """The holder of the lease at the last poll; None below feature level 7."""
        self._samba_epoch: int | None = None
        """The epoch of the lease under which Samba was started."""
        self._address_in_cluster = ""
        self._start_error = ""
        self._resigns_until = -math.inf
        files.client.ledger.are_final = False  # Samba acknowledges only what is stored
        volumes.adopt(files)
        files.restrict_links(check_target)
        files.label_new_inodes(dos_attributes.INITIAL)
        files.name_snapshots(
            lambda snapshots: names_by_time(
                snapshots, set[int]().union(*self._paths.inodes.values())
            )
        )

    async def run(
        self, stopped: trio.Event, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until `stopped`, then stop Samba, store all changes and unmount."""
        await self._poll()
        mounted = await trio.to_thread.run_sync(self._mount)
        try:
            async with open_tasks() as tasks:
                self._forwarder = Forwarder(tasks, self._configuration.port, self._report_sources)
                await tasks.start(self._serve_mount, mounted)
                await self._serve_samba(mounted.device, stopped, task_status.started)
                tasks.cancel_scope.cancel()
        finally:
            with contextlib.suppress(OSError):
                self._configuration.remove()
                self._configuration.mountpoint.rmdir()
                for directory in self._configuration.mount_parents:
                    directory.rmdir()

    def report(self) -> ServiceReport:
        """Return the listen address, the connected clients and Samba's last error."""
        host, port = self._configuration.host, self._configuration.port
        peers = self._peers([host, *self._addresses] if host else None)
        domain = self._samba.winbind.report
        if self._samba_epoch is None:  # a join waits for the controller, and smbd starts later
            domain = replace(domain, controller="")
        return ServiceReport(
            protocol="smb",
            listen=listen_address(host, port),
            clients=tuple(sorted({address for address, _ in peers})),
            error=self._worker.last_error or self._start_error or self._forwarder.error,
            missing=self._paths.missing,
            domain=domain if self._table.domain else None,
            settings_index=self._applied_index,
        )

    async def address_gained(self, address: str, mandate: Mandate) -> None:
        """Record that this gateway has acquired a floating IP address for SMB clients.

        Unless a wildcard socket already accepts connections there, the forwarder soon does.
        """
        self._addresses.add(address)
        self._forwarder.resume(address, mandate)
        with trio.move_on_after(SUPERVISE_S):  # its clients come next, and Samba may have left too
            await self._forwarder.probe()

    async def address_lost(self, address: str) -> None:
        """Close the connections to a service address, so that their locks are released."""
        self._addresses.discard(address)
        self._stranded |= self._peers([address])
        self._forwarder.abandon(address)

    def _peers(self, hosts: list[str] | None) -> set[tuple[str, int]]:
        established = interfaces.connections(hosts)
        return {row[2:] for row in established if row[1] == self._configuration.port}

    def _mount(self) -> Mountpoint:
        point = self._configuration.mountpoint
        # A gateway that was killed leaves its mount, which an earlier release had further up.
        for path in map(str, (point, *self._configuration.mount_parents[:-1])):
            for _ in stack(path):
                detach(path, lazily=True)
        point.mkdir(parents=True, exist_ok=True)
        point.chmod(0)  # if it is ever unmounted, users must not reach the local disk
        return attach(str(point), self._options)

    async def _serve_mount(
        self, mounted: Mountpoint, *, task_status: trio.TaskStatus[None]
    ) -> None:
        await serve_mount(
            self._files,
            mounted.path,
            options=self._options,
            attached=mounted,
            adapter=self._adapter,
            task_status=task_status,
        )
        await trio.lowlevel.checkpoint()
        raise SambaError(f"{mounted.path} was unmounted under Samba; start the gateway again")

    async def _serve_samba(
        self, device: int, stopped: trio.Event, started: Callable[[], None]
    ) -> None:
        poll = partial(
            run_periodically,
            self._poll,
            POLL_S,
            worker=Worker("smb-poll"),
            failure_event="smb_poll_failed",
            prompt=self._adapter.fence.renew,
        )
        supervise = partial(
            run_periodically,
            partial(self._supervise, device),
            SUPERVISE_S,
            retry_s=RESTART_S,
            failure_event="samba_failed",
            tolerate=(CfsError, OSError),
            worker=self._worker,
        )
        watch_domain = partial(
            run_periodically,
            lambda: self._samba.winbind.check(self._table),
            winbind.CHECK_S,
            failure_event="smb_domain_check_failed",
            tolerate=(OSError,),
            worker=Worker("smb-domain"),
        )
        try:
            await self._supervise(device)
            started()
            async with open_tasks() as tasks:
                tasks.start_soon(poll)
                tasks.start_soon(supervise)
                tasks.start_soon(watch_domain)
                await stopped.wait()
                # A client that reconnected to a vanishing address would wait for its timeout.
                with trio.move_on_after(WITHDRAW_S):
                    while self._addresses:  # noqa: ASYNC110 - once, and bounded
                        await trio.sleep(SUPERVISE_S / 5)
                tasks.cancel_scope.cancel()
        finally:
            await self._stop_samba()
        if self._server is not None:
            with trio.move_on_after(RESIGN_S), contextlib.suppress(CfsError):  # or it expires
                await self._call(Poll(digest=self._digest, resigns=True))

    async def _poll(self) -> None:
        sent = trio.current_time()
        resigns = self._server is not None and sent < self._resigns_until
        if resigns:
            self._leased_until = -math.inf
            self._adapter.fence.reset()
        request = Poll(
            digest=self._digest,
            holding=self._holding or sent < self._leased_until,
            address=min((int(ip_address(one)) for one in self._addresses), default=None),
            host=self._configuration.host or await self._own_address(),
            port=self._configuration.port,
            resigns=resigns,
            forwarded=self._forwarder.sources if self._server else (),
            forwarders=self._forwarders,
        )
        reply = await self._call(request)
        self._note_forwarders(reply)
        self._polled.extend(math.inf, since=sent)
        self._leased_until = sent + LEASE_S - WITHDRAW_S if reply.leased else -math.inf
        self._server, self._adapter.macs = reply.server, reply.server is not None
        self._renew_fence()
        if reply.table is not None:
            self._table, self._digest = reply.table, reply.digest
            self._trustees.follow(reply.table)
            self._paths.assign((share.path, share.volume) for share in reply.table.shares)
        await self._follow_paths()
        self._polled_index = reply.index

    def _note_forwarders(self, reply: PollReply) -> None:
        self._forwarders = reply.forwarders
        if stranded := set(reply.stranded):
            ended = stranded - self._peers(None)  # other clients may get these ports
            self._stranded |= stranded - ended
            self._forwarders = {
                name: tuple(peer for peer in peers if peer not in ended)
                for name, peers in reply.forwarders.items()
            }

    async def _report_sources(self) -> None:
        """Wait until the root leader knows the connections to another gateway's Samba."""
        if self._epoch() is None:
            await self._polled.confirm(since=trio.current_time())

    async def _follow_paths(self) -> None:
        paths, entrances = self._paths, self._adapter.entrances
        await paths.refresh()
        volumes = {v.number: v for n in paths.volumes.values() if (v := self._volumes.get(n))}
        usable = {
            (path, number): paths.inodes[path]
            for path, number in paths.volumes.items()
            if paths.inodes.get(path) and (not number or number in volumes)
        }
        entrances.serve(volumes.values())
        self._spelled = {key: self._spelled[key] for key in usable.keys() & self._spelled}
        with trio.move_on_after(CHECK_S):
            for (path, number), inodes in usable.items():
                inside = path.removeprefix(volumes[number].path) if number else path
                spelled = await self._spell(entrances.path_of(number), inside, inodes)
                self._spelled[path, number] = spelled

    async def _own_address(self) -> str:
        """Return this machine's address in the cluster's network."""
        if not self._address_in_cluster:
            hosts = [node.host for node in self._cluster().nodes if node.role == Role.META]
            self._address_in_cluster = await interfaces.source_towards(hosts)
        return self._address_in_cluster

    async def _spell(self, top: str, path: str, inodes: tuple[int, ...]) -> str:
        """Return a path as listings show it, so that the kernel has one name for a directory."""
        if not self._adapter.macs or not path:
            return top + path
        entries = zip(inodes, filter(None, path.encode().split(b"/")), strict=False)
        spelled = b"/".join([await names.shown_in(self._files, *entry) for entry in entries])
        return top + (f"/{spelled.decode()}" if len(top) + len(spelled) < PATH_MAX else path)

    async def _supervise(self, device: int) -> None:
        """Run Samba or forward, as the last poll says."""
        host, port = self._configuration.host, self._configuration.port
        extra = self._addresses - {host} if host else set()
        index = self._polled_index
        if self._samba_epoch != self._epoch():
            await self._stop_samba()  # its locks and share modes may have been granted again
        if (epoch := self._epoch()) is None:
            other = self._server if self._server and self._server.gateway else None
            self._start_error = "" if other else self._start_error
            self._holding, self._stranded = False, set()
            self._applied_index = index
            self._forwarder.send_to(other)
            self._forwarder.listen_at({host, *extra})
            return
        self._forwarder.listen_at(extra)
        await self._run_samba(device, epoch)
        self._applied_index = index
        self._forwarder.send_to(Server(gateway="(this one)", host=host or "127.0.0.1", port=port))
        self._renew_fence()

    def _renew_fence(self) -> None:
        if (epoch := self._epoch()) is not None and epoch == self._samba_epoch:
            if epoch:
                self._adapter.fence.open_until(self._leased_until, since=self._polled.since)
            else:
                self._adapter.fence.open_until(math.inf)

    def _epoch(self) -> int | None:
        """Return the epoch of this gateway's lease, even if expired; 0 if it needs none."""
        if self._server is None:
            return 0
        return self._server.epoch if self._leased_until > -math.inf else None

    async def _stop_samba(self) -> None:
        self._samba_epoch = None
        self._adapter.fence.open_until(-math.inf)
        await self._samba.stop()
        self._adapter.fence.reset()
        self._disconnect(self._files.client.session.hold_back())  # the lease may end early

    async def _run_samba(self, device: int, epoch: int) -> None:
        leased = trio.current_time() < self._leased_until
        self._holding |= leased
        shares = tuple(
            replace(share, path=self._spelled[share.path, share.volume])
            for share in self._table.shares
            if (share.path, share.volume) in self._spelled and (leased or not share.smb_only)
        )
        domain = self._samba.winbind.usable(self._table.domain)
        table = replace(self._table, shares=shares, domain=domain)
        stranded, self._stranded = self._stranded, set()
        if self._samba.can_apply(table) and self._samba_epoch == epoch:
            try:
                await self._samba.apply(table)
                await self._samba.disconnect(stranded)
            except (CfsError, OSError):
                await self._stop_samba()  # it may still be serving a removed share or user
                raise
        else:
            await self._stop_samba()
            self._forwarder.send_to(None)
            try:
                await self._samba.start(table, device, macs=epoch > 0)
            except (CfsError, OSError) as error:
                self._start_error = str(error)
                self._resigns_until = trio.current_time() + RESIGN_S
                raise
            self._samba_epoch, self._start_error = epoch, ""
            LOG.info("samba_started", configuration=str(self._configuration.file))
        self._holding = leased
