"""Reads the part of the trash that a console request needs, with the trash index.

As in `cfs.fs.trash.search`, the whole trash is read instead if it has no index or if that is
cheaper. Either way a request costs about as much as reading `ENTRIES_MAX` entries, at most.
"""

from __future__ import annotations

import errno
import json
import os
from collections import defaultdict
from collections.abc import Collection
from contextlib import aclosing
from pathlib import Path
from typing import Any

from cfs.core.errors import FsError, Refused
from cfs.core.meta.entries import RESERVED
from cfs.core.meta.keys import name_hash
from cfs.fs.client.files import Files
from cfs.fs.client.trash import CHILDREN, ENTRIES, INDEX, trash_ino
from cfs.fs.trash.entries import DeletedEntry, parse_entry
from cfs.fs.trash.search import BUDGET_MIN, QUERY_COST
from cfs.fs.trash.undelete import ONLY_BY_NAME

ENTRIES_MAX = 100_000
"""The most entries that a request reads, since it holds them in memory."""


async def read_latest(files: Files, root: int, count: int, text: str) -> DeletedTrees:
    """Read at least the `count` latest trees, or the trees to search for a text. Raises Refused.

    Paths start at `root`, the root of a volume. No index finds part of a name. In a large trash, a
    search therefore covers the latest trees, and the tree whose path is the text.
    """
    search = await _Search.open(files, root)
    if search is None or (text and search.total <= ENTRIES_MAX):
        return await _read_all(files, root)
    await search.add_path(text)
    await search.add_latest(ENTRIES_MAX if text else count)
    return await search.result()


class DeletedTrees:
    """Entries of the trash, linked to their deleted parents."""

    def __init__(
        self, entries: Collection[DeletedEntry], *, complete: bool = True, cut: str = ""
    ) -> None:
        self.complete = complete
        """Whether all the trees that were asked for are present."""
        self.cut = cut
        """The path of a tree that was too large to read in full, if any."""
        self._by_ino = {entry.ino: entry for entry in entries}
        self._children: defaultdict[int, dict[str, DeletedEntry]] = defaultdict(dict)
        self.tops: dict[str, DeletedEntry] = {}
        """The newest entry of each path whose directory still exists."""
        for entry in sorted(entries, key=lambda entry: entry.removed_ns):
            if entry.path.rpartition("/")[2].startswith(ONLY_BY_NAME):
                continue
            if entry.parent in self._by_ino:
                self._children[entry.parent][entry.path] = entry
            elif entry.path.startswith("/"):
                self.tops[entry.path] = entry

    def tree(self, top: DeletedEntry) -> list[DeletedEntry]:
        """Return an entry and the newest version of everything below it, parents first."""
        entries = [top]
        for entry in entries:  # it ends: each entry has one parent, and a top has none in the trash
            entries.extend(self._children.get(entry.ino, {}).values())
        return entries


class _Search:
    """Collects deleted trees until its budget, counted in entries, is used up."""

    def __init__(self, files: Files, root: int, *, total: int, shards: int) -> None:
        self.total = total
        self._files = files
        self._root = root
        self._budget = min(max(BUDGET_MIN, total), ENTRIES_MAX)
        self._query_cost = QUERY_COST * shards
        self._entries: dict[int, DeletedEntry] = {}
        self._tops: dict[str, DeletedEntry] = {}
        self._cut = ""

    @classmethod
    async def open(cls, files: Files, root: int) -> _Search | None:
        try:
            totals = await _query(files, root, INDEX)
        except FsError as error:
            if error.errno != errno.ENODATA:
                raise
            return None
        return cls(files, root, total=totals["entries"], shards=totals["shards"])

    async def result(self) -> DeletedTrees:
        if self._budget < 0 and self.total <= ENTRIES_MAX:
            self._entries.clear()
            return await _read_all(self._files, self._root)
        return DeletedTrees(self._entries.values(), complete=self._budget >= 0, cut=self._cut)

    async def add_path(self, path: str) -> None:
        directory, _, name = path.rpartition("/")
        if path.startswith("/") and (
            parent := await _live_inode(self._files, self._root, directory)
        ):
            found = await self._children(f"{parent}.{name_hash(os.fsencode(name))}", directory)
            if versions := [
                entry for entry in found if entry.path == path and entry.parent == parent
            ]:
                await self._add_tree(max(versions, key=lambda entry: entry.removed_ns))

    async def add_latest(self, count: int) -> None:
        async with aclosing(self._files.trash_of(self._root).latest()) as latest:
            async for fields in latest:
                self._budget -= 1
                if self._budget < 0 or len(self._tops) >= count:
                    return
                if fields is not None and not fields["name"].startswith(ONLY_BY_NAME):
                    await self._add_tree(_entry(fields))

    async def _add_tree(self, top: DeletedEntry) -> None:
        if (known := self._tops.get(top.path)) and known.removed_ns >= top.removed_ns:
            return
        self._tops[top.path] = top
        tree = [top]
        for entry in tree:  # it grows, up to the budget
            self._entries[entry.ino] = entry
            if entry.is_directory:
                tree.extend(await self._children(str(entry.ino), entry.path))
        if self._budget < 0:
            self._cut = top.path

    async def _children(self, owner: str, directory: str) -> list[DeletedEntry]:
        entries: list[DeletedEntry] = []
        position = f"0.0.0.{owner}"
        self._budget -= self._query_cost
        while position and self._budget >= 0:
            page = await _query(self._files, self._root, CHILDREN + position.encode())
            entries += [_entry(fields | {"directory": directory}) for fields in page["entries"]]
            self._budget -= len(page["entries"])
            position = page["next"]
        return entries


async def _read_all(files: Files, root: int) -> DeletedTrees:
    entries: list[DeletedEntry] = []
    position = "0.0.0"
    while position:
        page = await _query(files, root, ENTRIES + position.encode())
        entries += map(_entry, page["entries"])
        position = page["next"]
        if len(entries) > ENTRIES_MAX:
            raise Refused(f"the trash has over {ENTRIES_MAX} entries; use cfs trash list")
    return DeletedTrees(entries)


async def _live_inode(files: Files, root: int, path: str) -> int:
    """Return the inode at a plain path without symbolic links, or 0. The root's path is empty."""
    ino = root
    for name in os.fsencode(path).split(b"/")[1:]:
        if not name or name in RESERVED or b"\0" in name:
            return 0
        try:
            ino = (await files.lookup(ino, name)).ino
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG}:
                raise
            return 0
    return ino


async def _query(files: Files, root: int, attribute: bytes) -> Any:
    return json.loads(await files.getxattr(trash_ino(root), attribute))


def _entry(fields: dict[str, Any]) -> DeletedEntry:
    return parse_entry(Path(fields["entry"]), fields)
