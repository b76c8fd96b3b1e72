"""`cfs smb`: shares and users of the SMB gateways."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands import smb_domain
from cfs.cli.commands.jobs import follow
from cfs.cli.commands.status import fetch
from cfs.cli.gateway_volumes import (
    OnlyVolume,
    PathVolume,
    cluster_path,
    warn_about_gateways,
    with_volume,
)
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.gateways import print_table
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.cli.smb_passwords import PasswordStdin, read_password
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.quota import TREE
from cfs.core.api.smb import Share, check_share, share_key
from cfs.core.api.volumes import split_path
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line, stored_path
from cfs.fs.gateway.smb.passwords import nt_hash
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.quantity import parse_size
from cfs.fs.node.s3_identity import Identity, group_id, identity_of

app = typer.Typer(help="Manage SMB shares, users and the domain.", no_args_is_help=True)
shares = typer.Typer(help="Add, list and remove SMB shares.", no_args_is_help=True)
users = typer.Typer(help="Add, list and remove SMB users.", no_args_is_help=True)
app.add_typer(shares, name="share")
app.add_typer(users, name="user")
app.add_typer(smb_domain.app, name="domain")


def _text(value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise typer.BadParameter("SMB needs valid UTF-8; choose another name or password") from None
    return value


ShareName = Annotated[str, typer.Argument(help="The share name.", callback=_text)]
UserName = Annotated[str, typer.Argument(help="The SMB login name.", callback=_text)]
Allow = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAMES",
        help="Admit only these, separated by commas: an SMB user, @GROUP of this machine, "
        "or DOMAIN\\NAME for a user or group of the domain. Repeatable.",
    ),
]
AllowRead = Annotated[
    list[str] | None, typer.Option(metavar="NAMES", help="Like --allow, but for reading only.")
]
Admins = Annotated[
    list[str] | None,
    typer.Option(
        "--admin",
        metavar="NAMES",
        help="Let these act as root in the share, whatever the permissions of its files. "
        "Written as for --allow. Repeatable.",
    ),
]


@shares.command("add")
def add_share(
    name: ShareName,
    path: Annotated[str, typer.Argument(help="A directory on a mount, or from the CFS root.")],
    smb_only: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--smb-only",
            help="Grant SMB leases and durable handles. Mounts and NFS do not see the locks.",
        ),
    ] = False,
    read_only: Annotated[bool, typer.Option("--read-only", help="Refuse changes.")] = False,  # noqa: FBT002
    time_machine: Annotated[
        str,
        typer.Option(
            metavar="SIZE",
            help="Accept the backups of Macs, and set this quota on the directory. "
            "Implies --smb-only.",
        ),
    ] = "",
    allow: Allow = None,
    allow_read: AllowRead = None,
    admin_names: Admins = None,
    volume: PathVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Share a directory over SMB, or replace the share of that name.

    Without an allow list, every SMB user of the directory's volume can connect. File permissions
    apply to all but the share's administrators.
    """
    path = _text(cluster_path(Path(path), volume))
    resolved = call_admin(directory, admin.Resolve(path=path))
    if not resolved.directory:
        raise Refused(f"{path} is not a directory; choose one")
    writers, readers = _admitted(allow), _admitted(allow_read)
    admins = _admitted(admin_names)
    _check_level(directory, has_allow_list=bool(writers or readers), has_admins=bool(admins))
    if time_machine:
        if read_only:
            raise ConfigurationError("Time Machine writes to its share; omit --read-only")
        check_share(Share(name=name, path=path, allow=writers, allow_read=readers, admins=admins))
        _limit_backups(directory, path, resolved.ino, parse_size(time_machine))
        smb_only = True
    request = admin.SmbShareAdd(
        name=name,
        path=path,
        smb_only=smb_only,
        read_only=read_only,
        time_machine=bool(time_machine),
        allow=writers,
        allow_read=readers,
        admins=admins,
    )
    has_lists = writers or readers or admins or _has_lists(directory, name)
    audience = f" to {_users_of(writers, readers, admins)}" if has_lists else ""
    changed = call_admin(directory, request).changed
    wait_for_gateways(directory, "smb")  # they may not apply an earlier attempt yet
    report(
        "added",
        f"share {name} serves {one_line(path)}{audience}",
        as_json=as_json,
        name=name,
        path=path,
        smb_only=smb_only,
        read_only=read_only,
        time_machine=bool(time_machine),
        allow=writers,
        allow_read=readers,
        admins=admins,
        changed=changed,
    )
    warn_about_gateways(directory, "smb", split_path(path)[0])


def _check_level(directory: Path, *, has_allow_list: bool, has_admins: bool) -> None:
    if has_allow_list:
        levels.require(levels.OFFICE, fetch(directory).map.level, "an allow list")
    if has_admins:
        levels.require(levels.SHARE_ADMINS, fetch(directory).map.level, "--admin")


def _has_lists(directory: Path, name: str) -> bool:
    """Return whether a share of this name exists, and names users or administrators."""
    return any(
        share_key(s.name) == share_key(name) and (s.allow or s.allow_read or s.admins)
        for s in call_admin(directory, admin.SmbShareList()).shares
    )


def _limit_backups(directory: Path, path: str, ino: int, size: int) -> None:
    """Set the quota that Samba reports as the disk's size, so that Macs delete old backups."""
    levels.require(levels.OFFICE, fetch(directory).map.level, "--time-machine")
    if not size:
        raise ConfigurationError("--time-machine needs room for the backups; give a size like 500G")
    request = admin.QuotaSet(kind=TREE, id=ino, name=stored_path(path), bytes=size)
    if job := call_admin(directory, request).job:
        with contextlib.redirect_stdout(sys.stderr):  # the answer is one line, or one JSON object
            follow(directory, job, as_json=False)


@shares.command("list")
def list_shares(
    volume: OnlyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the SMB shares."""
    listed = call_admin(directory, admin.SmbShareList()).shares
    rows = [row for row in listed if volume in ("", row.volume)]
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in rows]))
        return
    cells = [
        (
            row.name,
            row.path,
            "read-only" if row.read_only else "Time Machine" if row.time_machine else "read-write",
            "SMB only" if row.smb_only else "all protocols",
            _users_of(row.allow, row.allow_read, row.admins),
        )
        for row in rows
    ]
    print_table(("share", "path", "access", "locks", "users"), cells, "There are no SMB shares.")


@shares.command("remove")
def remove_share(name: ShareName, directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Remove a share and disconnect its clients. The files are kept."""
    call_admin(directory, admin.SmbShareRemove(name=name))
    wait_for_gateways(directory, "smb")
    report("removed", f"share {name} is removed", as_json=as_json, name=name)


@users.command("add")
def add_user(
    name: UserName,
    user: Annotated[
        str, typer.Option("--user", help="User name or uid to act as. Default: the login name.")
    ] = "",
    group: Annotated[
        str, typer.Option("--group", help="Group of new files. Default: the user's primary group.")
    ] = "",
    also_in: Annotated[
        list[str] | None,
        typer.Option("--groups", help="Further groups, by name or gid, separated by commas."),
    ] = None,
    volume: Annotated[
        str, typer.Option(help="The volume whose shares the user can open. Default: default.")
    ] = "",
    password_stdin: PasswordStdin = False,  # noqa: FBT002
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Add an SMB user, or replace a user's password and groups.

    The uid and groups are looked up on this machine and stored in the cluster, so gateways need no
    account for the user. A change disconnects the user's sessions.
    """
    known = {row.name: row for row in call_admin(directory, admin.SmbUserList()).users}
    former = known.get(name.lower())
    if user or _has_account(name):
        identity = identity_of(user or name, group)
    elif former and former.name == name:
        kept = () if also_in else former.groups
        identity = Identity(user=name, uid=former.uid, gid=group_id(group, former.gid), groups=kept)
    else:
        raise ConfigurationError(f"this machine has no user {name}; choose a uid with --user UID")
    typed, name, uid, gid = name, name.lower(), identity["uid"], identity["gid"]
    further = (group_id(one.strip(), gid) for text in also_in or () for one in text.split(","))
    groups = tuple(sorted({*identity["groups"], *further}))
    before = former.uid if former else uid
    if before != uid and typed != name:
        raise Refused(
            f"SMB names ignore case, and {name} exists with uid {before}: choose another name, "
            f"or write {name} to replace that user"
        )
    secret = nt_hash(read_password(from_stdin=password_stdin))
    request = admin.SmbUserAdd(
        name=name, uid=uid, gid=gid, groups=groups, secret=secret, volume=volume
    )
    changed = call_admin(directory, request).changed
    wait_for_gateways(directory, "smb")  # they may not apply an earlier attempt yet
    report(
        "added",
        f"SMB user {name} acts as uid {uid}, gid {gid}"
        + (f"; the files of the former uid {before} keep that owner" if before != uid else ""),
        as_json=as_json,
        name=name,
        uid=uid,
        gid=gid,
        groups=groups,
        changed=changed,
    )
    if former and (left := sorted(set(former.groups) - {gid, *groups})):
        listed = ",".join(map(str, left))
        typer.echo(f"! {name} has left the groups {listed}; --groups keeps them", err=True)


def _has_account(name: str) -> bool:
    """Return whether a login name is a user of this machine, or a uid."""
    try:
        identity_of(name, "")
    except ConfigurationError:
        return False
    return True


@users.command("list")
def list_users(
    volume: OnlyVolume = "",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the SMB users."""
    listed = call_admin(directory, admin.SmbUserList()).users
    rows = [row for row in listed if volume in ("", row.volume)]
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in rows]))
        return
    cells: list[tuple[str, ...]] = [
        (row.name, str(row.uid), str(row.gid), ", ".join(map(str, row.groups))) for row in rows
    ]
    table = with_volume(("user", "uid", "gid", "groups"), cells, [row.volume for row in rows])
    print_table(*table, "There are no SMB users.")


@users.command("remove")
def remove_user(name: UserName, directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Remove an SMB user and disconnect the user's sessions."""
    name = name.lower()
    call_admin(directory, admin.SmbUserRemove(name=name))
    wait_for_gateways(directory, "smb")
    report("removed", f"SMB user {name} is removed", as_json=as_json, name=name)


def _admitted(names: list[str] | None) -> tuple[str, ...]:
    """Return an allow list as it is stored, with the names of local groups resolved."""
    stored = set()
    for name in (one.strip() for text in names or () for one in _text(text).split(",")):
        domain, separator, account = name.partition("\\")
        if separator:
            stored.add(f"{domain.removeprefix('@').upper()}\\{account}")
        elif name.startswith("@") and name[1:]:
            stored.add(f"@{group_id(name[1:], 0)}")
        else:
            stored.add(name.lower())
    return tuple(sorted(stored))


def _users_of(allow: tuple[str, ...], allow_read: tuple[str, ...], admins: tuple[str, ...]) -> str:
    admitted = (*allow, *(f"{name} (read)" for name in allow_read)) or ("everyone",)
    return ", ".join((*admitted, *(f"{name} (admin)" for name in admins)))
