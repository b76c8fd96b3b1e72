"""The disk cache options, shared by mounts and gateways."""

from __future__ import annotations

from typing import Annotated

import typer

CacheDir = Annotated[
    str,
    typer.Option(
        "--cache-dir",
        metavar="DIRECTORY",
        help="Cache file data, encrypted, in this local directory. Default: from cfs.toml.",
    ),
]
CacheSize = Annotated[
    str,
    typer.Option(
        "--cache-size",
        metavar="SIZE",
        help="Size limit of the disk cache. Default: from cfs.toml, or 10G.",
    ),
]
