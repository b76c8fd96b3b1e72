"""Gives the storage nodes of some seeds tiny limits, which only a disk of terabytes would reach."""

from __future__ import annotations

import random
from functools import partial

from tests.sim.versions import THIS

SHARE = 0.4
TINY = {
    "committer": {"GROUP_BYTES_MAX": (1, 1 << 16)},
    "dedupe.index": {"FRESH_MAX": (16, 256)},
    "dedupe.table": {"SMALL_BYTES": (0,), "BATCH_MIN": (1, 4)},
    "duplicates": {"PAGE": (4, 16)},
    "engine": {"CONVERTED_MAX": (8, 64), "PUNCHES_MAX": (1, 4)},
    "index": {"RECENT_MAX": (1, 8)},
    "open_files": {"OPEN_FILES_MAX": (1, 3)},
    "presence": {"BLOCK_FRAGMENTS_MAX": (4, 16)},
    "recovery": {"PENDING_MAX": (8, 64)},
    "tidying": {"SPARE_FILES": (-100, 0), "STEP_FRAGMENTS": (2, 16)},
    "fragment_log": {"CACHE_BYTES": (0, 1 << 16), "MEASURED_FILES_MAX": (2, 8)},
}
LOG_FILE_BYTES = (64 << 10, 256 << 10)


def shrink_storage_limits(rng: random.Random) -> None:
    """Perhaps replace the limits of this release's storage nodes, for the rest of the process."""
    if rng.random() >= SHARE:
        return
    for name, limits in TINY.items():
        for limit, values in limits.items():
            module = THIS.module(f"cfs.fs.store.{name}")
            assert hasattr(module, limit), limit
            setattr(module, limit, rng.choice(values))
    opener = THIS.module("cfs.fs.store.opener")
    opener.Disk = partial(opener.Disk, file_bytes_max=rng.choice(LOG_FILE_BYTES))
