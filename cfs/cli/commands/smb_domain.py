"""`cfs smb domain`: the cluster's membership of an Active Directory domain."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.status import fetch
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.cli.smb_passwords import PasswordStdin, read_password
from cfs.core import levels
from cfs.core.api import admin, smb
from cfs.core.api.root import Status
from cfs.core.api.smb_domain import DEFAULT_IDS, Domain, DomainReport, check_ids, check_names
from cfs.core.errors import NotFound
from cfs.fs.display.escaping import one_line
from cfs.fs.gateway.smb.domain import enrolment
from cfs.fs.node.configuration import ConfigurationError

WAIT_S = 45.0
"""How long a join waits for a gateway to reach a controller."""
RESTART_S = 4.0
"""Time allowed for a gateway to stop its Samba after a change, and to report that."""

app = typer.Typer(help="Join or leave an Active Directory domain.", no_args_is_help=True)
User = Annotated[
    str, typer.Option("--user", help="A domain user who may create and delete computer accounts.")
]


@app.command("join")
def join(
    domain: Annotated[str, typer.Argument(help="The domain's DNS name.")],
    name: Annotated[
        str,
        typer.Option(
            help="The computer name at which clients reach the shares. "
            "Default: the previous one, or the cluster's name."
        ),
    ] = "",
    user: User = "Administrator",
    ou: Annotated[
        str, typer.Option(help="Organizational unit of the computer account, such as Servers/NAS.")
    ] = "",
    ids: Annotated[
        str,
        typer.Option(
            metavar="FIRST-LAST",
            help="The uids and gids of domain accounts: FIRST plus the account's RID. "
            f"Default: the previous range, or {DEFAULT_IDS[0]}-{DEFAULT_IDS[1]}.",
        ),
    ] = "",
    password_stdin: PasswordStdin = False,  # noqa: FBT002
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Join a domain, so that its users can sign in to the SMB shares.

    Run it again to change the machine account's password. Samba restarts, so SMB clients reconnect
    and lose their locks. The domain user's password is not sent to the cluster.
    """
    status = fetch(directory)
    levels.require(levels.OFFICE, status.map.level, "Active Directory")
    before = _membership(directory)
    realm = domain.upper().removesuffix(".")
    computer = (name or (before.computer if before else status.map.name)).upper()
    span = _parse_ids(ids) if ids else (before.first_id, before.last_id) if before else DEFAULT_IDS
    check_names(realm, computer)
    call_admin(directory, admin.SmbDomainCheck(realm=realm, computer=computer, ids=span))
    enrolment.check_machine()
    account = enrolment.join(
        realm, computer, span, _login(user, password_stdin), _plain(ou, "--ou")
    )
    request = admin.SmbDomainJoin(
        realm=realm,
        name=account.name,
        sid=account.sid,
        computer=computer,
        ids=span,
        ids_chosen=bool(ids),
        secret=account.secrets,
    )
    call_admin(directory, request)
    if _reports(status):
        time.sleep(RESTART_S)
        _wait_for_controller(directory)
    host = f"{computer}.{realm}".lower()
    report(
        "joined",
        f"joined {realm} as {computer}; point {host} at the gateways in DNS",
        as_json=as_json,
        realm=realm,
        name=account.name,
        computer=computer,
        host=host,
        first_id=span[0],
        last_id=span[1],
    )


@app.command("leave")
def leave(
    user: User = "",
    keep_account: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--keep-account", help="Do not contact the domain, which keeps the account."),
    ] = False,
    password_stdin: PasswordStdin = False,  # noqa: FBT002
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Delete the machine account, and disconnect the domain's users.

    The default user is Administrator. Samba restarts, so local users reconnect. Files keep their
    owners and permissions, which apply again after another join.
    """
    if keep_account and (user or password_stdin):
        raise ConfigurationError("--keep-account needs no login; omit --user and --password-stdin")
    row = _membership(directory)
    if row is None or not row.joined:
        raise NotFound("the cluster is not in a domain; see 'cfs smb domain status'")
    if not keep_account:
        ids = row.first_id, row.last_id
        call_admin(directory, admin.SmbDomainCheck(realm=row.realm, computer=row.computer, ids=ids))
        enrolment.check_machine()
        fields = {field: value for field, value in admin.plain(row).items() if field != "joined"}
        enrolment.leave(Domain(**fields), _login(user or "Administrator", password_stdin))
    call_admin(directory, admin.SmbDomainLeave())
    wait_for_gateways(directory, "smb", least_s=RESTART_S)
    report("left", f"left {row.realm}", as_json=as_json, realm=row.realm, computer=row.computer)


@app.command("status")
def show(directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """Show the domain, the ids of its accounts, and whether the gateways reach a controller."""
    row = _membership(directory)
    if row is None or not row.joined:
        report("standalone", "The cluster is not in a domain.", as_json=as_json, joined=False)
        return
    reports = _reports(fetch(directory))
    controller = next((one.controller for one in reports.values() if one.controller), "")
    errors = {name: one.error for name, one in reports.items() if one.error}
    lines = [
        f"domain      {row.realm} ({row.name})",
        f"computer    {row.computer}",
        f"ids         {row.first_id} + RID, up to {row.last_id}",
        f"controller  {one_line(controller) or 'none reached'}",
        *(f"gateway {name}: {one_line(error)}" for name, error in errors.items()),
        *([] if reports else ["No SMB gateway is running."]),
    ]
    details = admin.plain(row) | {"controller": controller, "errors": errors}
    report("joined", "\n".join(lines), as_json=as_json, **details)


def _membership(directory: Path) -> admin.SmbDomainRow | None:
    return call_admin(directory, admin.SmbDomainGet()).domain


def _reports(status: Status) -> dict[str, DomainReport]:
    return {
        gateway.name: service.domain or DomainReport()
        for gateway in status.gateways
        for service in gateway.services
        if service.protocol == "smb" and gateway.state == "up"
    }


def _wait_for_controller(directory: Path) -> None:
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        if any(one.controller for one in _reports(fetch(directory)).values()):
            return
        time.sleep(smb.POLL_S)
    typer.echo("no gateway has reached a controller yet; see 'cfs smb domain status'", err=True)


def _parse_ids(text: str) -> tuple[int, int]:
    if not (found := re.fullmatch(r"([0-9]{1,10})-([0-9]{1,10})", text)):
        raise ConfigurationError(f"--ids: {text!r} is not a range; write it like 1000000-9999999")
    check_ids(int(found[1]), int(found[2]))
    return int(found[1]), int(found[2])


def _login(user: str, from_stdin: bool) -> enrolment.Login:  # noqa: FBT001
    if "%" in user or not user:  # Samba would take the rest for the password
        raise ConfigurationError("--user takes only a name; use --password-stdin for the password")
    password = read_password(from_stdin=from_stdin, prompt=f"Password of {user}", confirm=False)
    return enrolment.Login(_plain(user, "--user"), password)


def _plain(text: str, option: str) -> str:
    if not text.isprintable():
        raise ConfigurationError(f"{option}: {text!r} has control characters; remove them")
    return text
