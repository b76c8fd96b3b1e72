"""Arranges trash entries as the trees that were deleted."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from cfs.fs.trash.entries import Entry
from cfs.fs.trash.undelete import ONLY_BY_NAME


class DeletedTrees:
    """Entries of the trash, linked to their deleted parents."""

    def __init__(self, entries: Collection[Entry], *, complete: bool = True, cut: str = "") -> None:
        self.complete = complete
        """Whether all the trees that were asked for are present."""
        self.cut = cut
        """The path of a tree that was too large to read in full, if any."""
        self._by_ino = {entry.ino: entry for entry in entries}
        self._children: defaultdict[int, dict[str, Entry]] = defaultdict(dict)
        self.tops: dict[str, Entry] = {}
        """The newest entry of each path whose directory still exists."""
        for entry in sorted(entries, key=lambda entry: entry.removed_ns):
            if entry.path.rpartition("/")[2].startswith(ONLY_BY_NAME):
                continue
            if entry.parent in self._by_ino:
                self._children[entry.parent][entry.path] = entry
            elif entry.path.startswith("/"):
                self.tops[entry.path] = entry

    def tree(self, top: Entry) -> list[Entry]:
        """Return an entry and the newest version of everything below it, parents first."""
        entries = [top]
        for entry in entries:  # it ends: each entry has one parent, and a top has none in the trash
            entries.extend(self._children.get(entry.ino, {}).values())
        return entries
