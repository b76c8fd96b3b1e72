"""`cfs node lost` and `cfs node tokens`: respond to lost or stolen credentials.

The member's certificates are revoked first, then any join tokens it could have created. Then the
keys of the volumes that it reached are rotated, so that it cannot decrypt new data. The remaining
risks are printed last.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.key import describe_rotation
from cfs.cli.commands.members import role_of
from cfs.cli.commands.status import fetch
from cfs.cli.location import OneAdministrator
from cfs.cli.member_names import machine_of, member_named
from cfs.cli.output.report import Json
from cfs.core.api import admin
from cfs.core.api.cluster import Role, effective_scope
from cfs.core.api.secret_holders import SECRETS, VOLUME_KEYS
from cfs.core.api.volumes import DEFAULT_NAME, DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import NotFound, Refused
from cfs.core.root.sites import SiteRole
from cfs.fs.membership.directory import NodeDirectory

ROUNDS_MAX = 10
"""Maximum revocation rounds; a certificate may be renewed while it is being revoked."""
_MAKES_MEMBERS = (Role.ADMIN, Role.META)
_MEMBERS = (
    "check 'cfs node list' for unknown members, and run cfs node lost for each, which also revokes "
    "the tokens that they have created meanwhile"
)
_FIRST = {
    Role.STORAGE: (
        "its disks hold ciphertext only; their data is rebuilt on other nodes (cfs status)",
    ),
    Role.ADMIN: (_MEMBERS,),
    Role.META: (
        "once a replacement has joined (cfs node add): cfs node out {name}, cfs node remove {name}",
        _MEMBERS,
    ),
    Role.PROVISIONER: (
        "put a new token into the Secret: cfs node token --role provisioner --name {name}",
    ),
}
_ALL, _REMOVED = "*", "(removed)"
"""How the list of certificates shows a member of all volumes, and one whose volume is gone."""


class Reach(NamedTuple):
    """The volumes that a lost member could reach."""

    scope: Scope = WHOLE_CLUSTER
    """Only its kind matters: a tenant, a member of the default volume, or one of all."""
    volume: str = ""
    """The name of the volume whose keys it had; empty for all."""


def advice(name: str, role: Role, reach: Reach) -> list[str]:
    """Return the steps that remain for the administrator after a member is lost."""
    held = [secret for secret in SECRETS if secret.is_held_by(role, reach.scope)]
    remedies = () if reach.volume == _REMOVED else (secret.remedy for secret in held)
    option = f" --volume {reach.volume}" if reach.volume else ""
    return [text.format(name=name, volume=option) for text in (*_FIRST.get(role, ()), *remedies)]


def link_advice(name: str, peer: str, site_role: str) -> str:
    """Return the step that ends a lost metadata node's access to the other site.

    Every metadata node holds its site's identity there, and only that site can revoke it.
    """
    if site_role == SiteRole.WRITES:
        return (
            f"it can still read all files at {peer}: first run cfs site forget {peer} and stop "
            "that site; rebuild it on empty disks after the other steps"
        )
    return (
        f"it can still read all files at {peer}: first run there cfs site forget {name} and "
        f"cfs node lost {name} --role site; stop {name}, and rebuild it on empty disks instead "
        "of rotating its keys"
    )


def lost(
    name: Annotated[
        str, typer.Argument(help="A member as `cfs node list` shows it, or its machine.")
    ],
    directory: OneAdministrator,
    role: Annotated[str, typer.Option(help="Needed when several roles share the name.")] = "",
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Revoke all access of a lost or stolen member.

    Revokes its certificates and, depending on its role, revokes unused join tokens and rotates the
    keys of its volumes. Then lists the steps that remain for you.
    """
    if role and role not in tuple(Role):
        raise Refused(f"{role} is not a role; see 'cfs node list'")
    name = member_named(directory, name, [role] if role else tuple(Role))
    # A member that is already revoked is not listed, but can be specified with its role.
    member_role = Role(role or role_of(directory, name, ""))
    own = NodeDirectory(directory).membership()
    if (own.name, own.role) == (name, member_role):
        raise Refused(
            f"{directory} is {name}'s own directory: use another administrator's "
            "(--dir), or create one on a metadata node's machine with cfs node "
            "recover-admin"
        )
    reach = _reach_of(directory, name, member_role)
    remains = advice(name, member_role, reach)
    steps = _steps(directory, name, member_role, reach)
    if member_role == Role.PROVISIONER:
        steps = itertools.chain(steps, _revoke_nodes(directory, name, remains))
    done, refusal = _take(steps, as_json=as_json)
    if member_role == Role.META and (site := call_admin(directory, admin.SiteStatus())).peer:
        remains.insert(0, link_advice(site.name, site.peer, site.role))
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
    if refusal is not None:
        raise refusal


def _take(steps: Iterator[str], *, as_json: bool) -> tuple[list[str], Refused | None]:
    """Run the steps, and return those that succeeded.

    A refusal after the revocation, such as that of a key rotation at a secondary, is returned too,
    so that the user still learns of the remaining steps.
    """
    done: list[str] = []
    try:
        for step in steps:
            done.append(step)
            if not as_json:
                typer.echo(f"done: {step}")
    except Refused as error:
        if not done:
            raise
        return done, Refused(f"the member is revoked, but a later step was refused: {error}")
    return done, None


def _others(directory: Path, name: str) -> list[tuple[str, str]]:
    """Return the role and name of other cluster members that joined from the same machine.

    A Kubernetes node, `PROVISIONER/NODE/VOLUME`, also has its provisioner's token.
    """
    machine, provisioner = machine_of(name), (Role.PROVISIONER, name.partition("/")[0])
    certificates = call_admin(directory, admin.CertificateList()).certificates
    return sorted(
        {
            (row.role, row.name)
            for row in certificates
            if machine_of(row.name) == machine or (row.role, row.name) == provisioner
            if row.name != name and not row.revoked
        }
    )


def _reach_of(directory: Path, name: str, role: Role) -> Reach:
    """Return a member's reach. A name that was used for several volumes counts as all of them."""
    certificates = call_admin(directory, admin.CertificateList()).certificates
    rows = [row for row in certificates if (row.name, row.role) == (name, role)]
    shown = {row.volume for row in rows if not row.revoked} or {row.volume for row in rows}
    if len(shown) != 1 or _ALL in shown or effective_scope(role, DEFAULT_SCOPE) == WHOLE_CLUSTER:
        return Reach()
    if volume := shown.pop():
        return Reach(Scope(tenant=True), volume)
    return Reach(DEFAULT_SCOPE, DEFAULT_NAME if fetch(directory).map.volume_epoch else "")


def _revoke(directory: Path, name: str, role: Role) -> int:
    revoked = 0
    for _ in range(ROUNDS_MAX):
        now = call_admin(directory, admin.Revoke(name=name, role=role)).revoked
        revoked += now
        if not now:
            return revoked
    raise Refused(f"{role} {name} keeps renewing its certificate; run this command again")


def _revoke_nodes(directory: Path, provisioner: str, remains: list[str]) -> Iterator[str]:
    """Revoke the members that a revoked provisioner has enrolled, and add to what remains."""
    certificates = call_admin(directory, admin.CertificateList()).certificates
    nodes = [row for row in certificates if row.name.startswith(f"{provisioner}/")]
    names = {row.name for row in nodes if row.role == Role.CLIENT and not row.revoked}
    for name in sorted(names):
        _revoke(directory, name, Role.CLIENT)
    yield f"{len(names)} members that it has enrolled are revoked, so their mounts have stopped"
    for volume in sorted({row.volume for row in nodes} - {"", _ALL, _REMOVED}):
        rotated = call_admin(directory, admin.KeyRotate(volume=volume))
        remains.append(VOLUME_KEYS.remedy.format(volume=f" --volume {volume}"))
        yield f"{describe_rotation(rotated, volume)} encrypts all new data"


def _steps(directory: Path, name: str, role: Role, reach: Reach) -> Iterator[str]:
    revoked = _revoke(directory, name, role)
    yield f"{revoked} certificates of {role} {name} are revoked permanently"
    if role in _MAKES_MEMBERS:
        open_tokens = _unused(directory)  # expired ones too: the local clock may be wrong
        for token in open_tokens:
            call_admin(directory, admin.TokenRevoke(token_id=token.token_id))
        yield f"{len(open_tokens)} unused tokens are revoked"
        if count := _revoke_api_tokens(directory):
            yield f"{count} API tokens and console sessions are revoked"
    if VOLUME_KEYS.is_held_by(role, reach.scope) and reach.volume != _REMOVED:
        rotated = call_admin(directory, admin.KeyRotate(volume=reach.volume))
        yield f"{describe_rotation(rotated, reach.volume)} encrypts all new data"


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
