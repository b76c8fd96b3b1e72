"""The arguments that several `cfs backup` commands share."""

from __future__ import annotations

import posixpath
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.mounted import path_inside

Place = Annotated[str, typer.Argument(help="A directory or s3://BUCKET/PREFIX.")]
Number = Annotated[
    int | None, typer.Option("--backup", min=1, help="Number of a backup. Default: the newest.")
]
MasterKey = Annotated[
    list[Path] | None,
    typer.Option(
        "--master-key",
        help="The saved master key, or a share of it (repeatable). Default: ask the cluster.",
    ),
]


def backup_path(path: Path) -> str:
    """Return the absolute path in a backup for a path from the root of CFS, or on a mount."""
    return posixpath.normpath("/" + path_inside(path).lstrip("/"))
