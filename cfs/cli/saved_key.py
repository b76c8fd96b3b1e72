"""The `--master-key` option of the commands that verify a saved master key."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from cfs.core.errors import Refused
from cfs.fs.node.saved_text import read_secret
from cfs.net.wrapping import MASTER_KEY_BYTES

FILE_BYTES_MAX = 4096

SavedKey = Annotated[
    list[Path] | None,
    typer.Option(
        "--master-key",
        help="The saved master key, or a share of it (repeatable). Default: the key in the backup.",
    ),
]


def read_saved_key(files: list[Path] | None) -> bytes | None:
    """Read a master key from one file or from its shares. Raises Refused, Malformed, OSError."""
    from cfs.cli.key_shares import combine_key  # noqa: PLC0415 - slow import

    contents = []
    for path in files or ():
        with path.open("rb") as file:
            contents.append(file.read(FILE_BYTES_MAX))
    if not contents:
        return None
    if len(contents) == 1 and len(contents[0]) == MASTER_KEY_BYTES:
        return contents[0]
    shares = [read_secret(content) for content in contents]
    for path, share in zip(files or (), shares, strict=True):
        if not share.lstrip().startswith("cfs-share-"):
            raise Refused(f"{path} is not a share: give one master.key, or shares of cfs key split")
    return combine_key(shares)
