"""The stored maintenance windows, and the nodes and gateways that they currently cover.

A window changes no other state. Leader placement, service addresses and the failure detector each
ask which members are covered, so a window stops having any effect the moment that its time is over.
"""

from __future__ import annotations

import math
from contextlib import suppress

import msgspec
import trio

from cfs.core import levels
from cfs.core.errors import CfsError
from cfs.core.formats import Format
from cfs.core.times import FUTURE_MS
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault

CACHE_S = 0.25
"""How long the covered members are cached, because every heartbeat asks for them."""
_FORMAT = Format("the maintenance windows", "no rebuild is postponed", levels=(levels.MAINTENANCE,))


class Window(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The maintenance of one machine. Times are the cluster's, in milliseconds."""

    machine: str
    nodes: tuple[int, ...]
    gateways: tuple[str, ...]
    started_ms: int
    until_ms: int
    started_by: str

    def is_open(self, now_ms: int) -> bool:
        """Return whether the window applies. A clock that is set back ends it too."""
        return self.started_ms - FUTURE_MS <= now_ms < self.until_ms


WINDOWS = StoredTable("maintenance", list[Window], _FORMAT, feature="cfs node maintenance")


class Windows:
    """The maintenance windows on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault) -> None:
        self.stored = Stored(WINDOWS, replica, vault)
        self._replica = replica
        self._nodes: frozenset[int] = frozenset()
        self._gateways: frozenset[str] = frozenset()
        self._cached_at = -math.inf

    def open(self) -> list[Window]:
        """Return the windows that apply now. Raises Corrupt, Newer."""
        now_ms = self._replica.now_ms()
        return [window for window in self.stored.get() if window.is_open(now_ms)]

    def nodes(self) -> frozenset[int]:
        """Return the ids of the nodes in maintenance, and of their shard processes."""
        self._refresh()
        return self._nodes

    def gateways(self) -> frozenset[str]:
        """Return the names of the gateways in maintenance."""
        self._refresh()
        return self._gateways

    def _refresh(self) -> None:
        if trio.current_time() - self._cached_at < CACHE_S:
            return
        self._cached_at = trio.current_time()
        windows: list[Window] = []
        with suppress(CfsError):  # heartbeats must not fail; the worker reports the error
            windows = self.open()
        ids = {node_id for window in windows for node_id in window.nodes}
        records = self._replica.nodes() if ids else ()
        self._nodes = frozenset(r.node.node_id for r in records if r.node.main_id in ids)
        self._gateways = frozenset(name for window in windows for name in window.gateways)
