"""The options and checks for volumes that the S3, NFS and SMB commands share."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Annotated

import typer

from cfs.cli.calls import call_root
from cfs.cli.commands.status import fetch
from cfs.cli.mounted import locate, path_inside
from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_MAP, ROOT_RENEW
from cfs.core.api.root import GetMap, RenewCertificate
from cfs.core.api.volumes import DEFAULT_NAME, DEFAULT_SCOPE, check_name, path_of, split_path
from cfs.core.errors import CfsError, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.quantity import ConfigurationError

PathVolume = Annotated[
    str, typer.Option("--volume", help="Take the path from the root of this volume.")
]
OnlyVolume = Annotated[str, typer.Option("--volume", help="List only those of this volume.")]


def cluster_path(path: Path, volume: str) -> str:
    """Return the path from the root of CFS for one on a mount, or from the root of a volume."""
    if not volume:
        return path_inside(path)
    with suppress(Refused):
        if split_path(inside := locate(path).inside)[0] == volume:
            return inside
    if not path.is_absolute():
        raise ConfigurationError(
            f"{path} is not on a mount of the volume {volume}; give its path from its root"
        )
    if volume == DEFAULT_NAME and split_path(str(path))[0] != volume:
        raise ConfigurationError(f"{path} is not in the default volume; omit --volume")
    return str(PurePosixPath(path_of(check_name(volume)), *path.parts[1:]))


def with_volume(
    columns: tuple[str, ...], rows: list[tuple[str, ...]], volumes: list[str]
) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Add a column for the volume to a table, unless all rows are of the default volume."""
    if set(volumes) <= {DEFAULT_NAME}:
        return columns, rows
    return (*columns, "volume"), [(*row, name) for row, name in zip(rows, volumes, strict=True)]


def warn_about_gateways(directory: Path, protocol: str, volume: str) -> None:
    """Name the gateways that will not serve what was just set up for a volume, or their lack."""
    is_default = volume in ("", DEFAULT_NAME)
    if is_default and protocol == "s3":  # a mount may serve it, which the status does not show
        return
    with suppress(CfsError):  # the change is made, and its result must still be shown
        status = fetch(directory)
        serving = [g for g in status.gateways if any(s.protocol == protocol for s in g.services)]
        for name in (one_line(g.name) for g in serving if not (is_default or g.all_volumes)):
            advice = f"run cfs gateway allow-volumes {name}, then restart the gateway"
            typer.echo(f"! gateway {name} can serve only the default volume: {advice}", err=True)
        if not serving:
            scope = "" if is_default else " for volumes"
            typer.echo(
                f"! no gateway serves {protocol.upper()}{scope} yet: start one with --{protocol}; "
                f"see docs/{protocol}.md",
                err=True,
            )


def claim_all_volumes(directory: Path) -> None:
    """Exchange a gateway's certificate if `cfs gateway allow-volumes` has allowed that.

    This must precede the gateway's start, because a connection keeps the scope that it began with.
    """
    from cfs.fs.membership.renewal import renewed  # noqa: PLC0415 - slow import
    from cfs.net.certificates import make_request, new_key  # noqa: PLC0415 - slow import

    home = NodeDirectory(directory)
    member = home.membership()
    if member.role != Role.GATEWAY or home.identity().subject.scope != DEFAULT_SCOPE:
        return
    with suppress(CfsError):  # it is not allowed, or the start reports the same error
        cluster = call_root(directory, ROOT_MAP, GetMap(have_epoch=0)).map
        if cluster is not None and cluster.level >= levels.VOLUMES:
            key = new_key()
            request = RenewCertificate(csr=make_request(key), all_volumes=True)
            home.write_identity(*renewed(member, key, call_root(directory, ROOT_RENEW, request)))
