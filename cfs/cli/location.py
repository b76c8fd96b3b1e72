"""The `--dir` option of commands; `cfs.fs.node.discovery` finds its default.

A command gets the option from the type of its parameter: `Administrator`, `AnyMember` or
`Client`, with `= ADMIN` if Python callers may omit it. `ExistingState` is the state of `cfs
up`. `ImpliedByPath` is for commands whose path argument identifies the cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from cfs.core.errors import CfsError
from cfs.fs.display.escaping import quoted
from cfs.fs.node.configuration import FILE_NAME, ConfigurationError
from cfs.fs.node.discovery import (
    ADMINISTRATORS,
    ALL_ROLES,
    CLIENTS,
    STATE,
    find,
    identities,
    is_excluded,
    refuse_excluded,
    remembered,
    select,
)

ADMIN = STATE / "admin"
"""The default directory of admin credentials when Python code calls a CLI command directly."""
DEFAULT_TEXT = "found automatically, see cfs(1)"
_PATH_PARAMETERS = ("path", "tree")
"""CLI parameters that take a path, whose mount can tell which cluster to connect to."""

_STANDALONE_PARAMETERS = ("on", "nodes")
"""Command parameters that make a directory of cluster credentials unnecessary."""


def _finder(roles: tuple[str, ...]) -> Callable[[typer.Context, typer.CallbackParam, Path], Path]:
    """Return the typer callback that resolves --dir, searching if the option is omitted."""

    def directory_of(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
        if context.resilient_parsing:  # completion
            return value
        source = context.get_parameter_source(str(option.name))
        if source is not None and source.name == "COMMANDLINE":
            if os.path.exists(value) and not os.access(value, os.R_OK):  # noqa: PTH110 - no EACCES
                raise typer.BadParameter(f"{value} is not readable: use sudo, or name another")
            inside = [] if (value / FILE_NAME).exists() else identities(value)
            return select(inside, roles, value) or value
        if context.params.get("foreground"):
            raise ConfigurationError(
                "specify the client's directory with --dir: other commands find the daemon by it"
            )
        if any(context.params.get(name) for name in _STANDALONE_PARAMETERS):
            return Path(os.devnull) if any(map(is_excluded, identities(value))) else value
        given = [context.params.get(name) for name in _PATH_PARAMETERS]
        directory, reason = find(roles, tuple(Path(path) for path in given if path))
        if context.find_root().params.get("verbose"):
            typer.echo(f"{quoted(directory)}: {reason}", err=True)
        return directory

    return directory_of


def _administrator_if_any(
    context: typer.Context, option: typer.CallbackParam, value: Path | None
) -> Path | None:
    """Resolve --dir for a command that also works where there is no cluster."""
    try:
        return _finder(ADMINISTRATORS)(context, option, value or ADMIN)
    except CfsError:
        if value is not None:
            raise
        return None


def _or_local_losses(roles: tuple[str, ...]) -> Callable[..., Path]:
    """Return a callback for --dir that tells a user without credentials of the mounts' losses."""

    def directory_of(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
        try:
            return _finder(roles)(context, option, value)
        except CfsError:
            from cfs.cli import local_losses  # noqa: PLC0415 - rarely needed

            found = local_losses.find(context.params.get("path"))
            local_losses.show(found, as_error=bool(context.params.get("as_json")))
            raise

    return directory_of


def _state_of(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    """Resolve --state, defaulting to the state directory that `cfs up` used here."""
    source = context.get_parameter_source(str(option.name))
    if source is None or source.name == "COMMANDLINE":
        return value
    state = next(filter(os.path.exists, (value, *remembered())), value)
    refuse_excluded(state)
    return state


def _state_for_up(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    source = context.get_parameter_source(str(option.name))
    if source is not None and source.name != "COMMANDLINE":
        refuse_excluded(value)
    return value


def _option(
    description: str, roles: tuple[str, ...], finder: Callable[..., Any] = _finder, **more: Any
) -> Any:
    # With `readable`, typer would refuse an unreadable default before the callback can replace it.
    return typer.Option(
        "--dir",
        "--state",
        help=description,
        callback=finder(roles),
        show_default=DEFAULT_TEXT,
        readable=False,
        **more,
    )


Administrator = Annotated[Path, _option("The administrator's directory.", ADMINISTRATORS)]
"""The --dir option that names a directory of admin credentials.

Its default is `ADMIN`.
"""
OneAdministrator = Annotated[
    Path,
    _option("The administrator's directory.", ADMINISTRATORS, default_factory=lambda: ADMIN),
]
"""The --dir option that names an administrator's credentials, without a default."""
OptionalAdministrator = Annotated[
    Path | None,
    typer.Option(
        "--dir",
        "--state",
        help="The administrator's directory, if there is a cluster.",
        callback=_administrator_if_any,
        show_default=DEFAULT_TEXT,
        readable=False,
    ),
]
AnyMember = Annotated[Path, _option("Directory of any identity of the cluster.", ALL_ROLES)]
AnyMemberOrUser = Annotated[
    Path, _option("Directory of any identity of the cluster.", ALL_ROLES, _or_local_losses)
]
AdministratorOrUser = Annotated[
    Path, _option("The administrator's directory.", ADMINISTRATORS, _or_local_losses)
]
Client = Annotated[
    Path, _option("Directory of the client.", CLIENTS, default_factory=lambda: STATE / "client")
]
ExistingState = Annotated[
    Path,
    typer.Option("--state", "--dir", help="The state directory of `cfs up`.", callback=_state_of),
]
"""The --state option that names an existing single-machine cluster's data directory.

Use it with the default `STATE`.
"""
UpState = Annotated[
    Path,
    typer.Option(
        "--state", "--dir", help="Directory for all cluster data.", callback=_state_for_up
    ),
]
"""The --state option that names the directory where `cfs up` keeps the cluster's data.

Use it with the default `STATE`.
"""
ImpliedByPath = Annotated[
    Path | None,
    typer.Option(
        "--dir", "--state", hidden=True, help="Not needed: the path identifies the cluster."
    ),
]
"""A hidden --dir option for commands whose path argument identifies the cluster."""
