"""Decides what an aborted snapshot restore puts back from its undo snapshot.

The abort copies the undo snapshot over the live tree, but users may have worked there since. An
entry is therefore replaced only if it looks like the restore's copy of the source, and a missing
one is created only if the restore may have removed it. Whatever the job's user may not change is
skipped, because the restore cannot have changed it either.
"""

from __future__ import annotations

import stat
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.meta.access import READ, SEARCH, WRITE, permits
from cfs.fs.client.entry_copier import EntryCopier, contents_of, flagged, untouched
from cfs.fs.client.files import Files
from cfs.fs.client.tree_copy import Guard


class _Entered(NamedTuple):
    """A live directory's counterpart in the restore's source, and the credentials used in it."""

    source: Attr | None
    caller: Caller | None


class PutBack(Guard):
    """Limits a copy of the undo snapshot to reverting one restore of `source`."""

    def __init__(
        self, files: Files, *, caller: Caller | None, source: Attr, parent: int, remove: bool
    ) -> None:
        """`parent` is the directory of the restore's target, or the target itself."""
        self._files = files
        self._user = caller
        self._entries = EntryCopier(files, None)
        self._remove = remove
        self._top = source
        self._parent = parent
        self._entered: dict[int, _Entered] = {}
        """The existing directories that the copy is in, from the top down."""
        self.kept = 0
        """The entries that differ from the undo snapshot, and stay as they are."""

    async def may_enter(self, wanted: Attr, parent: int, name: bytes, existing: Attr) -> bool:
        source = await self._source(parent, name)
        caller = None if name == ANNEX else self._caller_in(parent)
        is_directory = source is not None and stat.S_ISDIR(source.mode)
        self._entered[existing.ino] = _Entered(source if is_directory else None, caller)
        return _may(caller, existing, READ | SEARCH) and self._can_copy(wanted, caller)

    async def may_create(self, wanted: Attr, parent: int, name: bytes) -> bool:
        source, entered = await self._source(parent, name), self._entered.get(parent)
        if source is None and not self._remove and entered and entered.source is not None:
            return False  # a user has deleted it
        return await self._can_write(wanted, parent)

    async def may_replace(self, wanted: Attr, parent: int, name: bytes, existing: Attr) -> bool:
        source = await self._source(parent, name)
        if source is not None and untouched(source, wanted):
            return False  # the restore leaves such a file alone
        is_copy = source is not None and _looks(source) == _looks(existing)
        if is_copy and not flagged(existing) and not stat.S_ISDIR(existing.mode):
            return await self._can_write(wanted, parent)
        self.kept += _looks(wanted) != _looks(existing)
        return False

    def may_set_attributes(self, wanted: Attr, existing: Attr) -> bool:
        if (entered := self._entered.get(existing.ino)) is None:
            return True
        known = (wanted.mode, (entered.source or wanted).mode)
        is_known = existing.mode | stat.S_IRWXU in {mode | stat.S_IRWXU for mode in known}
        is_own = EntryCopier(self._files, entered.caller).owns(existing)
        return is_known and is_own and not flagged(existing)

    async def _source(self, parent: int, name: bytes) -> Attr | None:
        """Return what the restore would put at a name."""
        if parent not in self._entered:
            return self._top if parent == self._parent else None
        while next(reversed(self._entered)) != parent:  # the copy has left those
            self._entered.popitem()
        directory = self._entered[parent].source
        return None if directory is None else await self._entries.find(directory.ino, name)

    def _caller_in(self, directory: int) -> Caller | None:
        entered = self._entered.get(directory)
        return self._user if entered is None else entered.caller

    async def _can_write(self, wanted: Attr, parent: int) -> bool:
        directory, caller = await self._files.getattr(parent), self._caller_in(parent)
        is_writable = _may(caller, directory, WRITE | SEARCH) and not flagged(directory)
        self.kept += not is_writable
        return is_writable and self._can_copy(wanted, caller)

    def _can_copy(self, wanted: Attr, caller: Caller | None) -> bool:
        want = READ | SEARCH if stat.S_ISDIR(wanted.mode) else READ
        is_readable = caller is None or permits(wanted, caller, want)
        self.kept += not is_readable
        return is_readable


def _may(caller: Caller | None, directory: Attr, want: int) -> bool:
    """Return whether a tree copy has access to a directory; an owner can change the mode."""
    return caller is None or caller.uid == directory.uid or permits(directory, caller, want)


def _looks(attr: Attr) -> tuple[object, ...]:
    """Return the attributes that a copy has even if its user cannot set the owner."""
    return *contents_of(attr), attr.mode & 0o777
