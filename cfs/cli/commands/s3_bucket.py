"""`cfs s3 bucket`: buckets that are more than a directory in the root of the file system."""

from __future__ import annotations

import errno
import json
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.ask import ask_root, run_once
from cfs.cli.commands.snapshot import WIDTH, ask_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.mounted import place_of
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.settling import wait_for_gateways
from cfs.core.api import admin
from cfs.core.api.root import GetVolumeKeys
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import Identity, identity_of

app = typer.Typer(
    help="Buckets for users who cannot make them, elsewhere than in the root, or for everybody.",
    no_args_is_help=True,
)
Name = Annotated[str, typer.Argument(help="The bucket.")]


@app.command()
def create(
    name: Name,
    user: Annotated[str, typer.Option("--user", help="Whose it is, by name or number.")] = "",
    group: Annotated[str, typer.Option("--group", help="Its group; usual: the user's own.")] = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Make a bucket, the directory NAME in the root of the file system, for a user.

    The bucket is private if `cfs s3 defaults` says so.
    """
    owner = identity_of(user, group)
    run_once(partial(_make, private=_is_private(directory)), directory, name, owner)
    said = f"bucket {one_line(name)} belongs to {one_line(owner['user'])}"
    report("created", said, as_json=as_json, name=name, **owner)


async def _make(directory: Path, name: str, owner: Identity, *, private: bool) -> None:
    from cfs.fs.gateway.s3.auth import grants  # noqa: PLC0415 - likewise
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - a whole client

    mode = 0o700 if private else 0o755
    async with open_files(directory) as files:
        try:
            attr = await files.mkdir(
                ROOT_INO, name.encode(), mode, uid=owner["uid"], gid=owner["gid"]
            )
        except FsError as error:
            if error.errno != errno.EEXIST:
                raise
            raise Refused(
                f"{name} is there already; chown(1) on a mount changes whose it is"
            ) from None
        if private:
            await grants.apply(files, attr, grants.PRIVATE, None)


def _is_private(directory: Path) -> bool:
    """Read the cluster's default as gateways do, which a leader of any release answers."""
    access = ask_root(directory, "root.keys", GetVolumeKeys(access=True)).access
    return access is not None and bool(access.private)


async def _publish(directory: Path, bucket: admin.S3BucketRow, others: list[str]) -> None:
    """Tie a public bucket to its present directory, or to the first one if it has none yet."""
    from cfs.fs.gateway.s3.auth import publication  # noqa: PLC0415 - likewise
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - a whole client

    async with open_files(directory) as files:
        try:
            attr = await files.walk(bucket.path or f"/{bucket.name}")
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
        else:
            await publication.bind(files, bucket.name, attr.ino)
            others = [*others, bucket.name]
        await publication.unbind_others(files, others)


@app.command("set")
def set_bucket(
    name: Name,
    path: Annotated[
        Path | None, typer.Option("--path", help="A directory on a mount: this is the bucket.")
    ] = None,
    public: Annotated[
        bool | None,
        typer.Option("--public/--private", help="Whether anybody may read, without a key."),
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Say which directory a bucket is, or let everybody read it; the rest stays as it is.

    --public opens the listing and the current objects, except files and directories that were
    closed on a mount. It ends when the bucket's directory is removed.
    """
    if path is None and public is None:
        raise ConfigurationError("nothing to change: give --path, --public or --private")
    inside = None if path is None else place_of(path).inside
    ask_admin(directory, admin.S3BucketSet(name=name, path=inside, public=public))
    wait_for_gateways()
    known = ask_admin(directory, admin.S3BucketList()).buckets
    shown = next(bucket for bucket in known if bucket.name == name)
    if shown.public:
        others = [bucket.name for bucket in known if bucket.public and bucket.name != name]
        run_once(_publish, directory, shown, others)
    said = f"bucket {one_line(name)} is {_where(shown)}, for {_readers(shown)}"
    report("set", said, as_json=as_json, **admin.plain(shown))


@app.command("list")
def list_buckets(directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List buckets with settings; others are the directories in the root."""
    found = ask_admin(directory, admin.S3BucketList()).buckets
    if as_json:
        typer.echo(json.dumps([admin.plain(bucket) for bucket in found], indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("bucket", "directory", "for"):
        table.add_column(column, overflow="fold")
    for bucket in found:
        table.add_row(bucket.name, _where(bucket), _readers(bucket))
    Console(width=WIDTH).print(table)


@app.command()
def remove(name: Name, directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Forget a bucket's settings; its directory and files stay."""
    ask_admin(directory, admin.S3BucketRemove(name=name))
    wait_for_gateways()
    said = f"the settings of bucket {one_line(name)} are gone, its files are where they were"
    report("removed", said, as_json=as_json, name=name)


def _where(bucket: admin.S3BucketRow) -> str:
    return one_line(bucket.path or f"/{bucket.name}")


def _readers(bucket: admin.S3BucketRow) -> str:
    return "everybody to read" if bucket.public else "keys only"
