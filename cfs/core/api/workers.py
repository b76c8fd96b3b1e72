"""The status of a background worker, as heartbeats and the cluster status carry it."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

TEXT_MAX = 300
"""The most characters of an error in a heartbeat."""


class WorkerStatus(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A background worker's name, node, state, progress and last error."""

    name: str
    node: str
    state: str
    progress: str = ""
    last_error: str = ""
    failing_s: int = 0
    """For how long every attempt has failed; 0 until several in a row have."""
    has_problem: bool = False
    """Whether the worker's feature reports its failure as a problem of its own."""


def for_heartbeat(workers: Iterable[WorkerStatus]) -> tuple[WorkerStatus, ...]:
    """Return statuses of bounded size, without the node's name, which the receiver knows."""
    return tuple(
        msgspec.structs.replace(worker, node="", last_error=worker.last_error[:TEXT_MAX])
        for worker in workers
    )
