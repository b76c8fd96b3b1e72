"""`cfs node token`, `join`, `list`, `revoke`, `readmit` and `recover-admin`."""

from __future__ import annotations

import json
import math
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli import joining, unit_disks, units
from cfs.cli.calls import call_admin, call_root
from cfs.cli.commands.status import fetch
from cfs.cli.location import OneAdministrator
from cfs.cli.member_names import member_named
from cfs.cli.output.placement import Domain
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console
from cfs.cli.waiting import poll_while
from cfs.core.api import admin as api
from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_RENEW
from cfs.core.errors import NotFound, Refused
from cfs.fs.disk.whole import make_directory
from cfs.fs.display.escaping import one_line
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.moves import Move, pending
from cfs.fs.node import address
from cfs.fs.node.configuration import (
    Configuration,
    ConfigurationError,
    NodeSection,
    write_configuration,
)
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.token import decode_token, decode_tokens, encode_tokens

MOVE_S = 60.0
"""How long a new administrator waits for a metadata node to announce its new address."""
WIDTH = 140
Directory = Annotated[Path, typer.Option("--dir", help="Directory of the identity.")]


def token(
    context: typer.Context,
    directory: OneAdministrator,
    role: Annotated[
        str,
        typer.Option(
            help=(
                "meta, storage, client, reader (a read-only client), gateway, admin or "
                "provisioner (Kubernetes); or a list such as meta,storage,client."
            )
        ),
    ] = "",
    volume: Annotated[
        str,
        typer.Option(
            help="Confine the client to this volume; implies --role client. A provisioner can have "
            "a list."
        ),
    ] = "",
    name: Annotated[str, typer.Option(help="Name of a provisioner and of its directory.")] = "",
    read_only: Annotated[  # noqa: FBT002
        bool, typer.Option("--read-only", help="Let the client only read, as the role reader does.")
    ] = False,
    all_volumes: Annotated[  # noqa: FBT002
        bool, typer.Option("--all-volumes", help="Let the client reach every volume.")
    ] = False,
    valid_hours: Annotated[
        float,
        typer.Option(help="Hours until the token expires. A provisioner's default is a year."),
    ] = 1.0,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create a single-use join token for a new machine.

    Run this as an administrator, then pass the token to `cfs node join` on the new machine. A
    client reaches only the default volume, unless you name another or all. A gateway reaches all.

    A provisioner's token is reusable, and goes into a Kubernetes Secret. Its holder can read and
    change every file in its volumes. Another token of the same name keeps the claims and, without
    --volume, the volumes.
    """
    if not math.isfinite(valid_hours):
        raise ConfigurationError(f"{valid_hours} is not a number of hours; correct --valid-hours")
    if name or Role.PROVISIONER in role:
        if role != Role.PROVISIONER or not name or read_only or all_volumes:
            raise ConfigurationError(
                "a provisioner has a name and no other role; write --role provisioner --name NAME, "
                "optionally with --volume"
            )
        source = context.get_parameter_source("valid_hours")
        hours = None if source is None or source.name == "DEFAULT" else valid_hours
        _provisioner_token(directory, name, volume, hours, as_json=as_json)
        return
    if not (role or volume or read_only or all_volumes):
        raise typer.BadParameter("name the new member's role, or a --volume", param_hint="--role")
    roles = [item.strip() for item in (role or Role.CLIENT).split(",")]
    if read_only:
        if not {Role.CLIENT, Role.READER} & set(roles):
            raise ConfigurationError(f"the role {role} cannot be read-only; omit --read-only")
        roles = [Role.READER.value if item == Role.CLIENT else item for item in roles]
    if len(set(roles)) < len(roles):
        raise ConfigurationError(f"'{role}' names a role twice; list each role once")
    encoded = [
        make_token(directory, item, valid_hours, volume=volume, all_volumes=all_volumes)
        for item in roles
    ]
    combined = (
        encoded[0] if len(encoded) == 1 else encode_tokens([decode_token(item) for item in encoded])
    )
    valid_s = int(valid_hours * 3600)
    report("created", combined, as_json=as_json, token=combined, roles=roles, valid_s=valid_s)


def _provisioner_token(
    directory: Path, name: str, volumes: str, valid_hours: float | None, *, as_json: bool
) -> None:
    request = api.ProvisionerToken(
        name=name,
        volumes=tuple(item.strip() for item in volumes.split(",")) if volumes else (),
        valid_s=None if valid_hours is None else int(valid_hours * 3600),
    )
    made = call_admin(directory, request)
    report(
        "created",
        made.token,
        as_json=as_json,
        token=made.token,
        roles=[Role.PROVISIONER],
        serial=made.token_id,
        expires_ms=made.expires_ms,
    )


def make_token(
    directory: Path,
    role: str,
    valid_hours: float = 1.0,
    *,
    volume: str = "",
    all_volumes: bool = False,
) -> str:
    """Request a token for joining the cluster, using the admin credentials in `directory`."""
    request = api.TokenCreate(
        role=role, valid_s=int(valid_hours * 3600), volume=volume, all_volumes=all_volumes
    )
    return call_admin(directory, request).token


def join(
    directory: Annotated[
        Path,
        typer.Option(
            "--dir", help="Directory to create. With several roles, each gets a subdirectory."
        ),
    ],
    name: Annotated[str, typer.Option(help="Unique name of this node, client or machine.")],
    token: Annotated[
        str, typer.Option(help="The join token. Visible in the process list; prefer --token-file.")
    ] = "",
    token_file: Annotated[
        Path | None, typer.Option(help="File with the token; - for standard input.")
    ] = None,
    role: Annotated[str, typer.Option(help="Fail unless the token is for these roles.")] = "",
    host: Annotated[
        str, typer.Option(help="Address at which other machines reach this node.")
    ] = "",
    port: Annotated[
        int,
        typer.Option(
            help=(
                "Port to listen on. 0 selects 7001 for metadata and 7101 for storage. With "
                "both roles, the storage node uses this port plus 100."
            )
        ),
    ] = 0,
    domain: Domain = "",
    disk: Annotated[
        list[Path] | None, typer.Option(help="Data directory of a storage disk. Repeatable.")
    ] = None,
    log_file: Annotated[str, typer.Option(help="Log file. Default: standard error.")] = "",
    start: units.Start = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Join this machine to a cluster, using a token.

    Enrols every role in the token from `cfs node token`. If it is interrupted, run it again.
    """
    tokens = decode_tokens(joining.read_token(token, token_file))
    roles = [item.role for item in tokens]
    if role and {item.strip() for item in role.split(",")} != set(roles):
        raise Refused(
            f"this token is for the role {','.join(roles)}, not {role}; omit --role, or "
            "create another with 'cfs node token'"
        )
    machine = len(roles) > 1 or (start and directory.absolute() == units.BASE_DIRECTORY)
    homes = {item: directory / item if machine else directory for item in roles}
    started = units.units_of(homes) if start else []
    storage = homes.get(Role.STORAGE)
    if storage and units.may_run(Role.STORAGE, storage):
        for path in disk or ():
            unit_disks.require_visible(path)
    wanted = joining.JoinOptions(
        name=name, host=host, port=port, domain=domain, disks=tuple(disk or ()), log_file=log_file
    )
    if machine:
        joining.enrol_machine(tokens, directory, wanted, as_json=as_json)
    else:
        joining.enrol(tokens[0], directory, wanted)
        if as_json:
            report("joined", "", as_json=True, name=name, role=roles[0], directory=directory)
    if started:
        units.start(started, as_json=as_json)
        if shortage := joining.storage_shortage(homes.values(), wanted.disks):
            typer.echo(f"! {shortage}", err=True)
    elif not as_json:
        _print_next_steps(homes, name)
    if warning := address.warning(host) if host else "":
        typer.echo(f"! {warning}", err=True)


def _print_next_steps(homes: dict[str, Path], name: str) -> None:
    commands = {
        "meta": "cfs serve meta --dir {}",
        "storage": "cfs serve storage --dir {}",
        "client": "cfs mount --dir {} MOUNTPOINT",
        "reader": "cfs mount --dir {} MOUNTPOINT",
        "gateway": "cfs serve gateway --dir {} --s3 0.0.0.0:9000",
    }
    if len(homes) == 1:
        ((role, home),) = homes.items()
        typer.echo(
            f"joined as {role} {name}; next: {commands.get(role, 'cfs status').format(home)}"
        )
        return
    try:
        typer.echo(f"next: systemctl enable --now {' '.join(units.units_of(homes))}")
    except Refused:
        for role, home in homes.items():
            typer.echo(f"next: {commands.get(role, 'cfs status').format(home)}")


def list_members(
    directory: OneAdministrator,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List all members and their certificates.

    Members are nodes, clients, gateways and administrators. The state `away` means that the
    certificate expired while the member was offline. It is renewed when the member returns, unless
    it was revoked.
    """
    members = _members(directory)
    if as_json:
        typer.echo(json.dumps(members, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    columns = ["name", "role", "state", "address", "domain", "certificates", "expires", "serial"]
    if any(member["volume"] not in ("", "*") for member in members):
        columns.insert(2, "volume")
    for column in columns:
        table.add_column(column, no_wrap=True)
    for member in members:
        table.add_row(*(one_line(member[c]) for c in columns))
    Console(width=WIDTH).print(table)


def revoke(
    directory: OneAdministrator,
    name: Annotated[
        str, typer.Option(help="A member as `cfs node list` shows it, or its machine.")
    ] = "",
    role: Annotated[str, typer.Option(help="Needed when several roles share the name.")] = "",
    serial: Annotated[
        str,
        typer.Option(help="Revoke one certificate by serial number, even an unlisted one."),
    ] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Revoke the certificates of a node, client or administrator.

    Use this to retire a member. For a lost or stolen machine, use `cfs node lost`.
    """
    if bool(name) == bool(serial):
        raise ConfigurationError("specify what to revoke: --name, or --serial for one certificate")
    if name:
        name = member_named(directory, name, [role] if role else tuple(Role))
        request = api.Revoke(name=name, role=role_of(directory, name, role))
    else:
        request = api.Revoke(serial=_parse_serial(serial))
    count = call_admin(directory, request).revoked
    message = f"revoked {count} certificates of {name or serial}"
    report("revoked", message, as_json=as_json, **api.plain(request), certificates=count)


def _parse_serial(text: str) -> str:
    """Parse a certificate serial number written as `1A:2B`, `1a2b` or `0x1a2b`."""
    plain = text.strip().lower().replace(":", "").removeprefix("0x")
    if not plain or set(plain) - set("0123456789abcdef"):
        raise ConfigurationError(f"{text} is not a serial number; see 'cfs node list'")
    return plain.zfill(len(plain) + len(plain) % 2)


def role_of(directory: Path, name: str, role: str) -> str:
    """Return the role, such as storage or client, of the cluster member with a given name.

    `role` chooses among several. Raises NotFound, Refused.
    """
    roles = {m["role"] for m in _members(directory) if m["name"] == name}
    if role:
        roles &= {role}
    if not roles:
        raise NotFound(f"no such member: {f'{role} {name}'.strip()}; see 'cfs node list'")
    if len(roles) > 1:
        raise Refused(f"{name} has the roles {' and '.join(sorted(roles))}: choose with --role")
    return str(roles.pop())


def readmit(
    directory: Directory,
    name: Annotated[str, typer.Option(help="Name of the rejected member, from its error message.")],
    role: Annotated[str, typer.Option(help="Role of the rejected member.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Readmit a member whose certificate record has been discarded.

    Older releases discarded the records of members that were offline for 30 days. The cluster
    rejects such a member, because it cannot tell whether the member was revoked.
    """
    call_admin(directory, api.Readmit(name=name, role=role))
    message = f"{role} {name} is readmitted: start it, or run its command again"
    report("readmitted", message, as_json=as_json, name=name, role=role)


def recover_admin(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    admin: Annotated[Path, typer.Option(help="The administrator's directory to create.")],
    name: Annotated[str, typer.Option(help="Name of the administrator.")] = "admin",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create a new administrator's directory after losing all of them.

    Run this on a metadata node's machine while the cluster is up. It grants no new privilege: read
    access to a metadata node's directory already exposes the master key.
    """
    create_admin(directory, admin, name)
    message = f"{admin} is the directory of administrator {name}; try: cfs status --dir {admin}"
    report("created", message, as_json=as_json, name=name, directory=admin)


def create_admin(directory: Path, admin: Path, name: str) -> None:
    """Create an administrator's directory with the authority of a running metadata node."""
    admin_home = NodeDirectory(admin)
    admin_home.require_empty()
    node_directory = NodeDirectory(directory)
    if node_directory.membership().role != Role.META:
        raise Refused(f"{directory} is not a metadata node's directory; specify one with --dir")
    moves = _await_own_move(node_directory)
    key = new_key()
    request = root.RenewCertificate(csr=make_request(key), administrator=name)
    reply = call_root(directory, ROOT_RENEW, request)
    identity = Identity(key, reply.certificate, reply.ca_bundle)
    if identity.subject.role != Role.ADMIN:
        raise Refused("the root leader runs an older version of cfs: upgrade it, then try again")
    member = Membership(
        node_id=0,
        name=name,
        role=Role.ADMIN.value,
        cluster_id=reply.cluster_id,
        authority=reply.map.authority,
    )
    make_directory(admin)
    admin_home.write_moves(moves)
    admin_home.save_map(reply.map)
    write_configuration(admin, Configuration(node=NodeSection(name=name, role="admin")))
    admin_home.write_identity(member, identity)


def _await_own_move(home: NodeDirectory) -> tuple[Move, ...]:
    """Wait until the map has a readdressed node's new address, which tokens take from there.

    Returns the address changes that the node knew of before.
    """
    moves, node_id = home.moves(), home.membership().node_id
    if own := [move for move in moves if move.node_id == node_id]:
        poll_while(lambda: pending(own, fetch(home.path).map), bool, MOVE_S)
    return moves


def _members(directory: Path) -> list[dict[str, Any]]:
    """Return the unrevoked members, nodes first, each with its newest certificate."""
    nodes = {n.node: n for n in call_admin(directory, api.NodeList()).nodes}
    members: dict[tuple[str, str], dict[str, Any]] = {}
    now = datetime.now(UTC)
    certificates = call_admin(directory, api.CertificateList()).certificates
    for certificate in sorted(certificates, key=lambda c: c.expires_ms):
        expires = datetime.fromtimestamp(certificate.expires_ms / 1000, UTC)
        if certificate.revoked:
            continue
        expired = expires < now
        node = nodes.get(certificate.node)
        before = members.get((certificate.name, certificate.role))
        members[certificate.name, certificate.role] = {
            "name": certificate.name,
            "role": certificate.role,
            "node": certificate.node,
            "state": node.state if node else "away" if expired else "",
            "address": f"{node.host}:{node.port}" if node else "",
            "domain": node.domain if node else "",
            "certificates": (not expired) + (before["certificates"] if before else 0),
            "expires": expires.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "serial": certificate.serial,
            "volume": certificate.volume,
        }
    return sorted(members.values(), key=lambda m: (not m["node"], m["role"], m["name"]))


def enrol_here(
    directory: Path,
    *,
    token: str,
    name: str,
    role: str,
    host: str,
    port: int,
    domain: str,
    disks: tuple[Path, ...],
    log_file: str,
) -> str:
    """Join the cluster, write the new member's configuration file and return its role."""
    wanted = joining.JoinOptions(
        name=name, host=host, port=port, domain=domain, disks=disks, log_file=log_file
    )
    decoded = decode_token(token)
    if role and role != decoded.role:
        raise Refused(f"this token is for the role {decoded.role}, not {role}")
    return joining.enrol(decoded, directory, wanted).role
