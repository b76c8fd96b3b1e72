"""`cfs s3`: access keys and buckets of the S3 gateways."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.ask import ask_root
from cfs.cli.commands import s3_bucket
from cfs.cli.commands.snapshot import WIDTH, ask_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.cli.settling import wait_for_gateways
from cfs.core.api import admin
from cfs.core.api.root import GetMap
from cfs.core.api.s3 import READ, WRITE
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.s3_identity import identity_of

app = typer.Typer(help="Access keys and buckets of the S3 gateways.", no_args_is_help=True)
keys = typer.Typer(help="Access keys: who may use the file system by S3.", no_args_is_help=True)
app.add_typer(keys, name="key")
app.add_typer(s3_bucket.app, name="bucket")


@app.command("ca")
def show_authority(directory: Administrator = ADMIN) -> None:
    """Print whom programs must trust to speak with `cfs serve gateway --https`, as PEM."""
    ask_root(directory, "root.map", GetMap(have_epoch=0))  # who comes with an old one gets the new
    typer.echo(NodeDirectory(directory).identity().ca_bundle.decode(), nl=False)


@app.command()
def defaults(
    private: Annotated[
        bool | None,
        typer.Option("--private/--shared", help="Whether new buckets are private to their owner."),
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show or choose whether new buckets are private.

    New clusters are private, and S3 ACLs apply in them. With --shared, as in clusters created by
    older releases, every user can read new buckets and objects, and ACLs are disabled unless a
    bucket's ownership controls enable them. Existing files keep their permissions.
    """
    request = admin.S3DefaultsShow() if private is None else admin.S3DefaultsSet(private=private)
    found = ask_admin(directory, request).private
    if private is not None:
        wait_for_gateways()
    message = "private to their owner" if found else "shared: every user can read them"
    outcome = "shown" if private is None else "set"
    report(outcome, f"new buckets are {message}", as_json=as_json, private=found)


@keys.command("create")
def create_key(
    user: Annotated[
        str, typer.Option("--user", help="A user, by name or number: the key acts as him.")
    ] = "",
    group: Annotated[
        str, typer.Option("--group", help="The group of new files; usual: the user's own.")
    ] = "",
    read: Annotated[
        list[str] | None, typer.Option("--read", help="Only this bucket, to read; repeatable.")
    ] = None,
    write: Annotated[
        list[str] | None,
        typer.Option("--write", help="Only this bucket, to read and write; repeatable."),
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Make an access key; its secret is shown once.

    Files are read and written as by its user on a mount. Without --read and --write it opens every
    bucket that the user may enter.
    """
    made = new_key(directory, user, group, read or [], write or [])
    if as_json:
        typer.echo(json.dumps(admin.plain(made), indent=2))
        return
    typer.echo(f"access key  {made.access}\nsecret key  {made.secret}")


def new_key(
    directory: Path, user: str = "", group: str = "", read: list[str] | None = None,
    write: list[str] | None = None,
) -> admin.S3Secret:  # fmt: skip
    """Make a key for a user of this machine, or whoever types."""
    identity = identity_of(user, group)
    grants = dict.fromkeys(read or [], READ) | dict.fromkeys(write or [], WRITE)
    return ask_admin(directory, admin.S3KeyCreate(**identity, grants=grants))


@keys.command("list")
def list_keys(directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List access keys, without their secrets."""
    found = ask_admin(directory, admin.S3KeyList()).keys
    if as_json:
        known = map(admin.plain, found)
        typer.echo(json.dumps([{k: v for k, v in f.items() if k != "secret"} for f in known]))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in ("access key", "user", "buckets", "made"):
        table.add_column(column, no_wrap=column != "buckets")
    for key in found:
        grants = ", ".join(f"{name} ({may})" for name, may in key.grants.items())
        made = datetime.fromtimestamp(key.created_ms / 1000, UTC)
        table.add_row(
            key.access, one_line(key.user), grants or "as the user may",
            f"{made:%Y-%m-%d %H:%M}",
        )  # fmt: skip
    Console(width=WIDTH).print(table)


@keys.command("remove")
def remove_key(
    access: Annotated[str, typer.Argument(help="The access key.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Remove an access key; it returns when gateways refuse the key."""
    ask_admin(directory, admin.S3KeyRemove(access=access))
    wait_for_gateways()
    said = f"{one_line(access)} is removed; no gateway takes it any more"
    report("removed", said, as_json=as_json, access=access)
