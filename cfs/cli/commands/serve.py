"""`cfs serve ROLE`: run a node in the foreground until SIGTERM, importing only that role."""

from __future__ import annotations

import importlib
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import trio
import typer

from cfs.cli.cache_options import CacheDir, CacheSize
from cfs.cli.commands.serve_csi import csi
from cfs.cli.commands.serve_csi_node import csi_mounts, csi_node
from cfs.cli.metrics_option import Metrics
from cfs.cli.units import BASE_DIRECTORY
from cfs.core.api.cluster import Role
from cfs.core.errors import Malformed, Refused
from cfs.fs.disk.advice import one_line
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.membership.directory import AWAITS_MAP, NodeDirectory
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.node import processes
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.capabilities import drop_network_capabilities
from cfs.fs.node.children import exit_with_main_process
from cfs.fs.node.crash import allow_crash
from cfs.fs.node.malloc import METADATA
from cfs.fs.node.process import Process, configuration_of, run_until_signal
from cfs.fs.node.quantity import ConfigurationError, parse_address, parse_host
from cfs.fs.node.readdress import apply_section
from cfs.fs.node.stopping import exit_without

if TYPE_CHECKING:
    from cfs.fs.gateway.https import FileCertificate
    from cfs.fs.node.configuration import Configuration
    from cfs.fs.node.gateway_node import Builder
    from cfs.fs.node.meta_node import MetaNode
    from cfs.fs.node.s3_service import Endpoint
    from cfs.fs.node.storage_node import StorageNode

app = typer.Typer(help="Run a node or gateway in the foreground.", no_args_is_help=True)

Directory = Annotated[Path, typer.Option("--dir", help="The node's directory.")]
Certificate = Annotated[
    Path | None, typer.Option(help="Serve HTTPS with this PEM certificate; see also --key.")
]
CertificateKey = Annotated[Path | None, typer.Option(help="PEM file with the certificate's key.")]
TrustedProxy = Annotated[
    list[str] | None,
    typer.Option(
        help="Address or network of a load balancer whose X-Forwarded-For and "
        "X-Forwarded-Proto headers are trusted. Repeatable."
    ),
]
S3Processes = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=64,
        help="Serve S3 with this many processes. Default: 1 to 8, by the cores and the memory.",
    ),
]
ChildNumber = Annotated[int, typer.Option(hidden=True, help="Run as this child of a gateway.")]
SharedRates = Annotated[
    int, typer.Option(hidden=True, help="The inherited file of the volumes' limits.")
]
Relay = Annotated[int, typer.Option(hidden=True, help="The inherited socket to the main process.")]


@app.command()
def meta(
    directory: Directory,
    metrics: Metrics = "",
    shard_process: Annotated[  # noqa: FBT002
        bool, typer.Option("--shard-process", hidden=True, help="Run as a child of the node.")
    ] = False,
) -> None:
    """Run a metadata node."""
    if shard_process:
        _shard_process(directory, send_metrics=bool(metrics))
        return
    _require(directory, "meta")
    _apply_address(directory)
    kind: type[MetaNode] = importlib.import_module("cfs.fs.node.meta_node").MetaNode
    _run_meta(directory, partial(kind, directory), metrics=metrics, prepare=_complete_restore)


async def _complete_restore(directory: Path) -> None:
    if RealStateFile(directory / AWAITS_MAP).read():
        first_start = importlib.import_module("cfs.fs.recovery.first_start")  # rarely needed
        await first_start.take_newer_state(Process(directory))


def _shard_process(directory: Path, *, send_metrics: bool) -> None:
    if not directory.name.isdecimal():
        raise Refused(f"{directory} is not a shard process's directory; use cfs node processes")
    node_directory = ProcessDirectory(directory.parent.parent, int(directory.name))
    module = importlib.import_module("cfs.fs.node.shard_process")
    ports = module.ShardPorts(node_directory)
    exit_with_main_process()
    build = partial(module.ShardProcess, node_directory.main.path, ports, send_metrics=send_metrics)
    _run_meta(directory, build, configuration=ports.configuration)


def _run_meta(
    directory: Path,
    build: Callable[[], MetaNode],
    *,
    metrics: str = "",
    configuration: Configuration | None = None,
    prepare: Callable[[Path], Awaitable[None]] | None = None,
) -> None:
    served: list[MetaNode] = []

    async def run(nursery: trio.Nursery) -> None:
        if prepare is not None:
            await prepare(directory)
        node = build()
        node.process.metrics = metrics or node.process.metrics
        allow_crash(node.process, nursery)
        served.append(node)
        await node.run(nursery)

    async def hand_over() -> None:
        for node in served:
            await node.hand_over()

    with _without_traceback(directory):
        try:
            run_until_signal(
                directory,
                run,
                name="meta",
                before_stop=hand_over,
                memory=METADATA,
                configuration=configuration,
            )
        finally:
            for node in served:
                node.release()


@app.command()
def upgrade() -> None:
    """Run this machine's upgrade agent.

    The unit cfs-upgrade runs this as root. The agent carries out `cfs admin upgrade start` on this
    machine, and only activates packages that the key in /etc/cfs/release.pub has signed.
    """
    importlib.import_module("cfs.fs.upgrade.agent").serve(BASE_DIRECTORY)


@app.command()
def storage(directory: Directory, metrics: Metrics = "") -> None:
    """Run a storage node."""
    _require(directory, "storage")
    _apply_address(directory)
    kind: type[StorageNode] = importlib.import_module("cfs.fs.node.storage_node").StorageNode

    async def run(nursery: trio.Nursery) -> None:
        node = kind(directory)
        node.service.on_stuck = partial(exit_without, directory)
        node.process.metrics = metrics or node.process.metrics
        allow_crash(node.process, nursery)
        await node.run(nursery)

    with _without_traceback(directory):
        run_until_signal(directory, run, name="storage")


@app.command()
def gateway(
    directory: Directory,
    s3: Annotated[
        str, typer.Option("--s3", help="Serve S3 at HOST:PORT, or :PORT for all addresses.")
    ] = "",
    nfs: Annotated[bool, typer.Option("--nfs", help="Serve NFSv3.")] = False,  # noqa: FBT002
    nfs_listen: Annotated[
        str, typer.Option(help="HOST:PORT for NFS and its side protocols. Default: :2049.")
    ] = "",
    no_portmapper: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--no-portmapper", help="Leave port 111 alone; NFS clients cannot lock."),
    ] = False,
    smb: Annotated[  # noqa: FBT002
        bool, typer.Option("--smb", help="Serve SMB3 with Samba. Needs root.")
    ] = False,
    smb_listen: Annotated[str, typer.Option(help="IP:PORT for SMB. Default: :445.")] = "",
    certificate: Certificate = None,
    key: CertificateKey = None,
    https: Annotated[  # noqa: FBT002
        bool, typer.Option("--https", help="Serve HTTPS with a certificate from the cluster's CA.")
    ] = False,
    domain: Annotated[
        list[str] | None,
        typer.Option(help="Domain for virtual-hosted buckets (BUCKET.DOMAIN). Repeatable."),
    ] = None,
    trusted_proxy: TrustedProxy = None,
    s3_processes: S3Processes = None,
    metrics: Metrics = "",
    cache_dir: CacheDir = "",
    cache_size: CacheSize = "",
    s3_process: ChildNumber = 0,
    shared_rates: SharedRates = 0,
    relay: Relay = 0,
) -> None:
    """Run a gateway for any of S3, NFS and SMB.

    The gateway serves the same files as a mount. Grant access with `cfs s3 key create`,
    `cfs nfs export add`, or `cfs smb share add` and `cfs smb user add`.
    """
    if not (nfs or smb):  # S3 has no service addresses
        drop_network_capabilities()
    cache = CacheSettings.parse(cache_dir, cache_size)
    builders: list[Builder] = []
    if s3:
        endpoint, words = _s3(s3, certificate, key, domain, trusted_proxy, https=https)
        if s3_process:
            child = importlib.import_module("cfs.fs.node.s3_process")
            run_child = partial(child.run, number=s3_process, rates=shared_rates, relay=relay)
            run_child(directory, endpoint, cache, send_metrics=bool(metrics))
            return
        words = ["serve", "gateway", "--dir", str(directory.absolute()), *words, *cache.words()]
        build = importlib.import_module("cfs.fs.node.s3_service").build_s3
        builders.append(partial(build, endpoint=endpoint, processes=s3_processes, arguments=words))
    elif certificate or key or https or domain or trusted_proxy:
        raise ConfigurationError("the HTTPS, domain and proxy options apply to S3; add --s3")
    elif s3_processes is not None:
        raise ConfigurationError("--s3-processes applies to S3; add --s3")
    builders += _file_protocols(
        nfs_listen, smb_listen, nfs=nfs, smb=smb, no_portmapper=no_portmapper
    )
    if not builders:
        raise ConfigurationError("the gateway has no protocol to serve; add --s3, --nfs or --smb")
    _require(directory, "gateway", "client")
    node = importlib.import_module("cfs.fs.node.gateway_node")

    async def run(nursery: trio.Nursery) -> None:
        await node.serve(nursery, directory, builders, metrics, cache)

    with _without_traceback(directory):
        importlib.import_module("cfs.cli.gateway_volumes").claim_all_volumes(directory)
        run_until_signal(directory, run, name="gateway")


@app.command()
def console(
    directory: Annotated[Path, typer.Option("--dir", help="An administrator's directory.")],
    listen: Annotated[
        str, typer.Option(help="HOST:PORT, or :PORT for all addresses.")
    ] = "127.0.0.1:7480",
    certificate: Certificate = None,
    key: CertificateKey = None,
    domain: Annotated[
        list[str] | None,
        typer.Option(help="A further host name under which users reach it. Repeatable."),
    ] = None,
    socket: Annotated[
        int | None, typer.Option(hidden=True, help="An inherited listening socket.")
    ] = None,
) -> None:
    """Run the web console and the admin API.

    Only loopback is served without TLS. Elsewhere the cluster's CA issues the certificate, unless
    you supply one. Users sign in with `cfs console`, and scripts with `cfs admin token create`.
    """
    if key and not certificate:
        raise ConfigurationError("--key belongs to a certificate; add --certificate")
    host, port = parse_address(listen)
    if NodeDirectory(directory).membership().role != Role.ADMIN:
        raise Refused(f"{directory} is not an administrator's directory; specify one with --dir")
    server = importlib.import_module("cfs.fs.console.server")
    endpoint = server.Endpoint(
        host=host,
        port=port,
        domains=tuple(parse_host(name).rstrip(".") for name in domain or ()),
        tls=None if certificate is None else _read(certificate, key).context,
        descriptor=socket,
    )
    run = partial(server.serve, directory, endpoint)
    with _without_traceback(directory):
        run_until_signal(directory, run, name="console", claim=False)


app.command()(csi)
app.command()(csi_node)
app.command()(csi_mounts)


def _file_protocols(
    nfs_listen: str, smb_listen: str, *, nfs: bool, smb: bool, no_portmapper: bool
) -> list[Builder]:
    builders = []
    if nfs:
        builders.append(_nfs(nfs_listen or ":2049", portmapper=not no_portmapper))
    elif nfs_listen or no_portmapper:
        raise ConfigurationError("--nfs-listen and --no-portmapper apply to NFS; add --nfs")
    if smb:
        service = importlib.import_module("cfs.fs.node.smb_service")
        builders.append(service.SmbBuilder(smb_listen or ":445"))
    elif smb_listen:
        raise ConfigurationError("--smb-listen applies to SMB; add --smb")
    return builders


def _nfs(listen: str, *, portmapper: bool) -> Builder:
    host, port = parse_address(listen)
    build = importlib.import_module("cfs.fs.node.nfs_service").build
    return partial(build, host=host, port=port, portmapper=portmapper)


def _s3(
    listen: str,
    certificate: Path | None,
    key: Path | None,
    domain: list[str] | None,
    trusted_proxy: list[str] | None,
    *,
    https: bool,
) -> tuple[Endpoint, list[str]]:
    """Return the S3 endpoint of these options, and the options again for a child process."""
    if https and certificate is not None:
        raise ConfigurationError("--https and --certificate exclude each other; omit one")
    host, port = parse_address(listen)
    domains = tuple(parse_host(name).removeprefix("*.").rstrip(".") for name in domain or ())
    try:
        proxies = tuple(ip_network(text, strict=False) for text in trusted_proxy or ())
    except ValueError as error:
        raise ConfigurationError(f"--trusted-proxy: {error}; write 10.0.0.0/24") from None
    tls = None if certificate is None else _read(certificate, key).context
    service = importlib.import_module("cfs.fs.node.s3_service")
    options = service.HttpOptions(domains=domains, tls=tls, proxies=proxies)
    endpoint = service.Endpoint(host=host, port=port, options=options, https=https)
    words = [f"--s3={listen}", *(["--https"] if https else [])]
    files = {"--certificate": certificate, "--key": key}
    words += [f"{option}={path.absolute()}" for option, path in files.items() if path]
    words += [f"--domain={name}" for name in domains]
    return endpoint, words + [f"--trusted-proxy={network}" for network in proxies]


def _read(certificate: Path, key: Path | None) -> FileCertificate:
    kind: type[FileCertificate] = importlib.import_module("cfs.fs.gateway.https").FileCertificate
    try:
        return kind(certificate, key)
    except Malformed as error:
        raise ConfigurationError(str(error)) from None


def _apply_address(directory: Path) -> None:
    if processes.running(directory) in (None, os.getpid()):  # otherwise the start is refused
        with _without_traceback(directory):
            apply_section(NodeDirectory(directory), configuration_of(directory).node)


def _require(directory: Path, *roles: str) -> None:
    member = NodeDirectory(directory).membership()
    if member.role not in roles:
        serving = member.role in (Role.META, Role.STORAGE, Role.GATEWAY)
        command = f"cfs serve {member.role}" if serving else "cfs mount"
        raise Refused(
            f"{directory} belongs to a {member.role} node, not a {roles[0]} node; use '{command}'"
        )


@contextmanager
def _without_traceback(directory: Path) -> Iterator[None]:
    """Report a node's disk or permission error as one line instead of a traceback."""
    try:
        yield
    except (OSError, BaseExceptionGroup) as error:
        message = one_line(error)
        if not message:
            raise
        raise processes.ProcessError(f"the node in {directory} cannot run ({message})") from None
