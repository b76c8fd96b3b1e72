"""`cfs node lost` and `cfs node tokens`: respond to lost or stolen credentials.

The member's certificates are revoked first, then any join tokens it could have created. Then the
volume key is rotated, so that it cannot decrypt new data. The remaining risks are printed last.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.node import app, role_of
from cfs.cli.location import OneAdministrator
from cfs.cli.output.report import Json
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.secret_holders import SECRETS, VOLUME_KEYS
from cfs.core.errors import NotFound, Refused
from cfs.fs.membership.directory import NodeDirectory

ROUNDS_MAX = 10
"""Maximum revocation rounds; a certificate may be renewed while it is being revoked."""
_MAKES_MEMBERS = (Role.ADMIN, Role.META)
_MEMBERS = "check 'cfs node list' for unknown members, and revoke them"
_FIRST = {
    Role.STORAGE: (
        "its disks hold ciphertext only; their data is rebuilt on other nodes (cfs status)",
    ),
    Role.ADMIN: (_MEMBERS, "if one of them is a metadata node, run cfs node lost for it too"),
    Role.META: ("cfs node remove {name}", _MEMBERS),
}
REMAINS = {
    role: (*_FIRST.get(role, ()), *(each.remedy for each in SECRETS if each.is_held_by(role)))
    for role in Role
}
"""The steps that remain for the administrator, by the role of the lost member."""

_SUFFIX = re.compile(r"-(disk|client|reader|gateway|admin)$")
"""The role suffixes that `cfs node join` appends to a machine's name."""


@app.command()
def lost(
    name: Annotated[str, typer.Argument(help="Member name, as shown by `cfs node list`.")],
    directory: OneAdministrator,
    role: Annotated[str, typer.Option(help="Needed when several roles share the name.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Revoke all access of a lost or stolen member.

    Revokes its certificates and, depending on its role, revokes unused join tokens and rotates the
    volume key. Then lists the steps that remain for you.
    """
    if role and role not in tuple(Role):
        raise Refused(f"{role} is not a role; see 'cfs node list'")
    # A member that is already revoked is not listed, but can be specified with its role.
    member_role = Role(role or role_of(directory, name, ""))
    own = NodeDirectory(directory).membership()
    if (own.name, own.role) == (name, member_role):
        raise Refused(
            f"{directory} is {name}'s own directory: use another administrator's "
            "(--dir), or create one on a metadata node's machine with cfs node "
            "recover-admin"
        )
    done = []
    for step in _steps(directory, name, member_role):
        done.append(step)
        if not as_json:
            typer.echo(f"done: {step}")
    remains = [text.format(name=name) for text in REMAINS[member_role]]
    remains += [
        f"the same machine has {role} {other}, which still has access: cfs node lost {other}"
        for role, other in _others(directory, name)
    ]
    if as_json:
        typer.echo(
            json.dumps({"name": name, "role": member_role, "done": done, "remains": remains})
        )
    for text in () if as_json else remains:
        typer.echo(f"to do: {text}")


def _others(directory: Path, name: str) -> list[tuple[str, str]]:
    """Return the role and name of other cluster members that joined from the same machine."""
    machine = _SUFFIX.sub("", name)
    certificates = call_admin(directory, admin.CertificateList()).certificates
    return sorted(
        {
            (row.role, row.name)
            for row in certificates
            if _SUFFIX.sub("", row.name) == machine and row.name != name and not row.revoked
        }
    )


def _steps(directory: Path, name: str, role: Role) -> Iterator[str]:
    revoked = 0
    for _ in range(ROUNDS_MAX):
        now = call_admin(directory, admin.Revoke(name=name, role=role)).revoked
        revoked += now
        if not now:
            break
    else:
        raise Refused(f"{role} {name} keeps renewing its certificate; run this command again")
    yield f"{revoked} certificates of {role} {name} are revoked permanently"
    if role in _MAKES_MEMBERS:
        open_tokens = _unused(directory)  # expired ones too: the local clock may be wrong
        for token in open_tokens:
            call_admin(directory, admin.TokenRevoke(token_id=token.token_id))
        yield f"{len(open_tokens)} unused tokens are revoked"
        if count := _revoke_api_tokens(directory):
            yield f"{count} API tokens and console sessions are revoked"
    if VOLUME_KEYS.is_held_by(role):
        version = call_admin(directory, admin.KeyRotate()).version
        yield f"volume key {version} encrypts all new data"


def _revoke_api_tokens(directory: Path) -> int:
    """Revoke all API tokens, because the lost member could create them; return their number."""
    count = 0
    for _ in range(ROUNDS_MAX):  # one token may create another meanwhile
        try:
            listed = call_admin(directory, admin.ApiTokenList()).tokens
        except Refused:  # the root leader's release has no API tokens
            return count
        if not (valid := [token for token in listed if token.state == "valid"]):
            return count
        for token in valid:
            call_admin(directory, admin.ApiTokenRevoke(token_id=token.token_id))
        count += len(valid)
    raise Refused("new API tokens keep appearing; stop the consoles, and run this command again")


@app.command()
def tokens(
    directory: OneAdministrator,
    revoke: Annotated[str, typer.Option(help="Revoke the token with this id, or `all`.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """List or revoke unused join tokens."""
    selected = _open_tokens(directory)
    if revoke:
        selected = [t for t in selected if revoke in ("all", t.token_id)]
        if not selected and revoke != "all":
            raise NotFound(f"no unused token {revoke}; see 'cfs node tokens'")
        for token in selected:
            call_admin(directory, admin.TokenRevoke(token_id=token.token_id))
    if as_json:
        typer.echo(
            json.dumps({"revoked" if revoke else "tokens": [admin.plain(t) for t in selected]})
        )
        return
    for token in selected:
        expires = datetime.fromtimestamp(token.expires_ms / 1000, UTC)
        message = "revoked" if revoke else f"until {expires:%Y-%m-%d %H:%M} UTC"
        typer.echo(f"{token.token_id}  {token.role:8}  {message}")
    if not selected:
        typer.echo("no unused tokens")


def _open_tokens(directory: Path) -> list[admin.TokenRow]:
    now_ms = datetime.now(UTC).timestamp() * 1000
    return [token for token in _unused(directory) if token.expires_ms > now_ms]


def _unused(directory: Path) -> list[admin.TokenRow]:
    tokens = call_admin(directory, admin.TokenList()).tokens
    return [token for token in tokens if not token.used and not token.revoked]
