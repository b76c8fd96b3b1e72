"""Assembles the process of `cfs serve console`."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path

import trio

from cfs.core.api.methods import ROOT_WEB
from cfs.core.api.root import MakeWebCertificate, WebCertificate
from cfs.core.errors import Unavailable
from cfs.fs.console import launcher
from cfs.fs.console.cluster import Cluster
from cfs.fs.console.handler import Handler, refuse
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.gateway import supervisor
from cfs.fs.gateway.https import ClusterCertificate
from cfs.fs.node import logs, processes
from cfs.net.http.service import Service
from cfs.net.log import LOG

CONNECTIONS_MAX = 256
CERTIFICATE_S = 60.0
"""How long the server waits at startup for the cluster to issue its certificate."""
Tls = Callable[[], ssl.SSLContext]


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """Where and how the console listens."""

    host: str
    port: int
    domains: tuple[str, ...] = ()
    tls: Tls | None = None
    """The operator's certificate. Without one, the cluster's CA issues it, except on loopback."""
    descriptor: int | None = None
    """An inherited listening socket, which replaces `host` and `port`."""


async def serve(directory: Path, endpoint: Endpoint, nursery: trio.Nursery) -> None:
    """Start the console's tasks in `nursery`. Raises ProcessError."""
    run = launcher.run_directory(directory)
    (launcher.claim if endpoint.descriptor is None else processes.claim)(run)
    cluster = Cluster(directory)
    host, port, listener = endpoint.host, endpoint.port, None
    if endpoint.descriptor is not None:
        section = replace(cluster.process.configuration.log, file="console.log")
        logs.configure(section, run)
        listener = socket.socket(fileno=endpoint.descriptor)
        listener.setblocking(False)
        host, port = listener.getsockname()[:2]
    if host in {"", "0.0.0.0", "::"}:  # noqa: S104 - a comparison
        host = ""
    names, tls = [*endpoint.domains, host or socket.gethostname(), "localhost"], endpoint.tls
    scheme = "http" if tls is None and _is_loopback(host) else "https"
    url = f"{scheme}://{f'[{names[0]}]' if ':' in names[0] else names[0]}:{port}"
    if listener is None:  # with a domain, a proxy may spread a session over several consoles
        tokens = LocalTokens.create(run, enabled=scheme == "http" and not endpoint.domains)
    else:
        tokens = LocalTokens.load(run)
    await cluster.start(nursery)
    if not _is_loopback(host):
        from cfs.fs.node.s3_service import names_of  # noqa: PLC0415 - slow import

        names = [name for name in await names_of(host, endpoint.domains) if "*" not in name]
        tls = tls or await _cluster_certificate(cluster, names, nursery)
    service = Service(
        Handler(cluster, names, tokens).answer,
        name="console",
        refuse=refuse,
        tls=tls,
        log_level="debug",
        connections_max=CONNECTIONS_MAX,
    )
    if listener is not None:
        await nursery.start(service.serve, [listener])
    else:
        try:
            await nursery.start(service.run, endpoint.host, port)
        except Unavailable as error:
            message = f"{error}; 'ss -ltnp' shows which process uses the port"
            raise processes.ProcessError(message) from None
        launcher.publish(run, url)
    LOG.info("console_serving", url=url)
    supervisor.notify_ready()


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


async def _cluster_certificate(cluster: Cluster, names: list[str], nursery: trio.Nursery) -> Tls:
    process = cluster.process

    async def issue(request: MakeWebCertificate) -> WebCertificate:
        reply: WebCertificate = await process.leader.call(
            ROOT_WEB, request, timeout_s=CERTIFICATE_S
        )
        return reply

    certificate = ClusterCertificate(
        names, issue, lambda: process.view.map.authority, process.clock
    )
    process.view.watch(lambda _map: certificate.check_authority())
    await nursery.start(certificate.run)
    return certificate.context
