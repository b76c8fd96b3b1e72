"""`cfs console`: sign in to the web console."""

from __future__ import annotations

import re
import webbrowser
from typing import Annotated

import typer

from cfs.cli.calls import actor, call_admin
from cfs.cli.commands.api_token import RoleName, Valid, parse_role
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.fs.console import launcher
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.node.quantity import ConfigurationError, parse_duration

ROLE = "administrator"
VALID = "12h"


def console(
    directory: Administrator = ADMIN,
    role: RoleName = ROLE,
    valid: Valid = VALID,
    name: Annotated[
        str, typer.Option(help="The user, as the audit log shows it. Default: your login name.")
    ] = "",
    url: Annotated[
        str, typer.Option(help="The address of a console on another machine or behind a proxy.")
    ] = "",
    browser: Annotated[  # noqa: FBT002
        bool, typer.Option("--open", help="Also open the link in this machine's browser.")
    ] = False,
    stop: Annotated[  # noqa: FBT002
        bool, typer.Option("--stop", help="Stop this machine's console instead.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Print a link that signs you in to the web console.

    The link works once, within ten minutes. If no console runs on this machine, one is started on
    loopback. To serve the console to a network, see `cfs serve console`.
    """
    if stop:
        if name or url or browser or (role, valid) != (ROLE, VALID):
            raise ConfigurationError("--stop creates no link; omit the other options")
        ran = launcher.stop(directory)
        message = "stopped the console" if ran else "no console was running"
        report("stopped", message, as_json=as_json, was_running=ran)
        return
    if url and not re.fullmatch(r"https?://[^\s#?]+", url):
        raise ConfigurationError(f"'{url}' is not a console's address; write https://HOST:7480")
    request = admin.ApiTokenCreate(
        name=name or re.sub(r"[^\w.@-]", "_", actor().user),
        role=parse_role(role),
        valid_s=parse_duration(valid),
        link=True,
    )
    new = call_admin(directory, request)
    url, tokens = (url.rstrip("/"), LocalTokens()) if url else launcher.ensure_running(directory)
    link = f"{url}/#token={tokens.wrap(new.secret)}"
    message = f"open this link within 10 minutes to sign in as {request.name} ({role}):\n{link}"
    report("created", message, as_json=as_json, url=url, link=link, token_id=new.token.token_id)
    if browser and not webbrowser.open(link):
        typer.echo("! no browser was found; copy the link instead", err=True)
