"""The process that tells the root leader which directories a node needs to itself.

    python -m cfs.fs.csi.node.attach CLIENT_DIRECTORY <PATHS >ELSEWHERE

Both are JSON, as in `Attach` and `Attached`. A cluster below level 8 is not asked.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.methods import ROOT_ATTACH
from cfs.core.api.provisioning import Attach
from cfs.core.api.root import GetMapReply
from cfs.core.errors import CfsError
from cfs.fs.membership.by_address import call_by_address
from cfs.fs.membership.directory import NodeDirectory
from cfs.net.tls import TlsTransport

TIMEOUT_S = 15.0


async def attach(directory: Path, paths: tuple[str, ...]) -> dict[str, str]:
    """Return the node that has each of the paths that this one does not get. Raises CfsError."""
    home = NodeDirectory(directory)
    cluster_map = home.load_map()
    nodes = cluster_map.nodes if cluster_map else ()

    def is_too_old(reply: GetMapReply) -> bool:
        maps = filter(None, (cluster_map, reply.map))
        return all(each.level < levels.ATTACHMENTS for each in maps)

    reply = await call_by_address(
        TlsTransport(home.identity()),
        [(node.host, node.port) for node in nodes if node.is_meta_node],
        ROOT_ATTACH,
        Attach(paths=paths),
        timeout_s=TIMEOUT_S,
        attempt_s=TIMEOUT_S,
        needless=is_too_old,
    )
    return reply.elsewhere if reply else {}


if __name__ == "__main__":
    try:
        wanted = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[str, ...])
        sys.stdout.buffer.write(msgspec.json.encode(trio.run(attach, Path(sys.argv[1]), wanted)))
    except (CfsError, OSError) as error:
        sys.exit(str(error))
