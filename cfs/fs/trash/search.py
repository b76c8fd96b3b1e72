"""Finds the trash entries at and below a path with the trash index.

Deleted directories are searched in time proportional to their entries. Directories that still exist
have to be visited as well, so a search gives up when that costs more than reading the whole trash.
"""

from __future__ import annotations

import errno
import json
import os
import stat
from collections.abc import Iterator
from typing import Any

from cfs.core.meta.keys import name_hash
from cfs.fs.client.numbers import inode_of
from cfs.fs.trash.calls import TRASH, Place
from cfs.fs.trash.entries import DeletedEntry, parse_entry, scan

QUERY_COST = 8
"""The cost of one query to one shard, in trash entries that could be read instead."""
BUDGET_MIN = 1000

_Directory = tuple[int, str]
"""The inode number of a live or deleted directory, and its path without a final slash."""


def entries_below(place: Place) -> Iterator[DeletedEntry]:
    """Yield the trash entries below a directory, in any order. Raises Refused."""
    search = Search.open(place)
    if search is not None and (entries := search.below()) is not None:
        return entries
    prefix = place.inside.rstrip("/") + "/"
    return (entry for entry in scan(place.calls) if entry.path.startswith(prefix))


class Search:
    """An indexed search of the trash for one path."""

    def __init__(self, place: Place, *, entries: int, shards: int) -> None:
        self._place = place
        self._calls = place.calls
        self._trash = place.calls.root / TRASH
        self._budget = max(BUDGET_MIN, entries)
        self._query_cost = QUERY_COST * shards
        self._live: os.stat_result | None = place.calls.stat(place.calls.root)
        """The directory that is at the path now, if any."""
        self.ancestors: list[DeletedEntry] = []
        """The deleted directories above the path."""
        self.versions: list[DeletedEntry] = []
        """The entries that were deleted at the path itself."""
        self._descend()

    @classmethod
    def open(cls, place: Place) -> Search | None:
        """Look up a path. Returns None if the whole trash has to be read instead."""
        if place.inside == "/":
            return None
        try:
            totals = json.loads(place.calls.getxattr(place.calls.root / TRASH, "user.cfs.index"))
            return cls(place, entries=totals["entries"], shards=totals["shards"])
        except OSError as error:  # there is no index, or a scan explains the error
            if error.errno in {errno.ENODATA, errno.ENOENT, errno.EACCES, errno.EPERM}:
                return None
            raise

    def below(self) -> Iterator[DeletedEntry] | None:
        """Return the entries below the path, or None if reading the whole trash is cheaper."""
        live = self._live_directories()
        if live is None:
            return None
        return self._descendants(live + [(e.ino, e.path) for e in self.versions if e.is_directory])

    def dependents(self, entry: DeletedEntry) -> Iterator[DeletedEntry]:
        """Yield the entries of a deleted directory, or the removed hard links of a deleted file."""
        return self._children((entry.ino, entry.path if entry.is_directory else "?"))

    def entry_of(self, ino: int) -> DeletedEntry | None:
        """Return an inode's own trash entry, if it has one. The path starts with `?`."""
        fields = json.loads(self._calls.getxattr(self._trash, f"user.cfs.inode.{ino}"))
        return None if fields is None else self._entry(fields, "?")

    def _descend(self) -> None:
        """Follow the path through every directory, live or deleted, that has had a prefix of it."""
        path = ""
        for name in self._place.inside.split("/")[1:]:
            deleted = [entry for entry in self.versions if entry.is_directory]
            self.ancestors += deleted
            parents = {entry.ino for entry in deleted}
            if self._live is not None:
                parents.add(inode_of(self._live.st_ino))
                self._live = _directory_at(Place(self._calls, f"{path}/{name}"))
            self.versions = [e for ino in parents for e in self._children((ino, path), name)]
            path += "/" + name

    def _live_directories(self) -> list[_Directory] | None:
        if self._live is None:
            return []
        budget, found = self._budget, [(self._live, self._place.inside)]
        for status, path in found:  # it grows, up to the budget
            if status.st_dev != self._live.st_dev:
                return None  # another file system hides this directory
            subdirectories = status.st_nlink - 2
            if not subdirectories:
                continue
            budget -= status.st_size + subdirectories * self._query_cost
            if budget < 0:
                return None
            try:
                children = _subdirectories(Place(self._calls, path), status)
                found += [(child, f"{path}/{name}") for name, child in children.items()]
            except OSError:  # the tree is changing, or too deep for a path
                return None
        return [(inode_of(status.st_ino), path) for status, path in found]

    def _descendants(self, directories: list[_Directory]) -> Iterator[DeletedEntry]:
        seen: set[int] = set()  # a live directory may be deleted meanwhile
        while directories:
            directory = directories.pop()
            if directory[0] not in seen:
                seen.add(directory[0])
                for entry in self._children(directory):
                    if entry.is_directory:
                        directories.append((entry.ino, entry.path))
                    yield entry

    def _children(self, directory: _Directory, name: str = "") -> Iterator[DeletedEntry]:
        ino, path = directory
        position = f"0.0.0.{ino}" + (f".{name_hash(os.fsencode(name))}" if name else "")
        while position:
            page = json.loads(self._calls.getxattr(self._trash, f"user.cfs.children.{position}"))
            for fields in page["entries"]:
                if name in {"", fields["name"]}:
                    yield self._entry(fields, path)
            position = page["next"]

    def _entry(self, fields: dict[str, Any], directory: str) -> DeletedEntry:
        return parse_entry(self._trash / fields["entry"], fields | {"directory": directory})


def _directory_at(place: Place) -> os.stat_result | None:
    try:
        status = place.calls.stat(place.path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status if stat.S_ISDIR(status.st_mode) else None


def _subdirectories(place: Place, expected: os.stat_result) -> dict[str, os.stat_result]:
    """List a directory's subdirectories. Raises OSError if the path now leads elsewhere.

    With a symbolic link, its owner could otherwise make root purge another directory's trash.
    """
    directory = place.calls.open_directory(place.path)
    try:
        if not os.path.samestat(place.calls.stat(directory), expected):
            raise OSError(errno.ESTALE, "the directory was replaced", place.path)
        return place.calls.subdirectories(directory)
    finally:
        place.calls.close(directory)
