"""`cfs s3`: users, access keys and buckets of the S3 gateways."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import call_root
from cfs.cli.commands import s3_bucket, s3_import, s3_origins, s3_target, s3_users
from cfs.cli.commands.snapshot import WIDTH, call_admin
from cfs.cli.gateway_volumes import OnlyVolume, warn_about_gateways, with_volume
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import Console
from cfs.cli.propagation import wait_for_gateways
from cfs.cli.secret_input import SecretFile, read_secret_key
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_MAP
from cfs.core.api.root import GetMap
from cfs.core.api.s3 import READ, WRITE
from cfs.fs.display.escaping import one_line
from cfs.fs.local_s3.users import key_holder
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_duration

app = typer.Typer(help="Manage S3 users, access keys and buckets.", no_args_is_help=True)
keys = typer.Typer(help="Create, import, limit and remove S3 access keys.", no_args_is_help=True)
app.add_typer(keys, name="key")
app.add_typer(s3_users.users, name="user")
app.add_typer(s3_users.groups, name="group")
app.add_typer(s3_users.policies, name="policy")
app.add_typer(s3_bucket.app, name="bucket")
app.add_typer(s3_target.app, name="target")
app.command()(s3_origins.origins)
app.command("import")(s3_import.import_minio)

User = Annotated[
    str, typer.Option("--user", help="The key's S3 user, or a local user or uid. Default: you.")
]
Group = Annotated[
    str, typer.Option("--group", help="Group of new files. Default: the user's primary group.")
]
Read = Annotated[
    list[str] | None, typer.Option("--read", help="Allow reading this bucket. Repeatable.")
]
Write = Annotated[
    list[str] | None,
    typer.Option("--write", help="Allow reading and writing this bucket. Repeatable."),
]
Policy = Annotated[
    str | None,
    typer.Option("--policy", help="A policy that limits the key: a file, -, the JSON, or none."),
]
Valid = Annotated[
    str | None, typer.Option("--valid", help="How long the key works from now on: 90d, or none.")
]
KeyVolume = Annotated[
    str, typer.Option("--volume", help="The volume whose buckets the key uses. Default: default.")
]


@app.command("ca")
def show_authority(directory: Administrator = ADMIN) -> None:
    """Print the cluster's CA certificates in PEM format.

    S3 clients must trust them to connect to `cfs serve gateway --https`.
    """
    # connecting refreshes an outdated CA bundle
    call_root(directory, ROOT_MAP, GetMap(have_epoch=0))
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
    is_private = call_admin(directory, request).private
    if private is not None:
        wait_for_gateways(directory)
    message = "private to their owner" if is_private else "shared: every user can read them"
    outcome = "shown" if private is None else "set"
    report(outcome, f"new buckets are {message}", as_json=as_json, private=is_private)


@keys.command("create")
def create_key(
    user: User = "",
    group: Group = "",
    read: Read = None,
    write: Write = None,
    policy: Policy = None,
    valid: Valid = None,
    volume: KeyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create an S3 access key.

    The secret is shown only once. The key of an S3 user has that user's policies, and ends with the
    user. The key of a local user has the file permissions that this user has on a mount. --read,
    --write and --policy take rights away from either, and never add any.
    """
    limits = {"policy": s3_users.read_policy("--policy", policy) or "", "valid_s": _seconds(valid)}
    created = new_key(directory, user, group, read or [], write or [], volume, **limits)
    warn_about_gateways(directory, "s3", volume)
    if as_json:
        typer.echo(json.dumps(admin.plain(created), indent=2))
        return
    typer.echo(f"access key  {created.access}\nsecret key  {created.secret}")


def new_key(
    directory: Path,
    user: str = "",
    group: str = "",
    read: list[str] | None = None,
    write: list[str] | None = None,
    volume: str = "",
    **limits: Any,
) -> admin.S3Secret:
    """Create an S3 access key for an S3 user or a local user, by default the caller."""
    holder = _holder(directory, user, group, volume)
    request = admin.S3KeyCreate(**holder, grants=_grants(read, write), volume=volume, **limits)
    return call_admin(directory, request)


def _holder(directory: Path, user: str, group: str, volume: str) -> dict[str, Any]:
    cluster_map = call_root(directory, ROOT_MAP, GetMap(have_epoch=0)).map
    assert cluster_map is not None
    if cluster_map.level < levels.S3_USERS:
        return key_holder(user, group, admin.S3Users())
    return key_holder(user, group, call_admin(directory, admin.S3UserList(volume=volume)))


def _seconds(valid: str | None) -> int:
    if valid is None or valid == "none":
        return 0
    if (seconds := parse_duration(valid)) <= 0:
        raise ConfigurationError("a key needs a lifetime above 0; for no end, write none")
    return seconds


@keys.command("import")
def import_key(
    access: Annotated[str, typer.Argument(help="The access key; in MinIO, the user's name.")],
    secret_file: SecretFile = Path("-"),
    user: User = "",
    group: Group = "",
    read: Read = None,
    write: Write = None,
    policy: Policy = None,
    volume: KeyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Add an access key from another S3 service, so that its applications keep their settings.

    The secret is read from a file or standard input, and is not echoed on a terminal. The other
    options are those of `cfs s3 key create`. Importing the same key again changes nothing.
    """
    identity = _holder(directory, user, group, volume)
    request = admin.S3KeyImport(
        access=access,
        **identity,
        grants=_grants(read, write),
        volume=volume,
        policy=s3_users.read_policy("--policy", policy) or "",
        secret=read_secret_key(secret_file),
    )
    call_admin(directory, request)
    warn_about_gateways(directory, "s3", volume)
    message = f"{access} is imported, and acts as {one_line(identity['user'])}"
    report("imported", message, as_json=as_json, access=access, user=identity["user"])


def _grants(read: list[str] | None, write: list[str] | None) -> dict[str, str]:
    return dict.fromkeys(read or [], READ) | dict.fromkeys(write or [], WRITE)


@keys.command("set")
def set_key(
    access: Annotated[str, typer.Argument(help="The access key.")],
    *,
    enabled: Annotated[
        bool | None, typer.Option("--enable/--disable", help="Resume or suspend the key.")
    ] = None,
    policy: Policy = None,
    valid: Valid = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Change the limits of an access key, and wait until the gateways apply them.

    They apply to its temporary keys too.
    """
    request = admin.S3KeySet(
        access=access,
        enabled=enabled,
        policy=s3_users.read_policy("--policy", policy),
        valid_s=None if valid is None else _seconds(valid),
    )
    if request == admin.S3KeySet(access=access):
        raise ConfigurationError("nothing to change; give --enable, --disable, --policy or --valid")
    s3_users.change(directory, request)
    report("set", f"changed the limits of {one_line(access)}", as_json=as_json, access=access)


@keys.command("list")
def list_keys(
    volume: OnlyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List access keys, without their secrets."""
    listed = call_admin(directory, admin.S3KeyList()).keys
    rows = [key for key in listed if volume in ("", key.volume)]
    if as_json:
        plain = map(admin.plain, rows)
        typer.echo(json.dumps([{k: v for k, v in f.items() if k != "secret"} for f in plain]))
        return
    cells: list[tuple[str, ...]] = []
    for key in rows:
        user = one_line(key.user) + " (S3 user)" * key.s3_user
        cells.append((key.access, user, _limits(key), _time(key.created_ms)))
    columns, cells = with_volume(
        ("access key", "user", "buckets", "created"), cells, [key.volume for key in rows]
    )
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column, no_wrap=column != "buckets")
    for row in cells:
        table.add_row(*row)
    Console(width=WIDTH).print(table)


def _limits(key: admin.S3KeyRow) -> str:
    limits = [f"{name} ({permission})" for name, permission in key.grants.items()]
    limits += ["those of its policy"] if key.policy else []
    limits = limits or ["all that the user can access"]
    limits += [f"until {_time(key.expires_ms)}"] if key.expires_ms else []
    return ", ".join(limits) if key.enabled else "none: it is disabled"


def _time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M}"


@keys.command("remove")
def remove_key(
    access: Annotated[str, typer.Argument(help="The access key.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Revoke an access key with its temporary keys, and wait until the gateways reject them."""
    rows = call_admin(directory, admin.S3KeyList()).keys
    call_admin(directory, admin.S3KeyRemove(access=access))
    message = f"{one_line(access)} is removed; " + (
        "gateways no longer accept it"
        if wait_for_gateways(directory)
        else "some gateways may still accept it"
    )
    holders = {(row.volume, row.user) for row in rows if row.s3_user and row.access == access}
    others = [r.access for r in rows if r.s3_user and (r.volume, r.user) in holders]
    if others := [other for other in others if other != access]:
        message += f"\nits user keeps the keys {', '.join(others)}; see cfs s3 user remove"
    report("removed", message, as_json=as_json, access=access)


@keys.command("revoke-temporary")
def revoke_temporary(directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """End all temporary keys and single sign-on sessions, and wait until gateways reject them.

    Their holders must get new ones. To end only some, remove the key or the rule that they came
    from.
    """
    call_admin(directory, admin.S3SessionsRevoke())
    message = "all temporary keys and single sign-on sessions " + (
        "have ended"
        if wait_for_gateways(directory)
        else "are revoked; some gateways may still accept them"
    )
    report("revoked", message, as_json=as_json)
