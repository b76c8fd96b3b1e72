"""Tells a user which files of a mount have lost changes or locks, and which programs are stopped.

The cluster cannot find a file's path, so that is the name under which the kernel last had it. A
user learns only the paths that a listing would show, below the directory that was asked.
"""

from __future__ import annotations

import contextlib
import os
from itertools import islice

import msgspec
import trio

from cfs.core.api.meta import Caller
from cfs.core.api.session import LOSSES_SHOWN_S
from cfs.core.errors import CfsError
from cfs.core.ledger import NO_HANDLE
from cfs.core.meta import access
from cfs.fs.client.buffers.losses import Loss
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.fuse.loss_queries import LostFile, MountLosses, StoppedProgram

FILES_MAX = PROGRAMS_MAX = 50
PATH_BYTES_MAX = 1000
"""With these limits, a report fits into the 64 KiB of an extended attribute."""
LOCKS_MAX = 4
CHECK_S = 2.0
"""The time for checking a user's permissions. Without the cluster, paths are then left out."""


async def report_losses(
    files: Files, inodes: Inodes, top: int, caller: Caller | None, *, is_root: bool
) -> bytes:
    """Return the value of the attribute for an inode, which `is_root` if it is the mount's."""
    client, found = files.client, list[LostFile]()
    ledger, salvage, now = client.ledger, client.ownership.salvage, trio.current_time()

    async def show(ino: int, loss: Loss) -> None:
        route = max(loss.route, inodes.route_to(ino), key=len)
        parents = [parent for parent, _ in route]
        path = None
        if ino == top:
            path = b""
        elif top in parents:
            below = route[parents.index(top) :]
            path = b"/".join(name for _, name in below)
            for parent, _ in below if caller is not None else ():
                access.check(await files.getattr(parent), caller, access.READ | access.SEARCH)
        elif not is_root or (caller is not None and (await files.getattr(ino)).uid != caller.uid):
            return
        found.append(
            LostFile(
                ino=ino,
                path=None if path is None or len(path) > PATH_BYTES_MAX else path,
                changes=loss.changes,
                locks=loss.locks,
                age_s=int(now - loss.at),
                remedy=ledger.remedy(ino),
            )
        )

    saved_in = None
    with trio.move_on_after(CHECK_S):
        if (shelter := salvage.shelter) is not None:
            saved_in = await trio.to_thread.run_sync(shelter.location, abandon_on_cancel=True)
        for ino, loss in reversed(list(client.ownership.losses.recent.items())):
            if len(found) <= FILES_MAX and (
                now < loss.at + LOSSES_SHOWN_S or ledger.is_fenced(ino)
            ):
                with contextlib.suppress(CfsError):
                    await show(ino, loss)
    programs = tuple(
        StoppedProgram(
            session=program,
            locks=()
            if NO_HANDLE in fhs
            else tuple({ledger.handles[fh][0] for fh in fhs})[:LOCKS_MAX],
        )
        for program, fhs in islice(ledger.stopped.items(), PROGRAMS_MAX)
    )
    report = MountLosses(
        cluster_id=client.router.cluster_map().cluster_id,
        files=tuple(found[:FILES_MAX]),
        programs=programs,
        has_more=len(found) > FILES_MAX or len(ledger.stopped) > PROGRAMS_MAX,
        saved_in=os.fsencode(saved_in or ""),
        save_failure=salvage.failure,
    )
    return msgspec.msgpack.encode(report)
