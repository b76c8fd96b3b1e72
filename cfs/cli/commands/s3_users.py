"""`cfs s3 user`, `cfs s3 group` and `cfs s3 policy`: S3 users and the rights that they have."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli.commands.s3_bucket import read_document, warn_about_policy
from cfs.cli.commands.snapshot import call_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.gateways import print_table
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.core.api import admin
from cfs.core.errors import NotFound
from cfs.fs.display.escaping import escape_controls, one_line
from cfs.fs.local_s3.users import concerns_keys, new_user
from cfs.fs.node.configuration import ConfigurationError

users = typer.Typer(help="Add, list, disable and remove S3 users.", no_args_is_help=True)
groups = typer.Typer(help="Put S3 users into groups that share policies.", no_args_is_help=True)
policies = typer.Typer(
    help="Write named policies, and attach them to users and groups.", no_args_is_help=True
)
UserName = Annotated[str, typer.Argument(help="The user's name.")]
GroupName = Annotated[str, typer.Argument(help="The group's name.")]
PolicyName = Annotated[str, typer.Argument(help="The policy's name.")]
PolicyNames = Annotated[list[str], typer.Argument(help="The names of the policies.")]
Members = Annotated[list[str] | None, typer.Argument(help="The names of users.")]
Volume = Annotated[str, typer.Option("--volume", help="The volume. Default: default.")]
OfUser = Annotated[str, typer.Option("--user", help="The S3 user.")]
OfGroup = Annotated[str, typer.Option("--group", help="The S3 group.")]


@users.command("add")
def add_user(
    name: UserName,
    *,
    policy: Annotated[
        list[str] | None, typer.Option(help="Attach this policy. Repeatable.")
    ] = None,
    group: Annotated[list[str] | None, typer.Option(help="Join this group. Repeatable.")] = None,
    uid: Annotated[
        str, typer.Option(help="The local user or uid whose files it has. Default: a new uid.")
    ] = "",
    owner: Annotated[
        str, typer.Option(help="Confine it to this local user's or uid's private buckets.")
    ] = "",
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Add an S3 user, which can do only what its policies allow.

    Give it keys with `cfs s3 key create --user NAME`. In a private bucket, as S3 clients and
    `cfs s3 bucket create` make it, the policies suffice. In another directory, the file permissions
    of the user's uid must allow a request too.
    """
    request = new_user(name, volume, uid, owner, group or (), policy or ())
    change(directory, request)
    report("added", f"user {name} is added", as_json=as_json, name=name)


@users.command("list")
def list_users(
    *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """List the S3 users with their groups, their own policies and their keys."""
    table = call_admin(directory, admin.S3UserList(volume=volume))
    listed, off = table.users, {group.name for group in table.groups if not group.enabled}
    states = {row.name: "disabled by a group" for row in listed if off.intersection(row.groups)}
    rows = [
        (
            row.name,
            states.get(row.name, _state(row)),
            *map(", ".join, (row.groups, row.policies, row.keys)),
        )
        for row in listed
    ]
    columns = ("user", "state", "groups", "policies", "keys")
    _print(listed, columns, rows, "there are no users", as_json=as_json)


@users.command("disable")
def disable_user(
    name: UserName, *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Suspend all keys of a user, and wait until the gateways reject them."""
    change(directory, admin.S3UserEnable(name=name, enabled=False, volume=volume))
    report("disabled", f"user {name} is disabled", as_json=as_json, name=name)


@users.command("enable")
def enable_user(
    name: UserName, *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Let the keys of a disabled user work again."""
    change(directory, admin.S3UserEnable(name=name, enabled=True, volume=volume))
    report("enabled", f"user {name} is enabled", as_json=as_json, name=name)


@users.command("remove")
def remove_user(
    name: UserName, *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Remove a user with all its keys, and wait until the gateways reject them.

    The objects that the user has stored stay.
    """
    listed = call_admin(directory, admin.S3UserList(volume=volume)).users
    ended = change(directory, admin.S3UserRemove(name=name, volume=volume))
    message = f"user {name} is removed" + (f", with the keys {', '.join(ended)}" if ended else "")
    ids = {(row.volume, row.uid) for row in listed if row.name == name}
    keys = call_admin(directory, admin.S3KeyList()).keys
    if local := [key.access for key in keys if (key.volume, key.uid) in ids]:
        message += f"\nthe keys {', '.join(local)} of its uid stay; see cfs s3 key remove"
    report("removed", message, as_json=as_json, name=name, keys=ended)


@groups.command("add")
def add_to_group(
    name: GroupName,
    members: Members = None,
    *,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Add users to a group, and create the group if it does not exist."""
    names = tuple(members or ())
    change(directory, admin.S3GroupAdd(name=name, users=names, volume=volume))
    message = f"added {', '.join(names)} to group {name}" if names else f"group {name} exists"
    report("added", message, as_json=as_json, name=name, users=names)


@groups.command("list")
def list_groups(
    *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """List the groups with their policies and members."""
    listed = call_admin(directory, admin.S3UserList(volume=volume)).groups
    rows = [(row.name, _state(row), *map(", ".join, (row.policies, row.users))) for row in listed]
    columns = ("group", "state", "policies", "users")
    _print(listed, columns, rows, "there are no groups", as_json=as_json)


@groups.command("disable")
def disable_group(
    name: GroupName, *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Suspend all keys of a group's members, and wait until the gateways reject them."""
    change(directory, admin.S3GroupEnable(name=name, enabled=False, volume=volume))
    report("disabled", f"group {name} is disabled", as_json=as_json, name=name)


@groups.command("enable")
def enable_group(
    name: GroupName, *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Let the members of a disabled group use their keys again."""
    change(directory, admin.S3GroupEnable(name=name, enabled=True, volume=volume))
    report("enabled", f"group {name} is enabled", as_json=as_json, name=name)


@groups.command("remove")
def remove_from_group(
    name: GroupName,
    members: Members = None,
    *,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Take users out of a group. Without users, remove the group, which must be empty."""
    names = tuple(members or ())
    change(directory, admin.S3GroupRemove(name=name, users=names, volume=volume))
    message = f"removed {', '.join(names)} from group {name}" if names else f"removed group {name}"
    report("removed", message, as_json=as_json, name=name, users=names)


@policies.command("set")
def set_policy(
    name: PolicyName,
    document: Annotated[str, typer.Argument(help="A file, - for standard input, or the JSON.")],
    *,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Create a named policy, or replace it for all users that have it.

    The document has the language of IAM policies. One that cannot be evaluated is refused.
    """
    text = read_policy("the policy", document)
    if not text:
        raise ConfigurationError(
            "a policy needs a document; to remove it, use cfs s3 policy remove"
        )
    change(directory, admin.S3PolicySet(name=name, document=text, volume=volume))
    report("set", f"policy {name} is set", as_json=as_json, name=name)


@policies.command("show")
def show_policy(
    name: PolicyName,
    *,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Print the document of a policy, as `cfs s3 policy set` takes it."""
    listed = call_admin(directory, admin.S3UserList(volume=volume)).policies
    row = next((row for row in listed if row.name == name), None)
    if row is None:
        raise NotFound(f"there is no policy {one_line(name)}; see cfs s3 policy list")
    text = msgspec.json.format(row.document, indent=2)
    typer.echo(text if as_json else escape_controls(text))


@policies.command("list")
def list_policies(
    *, volume: Volume = "", directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """List the policies, with the users and groups to which each is attached."""
    listed = call_admin(directory, admin.S3UserList(volume=volume)).policies
    rows = [
        (row.name + " (built in)" * row.built_in, *map(", ".join, (row.users, row.groups)))
        for row in listed
    ]
    _print(listed, ("policy", "users", "groups"), rows, "", as_json=as_json)


@policies.command("attach")
def attach_policies(
    names: PolicyNames,
    *,
    user: OfUser = "",
    group: OfGroup = "",
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Attach policies to a user or a group."""
    holder, request = _attachment(names, user, group, volume, attached=True)
    change(directory, request)
    report("attached", f"attached {', '.join(names)} to {holder}", as_json=as_json, policies=names)


@policies.command("detach")
def detach_policies(
    names: PolicyNames,
    *,
    user: OfUser = "",
    group: OfGroup = "",
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Take policies from a user or a group, and wait until the gateways apply that."""
    holder, request = _attachment(names, user, group, volume, attached=False)
    change(directory, request)
    message = f"detached {', '.join(names)} from {holder}"
    report("detached", message, as_json=as_json, policies=names)


@policies.command("remove")
def remove_policy(
    name: PolicyName,
    *,
    volume: Volume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Remove a policy that is attached to no user and no group."""
    change(directory, admin.S3PolicyRemove(name=name, volume=volume))
    report("removed", f"policy {name} is removed", as_json=as_json, name=name)


def change(directory: Path, request: admin.Request[admin.S3Change]) -> tuple[str, ...]:
    """Make a change, and return the ids of the affected keys once the gateways apply it."""
    affected = call_admin(directory, request).affected
    listing = admin.S3UserList(volume=getattr(request, "volume", ""))
    if affected or concerns_keys(request, call_admin(directory, listing)):
        wait_for_gateways(directory)
    return affected


def read_policy(option: str, value: str | None) -> str | None:
    """Return the checked policy that an option gives, which is empty for `none`."""
    from cfs.fs.gateway.s3.auth import identity_policy  # noqa: PLC0415 - slow import

    text = read_document(option, value)
    text = text and identity_policy.accept(text)
    warn_about_policy(text)
    return text


def _attachment(
    names: list[str], user: str, group: str, volume: str, *, attached: bool
) -> tuple[str, admin.S3PolicyAttach]:
    if bool(user) == bool(group):
        raise ConfigurationError("a policy belongs to a user or a group; give --user or --group")
    request = admin.S3PolicyAttach(
        policies=tuple(names), attached=attached, user=user, group=group, volume=volume
    )
    return f"user {user}" if user else f"group {group}", request


def _state(row: admin.S3UserRow | admin.S3GroupRow) -> str:
    return "enabled" if row.enabled else "disabled"


def _print(
    listed: Iterable[msgspec.Struct],
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    empty: str,
    *,
    as_json: bool,
) -> None:
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in listed], indent=2))
    else:
        print_table(columns, rows, empty)
