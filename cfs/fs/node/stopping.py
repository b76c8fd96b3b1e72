"""What a node waits for when it is told to stop: mounts of its cluster that store what is left.

A shutdown tells all processes of a machine at once, and kills what is left some 90 s later. Where
nodes and mounts share the machine, and no service manager stops the mounts first, a mount would
find its cluster gone before it has stored everything. So a node stays while a mount here that has
ended is still storing.

A node that is no root may not look into root's mounts. Of those it sees which process serves which
directory, and whether that is a mount that answers: they count as its cluster's.
"""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path

import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.fuse.attachment import is_dead
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, all_daemons, is_connected
from cfs.net.log import LOG

PATIENCE_S = 75.0
"""Below the 90 s that systemd gives at a shutdown."""
HEARD_S = 1.0
"""A mount told at the same moment has ended by then, and stores."""
_POLL_S = 0.1
UNREADABLE = b""


async def mounts_stored(directory: Path) -> None:
    """Return when no mount that has ended still stores to the cluster of the node in `directory`.

    At once where this machine has no mount of that cluster; those that go on do not count.
    """
    found = await trio.to_thread.run_sync(_mounts, directory)
    if not found:
        return
    with trio.move_on_after(PATIENCE_S) as waiting:
        await trio.sleep(HEARD_S)
        while await trio.to_thread.run_sync(_one_stores, found):  # noqa: ASYNC110 others' ends
            await trio.sleep(_POLL_S)
    if waiting.cancelled_caught:
        LOG.error("stopped_before_mounts", patience_s=PATIENCE_S)


def _mounts(directory: Path) -> list[Daemon]:
    """List the processes that serve mounts of a node's cluster."""
    cluster = _cluster(directory)
    return [d for d in all_daemons() if cluster and _cluster(d.directory) in (cluster, UNREADABLE)]


def _cluster(directory: Path) -> bytes | None:
    try:
        known = NodeDirectory(directory).load_map()
    except PermissionError:
        return UNREADABLE
    except (OSError, CfsError):
        return None
    return None if known is None else known.cluster_id


def _one_stores(found: list[Daemon]) -> bool:
    return any(processes.alive(d.pid) and not (is_connected(d.pid) and _serves(d)) for d in found)


def _serves(daemon: Daemon) -> bool:
    """Tell whether a process that may not be looked into serves its mount still."""
    if os.geteuid() == 0 or os.access(f"/proc/{daemon.pid}/fd", os.R_OK):
        return True
    if mount_at(daemon.mountpoint) is None:
        return False
    dead: list[bool] = []

    def look() -> None:
        with contextlib.suppress(OSError):
            dead.append(is_dead(daemon.mountpoint))

    asking = threading.Thread(target=look, daemon=True)
    asking.start()
    asking.join(HEARD_S)  # one whose process is silent keeps the caller
    return not any(dead)
