"""The SMB service of a gateway: a FUSE mount, Samba on top of it, and the loops that steer Samba.

One loop polls the cluster, and another makes Samba match the last answer. They are separate so that
Samba is restarted, and the SMB-only shares are withdrawn, while the cluster is unreachable.

This process serves the mount, so it must never access a path inside it.
"""

from __future__ import annotations

import contextlib
import errno
import math
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import ip_address

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.gateways import ServiceReport
from cfs.core.api.smb import LEASE_S, POLL_S, Poll, PollReply, Table
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.attachment import MountOptions, detach
from cfs.fs.gateway.fuse.kernel.mount import serve_mount
from cfs.fs.gateway.fuse.kernel.mountpoint import Mountpoint, attach
from cfs.fs.gateway.fuse.mount_table import stack
from cfs.fs.gateway.service import listen_address
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.fs.gateway.smb.links import check_target
from cfs.fs.gateway.smb.previous_versions import names_by_time
from cfs.fs.gateway.smb.samba import Samba, SambaError
from cfs.net import interfaces
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

SUPERVISE_S = 0.25
RESTART_S = 2.0
WITHDRAW_S = 2.0
"""How long before its lease on SMB-only shares expires a gateway disconnects their clients."""
PATH_CHECK_S = 2.0
"""The time limit for checking the paths of SMB shares during one configuration poll.

It keeps a slow shard from ending the lease.
"""


class SmbService:
    """Serves the cluster's SMB shares; a `cfs.fs.gateway.service.Service`."""

    def __init__(
        self,
        *,
        files: Files,
        configuration: Configuration,
        cluster: ClusterMap,
        poll: Callable[[Poll], Awaitable[PollReply]],
    ) -> None:
        """Prepare the SMB service, which takes sole ownership of the given file system client.

        It closes `files` at the end.
        """
        self._worker = Worker("smb", has_problem=True)
        self._files = files
        self._configuration = configuration
        self._options = MountOptions(name=f"cfs:{cluster.name}", signals=False)
        self._call = poll
        self._samba = Samba(configuration, cluster.cluster_id)
        self._table, self._digest = Table(), b""
        self._usable: dict[str, set[int]] = {}
        """The inodes along each SMB share's path when last checked; empty for a non-directory."""
        self._addresses: set[str] = set()
        self._stranded: set[tuple[str, int]] = set()
        """The peers of connections to a floating IP address that has moved away."""
        self._leased_until = -math.inf
        self._holding = False
        """Whether Samba may be serving the SMB-only shares."""
        files.restrict_links(check_target)
        files.name_snapshots(
            lambda snapshots: names_by_time(snapshots, set[int]().union(*self._usable.values()))
        )

    async def run(
        self, stopped: trio.Event, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until `stopped`, then stop Samba, store all changes and unmount."""
        await self._poll()
        mounted = await trio.to_thread.run_sync(self._mount)
        try:
            async with open_tasks() as tasks:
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
        clients = tuple(sorted({address for address, _ in self._peers(host)}))
        return ServiceReport(
            protocol="smb",
            listen=listen_address(host, port),
            clients=clients,
            error=self._worker.last_error,
        )

    async def address_gained(self, address: str) -> None:
        """Record that this gateway has acquired a floating IP address for SMB clients.

        Samba's wildcard socket already accepts connections on it.
        """
        self._addresses.add(address)

    async def address_lost(self, address: str) -> None:
        """Close the connections to a service address, so that their locks are released."""
        self._addresses.discard(address)
        self._stranded |= self._peers(address)

    def _peers(self, host: str) -> set[tuple[str, int]]:
        established = interfaces.connections([host] if host else None)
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
        try:
            await self._supervise(device)
            started()
            async with open_tasks() as tasks:
                tasks.start_soon(poll)
                tasks.start_soon(supervise)
                await stopped.wait()
                tasks.cancel_scope.cancel()
        finally:
            await self._samba.stop()

    async def _poll(self) -> None:
        sent = trio.current_time()
        address = min((int(ip_address(one)) for one in self._addresses), default=None)
        holding = self._holding or sent < self._leased_until
        reply = await self._call(Poll(digest=self._digest, holding=holding, address=address))
        self._leased_until = sent + LEASE_S - WITHDRAW_S if reply.leased else -math.inf
        if reply.table is not None:
            self._table, self._digest = reply.table, reply.digest
        paths = {share.path for share in self._table.shares}
        self._usable = {path: self._usable[path] for path in paths & self._usable.keys()}
        with trio.move_on_after(PATH_CHECK_S):
            for path in paths:
                usable = await self._directories_of(path)
                if not usable and self._usable.get(path, True):
                    LOG.warning("smb_share_path_not_a_directory", path=path)
                self._usable[path] = usable

    async def _directories_of(self, path: str) -> set[int]:
        """Walk a path without following links, which Samba would follow to another directory."""
        inodes: list[int] = [ROOT_INO]
        for name in filter(None, path.encode().split(b"/")):
            try:
                attr = await self._files.lookup(inodes[-1], name)
            except FsError as error:
                if error.errno in (errno.ETIMEDOUT, errno.EIO):
                    raise
                return set()
            if not stat.S_ISDIR(attr.mode):
                return set()
            inodes.append(attr.ino)
        return set(inodes)

    async def _supervise(self, device: int) -> None:
        leased = trio.current_time() < self._leased_until
        self._holding |= leased
        shares = tuple(
            share
            for share in self._table.shares
            if self._usable.get(share.path) and (leased or not share.smb_only)
        )
        table = Table(shares=shares, users=self._table.users)
        stranded, self._stranded = self._stranded, set()
        if self._samba.running:
            try:
                await self._samba.apply(table)
                await self._samba.disconnect(stranded)
            except (CfsError, OSError):
                await self._samba.stop()  # it may still be serving a removed share or user
                raise
        else:
            await self._samba.start(table, device)
            LOG.info("samba_started", configuration=str(self._configuration.file))
        self._holding = leased
