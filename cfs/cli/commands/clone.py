"""`cfs clone`: a writable copy of a file or tree that shares its data with the original."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.jobs import Detach
from cfs.cli.location import Beside
from cfs.cli.mounted import place_of
from cfs.cli.output.report import Events
from cfs.cli.taking_over import Rate, take_over
from cfs.core.errors import Refused


def clone(
    source: Annotated[Path, typer.Argument(help="On a mount; in .snapshots too.", parser=Path)],
    target: Annotated[Path, typer.Argument(help="On the same mount; must not exist.", parser=Path)],
    resume: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--resume", help="Look at one that runs, or go on with one that was given up."
        ),
    ] = False,
    rate: Rate = "",
    detach: Detach = False,  # noqa: FBT002
    as_json: Events = False,  # noqa: FBT002
    _cluster: Beside = None,
) -> None:
    """Clone a file or directory: contents by reference, so no data is copied or takes room.

    The cluster does it, whatever becomes of this command. A tree that others change meanwhile is
    cloned as it is met; clone it from a snapshot instead.
    """
    from_, to = place_of(source), place_of(target)
    if from_.root != to.root:
        raise Refused(f"{source} and {target} are on different mounts; copy with cp")
    if not os.path.lexists(from_.path):
        raise Refused(f"{source} does not exist; name a file or directory that does")
    if os.path.lexists(to.path) and not resume:
        raise Refused(f"{target} exists; choose another name, or --resume to go on with it")
    if from_.path == to.path or from_.path in to.path.parents:
        raise Refused(f"{target} lies inside {source}; choose a place outside it")
    take_over(
        from_.seen, to, restore=False, remove=False, rate=rate, as_json=as_json, detach=detach
    )
