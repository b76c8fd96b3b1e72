"""Below level 12, infers whether a file's new data versions are this client's own.

The shard then keeps no record of the last writer (`cfs.core.meta.last_writer`). A journal record
that was never acknowledged may have been replayed, and only the file's times suggest that.
"""

from __future__ import annotations

from collections.abc import Callable

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.journal import Journal


class LegacyOwnChanges:
    """Counts a client's changes of unknown outcome in the base versions of its files."""

    def __init__(self, level: Callable[[], int]) -> None:
        self._level = level
        self._times: dict[File, tuple[int | None, int | None]] = {}
        """The mtime and ctime of a journal's only record, if that was not acknowledged."""

    def journal_ended(self, file: File, journal: Journal) -> None:
        """Count the replay of a journal whose lease was lost."""
        if self._level() >= levels.LAST_WRITERS:
            return
        if journal.durable_count:
            file.base_version = journal.name.data_version + 1
        elif journal.last is not None:
            self._times[file] = journal.last.mtime_ns, journal.last.ctime_ns

    def count_abandoned(self, file: File) -> None:
        """Count the abandoned changes that were stored; all must have their replies."""
        for change in file.abandoned_changes if self._level() < levels.LAST_WRITERS else ():
            if change.result is not None and change.failure is None:
                file.base_version = max(file.base_version, change.result.attrs[0].data_version)

    def own_since(self, file: File, attr: Attr) -> int:
        """Return the data version since which only this client seems to have changed a file."""
        return attr.data_version - (self._times.get(file) == (attr.mtime_ns, attr.ctime_ns))

    def forget(self, file: File) -> None:
        """Forget a file that has its lease again, or is no longer in use."""
        self._times.pop(file, None)
