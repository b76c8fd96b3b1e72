"""Deliberate bugs in the flush of a delegation for a reader; see `bugs` and `handoffs`."""

from __future__ import annotations

from typing import Any

from cfs.core.leases.leader import LeaderLease
from cfs.fs.client.leases import reader_flushes
from tests.sim.bugs import bug

PLAN: dict[str, Any] = {"handoffs": True, "logs": 1, "limits": {}, "kernel_s": 0.002}


@bug("a flush is answered before its commit", "hand_over", finds="a reader saw", **PLAN)
def flush_answered_early() -> None:
    async def flush(_client: Any, _request: Any) -> bytes:
        return b"name"

    reader_flushes.flush = flush  # type: ignore[assignment]


@bug("a reader passes a delegation without a flush", "hand_over", finds="a reader saw", **PLAN)
def delegation_not_flushed() -> None:
    LeaderLease.may_flush = lambda *_: False  # type: ignore[method-assign]
    LeaderLease.is_flushed = lambda *_: True  # type: ignore[method-assign]


@bug("a file's lease is used after a flush released it", "hand_over", finds="on record", **PLAN)
def released_file_kept() -> None:
    original = reader_flushes._release

    async def release(client: Any, file: Any, recall: Any) -> None:
        file.inode.lease.created()
        await original(client, file, recall)

    reader_flushes._release = release
