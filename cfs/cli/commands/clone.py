"""`cfs clone`: a writable copy of a file or tree that shares its data with the original."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.jobs import Detach
from cfs.cli.copy_job import Rate, run_copy_job
from cfs.cli.location import ImpliedByPath
from cfs.cli.mounted import locate
from cfs.cli.output.report import Events
from cfs.core.errors import Refused


def clone(
    source: Annotated[
        Path, typer.Argument(help="A path on a mount or in .snapshots.", parser=Path)
    ],
    target: Annotated[Path, typer.Argument(help="A new path on the same mount.", parser=Path)],
    resume: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--resume", help="Attach to a running clone, or resume an abandoned one."),
    ] = False,
    rate: Rate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Clone a file or directory without copying its data.

    The clone is writable and shares its data with the source. It runs as a cluster job, which
    continues if this command is interrupted. For a consistent copy of a tree that is being
    modified, clone it from a snapshot.
    """
    from_, to = locate(source), locate(target)
    if from_.root != to.root:
        raise Refused(f"{source} and {target} are on different mounts; copy with cp")
    if not os.path.lexists(from_.path):
        raise Refused(f"{source} does not exist; specify an existing file or directory")
    if os.path.lexists(to.path) and not resume:
        raise Refused(f"{target} exists; choose another name, or continue a clone with --resume")
    if from_.path == to.path or from_.path in to.path.parents:
        raise Refused(f"{target} is inside {source}; choose a target outside it")
    run_copy_job(from_, to, restore=False, remove=False, rate=rate, as_json=as_json, detach=detach)
