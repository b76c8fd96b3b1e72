"""The reported status of a background worker: name, state, progress and last error."""

from __future__ import annotations

from cfs.core.api.root import WorkerStatus


class Worker:
    """The status fields of a background worker, which the worker itself updates."""

    def __init__(self, name: str, node: str) -> None:
        self.name = name
        self.node = node
        self.state = "idle"
        self.progress = ""
        self.last_error = ""

    def status(self) -> WorkerStatus:
        """Return the worker's current status for display."""
        return WorkerStatus(
            name=self.name,
            node=self.node,
            state=self.state,
            progress=self.progress,
            last_error=self.last_error,
        )
