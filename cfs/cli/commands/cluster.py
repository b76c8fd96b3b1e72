"""`cfs cluster`: make a cluster and its first metadata node; replace its certificate authority."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import authority, units
from cfs.cli.location import OneAdministrator
from cfs.cli.output.placement import Domain
from cfs.cli.output.report import Events, report
from cfs.cli.output.screen import one_line, typed
from cfs.core.errors import Refused
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import address
from cfs.fs.node.configuration import (
    Configuration,
    LogSection,
    NodeSection,
    write_configuration,
)
from cfs.fs.node.quantity import host_of, name_of, parse_profile, port_of
from cfs.fs.root.bootstrap import (
    PLACEMENT_COUNT,
    SHARD_COUNT,
    Followed,
    Plan,
    create_cluster,
)
from cfs.net.system import SystemClock, SystemEntropy

app = typer.Typer(help="Make a cluster; replace its certificate authority.", no_args_is_help=True)


@app.callback()
def cluster() -> None:
    """Make a cluster; replace its certificate authority."""


@app.command()
def init(
    directory: Annotated[Path, typer.Option("--dir", help="Directory of the first meta node.")],
    host: Annotated[str, typer.Option(help="Address this node serves at.")],
    port: Annotated[int, typer.Option(help="Port this node serves at.")],
    admin: Annotated[
        Path | None, typer.Option(help="Where the administrator's identity goes.")
    ] = None,
    name: Annotated[str, typer.Option(help="Name of the cluster.")] = "cfs",
    node: Annotated[str, typer.Option(help="Name of this node.")] = "meta1",
    domain: Domain = "",
    profile: Annotated[str, typer.Option(help="Erasure profile: DATA+PARITY.")] = "2+1",
    shards: Annotated[
        int,
        typer.Option(help="Shards of the namespace, fixed; 1 keeps inode numbers below 2^32."),
    ] = SHARD_COUNT,
    groups: Annotated[int, typer.Option(help="Placement groups, fixed.")] = PLACEMENT_COUNT,
    log_file: Annotated[str, typer.Option(help="Log file; empty: standard error.")] = "",
    follow: Annotated[
        Path | None,
        typer.Option(help="File with an invitation (cfs site invite): follow that site; -: stdin."),
    ] = None,
    start: units.Start = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Make a cluster: authority, keys, first metadata node, administrator.

    Start it with `cfs serve meta`; let others join with `cfs node token` and `cfs node join`.
    """
    started = units.units_of({"meta": directory}) if start else []
    made = make(
        directory=directory, host=host, port=port, admin=admin, name=name, node=node,
        domain=domain, profile=profile, shards=shards, groups=groups, log_file=log_file,
        followed=None if follow is None else followed(directory, name, follow),
    )  # fmt: skip
    report(
        "created",
        f"made cluster {one_line(name)}, profile {profile}, {shards} shards\n"
        f"  first metadata node  {typed(directory)}   "
        f"start it: cfs serve meta --dir {typed(directory)}\n"
        f"  administrator        {typed(made)}\n"
        f"  save {typed(directory / 'master.key')} and {typed(made)} now, away from this machine: "
        "the key opens all data, the other lets machines in",
        as_json=as_json, name=name, profile=profile, shards=shards, directory=directory,
        admin=made, master_key=directory / "master.key",
    )  # fmt: skip
    doubt = address.warning(host_of(host))
    if doubt:
        typer.echo(f"! {doubt}", err=True)
    if started:
        units.start(started, as_json=as_json)


@app.command("rotate-ca")
def rotate_ca(
    directory: OneAdministrator,
    wait_s: Annotated[float, typer.Option(help="How long nodes may take for a step.")] = 60.0,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Replace the certificate authority while the cluster runs.

    Three steps: a second authority is trusted, it issues, the first is forgotten. Every node renews
    its certificate in between, by itself; the command waits for all of them. Clients and
    administrators that do not run meanwhile must join again. When it was interrupted, run it again.
    """
    for event, version, meaning in authority.rotate(directory, wait_s=wait_s):
        said = f"authority {version}: {meaning}"
        report(event, said, as_json=as_json, authority=version)
    if not as_json:
        typer.echo("back the metadata up now: nodes do not trust what older backups restore")


def followed(directory: Path, name: str, invitation: Path) -> Followed:
    """Become a member of the site that invites; give what the new cluster has from there."""
    # half a second of reading modules, for this alone
    from cfs.cli.joining import read_token  # noqa: PLC0415
    from cfs.fs.node import site_link  # noqa: PLC0415

    NodeDirectory(directory).require_empty()
    return site_link.enter(read_token("", invitation), directory / site_link.DIRECTORY, name)


def make(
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
    followed: Followed | None = None,
) -> Path:
    """Make the cluster and its configuration; give the administrator's directory."""
    host = host_of(host)
    plan = Plan(
        cluster=name_of(name, "name of a cluster"),
        node=name_of(node, "name of a node"),
        host=host,
        port=port_of(port),
        domain=domain,
        profile=parse_profile(profile),
        shard_count=shards if followed is None else followed.shard_count,
        placement_count=groups,
        followed=followed,
    )
    if admin is not None and admin.exists() and (not admin.is_dir() or any(admin.iterdir())):
        raise Refused(f"{admin} is there already; name a new directory with --admin")
    create_cluster(directory, plan, clock=SystemClock(), entropy=SystemEntropy())
    write_configuration(
        directory,
        Configuration(
            node=NodeSection(name=node, role="meta", host=host, port=port, domain=domain or node),
            log=LogSection(file=log_file),
        ),
    )
    made = directory / "admin"
    write_configuration(made, Configuration(node=NodeSection(name="admin", role="admin")))
    if admin is not None:
        admin.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
        if admin.exists():
            admin.rmdir()  # else it would go below
        shutil.move(made, admin)
        made = admin
    return made
