"""The `cfs` command: one Typer tree, one module a command.

Only the module of the command that was asked for is imported: all of them take a second of
processor time, most of a short command's.

Exit codes: 0 done; 1 refused by the file system or the cluster; 2 wrong usage or configuration;
3 a process could not be started or stopped; 4 the cluster does not answer. A `CfsError` becomes one
line that names the object, the fact and the next action, and so does what the system refuses; there
are no tracebacks for them.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from typing import Annotated

import typer

from cfs.cli import completion
from cfs.cli.examples import add_examples
from cfs.cli.output.report import for_programs, report_failure
from cfs.cli.output.screen import guard
from cfs.core.errors import CfsError, DeadlineExceeded, Retryable, cause_of

EXIT_UNANSWERED = 4
GARBAGE = 200_000, 20, 50
"""When Python looks for cycles: what imports make stays, and looking takes a tenth of a start.

Processes that serve set their own.
"""
GROUPS = (
    "cluster", "node", "serve", "debug", "key", "admin", "snapshot", "trash", "quota", "s3", "site",
)  # fmt: skip
"""Each a module with a tree of its own, `app`."""
COMMANDS = {
    "undelete": "trash", "clone": "clone", "mount": "mount", "umount": "umount",
    "remount": "remount", "sync": "sync", "status": "status", "explain": "explain",
    "up": "up", "down": "down", "install-system-files": "system_files", "failover": "site",
    "failback": "site",
    "mount-helper": "mount_helper",
}  # fmt: skip
"""Each a function of that name, with `_` for `-`, and its module."""


def tree(word: str = "") -> typer.Typer:
    """Build the tree with the command `word` only; with all when there is no such command."""
    app = typer.Typer(
        name="cfs",
        help="A distributed POSIX file system: coherent, encrypted, erasure-coded.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings=completion.SETTINGS,
    )
    app.callback()(_top)
    one = word in COMMANDS or word in GROUPS
    for name in GROUPS:
        if name == word or not one:
            app.add_typer(importlib.import_module(f"cfs.cli.commands.{name}").app, name=name)
    if word == "node" or not one:
        importlib.import_module("cfs.cli.commands.lost")  # adds itself to `node`
    if word == "site" or not one:
        importlib.import_module("cfs.cli.commands.site_replication")  # adds itself to `site`
    for name, module in COMMANDS.items():
        if name == word or not one:
            found = importlib.import_module(f"cfs.cli.commands.{module}")
            app.command(name)(getattr(found, name.replace("-", "_")))
    add_examples(app)
    return app


def _say_version(wanted: bool) -> None:  # noqa: FBT001 - typer's
    if wanted:
        from cfs.fs.node.version import VERSION  # noqa: PLC0415 - few ask

        typer.echo(f"cfs {VERSION}")
        raise typer.Exit


def _top(
    _version: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--version", callback=_say_version, is_eager=True, help="Say which this is."),
    ] = False,
    verbose: Annotated[  # noqa: FBT002 - `cfs.cli.location` looks at it
        bool, typer.Option("--verbose", "-v", help="Say which cluster is meant, and why that one.")
    ] = False,
) -> None:
    """Take what stands before a command; also keeps a tree of one command a tree."""


def main() -> None:
    """Run the command line; see the module for exit codes."""
    gc.set_threshold(*GARBAGE)
    guard()
    as_json = for_programs()
    try:
        if completion.VARIABLE in os.environ:
            completion.complete()
        word = next((word for word in sys.argv[1:] if not word.startswith("-")), "")
        app = completion.listing(sys.argv[1:]) or tree(word)
        sys.exit(app(standalone_mode=not as_json))  # it shows wrong usage to people by itself
    except typer.TyperException as error:
        report_failure(error.format_message(), error.exit_code, as_json=as_json)
        sys.exit(error.exit_code)
    except BaseException as error:
        cause = cause_of(error)
        if isinstance(error, OSError):
            cause = CfsError(": ".join(map(str, filter(None, (error.filename, error.strerror)))))
        if cause is None:
            raise
        report_failure(cause, exit_code_of(cause), as_json=as_json)
        sys.exit(exit_code_of(cause))
    finally:
        gc.freeze()  # else Python looks once more through all of it, for a fifth of the whole time


def exit_code_of(error: CfsError) -> int:
    """Give how the command ends that fails so."""
    unanswered = isinstance(error, DeadlineExceeded | Retryable)
    return EXIT_UNANSWERED if unanswered else error.exit_code


if __name__ == "__main__":
    main()
