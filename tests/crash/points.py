"""Persistence points: the instants at which a simulated machine's write becomes durable.

A point follows each file or directory sync that had pending changes, each atomic file write, and
each state store transaction. `armed()` is called there, inside the call that made the write
durable. It may crash machines, in which case that call and all their later calls fail.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cfs.fs.disk import memory
from tests.sim.disks import SimStore

armed: Callable[[], None] | None = None
count = 0
"""Number of times that a simulated disk write has become durable.

Writes count whether or not a callback is set.
"""


def arm(call: Callable[[], None] | None) -> None:
    """Set the callback that runs whenever a simulated write becomes durable; None removes it."""
    globals()["armed"] = call


def install() -> None:
    """Patch the simulated disks and stores to report whenever a write becomes durable."""
    file_sync, directory_sync, write = (
        memory.MemoryFile.sync,
        memory.MemoryDirectory.sync,
        SimStore.write,
    )

    def sync_file(self: Any) -> None:
        changed = bool(self._content.pending)
        file_sync(self)
        _reached(changed)

    def sync_directory(self: Any) -> None:
        changed = bool(self._pending)
        directory_sync(self)
        _reached(changed)

    def write_store(self: Any, changes: Any, *, sync: bool) -> None:
        changes = list(changes)
        write(self, changes, sync=sync)
        _reached(bool(changes))

    memory.MemoryFile.sync = sync_file  # type: ignore[method-assign]
    memory.MemoryDirectory.sync = sync_directory  # type: ignore[method-assign]
    SimStore.write = write_store  # type: ignore[method-assign]


def _reached(changed: bool) -> None:  # noqa: FBT001
    if changed:
        globals()["count"] += 1
        if armed is not None:
            armed()
