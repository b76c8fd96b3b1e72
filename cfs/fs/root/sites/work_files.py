"""Purges the work files of a failback from the trash, where they would count against quotas.

They are found by their paths, so a run also finds those of an interrupted one. The snapshots of the
failback still have every version of a file that was among them.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Callable

from cfs.core import levels
from cfs.fs.client.files import Files
from cfs.fs.client.trash import ENTRIES, PURGE
from cfs.fs.root.sites.copying import TEMPORARY
from cfs.fs.trash.entries import PURGE_BATCH


def is_temporary(path: bytes) -> bool:
    """Return whether a path has, or lies below, one of a failback's temporary names."""
    return b"/" + TEMPORARY in path


async def purge(files: Files, root: int, since_ns: int, is_work: Callable[[bytes], bool]) -> None:
    """Purge the work files that were removed since a time from the trash of one volume.

    A directory stays if an entry that was removed earlier needs it for its path.
    """
    if files.client.router.level() < levels.RECOVERIES:  # older shards refuse a node's purge
        return
    await files.sync()
    trash, position = files.trash_of(root), "0.0.0"
    doomed: dict[int, int] = {}
    needed: set[int] = set()
    others: list[int] = []
    while position:
        page = json.loads(await trash.getxattr(ENTRIES + position.encode()))
        for entry in page["entries"]:
            directory = os.fsencode(entry["directory"]).rstrip(b"/")
            if entry["removed_ns"] < since_ns or not is_work(
                directory + b"/" + os.fsencode(entry["name"])
            ):
                needed.update([entry["parent"]] * is_work(directory))
            elif stat.S_ISDIR(entry["mode"]):
                doomed[entry["ino"]] = entry["parent"]
            else:
                others.append(entry["ino"])
        position = page["next"]
    while needed:
        if (parent := doomed.pop(needed.pop(), None)) is not None:
            needed.add(parent)
    inos = [*others, *doomed]  # the directories go last, because the other paths depend on them
    for start in range(0, len(inos), PURGE_BATCH):
        batch = inos[start : start + PURGE_BATCH]
        await trash.run_command(PURGE, b" ".join(b"%d" % ino for ino in batch))
