"""The NFS service of a gateway: NFS and its side protocols on one port, and the port mapper."""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial

import trio

from cfs.core.api.gateways import EXPORTS_REFRESH_S, Exports, ServiceReport
from cfs.core.api.root import GetVolumeKeysReply
from cfs.core.errors import Refused, Unavailable
from cfs.fs.client.files import Files
from cfs.fs.gateway.metering import RequestMeter
from cfs.fs.gateway.nfs import mount, nlm, program
from cfs.fs.gateway.nfs.contents import KEEP_OPEN_S, Contents
from cfs.fs.gateway.nfs.encoding import TRANSFER_BYTES
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.fs.gateway.served_paths import CHECK_S
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.service import listen_address
from cfs.net import listening
from cfs.net.log import LOG
from cfs.net.mandate import Mandate
from cfs.net.oncrpc import portmap
from cfs.net.oncrpc.dispatch import Dispatcher, Program
from cfs.net.oncrpc.portmap import Binding, PortMapper, Registration
from cfs.net.oncrpc.server import Server
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

REGISTER_S = 10.0
"""The interval at which the registration is repeated, in case rpcbind has restarted."""
FIRST_CHECK_S = 30.0
"""How long a starting gateway looks for the exported directories before it listens."""
MESSAGE_BYTES_MAX = TRANSFER_BYTES + 4096
_ANY = "0.0.0.0"  # noqa: S104 - compared and registered, not bound


class NfsService:
    """Serves NFS from a client that takes no delegations; see `cfs.fs.gateway.service`."""

    server: Server
    dispatcher: Dispatcher
    locks: nlm.LockManager

    def __init__(
        self,
        files: Files,
        fetch: Callable[[], Awaitable[GetVolumeKeysReply]],
        volumes: ServedVolumes,
        *,
        host: str,
        port: int,
        portmapper: bool,
        disconnect: Callable[[Collection[int]], None],
    ) -> None:
        """Create the service. `disconnect` discards the data that is queued for these nodes."""
        self._disconnect = disconnect
        assert not files.client.limits.delegate
        files.client.ledger.are_final = False
        volumes.adopt(files)
        self.meter: RequestMeter[str] = RequestMeter()
        self.serving = False
        self._worker = Worker("nfs", has_problem=True)
        self._files = files
        self._fetch = fetch
        self._settings_index = 0
        self._host = host
        self._ports = [port]
        self._portmapper = portmapper
        self._exports = ExportTable(files, volumes)
        self._contents = Contents(files, self._exports, self.meter, secrets.randbits(64))

    async def run(self, stopped: trio.Event, *, task_status: trio.TaskStatus[None]) -> None:
        await self._refresh(FIRST_CHECK_S)
        async with open_tasks() as tasks:
            registration = Registration(self._assemble(tasks), self._registered_hosts())
            try:
                self._listen(self._ports[0])
                if self._portmapper:
                    await self._publish(tasks, registration)
                for step, interval_s in (
                    (self._refresh, EXPORTS_REFRESH_S),
                    (self._contents.close_idle, KEEP_OPEN_S),
                ):
                    tasks.start_soon(
                        partial(
                            run_periodically,
                            step,
                            interval_s,
                            worker=Worker("nfs-upkeep"),
                            failure_event="nfs_upkeep_failed",
                        )
                    )
                self.serving = True
                LOG.info("nfs_served", address=self.report().listen)
                task_status.started()
                await stopped.wait()
            finally:
                self.serving = False
                await registration.unregister()
            tasks.cancel_scope.cancel()  # clients retransmit the unanswered calls
        await self._files.close()

    def report(self) -> ServiceReport:
        return ServiceReport(
            protocol="nfs",
            listen=listen_address(self._host, self._ports[0]),
            clients=tuple(sorted(filter(self._is_client, self.server.clients))),
            error=self._worker.last_error,
            missing=self._exports.paths.missing,
            settings_index=self._settings_index,
        )

    async def address_gained(self, address: str, mandate: Mandate) -> None:
        self.server.resume(address, mandate)
        if self.serving and self._host not in {"", _ANY, address}:
            for port in self._ports:
                self.server.listen(address, port)

    async def address_lost(self, address: str) -> None:
        self.server.abandon(address)
        self.locks.blocked.abandon(address)
        if address != self._host:
            self.server.stop_listening(address)
        self._disconnect(self._files.client.session.hold_back())

    def _assemble(self, tasks: trio.Nursery) -> list[Binding]:
        files, exports, meter = self._files, self._exports, self.meter
        self.locks = nlm.LockManager(tasks, files, exports, meter)
        programs = {
            **program.nfs_programs(files, exports, self._contents, meter),
            mount.PROGRAM: mount.Mount(files, exports, meter).program,
            nlm.PROGRAM: self.locks.program,
            nlm.MONITOR_PROGRAM: self.locks.monitor_program,
        }
        bindings = _bindings(programs, self._ports[0])
        self.dispatcher = Dispatcher({**programs, portmap.PROGRAM: PortMapper(bindings).program})
        self.server = Server(
            tasks, self.dispatcher, message_bytes_max=MESSAGE_BYTES_MAX, is_known=self._is_client
        )
        return bindings

    def _is_client(self, address: str) -> bool:
        return bool(self._exports.of_client(address))

    async def _refresh(self, limit_s: float = CHECK_S) -> None:
        reply = await self._fetch()
        await self._exports.follow(reply.nfs or Exports(), limit_s)
        self._settings_index = reply.index

    def _listen(self, port: int) -> None:
        try:
            self.server.listen(self._host, port)
        except OSError as error:
            option = "--no-portmapper" if port == portmap.PORT else "another --nfs-listen"
            raise Refused(
                f"cannot listen at {listen_address(self._host, port)} ({error.strerror}): "
                f"check 'ss -ltunp' and this user's privileges, or use {option}",
                taken=error.errno in {errno.EADDRINUSE, errno.EACCES},
            ) from None

    async def _publish(self, tasks: trio.Nursery, registration: Registration) -> None:
        """Serve the port mapper's port, or else register with the rpcbind that has it."""
        try:
            self._listen(portmap.PORT)
        except Refused as refused:
            if not refused.detail["taken"]:
                raise
            try:
                await registration.register()
            except Unavailable:
                raise refused from None
            tasks.start_soon(
                partial(
                    run_periodically,
                    registration.register,
                    REGISTER_S,
                    wait_first=True,
                    failure_event="rpcbind_registration_failed",
                    retry_s=1.0,
                    worker=self._worker,
                )
            )
        else:
            self._ports.append(portmap.PORT)

    def _registered_hosts(self) -> list[str]:
        ipv6 = listening.addresses_of(self._host, 0)[-1][0] == socket.AF_INET6
        return [_ANY, "::"] if ipv6 else [_ANY]


def _bindings(programs: Mapping[int, Program], port: int) -> list[Binding]:
    return [
        Binding(number, version, protocol, port)
        for number, versions in programs.items()
        for version, procedures in versions.items()
        for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
        if protocol == socket.IPPROTO_TCP or any(p.udp for p in procedures.values())
    ]
