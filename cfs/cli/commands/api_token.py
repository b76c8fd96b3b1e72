"""`cfs admin token`: the bearer tokens of the admin API and the console."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from cfs.cli.calls import call_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.gateways import print_table
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.fs.node.quantity import ConfigurationError, parse_duration
from cfs.net.clocks import format_time

app = typer.Typer(help="Create, list and revoke tokens for the admin API.", no_args_is_help=True)

RoleName = Annotated[str, typer.Option("--role", help="viewer, operator or administrator.")]
Valid = Annotated[str, typer.Option("--valid", help="Time until it expires; at most 366d.")]


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="The person or program, as the audit log shows it.")],
    role: RoleName = "viewer",
    valid: Valid = "30d",
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Create a token for the admin API and the console.

    The token is printed once and cannot be shown again. For join tokens, see `cfs node token`.
    """
    request = admin.ApiTokenCreate(name=name, role=parse_role(role), valid_s=parse_duration(valid))
    new = call_admin(directory, request)
    report("created", new.secret, as_json=as_json, token=new.secret, **admin.plain(new.token))


@app.command("list")
def list_tokens(directory: Administrator = ADMIN, as_json: Json = False) -> None:  # noqa: FBT002
    """List API tokens and console sessions, without their secrets."""
    tokens = call_admin(directory, admin.ApiTokenList()).tokens
    if as_json:
        typer.echo(json.dumps([admin.plain(token) for token in tokens], indent=2))
        return
    rows = [(t.token_id, t.name, t.role, t.state, format_time(t.expires_ms)) for t in tokens]
    print_table(("id", "name", "role", "state", "expires"), rows, "there are no API tokens")


@app.command()
def revoke(
    token_id: Annotated[str, typer.Argument(help="An id from `cfs admin token list`.")],
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Revoke an API token or end a console session, with immediate effect."""
    if token_id.startswith("cfs_"):  # a whole token, whose secret must not reach the audit log
        token_id = token_id.split("_")[1]
    token = call_admin(directory, admin.ApiTokenRevoke(token_id=token_id))
    report("revoked", f"revoked the token of {token.name}", as_json=as_json, **admin.plain(token))


def parse_role(text: str) -> admin.ApiRole:
    """Return the API role with this name. Raises ConfigurationError."""
    for role in admin.API_ROLES:
        if role == text:
            return role
    raise ConfigurationError(f"'{text}' is not a role; use viewer, operator or administrator")
