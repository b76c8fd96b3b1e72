"""`cfs oidc`: the providers of single sign-on and web identities, and their rules."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.api_token import parse_role
from cfs.cli.gateway_volumes import warn_about_gateways
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.gateways import print_table
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.cli.secret_input import read_secret_key
from cfs.core.api import admin
from cfs.core.api.s3 import READ, WRITE
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import ConfigurationError, parse_duration
from cfs.fs.node.s3_identity import group_id, identity_of
from cfs.fs.node.saved_text import encoding_of

FILE_BYTES_MAX = 256 << 10
NONE = "none"

app = typer.Typer(help="Manage single sign-on and web identities.", no_args_is_help=True)
providers = typer.Typer(help="Set, list and remove OIDC providers.", no_args_is_help=True)
rules = typer.Typer(help="Add, list and remove the rules that give rights.", no_args_is_help=True)
app.add_typer(providers, name="provider")
app.add_typer(rules, name="rule")

ProviderName = Annotated[str, typer.Argument(help="The provider's name in this cluster.")]
RuleName = Annotated[str, typer.Argument(help="The rule's name, with which a role ARN ends.")]
_ENDED = "; its earlier sessions have ended"


@providers.command("set")
def set_provider(
    name: ProviderName,
    *,
    issuer: Annotated[str | None, typer.Option(help="The URL in the tokens' claim iss.")] = None,
    client_id: Annotated[
        str | None, typer.Option(help="The console's client id at the provider, or none.")
    ] = None,
    client_secret_file: Annotated[
        str | None, typer.Option(help="File with the client's secret, - for stdin, or none.")
    ] = None,
    scope: Annotated[
        list[str] | None,
        typer.Option(help="A scope to request. Repeatable. Default: profile and email."),
    ] = None,
    audience: Annotated[
        list[str] | None,
        typer.Option(help="An audience of web identities. Repeatable. Default: the client id."),
    ] = None,
    ca_file: Annotated[
        str | None, typer.Option(help="File with the CA of the provider's HTTPS, or none.")
    ] = None,
    jwks_file: Annotated[
        str | None,
        typer.Option(help="File with the signing keys, which are then not fetched, or none."),
    ] = None,
    valid: Annotated[
        str | None, typer.Option(help="The longest life of a session, 15m to 7d. Default: 12h.")
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Add an OpenID Connect provider, or change the given settings of one.

    Its tokens have no rights until a rule gives some. A change that trusts it less, such as a
    removed key or audience, ends its sessions. The client secret is never shown.
    """
    request = admin.OidcProviderSet(
        name=name,
        issuer=issuer,
        client_id="" if client_id == NONE else client_id,
        client_secret=_secret(client_secret_file),
        scopes=tuple(scope) if scope else None,
        audiences=tuple(audience) if audience else None,
        ca=_contents(ca_file),
        jwks=_contents(jwks_file),
        valid_s=None if valid is None else parse_duration(valid),
    )
    ended = call_admin(directory, request).ended_sessions
    try:
        call_admin(directory, admin.OidcCheck(name=name))
    except Refused as error:
        typer.echo(f"! {one_line(str(error))}; see cfs oidc check {name}", err=True)
    wait_for_gateways(directory)
    message = f"provider {name} is set{_ENDED * ended}"
    report("set", message, as_json=as_json, name=name, ended_sessions=ended)


@providers.command("list")
def list_providers(*, directory: Administrator = ADMIN, as_json: Json = False) -> None:
    """List the providers, without their secrets."""
    listed = call_admin(directory, admin.OidcList()).providers
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in listed], indent=2))
        return
    rows = [
        (
            row.name,
            row.issuer,
            row.client_id or "-",
            ", ".join(row.audiences),
            f"{row.stored_keys} stored" if row.stored_keys else "fetched",
        )
        for row in listed
    ]
    print_table(("name", "issuer", "client", "audiences", "keys"), rows, "there are no providers")


@providers.command("remove")
def remove_provider(
    name: ProviderName, *, directory: Administrator = ADMIN, as_json: Json = False
) -> None:
    """Remove a provider and its rules, and wait until its sessions have ended."""
    call_admin(directory, admin.OidcProviderRemove(name=name))
    wait_for_gateways(directory)
    message = f"provider {name} is removed, with its rules and sessions"
    report("removed", message, as_json=as_json, name=name)


@app.command()
def check(
    name: ProviderName,
    *,
    token_file: Annotated[
        str | None, typer.Option(help="File with a token to verify; - is standard input.")
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Contact a provider from the root leader, and show the claims and rules of a token."""
    token = (_contents(token_file) or "").strip()
    result = call_admin(directory, admin.OidcCheck(name=name, token=token))
    lines, found = [f"provider {name} has {result.keys} signing key{'s' * (result.keys != 1)}"], {}
    if person := result.person:
        found = {"person": person.name, "claims": json.loads(person.claims), "rules": person.rules}
        lines += [f"the token is valid, and belongs to {person.name}", f"claims: {person.claims}"]
        lines.append(f"matching rules: {', '.join(person.rules) or 'none'}")
    report("checked", "\n".join(lines), as_json=as_json, name=name, keys=result.keys, **found)


@rules.command("add")
def add_rule(
    name: RuleName,
    *,
    provider: Annotated[str, typer.Option(help="The provider whose tokens the rule admits.")],
    claim: Annotated[
        list[str],
        typer.Option(help="A condition, CLAIM=VALUE; * is any text. Repeatable: all must hold."),
    ],
    role: Annotated[
        str, typer.Option(help="A console role: viewer, operator or administrator.")
    ] = "",
    user: Annotated[str, typer.Option(help="User name or uid that all tokens act as.")] = "",
    user_claim: Annotated[str, typer.Option(help="The claim with each token's user name.")] = "",
    uid_claim: Annotated[str, typer.Option(help="The claim with each token's uid.")] = "",
    group: Annotated[
        str, typer.Option(help="Group of new files. Default: the user's primary group.")
    ] = "",
    member_of: Annotated[
        list[str] | None, typer.Option(help="A further group of the user. Repeatable.")
    ] = None,
    groups_claim: Annotated[str, typer.Option(help="The claim with further group names.")] = "",
    volume: Annotated[str, typer.Option(help="The user's volume. Default: default.")] = "",
    read: Annotated[
        list[str] | None, typer.Option(help="Allow reading this bucket. Repeatable.")
    ] = None,
    write: Annotated[
        list[str] | None, typer.Option(help="Allow reading and writing this bucket. Repeatable.")
    ] = None,
    directory: Administrator = ADMIN,
    as_json: Json = False,
) -> None:
    """Grant a console role, or a user's access to files, to the tokens with certain claims.

    Use one of --role, --user, --user-claim and --uid-claim. --read and --write restrict a user to
    the listed buckets. A rule with the same name is replaced, which ends its sessions.
    """
    identity = identity_of(user, group) if user else None
    request = admin.OidcRuleAdd(
        name=name,
        provider=provider,
        claims=tuple(map(_condition, claim)),
        role=parse_role(role) if role else None,
        volume=volume,
        user=identity["user"] if identity else "",
        uid=identity["uid"] if identity else None,
        user_claim=user_claim,
        uid_claim=uid_claim,
        gid=identity["gid"] if identity else group_id(group, 0) if group else None,
        groups=tuple(group_id(other, 0) for other in member_of or ()),
        groups_claim=groups_claim,
        grants=dict.fromkeys(read or [], READ) | dict.fromkeys(write or [], WRITE),
    )
    ended = call_admin(directory, request).ended_sessions
    if not role:
        warn_about_gateways(directory, "s3", volume)
    if ended or not role:
        wait_for_gateways(directory)
    message = f"rule {name} is in effect{_ENDED * ended}"
    report("added", message, as_json=as_json, name=name, ended_sessions=ended)


@rules.command("list")
def list_rules(*, directory: Administrator = ADMIN, as_json: Json = False) -> None:
    """List the rules, in the order in which they are tried."""
    listed = call_admin(directory, admin.OidcList()).rules
    if as_json:
        typer.echo(json.dumps([admin.plain(row) for row in listed], indent=2))
        return
    rows = [
        (
            row.name,
            row.provider,
            one_line(", ".join(map("=".join, row.claims))),
            one_line(_rights(row)),
        )
        for row in listed
    ]
    print_table(("name", "provider", "claims", "gives"), rows, "there are no rules")


@rules.command("remove")
def remove_rule(name: RuleName, *, directory: Administrator = ADMIN, as_json: Json = False) -> None:
    """Remove a rule, and wait until its sessions have ended."""
    call_admin(directory, admin.OidcRuleRemove(name=name))
    wait_for_gateways(directory)
    report("removed", f"rule {name} is removed, with its sessions", as_json=as_json, name=name)


def _condition(text: str) -> tuple[str, str]:
    path, _, pattern = text.partition("=")
    if not (path and pattern):
        raise ConfigurationError(f"'{one_line(text)}' is not a condition; write CLAIM=VALUE")
    return path, pattern


def _rights(rule: admin.OidcRuleRow) -> str:
    if rule.role:
        return f"role {rule.role}"
    claim = rule.user_claim or rule.uid_claim
    parts = [f"the user in {claim}" if claim else f"user {rule.user}", f"volume {rule.volume}"]
    parts += [f"group {gid}" for gid in rule.groups]
    parts += [f"the groups in {rule.groups_claim}"] if rule.groups_claim else []
    parts += [f"{bucket} ({permission})" for bucket, permission in rule.grants.items()]
    return ", ".join(parts)


def _secret(file: str | None) -> str | None:
    if file is None or file == NONE:
        return file and ""
    if not (secret := read_secret_key(Path(file))):
        raise ConfigurationError(f"{one_line(file)} is empty; write none to remove the secret")
    return secret


def _contents(file: str | None) -> str | None:
    """Read a text file. Without the option the result is None, and for `none` it is empty."""
    if file is None or file == NONE:
        return file and ""
    with sys.stdin.buffer if file == "-" else Path(file).open("rb") as stream:
        data = stream.read(FILE_BYTES_MAX + 1)
    if not data.strip() or len(data) > FILE_BYTES_MAX:
        raise ConfigurationError(f"{one_line(file)} is empty or too large; check the file's name")
    return data.decode(encoding_of(data), "replace")
