"""The shutdown of a node: it waits for local mounts to flush dirty data, but not for a hung disk.

A shutdown signals all processes at once, and kills the survivors about 90 s later. If nodes and
mounts share a machine and no service manager stops the mounts first, a mount would lose its cluster
before it had stored everything. A node therefore keeps running while a local daemon whose mount has
ended is still flushing.

An unprivileged node cannot inspect root's mounts. It only sees which process serves which directory
and whether that mount responds, and assumes that they belong to its cluster.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.fuse.attachment import is_dead
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.daemons import Daemon, all_daemons, is_connected
from cfs.net.log import LOG

FLUSH_TIMEOUT_S = 75.0
"""Maximum wait for mounts: less than the 90 s that systemd allows at shutdown."""
SIGNAL_DELAY_S = 1.0
"""How long a stopping node waits for local mounts to begin flushing their dirty data.

A mount may have been signalled together with the node.
"""
_POLL_S = 0.1
UNREADABLE = b""


async def wait_for_mounts(directory: Path) -> None:
    """Wait until no local mount of this node's cluster is doing its final flush.

    Returns immediately if there is no such mount. Mounts that keep serving are not waited for.
    """
    daemons = await trio.to_thread.run_sync(_mounts, directory)
    if not daemons:
        return
    with trio.move_on_after(FLUSH_TIMEOUT_S) as waiting:
        await trio.sleep(SIGNAL_DELAY_S)
        while await trio.to_thread.run_sync(_any_flushing, daemons):  # noqa: ASYNC110 others' ends
            await trio.sleep(_POLL_S)
    if waiting.cancelled_caught:
        LOG.error("stopped_before_mounts", patience_s=FLUSH_TIMEOUT_S)


def exit_without(directory: Path, disks: Sequence[str]) -> NoReturn:
    """End a storage node that has closed all its disks, except some that do not answer.

    A thread that waits for such a disk outlives the process, and keeps all its descriptors open.
    That is right for the disk's lock. The sockets are closed, so that no peer waits for a reply.
    """
    reason = f"no answer from {', '.join(disks)}, which stays locked until it answers"
    LOG.critical("process_failed", role="storage", error=reason)
    processes.leave(directory, reason)
    with contextlib.suppress(OSError):
        null = os.open(os.devnull, os.O_RDONLY)
        for entry in list(Path("/proc/self/fd").iterdir()):
            with contextlib.suppress(OSError):
                if str(entry.readlink()).startswith("socket:"):
                    os.dup2(null, int(entry.name))  # no other thread may get that number
    os._exit(processes.ProcessError.exit_code)


def _mounts(directory: Path) -> list[Daemon]:
    """List the processes that serve mounts of a node's cluster."""
    cluster = _cluster(directory)
    return [d for d in all_daemons() if cluster and _cluster(d.directory) in (cluster, UNREADABLE)]


def _cluster(directory: Path) -> bytes | None:
    try:
        cluster_map = NodeDirectory(directory).load_map()
    except PermissionError:
        return UNREADABLE
    except (OSError, CfsError):
        return None
    return None if cluster_map is None else cluster_map.cluster_id


def _any_flushing(daemons: list[Daemon]) -> bool:
    return any(processes.alive(d.pid) and not (is_connected(d.pid) and _serves(d)) for d in daemons)


def _serves(daemon: Daemon) -> bool:
    """Return whether a mount daemon still serves its mount point, if /proc cannot tell.

    A daemon that this user can inspect is taken to be serving.
    """
    if os.geteuid() == 0 or os.access(f"/proc/{daemon.pid}/fd", os.R_OK):
        return True
    if mount_at(daemon.mountpoint) is None:
        return False
    dead: list[bool] = []

    def probe() -> None:
        with contextlib.suppress(OSError):
            dead.append(is_dead(daemon.mountpoint))

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    thread.join(SIGNAL_DELAY_S)  # an unresponsive daemon blocks the probe
    return not any(dead)
