"""`cfs cluster`: create a cluster, and rotate its certificate authority (CA)."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import authority, units
from cfs.cli.calls import call_root
from cfs.cli.location import OneAdministrator
from cfs.cli.output.placement import Domain
from cfs.cli.output.report import Events, report
from cfs.core import levels
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.api.root import GetVolumeKeys
from cfs.core.errors import Refused
from cfs.fs.disk.whole import make_directory, move_directory
from cfs.fs.display.escaping import one_line, quoted
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import address
from cfs.fs.node.configuration import (
    Configuration,
    LogSection,
    NodeSection,
    write_configuration,
)
from cfs.fs.node.quantity import check_port, parse_host, parse_name, parse_profile
from cfs.fs.root.bootstrap import (
    PLACEMENT_COUNT,
    SHARD_COUNT,
    Plan,
    PrimarySite,
    create_cluster,
)
from cfs.net.system import SystemClock, SystemEntropy

app = typer.Typer(help="Create a cluster, or rotate its CA.", no_args_is_help=True)
Level = Annotated[
    int | None,
    typer.Option(
        min=levels.OLDEST,
        max=levels.newest(),
        help="Feature level, for running beside older software. "
        "Default: the newest, or the primary's with --follow.",
    ),
]


@app.callback()
def cluster() -> None:
    """Create a cluster, or rotate its CA."""


@app.command()
def init(
    directory: Annotated[Path, typer.Option("--dir", help="Directory of the first metadata node.")],
    host: Annotated[str, typer.Option(help="Address at which other machines reach this node.")],
    port: Annotated[int, typer.Option(help="Port to listen on.")],
    admin: Annotated[
        Path | None, typer.Option(help="Administrator's directory to create. Default: DIR/admin.")
    ] = None,
    name: Annotated[str, typer.Option(help="Name of the cluster.")] = "cfs",
    node: Annotated[str, typer.Option(help="Name of this node.")] = "meta1",
    domain: Domain = "",
    profile: Annotated[str, typer.Option(help="Erasure coding profile: DATA+PARITY.")] = "2+1",
    shards: Annotated[
        int,
        typer.Option(help="Initial number of metadata shards. 1 keeps inode numbers below 2^32."),
    ] = SHARD_COUNT,
    groups: Annotated[
        int, typer.Option(help="Initial number of placement groups.")
    ] = PLACEMENT_COUNT,
    log_file: Annotated[str, typer.Option(help="Log file. Default: standard error.")] = "",
    follow: Annotated[
        Path | None,
        typer.Option(
            help="Create a secondary site from this `cfs site invite` file (- for stdin)."
        ),
    ] = None,
    start: units.Start = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    level: Level = None,
) -> None:
    """Create a cluster and its first metadata node.

    Run this once, on the first machine. It also creates the CA, the encryption keys and an
    administrator's directory. Start the node with --start or `cfs serve meta`, then add machines
    with `cfs node token` and `cfs node join`.
    """
    started = units.units_of({"meta": directory}) if start else []
    followed = None if follow is None else join_primary(directory, name, follow)
    if followed is not None:
        shards = followed.shard_count
    admin_dir = create(
        directory=directory,
        host=host,
        port=port,
        admin=admin,
        name=name,
        node=node,
        domain=domain,
        profile=profile,
        shards=shards,
        groups=groups,
        log_file=log_file,
        followed=followed,
        level=level,
    )
    report(
        "created",
        f"created cluster {one_line(name)}, profile {profile}, {shards} shards\n"
        f"  first metadata node  {quoted(directory)}   "
        f"start it: cfs serve meta --dir {quoted(directory)}\n"
        f"  administrator        {quoted(admin_dir)}\n"
        f"  save {quoted(directory / 'master.key')} and {quoted(admin_dir)} off this machine now: "
        "the key decrypts all data, and the directory is needed to add machines",
        as_json=as_json,
        name=name,
        profile=profile,
        shards=shards,
        directory=directory,
        admin=admin_dir,
        master_key=directory / "master.key",
    )
    warning = address.warning(parse_host(host))
    if warning:
        typer.echo(f"! {warning}", err=True)
    if started:
        units.start(started, as_json=as_json)


@app.command("rotate-ca")
def rotate_ca(
    directory: OneAdministrator,
    wait_s: Annotated[
        float, typer.Option(help="Seconds to wait for nodes and clients at each step.")
    ] = 60.0,
    shut_out: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--shut-out", help="Proceed even if that evicts offline or slow clients."),
    ] = False,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Rotate the certificate authority (CA) without downtime.

    Use this if a metadata node may have been compromised. The cluster first trusts a new CA, then
    issues certificates from it, and finally retires the old CA. Certificates renew automatically.
    The command waits for all nodes, the other site and all clients with an open session, and names
    those that do not follow. Other members that are offline during the rotation must join again.
    HTTPS clients need the new CA. If the command is refused or interrupted, run it again.

    After a leak, use --shut-out, which waits only 10 s for clients and 50 s for the other site at
    each step. An evicted mount loses its unsynced data, and must join again. If either site is
    evicted, the secondary must be rebuilt.
    """
    for event, version, meaning in authority.rotate(directory, wait_s=wait_s, shut_out=shut_out):
        message = f"CA {version}: {meaning}"
        report(event, message, as_json=as_json, authority=version)
    if not as_json:
        typer.echo("back up the metadata now: nodes no longer trust the CA in earlier backups")


def join_primary(directory: Path, name: str, invitation: Path) -> PrimarySite:
    """Register with a primary site for replication; return the settings its secondary inherits."""
    # These imports take half a second, and only --follow needs them.
    from cfs.cli.joining import read_token  # noqa: PLC0415
    from cfs.fs.node import site_link  # noqa: PLC0415

    NodeDirectory(directory).require_empty()
    site_dir = directory / site_link.DIRECTORY
    link = site_link.enrol(read_token("", invitation), site_dir, name)
    keys = call_root(site_dir, ROOT_KEYS, GetVolumeKeys())
    return site_link.inherited(site_dir, name, link, keys)


def create(
    *,
    directory: Path,
    host: str,
    port: int,
    admin: Path | None,
    name: str,
    node: str,
    domain: str,
    profile: str,
    shards: int,
    groups: int,
    log_file: str,
    followed: PrimarySite | None = None,
    level: int | None = None,
) -> Path:
    """Create a cluster and its configuration, and return the administrator's directory."""
    host = parse_host(host)
    plan = Plan(
        cluster=parse_name(name, "cluster name"),
        node=parse_name(node, "node name"),
        host=host,
        port=check_port(port),
        domain=domain,
        profile=parse_profile(profile),
        shard_count=shards if followed is None else followed.shard_count,
        placement_count=groups,
        followed=followed,
        level=level or (levels.newest() if followed is None else followed.level),
    )
    if admin is not None and admin.exists() and (not admin.is_dir() or any(admin.iterdir())):
        raise Refused(f"{admin} already exists; specify a new directory with --admin")
    create_cluster(directory, plan, clock=SystemClock(), entropy=SystemEntropy())
    return finish_creation(directory, admin, log_file)


def finish_creation(directory: Path, admin: Path | None, log_file: str) -> Path:
    """Configure a new cluster's first node and administrator, and return the latter's directory."""
    member = NodeDirectory(directory).membership()
    node = NodeSection(
        name=member.name, role="meta", host=member.host, port=member.port, domain=member.domain
    )
    write_configuration(directory, Configuration(node=node, log=LogSection(file=log_file)))
    admin_dir = directory / "admin"
    write_configuration(admin_dir, Configuration(node=NodeSection(name="admin", role="admin")))
    if admin is not None:
        make_directory(admin.parent, mode=0o755)
        move_directory(admin_dir, admin)
        admin_dir = admin
    return admin_dir
