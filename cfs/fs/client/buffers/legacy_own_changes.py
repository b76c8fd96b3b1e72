"""Infers whether the data versions that a file got below level 12 are this client's own.

The shard then keeps no record of the last writer (`cfs.core.meta.last_writer`). A journal record
that was never acknowledged may have been replayed, and only the file's times suggest that.

The present level does not tell, because it may have been raised since the change. The shard's
answer does: if it does not attribute a version to the client that has made it, there is no record.
"""

from __future__ import annotations

from collections.abc import Callable

from cfs.core import levels
from cfs.core.api.meta import Attr, SetAttr
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.journal import Journal


class LegacyOwnChanges:
    """Recognizes a client's changes that the shard has stored without a record of their writer."""

    def __init__(self, level: Callable[[], int]) -> None:
        self._level = level
        self._truncated: set[File] = set()
        self._replayed: dict[File, int] = {}
        """The data version after the replay of a journal with an acknowledged record."""
        self._times: dict[File, tuple[int | None, int | None]] = {}
        """The mtime and ctime of a journal's only record, if that was not acknowledged."""

    def truncating(self, file: File) -> None:
        """Note that a change of size is being sent.

        It needs no lease and may change nothing, so its version can be another client's. It counts
        only if the shard may keep no record.
        """
        if self._level() < levels.LAST_WRITERS:
            self._truncated.add(file)

    def journal_ended(self, file: File, journal: Journal) -> None:
        """Note the replay of a journal whose lease was lost."""
        if journal.durable_count:
            self._replayed[file] = journal.name.data_version + 1
        elif journal.last is not None:
            self._times[file] = journal.last.mtime_ns, journal.last.ctime_ns

    def own_since(self, file: File, attr: Attr, recorded: int) -> int:
        """Return the data version since which only this client seems to have changed a file.

        `recorded` is the shard's answer, or 0. All abandoned changes must have their replies.
        """
        since = recorded or attr.data_version
        if since == self._replayed.get(file) or since in self._abandoned_versions(file):
            return min(since, file.base_version)
        return recorded or since - (self._times.get(file) == (attr.mtime_ns, attr.ctime_ns))

    def forget(self, file: File) -> None:
        """Forget a file that has its lease again, or is no longer in use."""
        self._truncated.discard(file)
        self._replayed.pop(file, None)
        self._times.pop(file, None)

    def _abandoned_versions(self, file: File) -> list[int]:
        """Return the data versions after the abandoned changes that were stored."""
        return [
            change.result.attrs[0].data_version
            for change in file.abandoned_changes
            if change.result is not None and change.failure is None
            if file in self._truncated or not isinstance(change.op, SetAttr)
        ]
