"""Lists the trash as trees of deleted entries, and restores such a tree without a mount.

A tree returns to the very directory that it was deleted from, and never merges with anything, so no
user gains access to it. `cfs.cli.undelete` handles the other cases. As there, a directory has mode
000 until it is filled, so `cfs undelete` can finish an interrupted restore.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection

import trio

from cfs.cli import trash_journals
from cfs.cli.trash_entries import Entry
from cfs.cli.undelete import ONLY_BY_NAME
from cfs.core.errors import FsError, NotFound, Refused
from cfs.fs.client.files import Files
from cfs.fs.client.trash import TRASH
from cfs.fs.client.tree_copy import TreeCopy

RESTORE_MAX = 10_000
"""The most entries that one request restores."""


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

    async def restore(self, files: Files, path: str) -> int:
        """Restore a tree and return the number of its entries. Raises NotFound, Refused."""
        tree = await _without_obsolete_journals(files, self._restorable(path))
        directories = [entry for entry in tree if entry.is_directory]
        new = {tree[0].parent: tree[0].parent}
        # A file's last name returns before its other hard links.
        for entry in sorted(tree, key=lambda entry: entry.is_note):
            name = os.fsencode(entry.path.rpartition("/")[2])
            try:
                if entry.is_directory:
                    new[entry.ino] = (await files.mkdir(new[entry.parent], name, 0)).ino
                else:  # this rename never replaces
                    await files.rename(
                        TRASH, os.fsencode(entry.trash_path), new[entry.parent], name
                    )
            except FsError as error:
                raise Refused(
                    f"{entry.path}: {os.strerror(error.errno)}; correct that, or run cfs undelete"
                ) from None
        copy = TreeCopy(files, restore=True, remove=False, caller=None, mark=b"0", pace=_unpaced)
        for entry in reversed(directories):
            await copy.begin(entry.ino, new[entry.ino], b"")  # copies the attributes
        await files.sync()
        restored = {entry.ino for entry in tree}
        needed = {entry.parent for entry in self._by_ino.values() if entry.ino not in restored}
        for entry in reversed(directories):
            if entry.ino in needed:  # older versions of its files need it for their paths
                needed.add(entry.parent)
            else:
                await files.rmdir(TRASH, os.fsencode(entry.trash_path))
        return len(tree)

    def _restorable(self, path: str) -> list[Entry]:
        if path not in self.tops:
            raise NotFound(
                f"{path} is not in the trash, or its directory was deleted too; restore that, or "
                "use cfs undelete"
            )
        tree = self.tree(self.tops[path])
        outside = self._by_ino.keys() - {entry.ino for entry in tree}
        if len(tree) > RESTORE_MAX:
            raise Refused(f"{path} has over {RESTORE_MAX} entries; use cfs undelete")
        if path == self.cut:
            raise Refused(f"{path} is too large for the console; use cfs undelete")
        if any(entry.had_quota or entry.file in outside for entry in tree):
            raise Refused(f"{path} had a quota, or hard links deleted elsewhere; use cfs undelete")
        return tree


async def _without_obsolete_journals(files: Files, tree: list[Entry]) -> list[Entry]:
    obsolete = set()
    for journal in trash_journals.candidates(tree, tree[0].path):
        attr = await files.lookup(TRASH, os.fsencode(journal.entry.trash_path))
        handle = await files.open(attr.ino, os.O_RDONLY)
        try:
            header = bytes(await files.read(handle, 0, len(trash_journals.MAGIC)))
        finally:
            await files.release(handle)
        if journal.is_obsolete(header, attr.mtime_ns):
            obsolete.add(journal.entry)
    return [entry for entry in tree if entry not in obsolete]


async def _unpaced(_bytes: int) -> None:
    await trio.lowlevel.checkpoint()
