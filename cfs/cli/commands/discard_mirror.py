"""`cfs node discard-mirror`: delete copies of a metadata mirror that the operator gives up."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.report import Json, report
from cfs.core.errors import NotFound, Refused
from cfs.fs.display.escaping import quoted


def discard_mirror(
    copies: Annotated[
        list[Path], typer.Argument(help="The copies, as the status or the node's log names them.")
    ],
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Delete copies of a metadata mirror, and give up the changes that only they have.

    A metadata node keeps a copy that is newer than its own metadata, or that it cannot judge. To
    get those changes back, run `cfs node restore-meta` instead. Run this on the node's machine.
    A node that has stopped for a newer copy then holds all deletions until `cfs admin release`.
    """
    from cfs.fs.meta.mirror.copy_format import discard  # noqa: PLC0415 - slow import
    from cfs.fs.meta.mirror.directory import COPY_FILES, DIRECTORY, RealMirrorDirectory  # noqa: PLC0415

    paths = list(dict.fromkeys(path.absolute() for path in copies))
    for path in paths:
        if (
            path.parent.name != DIRECTORY
            or not COPY_FILES.fullmatch(path.name)
            or not path.is_file()
        ):
            raise NotFound(
                f"{quoted(path)} is no copy of a mirror: name a file in DISK/metadata-mirror"
            )
    names = " and ".join(map(quoted, paths))
    effect = f"deletes {names} with any metadata that no other copy has"
    if not (yes or (sys.stdin.isatty() and typer.confirm(f"This {effect}. Continue?", err=True))):
        raise Refused(f"this {effect}, and was not done: confirm it with --yes")
    for path in paths:
        with acting_as_owner(path.parent):
            discard(RealMirrorDirectory(path.parent.parent), path.name)
    report("discarded", f"deleted {names}", as_json=as_json, copies=paths)
