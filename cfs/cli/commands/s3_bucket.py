"""`cfs s3 bucket`: create buckets for users, map them to directories and publish them."""

from __future__ import annotations

import errno
import json
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_root, run_once
from cfs.cli.commands.snapshot import WIDTH, call_admin
from cfs.cli.gateway_volumes import (
    OnlyVolume,
    cluster_path,
    warn_about_gateways,
    with_volume,
)
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.mounted import locate
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console
from cfs.cli.propagation import wait_for_gateways
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.volumes import DEFAULT_NAME, check_name, path_of, split_path
from cfs.core.errors import FsError, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import Identity, identity_of

app = typer.Typer(
    help="Create buckets, map them to directories, or make them public.",
    no_args_is_help=True,
)
Name = Annotated[str, typer.Argument(help="The bucket name.")]
Volume = Annotated[str, typer.Option("--volume", help="The bucket's volume. Default: default.")]


@app.command()
def create(
    name: Name,
    user: Annotated[str, typer.Option("--user", help="Owner's name or uid. Default: you.")] = "",
    group: Annotated[str, typer.Option("--group", help="Group. Default: the owner's group.")] = "",
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create a bucket for a user.

    Use this for users who cannot create directories in the root of their volume. The bucket is the
    directory /NAME there, and `cfs s3 defaults` determines whether it is private.
    """
    owner = identity_of(user, group)
    if volume not in ("", DEFAULT_NAME):
        call_admin(directory, admin.VolumeList(name=check_name(volume)))  # names an unknown one
    make = partial(_create_directory, volume=volume or DEFAULT_NAME, private=_is_private(directory))
    run_once(make, directory, name, owner)
    message = f"bucket {one_line(name)} belongs to {one_line(owner['user'])}"
    report("created", message, as_json=as_json, name=name, **owner)


async def _create_directory(
    directory: Path, name: str, owner: Identity, *, volume: str, private: bool
) -> None:
    from cfs.fs.gateway.s3.auth import grants  # noqa: PLC0415 - slow import
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - slow import

    mode = 0o700 if private else 0o755
    async with open_files(directory) as files:
        root = await files.walk(path_of(volume))
        try:
            attr = await files.mkdir(
                root.ino, name.encode(), mode, uid=owner["uid"], gid=owner["gid"]
            )
        except FsError as error:
            if error.errno != errno.EEXIST:
                raise
            raise Refused(
                f"{name} already exists; to change its owner, use chown on a mount"
            ) from None
        if private:
            await grants.apply(files, attr, grants.PRIVATE, None)


def _is_private(directory: Path) -> bool:
    """Return whether new S3 buckets are private, using an RPC that every release supports."""
    access = call_root(directory, ROOT_KEYS, GetVolumeKeys(access=True)).access
    return access is not None and bool(access.private)


async def _publish(directory: Path, bucket: admin.S3BucketRow, others: list[str]) -> None:
    """Tie an S3 bucket's public access to the directory that holds its objects.

    Bind a public bucket to its current directory, or to the first one created later.
    """
    from cfs.fs.gateway.s3.auth import publication  # noqa: PLC0415 - slow import
    from cfs.fs.gateway.s3.objects.bucket_paths import resolve  # noqa: PLC0415 - slow import
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - slow import

    async with open_files(directory) as files:
        root = (await files.walk(path_of(bucket.volume))).ino
        if (found := await resolve(files, root, bucket.path or bucket.name)) is not None:
            await publication.bind(files, root, bucket.name, found.attr.ino)
            others = [*others, bucket.name]
        await publication.unbind_others(files, root, others)


@app.command("set")
def set_bucket(
    name: Name,
    path: Annotated[
        Path | None,
        typer.Option(
            "--path", help="The directory to serve as this bucket: on a mount, or in the --volume."
        ),
    ] = None,
    public: Annotated[
        bool | None,
        typer.Option("--public/--private", help="Allow or forbid anonymous reads."),
    ] = None,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Map a bucket to a directory, or make it public or private.

    Settings that you omit are unchanged. --public allows anonymous listing and reading of the
    current objects, except files and directories whose permissions were restricted on a mount.
    Public access ends with --private, or when the bucket's directory is removed.
    """
    if path is None and public is None:
        raise ConfigurationError("nothing to change: give --path, --public or --private")
    inside = None
    if path is not None:
        volume, inside = split_path(cluster_path(path, volume) if volume else locate(path).inside)
    volume = "" if volume == DEFAULT_NAME else volume  # which leaders of older releases refuse
    call_admin(directory, admin.S3BucketSet(name=name, path=inside, public=public, volume=volume))
    warn_about_gateways(directory, "s3", volume)
    wait_for_gateways()
    buckets = _with_settings(directory, volume or DEFAULT_NAME)
    updated = next(bucket for bucket in buckets if bucket.name == name)
    if updated.public:
        others = [bucket.name for bucket in buckets if bucket.public and bucket.name != name]
        run_once(_publish, directory, updated, others)
    message = f"bucket {one_line(name)} is {_where(updated)}, access: {_readers(updated)}"
    report("set", message, as_json=as_json, **admin.plain(updated))


@app.command("list")
def list_buckets(
    volume: OnlyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the buckets that have settings.

    Other directories in a volume's root are buckets too, but are not listed here.
    """
    buckets = _with_settings(directory, volume)
    if as_json:
        typer.echo(json.dumps([admin.plain(bucket) for bucket in buckets], indent=2))
        return
    columns, rows = with_volume(
        ("bucket", "directory", "access"),
        [(bucket.name, _where(bucket), _readers(bucket)) for bucket in buckets],
        [bucket.volume for bucket in buckets],
    )
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*row)
    Console(width=WIDTH).print(table)


@app.command()
def remove(
    name: Name,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Remove a bucket's settings, keeping its directory and files."""
    call_admin(directory, admin.S3BucketRemove(name=name, volume=volume))
    wait_for_gateways()
    message = f"removed the settings of bucket {one_line(name)}; its files are unchanged"
    report("removed", message, as_json=as_json, name=name)


def _with_settings(directory: Path, volume: str) -> list[admin.S3BucketRow]:
    """Return the buckets with settings in one volume, or in all if none is named."""
    buckets = call_admin(directory, admin.S3BucketList()).buckets
    return [bucket for bucket in buckets if volume in ("", bucket.volume)]


def _where(bucket: admin.S3BucketRow) -> str:
    return one_line(bucket.path or f"/{bucket.name}")


def _readers(bucket: admin.S3BucketRow) -> str:
    return "public read" if bucket.public else "keys only"
