"""`cfs s3 bucket`: create, configure and delete buckets."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec
import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli.calls import actor, run_once
from cfs.cli.commands.jobs import follow
from cfs.cli.commands.snapshot import WIDTH, call_admin
from cfs.cli.gateway_volumes import (
    OnlyVolume,
    cluster_path,
    warn_about_gateways,
    with_volume,
)
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.mounted import locate
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.cli.output.totals import size
from cfs.cli.propagation import wait_for_gateways
from cfs.core.api import admin
from cfs.core.api.volumes import DEFAULT_NAME, split_path
from cfs.fs.display.escaping import escape_controls, one_line
from cfs.fs.local_s3.users import bucket_owner
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_count, parse_size
from cfs.fs.node.saved_text import encoding_of

if TYPE_CHECKING:
    from cfs.fs.local_s3.buckets import BucketAdmin, BucketDescription, DefaultRetention

_T = TypeVar("_T")
DOCUMENT_BYTES_MAX = 1 << 20
_DOCUMENT = "a file, - for standard input, the JSON itself, or none."

app = typer.Typer(
    help="Create, configure and delete buckets.",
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
    owner = bucket_owner(user, group)
    _manage(directory, volume, lambda buckets: buckets.create(name, owner))
    message = f"bucket {one_line(name)} belongs to {one_line(owner['user'])}"
    report("created", message, as_json=as_json, name=name, **owner)


@app.command()
def delete(
    name: Name,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Delete an empty bucket, with its settings and its quota.

    Unfinished uploads are discarded. A bucket that has files or versions is refused.
    """
    _manage(directory, volume, lambda buckets: buckets.delete(name))
    report("deleted", f"deleted bucket {one_line(name)}", as_json=as_json, name=name)


@app.command()
def show(
    name: Name,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show a bucket's owner and all its settings."""
    (bucket,) = _manage(directory, volume, lambda buckets: buckets.describe([name]))
    if as_json:
        typer.echo(json.dumps(admin.plain(bucket), indent=2))
        return
    for label, text in _facts(bucket).items():
        typer.echo(f"{label:<12}{escape_controls(text).strip()}".replace("\n", "\n" + " " * 12))
    if bucket.problem:
        typer.echo(f"! {one_line(bucket.problem)}", err=True)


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
    versioning: Annotated[
        bool | None,
        typer.Option("--versioning/--no-versioning", help="Enable or suspend versioning."),
    ] = None,
    object_lock: Annotated[  # noqa: FBT002
        bool, typer.Option("--object-lock", help="Enable Object Lock and versioning, for ever.")
    ] = False,
    retention: Annotated[
        str | None,
        typer.Option(help="Lock new objects: governance:30d, compliance:7y, or none."),
    ] = None,
    lifecycle: Annotated[str | None, typer.Option(help=f"Lifecycle rules: {_DOCUMENT}")] = None,
    cors: Annotated[str | None, typer.Option(help=f"CORS rules: {_DOCUMENT}")] = None,
    policy: Annotated[str | None, typer.Option(help=f"The bucket policy: {_DOCUMENT}")] = None,
    notifications: Annotated[
        str | None, typer.Option(help=f"Rules that send events to targets: {_DOCUMENT}")
    ] = None,
    quota: Annotated[str | None, typer.Option(help="Space limit: 10G or none.")] = None,
    inodes: Annotated[
        str | None, typer.Option(help="Limit on files and directories: 2M or none.")
    ] = None,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Change a bucket's directory, access, versioning, Object Lock, rules or quota.

    Settings that you omit are unchanged. Rules and policies are JSON, as the AWS CLI takes them,
    and act with the access of the bucket's owner. --public allows anonymous listing and reading of
    the current objects, except files and directories whose permissions were restricted on a mount.
    Public access ends with --private, or when the bucket's directory is removed.
    """
    from cfs.fs.local_s3.buckets import BucketChange  # noqa: PLC0415 - slow import

    change = BucketChange(
        versioning=versioning,
        object_lock=object_lock,
        retention=None if retention is None else _parse_retention(retention),
        lifecycle=read_document("--lifecycle", lifecycle),
        cors=read_document("--cors", cors),
        policy=read_document("--policy", policy),
        notifications=read_document("--notifications", notifications),
        quota_bytes=_parse_limit(quota, parse_size),
        quota_inodes=_parse_limit(inodes, parse_count),
    )
    changes_settings = change != BucketChange()
    if path is None and public is None and not changes_settings:
        raise ConfigurationError("nothing to change: give --path, --public or another setting")
    inside = None
    if path is not None:
        volume, inside = split_path(cluster_path(path, volume) if volume else locate(path).inside)
    if path is not None or public is not None:
        _define(directory, name, inside, public, volume)
    if changes_settings and (job := _manage(directory, volume, lambda b: b.change(name, change))):
        follow(directory, job, as_json=as_json)
    warn_about_policy(change.policy)
    plain = admin.S3BucketRow(name=name, path="", public=False, volume=volume or DEFAULT_NAME)
    updated = next((b for b in _with_settings(directory, plain.volume) if b.name == name), plain)
    message = f"bucket {one_line(name)} is {_where(updated)}, access: {_readers(updated)}"
    if changes_settings:
        message = f"changed the settings of bucket {one_line(name)}; see cfs s3 bucket show"
    report("set", message, as_json=as_json, **admin.plain(updated))


def _define(directory: Path, name: str, path: str | None, public: bool | None, volume: str) -> None:  # noqa: FBT001
    """Change what the cluster's table says about a bucket, and wait for the gateways."""
    volume = "" if volume == DEFAULT_NAME else volume  # which leaders of older releases refuse
    call_admin(directory, admin.S3BucketSet(name=name, path=path, public=public, volume=volume))
    warn_about_gateways(directory, "s3", volume)
    wait_for_gateways(directory)
    if any(b.public for b in _with_settings(directory, volume or DEFAULT_NAME) if b.name == name):
        _manage(directory, volume, lambda buckets: buckets.publish(name))


@app.command("list")
def list_buckets(
    volume: OnlyVolume = "",
    everything: Annotated[  # noqa: FBT002
        bool, typer.Option("--all", help="List every bucket of one volume, with its owner.")
    ] = False,
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the buckets that are mapped to a directory or public.

    Other directories in a volume's root are buckets too, and are listed with --all.
    """
    if everything:
        _list_all(directory, volume, as_json=as_json)
        return
    buckets = _with_settings(directory, volume)
    if as_json:
        typer.echo(json.dumps([admin.plain(bucket) for bucket in buckets], indent=2))
        return
    columns, rows = with_volume(
        ("bucket", "directory", "access"),
        [(bucket.name, _where(bucket), _readers(bucket)) for bucket in buckets],
        [bucket.volume for bucket in buckets],
    )
    _print_table(columns, rows)


def _list_all(directory: Path, volume: str, *, as_json: bool) -> None:
    async def describe(buckets: BucketAdmin) -> list[BucketDescription]:
        return await buckets.describe(await buckets.names())

    buckets = _manage(directory, volume, describe)
    if as_json:
        typer.echo(json.dumps([admin.plain(bucket) for bucket in buckets], indent=2))
        return
    columns = ("bucket", "owner", "access", "versioning", "object lock", "quota")
    _print_table(columns, [tuple(facts[c] for c in columns) for facts in map(_facts, buckets)])


def _print_table(columns: tuple[str, ...], rows: list[tuple[str, ...]]) -> None:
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
    """End a bucket's mapping and public access, keeping its directory and files."""
    call_admin(directory, admin.S3BucketRemove(name=name, volume=volume))
    wait_for_gateways(directory)
    message = f"removed the settings of bucket {one_line(name)}; its files are unchanged"
    report("removed", message, as_json=as_json, name=name)


def _manage(directory: Path, volume: str, work: Callable[[BucketAdmin], Awaitable[_T]]) -> _T:
    """Run an operation on the buckets of a volume."""
    from cfs.fs.local_s3.administrator import open_buckets  # noqa: PLC0415 - slow import

    async def run() -> _T:
        async with open_buckets(directory, volume, actor()) as buckets:
            return await work(buckets)

    return run_once(run)


def warn_about_policy(text: str | None) -> None:
    """Print a warning if the variables of an accepted policy have no effect."""
    from cfs.fs.gateway.s3.auth import policy_variables  # noqa: PLC0415 - slow import

    for warning in policy_variables.version_warnings(text):
        typer.echo(f"! {warning}", err=True)


def read_document(option: str, value: str | None) -> str | None:
    """Return the JSON text that an option gives, which is empty for `none`."""
    if value is None or value.lstrip().startswith("{"):
        return value
    if value == "none":
        return ""
    with nullcontext(sys.stdin.buffer) if value == "-" else Path(value).open("rb") as stream:
        data = stream.read(DOCUMENT_BYTES_MAX + 1)
    with suppress(UnicodeDecodeError):
        if len(data) <= DOCUMENT_BYTES_MAX and (text := data.decode(encoding_of(data))).strip():
            return text
    raise ConfigurationError(f"{option} {value} is empty, too large or not text; give JSON or none")


def _parse_retention(text: str) -> DefaultRetention:
    from cfs.fs.local_s3.buckets import DefaultRetention  # noqa: PLC0415 - slow import

    if text == "none":
        return DefaultRetention()
    if not (match := re.fullmatch(r"(GOVERNANCE|COMPLIANCE):([0-9]{1,6})([DY])", text.upper())):
        raise ConfigurationError(
            f"'{text}' is not a retention; write governance:30d, compliance:7y or none"
        )
    fields = {"mode": match[1], "days" if match[3] == "D" else "years": int(match[2])}
    return msgspec.convert(fields, DefaultRetention)


def _parse_limit(text: str | None, parse: Callable[[str], int]) -> int | None:
    if text is None or text == "none":
        return None if text is None else 0
    if not (limit := parse(text)):
        raise ConfigurationError(f"a limit of {text} admits nothing; give a larger one, or none")
    return limit


def _facts(bucket: BucketDescription) -> dict[str, str]:
    retention, quota = bucket.retention, bucket.quota
    period = f"{retention.years}y" if retention.years else f"{retention.days}d"
    lock = f"{retention.mode.lower()}:{period}" if retention.mode else "on"
    limits = []
    if quota is not None and quota.bytes_max is not None:
        limits.append(f"{size(quota.bytes)} of {size(quota.bytes_max)}")
    if quota is not None and quota.inodes_max is not None:
        limits.append(f"{quota.inodes} of {quota.inodes_max} inodes")
    return {
        "bucket": bucket.name,
        "directory": one_line(bucket.path),
        "owner": one_line(bucket.owner),
        "access": "public read" if bucket.public else "public" if bucket.shared else "keys only",
        "versioning": bucket.versioning.lower() or "off",
        "object lock": lock if bucket.object_lock else "off",
        "quota": ", ".join(limits) or "none",
        "lifecycle": bucket.lifecycle or "none",
        "cors": bucket.cors or "none",
        "policy": bucket.policy or "none",
        **({"notify": bucket.notifications} if bucket.notifications else {}),
    }


def _with_settings(directory: Path, volume: str) -> list[admin.S3BucketRow]:
    """Return the buckets with settings in one volume, or in all if none is named."""
    buckets = call_admin(directory, admin.S3BucketList()).buckets
    return [bucket for bucket in buckets if volume in ("", bucket.volume)]


def _where(bucket: admin.S3BucketRow) -> str:
    return one_line(bucket.path or f"/{bucket.name}")


def _readers(bucket: admin.S3BucketRow) -> str:
    return "public read" if bucket.public else "keys only"
