"""The process that makes a node a client of one CFS volume, so that the host need not import TLS.

    python -m cfs.fs.csi.node.enrolment TOKEN_FILE DIRECTORY NODE VOLUME AGAIN

An identity of the token's cluster is kept unless AGAIN is 1, and until another has been issued. The
caller holds the volume's lock, and no daemon uses the directory.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import trio

from cfs.core.errors import CfsError
from cfs.fs.csi.link import Link
from cfs.fs.membership.directory import NodeDirectory


async def enrol(link: Link, directory: Path, node: str, volume: str, *, again: bool) -> None:
    """Make `directory` a client directory. Raises CfsError, OSError."""
    if not again and _cluster_of(directory) == link.cluster_id:
        return
    new = directory.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir(mode=0o700)
    await link.enrol(new, node=node, volume=volume)
    shutil.rmtree(directory, ignore_errors=True)
    new.rename(directory)


def _cluster_of(directory: Path) -> bytes | None:
    try:
        return NodeDirectory(directory).membership().cluster_id
    except (CfsError, OSError):
        return None


async def _main() -> None:
    token_file, directory, node, volume, again = sys.argv[1:]
    await enrol(Link(Path(token_file)), Path(directory), node, volume, again=again == "1")


if __name__ == "__main__":
    try:
        trio.run(_main)
    except (CfsError, OSError) as error:
        sys.exit(str(error))
