"""Counts what one pass of an import has done, and reports what it has left out."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(slots=True, kw_only=True)
class Counts:
    """The outcome of a pass. Versions include delete markers and unversioned objects."""

    users: int = 0
    keys: int = 0
    buckets: int = 0
    copied: int = 0
    copied_bytes: int = 0
    updated: int = 0
    """The versions that got other tags or another lock."""
    unchanged: int = 0
    deleted: int = 0
    postponed: int = 0
    """The objects that changed in MinIO while they were copied."""
    failures: int = 0


@dataclass(slots=True)
class Tally:
    """The counts of a pass, and the receivers of its messages and progress."""

    report: Callable[[str, str], None]
    """Receives the kind of a message (such as `omitted`, `failed` or `note`) and its text."""
    advance: Callable[[int, str], None] = lambda _bytes, _bucket: None
    counts: Counts = field(default_factory=Counts)
    _omitted: set[str] = field(default_factory=set)

    def omit(self, message: str) -> None:
        """Report, once, a key or a setting that CFS cannot take over as it is."""
        if message not in self._omitted:
            self._omitted.add(message)
            self.report("omitted", message)

    def fail(self, message: str) -> None:
        """Report something that the pass should have copied, but could not."""
        self.counts.failures += 1
        self.report("failed", message)
