"""`cfs node`: tokens to join with, joining, who has joined, and shutting out."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.box import SIMPLE_HEAD
from rich.table import Table

from cfs.cli import joining, units
from cfs.cli.ask import ask_admin, ask_root
from cfs.cli.commands.own import own
from cfs.cli.commands.rebuild_meta import rebuild_meta
from cfs.cli.commands.replace_disk import replace_disk
from cfs.cli.commands.restore import recover_meta
from cfs.cli.location import OneAdministrator
from cfs.cli.output.placement import Domain
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.screen import Console, one_line
from cfs.core.api import admin as api
from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.membership.directory import Membership, NodeDirectory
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

app = typer.Typer(
    help="Let nodes and clients join; list them; shut them out.", no_args_is_help=True
)

app.command("replace-disk")(replace_disk)
app.command("own")(own)
app.command("rebuild-meta")(rebuild_meta)
app.command("recover-meta")(recover_meta)

WIDTH = 140
Directory = Annotated[Path, typer.Option("--dir", help="Directory of the identity.")]


@app.command()
def token(
    directory: OneAdministrator,
    role: Annotated[
        str,
        typer.Option(
            help="meta, storage, client, reader (a client that can change nothing), gateway, admin;"
            " or several: meta,storage,client."
        ),
    ],
    valid_hours: Annotated[float, typer.Option(help="How long it may be used.")] = 1.0,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Make a token: it lets one machine join, once, with this role or all of these."""
    roles = [one.strip() for one in role.split(",")]
    if len(set(roles)) < len(roles):
        raise ConfigurationError(f"'{role}' names a role twice; write each once")
    made = [make_token(directory, one, valid_hours) for one in roles]
    whole = made[0] if len(made) == 1 else encode_tokens([decode_token(one) for one in made])
    valid_s = int(valid_hours * 3600)
    report("created", whole, as_json=as_json, token=whole, roles=roles, valid_s=valid_s)


def make_token(directory: Path, role: str, valid_hours: float = 1.0) -> str:
    """Ask the root leader for a token, as the administrator in `directory`."""
    request = api.TokenCreate(role=role, valid_s=int(valid_hours * 3600))
    return ask_admin(directory, request).token


@app.command()
def join(
    directory: Annotated[
        Path,
        typer.Option(
            "--dir", help="Directory of the identity; with several roles, each gets one in it."
        ),
    ],
    name: Annotated[str, typer.Option(help="Name of this node, client or machine, unique.")],
    token: Annotated[
        str, typer.Option(help="From `cfs node token`; other users see it while this runs.")
    ] = "",
    token_file: Annotated[
        Path | None, typer.Option(help="File with the token; - for standard input.")
    ] = None,
    role: Annotated[str, typer.Option(help="Checked against the token's.")] = "",
    host: Annotated[str, typer.Option(help="Address this node serves at.")] = "",
    port: Annotated[
        int,
        typer.Option(
            help="Port this node serves at; 0: 7001 for metadata, 7101 for storage. With both, the "
            "metadata node's; the storage node's is 100 higher."
        ),
    ] = 0,
    domain: Domain = "",
    disk: Annotated[
        list[Path] | None, typer.Option(help="Storage: a disk's directory; repeatable.")
    ] = None,
    log_file: Annotated[str, typer.Option(help="Log file; empty: standard error.")] = "",
    start: units.Start = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Enrol this directory as a node or client, or this machine with every role of its token.

    Interrupted, the same command goes on where it was.
    """
    tokens = decode_tokens(joining.read_token(token, token_file))
    roles = [one.role for one in tokens]
    if role and {one.strip() for one in role.split(",")} != set(roles):
        raise Refused(
            f"this token is for the role {','.join(roles)}, not {role}; leave --role away, or make "
            "another with 'cfs node token'"
        )
    machine = len(roles) > 1 or (start and directory.absolute() == units.PLACE)
    homes = {one: directory / one if machine else directory for one in roles}
    started = units.units_of(homes) if start else []
    wanted = joining.Joining(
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
        if shortage := joining.storage_shortage(homes.values()):
            typer.echo(f"! {shortage}", err=True)
    elif not as_json:
        _say_next(homes, name)
    if doubt := address.warning(host) if host else "":
        typer.echo(f"! {doubt}", err=True)


def _say_next(homes: dict[str, Path], name: str) -> None:
    following = {
        "meta": "cfs serve meta --dir {}",
        "storage": "cfs serve storage --dir {}",
        "client": "cfs mount --dir {} MOUNTPOINT",
        "reader": "cfs mount --dir {} MOUNTPOINT",
        "gateway": "cfs serve gateway --dir {} --s3 0.0.0.0:9000",
    }
    if len(homes) == 1:
        ((role, home),) = homes.items()
        typer.echo(
            f"joined as {role} {name}; next: {following.get(role, 'cfs status').format(home)}"
        )
        return
    try:
        typer.echo(f"next: systemctl enable --now {' '.join(units.units_of(homes))}")
    except Refused:
        for role, home in homes.items():
            typer.echo(f"next: {following.get(role, 'cfs status').format(home)}")


@app.command("list")
def list_members(
    directory: OneAdministrator,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List everybody who may take part: nodes, clients, administrators.

    Whoever was away for so long that its certificate has ended is `away`: it is let in again and
    gets a new one, unless it is revoked.
    """
    members = _members(directory)
    if as_json:
        typer.echo(json.dumps(members, indent=2))
        return
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    columns = ("name", "role", "state", "address", "domain", "certificates", "expires", "serial")
    for column in columns:
        table.add_column(column, no_wrap=True)
    for member in members:
        table.add_row(*(one_line(member[c]) for c in columns))
    Console(width=WIDTH).print(table)


@app.command()
def revoke(
    directory: OneAdministrator,
    name: Annotated[str, typer.Option(help="Whose certificates; see `cfs node list`.")] = "",
    role: Annotated[str, typer.Option(help="Needed when several roles share the name.")] = "",
    serial: Annotated[
        str,
        typer.Option(help="One certificate, also one in no list, by its serial number."),
    ] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Shut a node, client or administrator out: its certificates are refused from now on."""
    if bool(name) == bool(serial):
        raise ConfigurationError("say whom to shut out: --name, or --serial for one certificate")
    if name:
        whose = api.Revoke(name=name, role=role_of(directory, name, role))
    else:
        whose = api.Revoke(serial=_serial_of(serial))
    count = ask_admin(directory, whose).revoked
    said = f"revoked {count} certificates of {name or serial}"
    report("revoked", said, as_json=as_json, **api.plain(whose), certificates=count)


def _serial_of(text: str) -> str:
    """Read a serial number as lists and openssl write it: `1A:2B`, `1a2b`, `0x1a2b`."""
    plain = text.strip().lower().replace(":", "").removeprefix("0x")
    if not plain or set(plain) - set("0123456789abcdef"):
        raise ConfigurationError(f"{text} is no serial number; see 'cfs node list'")
    return plain.zfill(len(plain) + len(plain) % 2)


def role_of(directory: Path, name: str, role: str) -> str:
    """Find the role of a member; `role` chooses among several. Raises NotFound, Refused."""
    roles = {m["role"] for m in _members(directory) if m["name"] == name}
    if role:
        roles &= {role}
    if not roles:
        raise NotFound(f"nobody has that name: {f'{role} {name}'.strip()}; see 'cfs node list'")
    if len(roles) > 1:
        raise Refused(f"{name} names {' and '.join(sorted(roles))}: say which with --role")
    return str(roles.pop())


@app.command()
def readmit(
    directory: Directory,
    name: Annotated[str, typer.Option(help="Who was refused; its log or message names it.")],
    role: Annotated[str, typer.Option(help="Its role.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Let a member in of whom the cluster has forgotten whether it was revoked.

    Only versions of cfs that renewed nobody who had been away for 30 days forget it.
    """
    ask_admin(directory, api.Readmit(name=name, role=role))
    said = f"{role} {name} may come back: start it, or run its command again"
    report("readmitted", said, as_json=as_json, name=name, role=role)


@app.command("recover-admin")
def recover_admin(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    admin: Annotated[Path, typer.Option(help="The administrator's directory to make.")],
    name: Annotated[str, typer.Option(help="Name of the administrator.")] = "admin",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Make an administrator's directory when all are lost, on the machine of a metadata node.

    The cluster must run. Whoever can read a metadata node's directory has the master key, and with
    it the cluster: this gives nothing more.
    """
    made = NodeDirectory(admin)
    made.require_empty()
    home = NodeDirectory(directory)
    if home.membership().role != Role.META:
        raise Refused(f"{directory} is no metadata node's directory; name one with --dir")
    key = new_key()
    request = root.RenewCertificate(csr=make_request(key), administrator=name)
    reply = ask_root(directory, "root.renew", request)
    identity = Identity(key, reply.certificate, reply.ca_bundle)
    if identity.subject.role != Role.ADMIN:
        raise Refused("the root leader runs an older version of cfs: upgrade it, then try again")
    member = Membership(
        node_id=0, name=name, role=Role.ADMIN.value, cluster_id=reply.cluster_id,
        authority=reply.map.authority,
    )  # fmt: skip
    admin.mkdir(mode=0o700, parents=True, exist_ok=True)
    made.save_map(reply.map)
    write_configuration(admin, Configuration(node=NodeSection(name=name, role="admin")))
    made.write_identity(member, identity)
    said = f"{admin} is the directory of administrator {name}; try: cfs status --dir {admin}"
    report("created", said, as_json=as_json, name=name, directory=admin)


def _members(directory: Path) -> list[dict[str, Any]]:
    """Give who has certificates that are not revoked, nodes first, with the newest of each."""
    nodes = {n.node: n for n in ask_admin(directory, api.NodeList()).nodes}
    members: dict[tuple[str, str], dict[str, Any]] = {}
    now = datetime.now(UTC)
    known = ask_admin(directory, api.CertificateList()).certificates
    for found in sorted(known, key=lambda c: c.expires_ms):
        expires = datetime.fromtimestamp(found.expires_ms / 1000, UTC)
        if found.revoked:
            continue
        away = expires < now
        node = nodes.get(found.node)
        before = members.get((found.name, found.role))
        members[found.name, found.role] = {
            "name": found.name,
            "role": found.role,
            "node": found.node,
            "state": node.state if node else "away" if away else "",
            "address": f"{node.host}:{node.port}" if node else "",
            "domain": node.domain if node else "",
            "certificates": (not away) + (before["certificates"] if before else 0),
            "expires": expires.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "serial": found.serial,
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
    """Enrol and write the configuration; give the role joined as. Raises ConfigurationError."""
    wanted = joining.Joining(
        name=name, host=host, port=port, domain=domain, disks=disks, log_file=log_file
    )
    found = decode_token(token)
    if role and role != found.role:
        raise Refused(f"this token is for the role {found.role}, not {role}")
    return joining.enrol(found, directory, wanted).role
