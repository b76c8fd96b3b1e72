"""`cfs node lost` and `cfs node tokens`: what to do about what may be in wrong hands.

A lost machine is shut out first; then what it could have left behind is withdrawn; then what is
written from now on gets a key that it never had. What no command can undo is said at the end.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.ask import ask_admin
from cfs.cli.commands.node import app, role_of
from cfs.cli.location import OneAdministrator
from cfs.cli.output.report import Json
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.errors import NotFound, Refused
from cfs.fs.membership.directory import NodeDirectory

ROUNDS_MAX = 10
"""Times that certificates are looked for: one may have been renewed while it was revoked."""
_MAKES_MEMBERS = (Role.ADMIN, Role.META)
_READ = (
    "what was stored until now can be read by whoever kept its keys and reaches the storage: "
    "cfs key rotate --reseal ends that"
)
_KEYS = (
    "its directory has every key, and opens everything until these three are done, in this order: "
    "cfs cluster rotate-ca, cfs key replace-master, cfs key rotate --reseal"
)
_MEMBERS = "look through 'cfs node list' for members that nobody knows, and revoke them"
_S3 = "S3 keys that it had are to be made anew"
REMAINS = {
    Role.CLIENT: (_READ,),
    Role.READER: (_READ,),
    Role.GATEWAY: (_READ, _S3),
    Role.STORAGE: (
        "its disks hold ciphertext only; what they held is made anew on other nodes (cfs status)",
    ),
    Role.ADMIN: (
        _MEMBERS,
        "if there is a metadata node among them: cfs node lost says what to do then",
        _READ,
    ),
    Role.META: (
        "cfs admin node remove {name}",
        _KEYS,
        _MEMBERS,
        _S3,
    ),
}


_SUFFIX = re.compile(r"-(disk|client|reader|gateway|admin)$")
"""What `joining` puts behind a machine's name."""


@app.command()
def lost(
    name: Annotated[str, typer.Argument(help="Whose machine or directory it is: cfs node list.")],
    directory: OneAdministrator,
    role: Annotated[str, typer.Option(help="Needed when several roles share the name.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Shut out whoever is lost or stolen, withdraw what it may have left, and say what remains."""
    if role and role not in tuple(Role):
        raise Refused(f"{role} is no role; see 'cfs node list'")
    # who is revoked already is in no list, and may be named with its role
    found = Role(role or role_of(directory, name, ""))
    own = NodeDirectory(directory).membership()
    if (own.name, own.role) == (name, found):
        raise Refused(
            f"{directory} is {name}'s own: use another administrator's directory (--dir), or make "
            "one on a metadata node's machine: cfs node recover-admin"
        )
    done = []
    for step in _steps(directory, name, found):
        done.append(step)
        if not as_json:
            typer.echo(f"done: {step}")
    remains = [text.format(name=name) for text in REMAINS[found]]
    remains += [
        f"the same machine has {role} {other}, which is let in still: cfs node lost {other}"
        for role, other in _others(directory, name)
    ]
    if as_json:
        typer.echo(json.dumps({"name": name, "role": found, "done": done, "remains": remains}))
    for text in () if as_json else remains:
        typer.echo(f"left: {text}")


def _others(directory: Path, name: str) -> list[tuple[str, str]]:
    """List the members that `cfs node join` has named after the same machine, by role and name."""
    machine = _SUFFIX.sub("", name)
    known = ask_admin(directory, admin.CertificateList()).certificates
    return sorted({
        (row.role, row.name)
        for row in known
        if _SUFFIX.sub("", row.name) == machine and row.name != name and not row.revoked
    })  # fmt: skip


def _steps(directory: Path, name: str, role: Role) -> Iterator[str]:
    revoked = 0
    for _ in range(ROUNDS_MAX):
        now = ask_admin(directory, admin.Revoke(name=name, role=role)).revoked
        revoked += now
        if not now:
            break
    else:
        raise Refused(f"{role} {name} is renewed again and again; run this once more")
    yield f"{revoked} certificates of {role} {name} are revoked, everywhere and for good"
    if role in _MAKES_MEMBERS:
        open_tokens = _unused(directory)  # whatever this machine's clock says of them
        for token in open_tokens:
            ask_admin(directory, admin.TokenRevoke(token_id=token.token_id))
        yield f"{len(open_tokens)} unused tokens are withdrawn"
    if role != Role.STORAGE:
        version = ask_admin(directory, admin.KeyRotate()).version
        yield f"volume key {version} seals what is written from now on"


@app.command()
def tokens(
    directory: OneAdministrator,
    revoke: Annotated[str, typer.Option(help="Withdraw this one; all: every one.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List the tokens that still let somebody join, or withdraw them."""
    found = _open_tokens(directory)
    if revoke:
        found = [t for t in found if revoke in ("all", t.token_id)]
        if not found and revoke != "all":
            raise NotFound(f"no unused token {revoke}; see 'cfs node tokens'")
        for token in found:
            ask_admin(directory, admin.TokenRevoke(token_id=token.token_id))
    if as_json:
        typer.echo(json.dumps({"revoked" if revoke else "tokens": [admin.plain(t) for t in found]}))
        return
    for token in found:
        ends = datetime.fromtimestamp(token.expires_ms / 1000, UTC)
        said = "withdrawn" if revoke else f"until {ends:%Y-%m-%d %H:%M} UTC"
        typer.echo(f"{token.token_id}  {token.role:8}  {said}")
    if not found:
        typer.echo("no token is open")


def _open_tokens(directory: Path) -> list[admin.TokenRow]:
    now_ms = datetime.now(UTC).timestamp() * 1000
    return [token for token in _unused(directory) if token.expires_ms > now_ms]


def _unused(directory: Path) -> list[admin.TokenRow]:
    tokens = ask_admin(directory, admin.TokenList()).tokens
    return [token for token in tokens if not token.used and not token.revoked]
