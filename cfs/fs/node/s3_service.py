"""Assembles the S3 service of a gateway or a mount."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.gateways import ServiceReport
from cfs.core.api.methods import ROOT_KEYS, ROOT_STATUS, ROOT_WEB
from cfs.core.api.root import GetStatus, GetVolumeKeys, MakeWebCertificate, WebCertificate
from cfs.core.api.s3 import Access, Key
from cfs.core.errors import Refused
from cfs.fs.client.files import Files
from cfs.fs.gateway.https import ClusterCertificate
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.gateway import Gateway, refuse
from cfs.fs.gateway.s3.metering import Meter
from cfs.fs.gateway.s3.protocol.hosts import Hosts
from cfs.fs.gateway.s3.relaying import relaying
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.service import Service, listen_address
from cfs.fs.metrics import s3 as s3_metrics
from cfs.fs.metrics.clients import health_error
from cfs.fs.node.client_node import ClientNode
from cfs.fs.node.process import Process
from cfs.fs.node.s3_health import Health
from cfs.fs.node.s3_identity import current_groups
from cfs.fs.node.s3_supervisor import S3Supervisor, default_count
from cfs.net.certificates import is_web_name
from cfs.net.http.proxies import Network, TrustedProxies
from cfs.net.http.relay import Relay
from cfs.net.http.service import Service as HttpService
from cfs.net.log import LOG
from cfs.net.mandate import Mandate
from cfs.net.tasks import open_tasks

STOP_S = 60.0
"""How long in-flight requests may take to finish at shutdown."""


@dataclass(frozen=True, kw_only=True)
class HttpOptions:
    """How a gateway treats its connections, wherever they come from."""

    domains: tuple[str, ...] = ()
    """The domains for virtual-hosted bucket names."""
    tls: Callable[[], ssl.SSLContext] | None = None
    """Returns the TLS context for the next handshake."""
    proxies: tuple[Network, ...] = ()
    """Load balancers whose forwarding headers are trusted."""


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """The listen address of a gateway, and its options."""

    host: str
    """The address to listen on; empty means all addresses."""
    port: int
    options: HttpOptions
    https: bool = False
    """Whether the cluster's CA issues the certificate."""


async def build_s3(
    node: ClientNode,
    nursery: trio.Nursery,
    volumes: ServedVolumes,
    *,
    endpoint: Endpoint,
    processes: int | None,
    arguments: Sequence[str],
) -> Service:
    """Create the S3 service on the node's first client; `arguments` start a further process.

    Without a number of `processes`, it follows the machine.
    """
    rates = volumes.rates.shared
    assert rates is not None
    arguments = [*arguments, "--shared-rates", str(rates)]
    if node.process.metrics:
        arguments += ["--metrics", node.process.metrics]
    process = node.process

    def is_due() -> bool:
        return processes is not None or process.view.map.level >= levels.CONTENDED_DIRECTORIES

    count = processes or default_count(process.configuration.client)
    children = S3Supervisor(count, arguments, [rates], is_due)
    options = await with_certificate(process, nursery, endpoint)
    return _S3Service(node, replace(endpoint, options=options), volumes, children)


class _S3Service:
    def __init__(
        self, node: ClientNode, endpoint: Endpoint, volumes: ServedVolumes, children: S3Supervisor
    ) -> None:
        self._node = node
        self._volumes = volumes
        self._endpoint = endpoint
        self._children = children
        self._http: HttpService
        self._access: AccessTable

    async def run(self, stopped: trio.Event, *, task_status: trio.TaskStatus[None]) -> None:
        def ready(http: HttpService, access: AccessTable) -> None:
            self._http, self._access = http, access
            task_status.started()

        node, endpoint, meter = self._node, self._endpoint, Meter()
        node.collectors += [partial(s3_metrics.show, meter=meter), self._children.show]
        await serve_s3(
            node.process,
            node.files,
            partial(HttpService.run, host=endpoint.host, port=endpoint.port),
            stopped,
            options=endpoint.options,
            meter=meter,
            volumes=self._volumes,
            children=self._children,
            ready=ready,
        )

    def report(self) -> ServiceReport:
        listen = listen_address(self._endpoint.host, self._endpoint.port)
        clients = sorted({*self._http.clients(), *self._children.clients()})
        return ServiceReport(
            protocol="s3", listen=listen, clients=tuple(clients), settings_index=self._access.index
        )

    async def address_gained(self, address: str, mandate: Mandate) -> None:
        """Do nothing: a listener on all addresses also accepts the new one."""

    async def address_lost(self, address: str) -> None:
        """Do nothing: HTTP clients retry on a new connection."""


async def with_certificate(
    process: Process, nursery: trio.Nursery, endpoint: Endpoint
) -> HttpOptions:
    """Return the options, with a certificate of the cluster's CA if requested; keep renewing it."""
    options = endpoint.options
    if not endpoint.https:
        return options

    async def fetch(request: MakeWebCertificate) -> WebCertificate:
        try:
            reply = await process.leader.call(ROOT_WEB, request, timeout_s=20)
        except Refused as error:
            if process.member.role == Role.GATEWAY:
                raise
            raise Refused(
                f"{process.directory} belongs to a {process.member.role}: the cluster "
                "issues HTTPS certificates for the role gateway only; join with that "
                "role, or use --certificate"
            ) from error
        issued: WebCertificate = reply
        return issued

    certificate = ClusterCertificate(
        await names_of(endpoint.host, options.domains),
        fetch,
        lambda: process.view.map.authority,
        process.clock,
    )
    process.view.watch(lambda _map: certificate.check_authority())
    await nursery.start(certificate.run)
    if refused := [domain for domain in options.domains if domain in certificate.omitted]:
        raise Refused(
            f"the cluster issues no HTTPS certificate for {', '.join(refused)}; allow it with "
            "cfs gateway domains, or use --certificate"
        )
    return replace(options, tls=certificate.context)


async def names_of(host: str, domains: Iterable[str]) -> list[str]:
    """Return the host names and addresses for a gateway's HTTPS certificate.

    Wildcards below each domain and below `localhost` cover virtual-hosted buckets.
    """
    names = [name for domain in (*domains, "localhost") for name in (domain, f"*.{domain}")]
    own = host or socket.gethostname()
    candidates = [own, "127.0.0.1", "::1"]
    with suppress(OSError):
        for *_, canonical, address in await trio.socket.getaddrinfo(
            own, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME
        ):
            candidates += [canonical, str(address[0]).partition("%")[0]]
    return list(dict.fromkeys([*names, *(name for name in candidates if is_web_name(name))]))


async def serve_embedded(node: ClientNode, sock: socket.socket, stopped: trio.Event) -> None:
    """Serve S3 from a mount daemon on a listening socket, until `stopped` is set."""
    async with trio.open_nursery() as nursery:
        files = await node.add_client(nursery)
        meter, listen = Meter(), partial(HttpService.serve, sockets=[sock])
        node.collectors.append(partial(s3_metrics.show, meter=meter))
        await serve_s3(
            node.process, files, listen, stopped, options=HttpOptions(), meter=meter, stop_s=1.0
        )
        await files.close()
        nursery.cancel_scope.cancel()


def access_table(process: Process, volumes: ServedVolumes | None) -> AccessTable:
    """Return a table of the cluster's access keys, which is empty until it is refreshed."""
    index = 0

    async def fetch() -> Access | None:
        nonlocal index
        reply = await process.leader.call(
            ROOT_KEYS, GetVolumeKeys(access=True, keys=False), timeout_s=20
        )
        table: Access | None = reply.access
        if table is None and process.member.role == Role.READER:
            raise Refused("a reader cannot be a gateway; join with the role gateway")
        index = reply.index
        return table

    async def groups(key: Key) -> tuple[int, ...] | None:
        return await process.threads.run(current_groups, key.user, key.uid)

    clock = process.time.latest
    return AccessTable(
        fetch,
        groups,
        volumes,
        clock=clock,
        level=lambda: process.view.map.level,
        index=lambda: index,
    )


async def serve_s3(
    process: Process,
    files: Files,
    listen: Callable[..., Awaitable[None]],
    stopped: trio.Event,
    *,
    options: HttpOptions,
    meter: Meter,
    stop_s: float = STOP_S,
    children: S3Supervisor | None = None,
    main: Relay | None = None,
    volumes: ServedVolumes | None = None,
    ready: Callable[[HttpService, AccessTable], None] = lambda _service, _access: None,
) -> None:
    """Serve S3 until `stopped`, then allow requests `stop_s` to finish.

    A gateway's main process has `children`, and each of those has `main`.
    """
    access = access_table(process, volumes)
    status = partial(process.leader.call, ROOT_STATUS, GetStatus(), timeout_s=20)
    gateway = Gateway(
        files=files,
        access=access,
        clock=process.time,
        expiry_clock=process.time.earliest,
        retention_clock=process.time.latest,
        threads=process.threads,
        entropy=process.entropy,
        hosts=Hosts(options.domains),
        proxies=TrustedProxies(options.proxies),
        diagnose=Health(process.member.name, partial(health_error, files), status).diagnose,
        root=process.leader,
    )
    answer = gateway.answer if main is None else relaying(gateway.answer, main, files)
    service = HttpService(
        meter.wrap(answer),
        name="s3",
        refuse=refuse,
        tls=options.tls,
        entropy=process.entropy,
        pass_on=children.pass_on if children else lambda _connection: False,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(access.run)
        await nursery.start(partial(listen, service))
        if main is None:
            nursery.start_soon(gateway.expiry.run)
            nursery.start_soon(gateway.migration.run)
            LOG.info("s3_served", addresses=[f"{host}:{port}" for host, port in service.addresses])
        ready(service, access)
        async with open_tasks() as finishing:
            if children is not None:
                finishing.start_soon(children.run, stopped, gateway.answer)
            await stopped.wait()
            gateway.streams.stop()
            await service.stop(stop_s)
        nursery.cancel_scope.cancel()
