"""Restores trash entries to their original paths, as root.

A file gets its own inode back, so everything about it is as it was. A directory is recreated: it
stays root's, with mode 000, until it is filled, and only then gets its quota and attributes. That
keeps others out meanwhile, and marks it as unfinished for a run that follows a killed one. Entries
of directories leave the trash last, and only if no other entry needs them for its path.

There are two walks. The first creates directories and restores the last name of each file. The
second adds the other hard links and finishes the directories.
"""

from __future__ import annotations

import errno
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from cfs.core.api.annex import TRASHED_PREFIX
from cfs.core.errors import NotFound, Refused
from cfs.fs.client.numbers import inode_of
from cfs.fs.trash import journals
from cfs.fs.trash.allowance import Allowance
from cfs.fs.trash.calls import FileCalls, Node, Place
from cfs.fs.trash.directories import admits_more, copy_attributes, create_directory
from cfs.fs.trash.entries import DeletedEntry, oldest_first, purge, removed_in, scan
from cfs.fs.trash.search import Search

POLL_S = 0.1
_SCRATCH = ".cfs-taking-over-"
"""Prefix of the temporary files of restores and clones (`cfs.fs.client.tree_copy`)."""
_HIDDEN = TRASHED_PREFIX.decode()
ONLY_BY_NAME = (_SCRATCH, _HIDDEN)
"""Prefixes of temporary and hidden S3 files, which are not restored with their directory."""

_Names = tuple[str, ...]
"""A path from the root of the file system, split into its components."""


@dataclass(slots=True)
class Outcome:
    """The result of an undelete."""

    restored: int = 0
    left: int = 0
    """Number of files not restored from the trash because their original path is in use."""
    failures: dict[str, str] = field(default_factory=dict)
    """The error message for each path that could not be restored from the trash."""
    lost_classes: dict[str, str] = field(default_factory=dict)
    """The storage class of each restored directory, if that class no longer exists."""
    hidden: list[str] = field(default_factory=list)
    """The paths of the S3 versions, and of the keys that are no paths, that stay in the trash."""

    def check(self) -> None:
        """Raise Refused if a path could not be restored."""
        for path, reason in self.failures.items():
            more = f" (and {len(self.failures) - 1} more)" if len(self.failures) > 1 else ""
            raise Refused(f"{path}{more} was not restored: {reason}")


@dataclass(frozen=True, slots=True)
class _Directory:
    """An open directory on the current path of the tree walk."""

    names: _Names
    descriptor: int


@dataclass(frozen=True, slots=True)
class Authorized:
    """The inodes on which a user's right to an undelete was checked."""

    entry: int
    directories: Mapping[_Names, int]
    """The existing directories on the entry's path, by their paths; it may begin below the root."""


def undelete_at(place: Place, *, entries_max: int | None = None) -> Outcome:
    """Restore the newest trash entry of each path at and below a given path.

    Raises NotFound, and Refused if more than `entries_max` entries would have to be read.
    """
    limited = partial(_limited, place, entries_max)
    search = Search.open(place)
    if search is not None and (entries := _related(search, limited)) is not None:
        return _Undelete(place, entries, search).run()
    single = _single_file(place) if search is None else []
    return _Undelete(place, single or limited(scan(place.calls))).run()


def undelete_authorized(place: Place, authorized: Authorized, *, entries_max: int) -> Outcome:
    """Restore exactly one file, with its deleted parents. Raises as `undelete_at` does."""
    if (search := Search.open(place)) is not None:
        entries = _with_link_targets(search, [*search.ancestors, *search.versions])
    elif (single := _single_file(place)) and single[0].ino == authorized.entry:
        entries = single
    else:
        entries = _limited(place, entries_max, scan(place.calls))
    return _Undelete(place, entries, search, authorized).run()


def wait_for_job(state: Callable[[], Mapping[str, Any]], cancel: Callable[[], object]) -> None:
    """Wait until a copy job is done. Raises Refused if it stops, and cancels it if it failed."""
    while (job := state())["state"] != "done":
        if job["state"] != "running":
            if job["state"] == "failed":
                cancel()
            raise Refused(f"job {job['id']} is {job['state']}: {job['last_error']}")
        time.sleep(POLL_S)


def _limited(
    place: Place, entries_max: int | None, entries: Iterable[DeletedEntry]
) -> list[DeletedEntry]:
    read = list(entries if entries_max is None else islice(entries, entries_max + 1))
    if entries_max is not None and len(read) > entries_max:
        raise Refused(
            f"{place.inside} is too large to restore here, with over {entries_max} trash "
            "entries to read; use cfs undelete"
        )
    return oldest_first(read)


def _related(
    search: Search, limited: Callable[[Iterable[DeletedEntry]], list[DeletedEntry]]
) -> list[DeletedEntry] | None:
    """Return the entries that restoring a path involves; None if a full scan is cheaper."""
    deleted = {entry.ino for entry in search.ancestors}
    if single := _newest_if_file([e for e in search.versions if e.parent not in deleted]):
        return single
    below = search.below()
    if below is None:
        return None
    return _with_link_targets(search, [*search.ancestors, *search.versions, *limited(below)])


def _with_link_targets(search: Search, entries: list[DeletedEntry]) -> list[DeletedEntry]:
    linked = {entry.file for entry in entries} - {entry.ino for entry in entries}
    return oldest_first([*entries, *filter(None, map(search.entry_of, linked))])


def _single_file(place: Place) -> list[DeletedEntry]:
    """Return one deleted file's trash entry without the index, if its directory still exists."""
    try:
        entries = removed_in(place.calls, inode_of(place.calls.stat(place.path.parent).st_ino))
    except OSError:
        return []
    return _newest_if_file([entry for entry in entries if entry.path == place.inside])


def _newest_if_file(versions: list[DeletedEntry]) -> list[DeletedEntry]:
    last = max(versions, key=lambda entry: entry.removed_ns, default=None)
    return [] if last is None or last.is_directory or last.is_note else [last]


class _Undelete:
    """The state of one undelete operation."""

    def __init__(
        self,
        place: Place,
        entries: list[DeletedEntry],
        search: Search | None = None,
        authorized: Authorized | None = None,
    ) -> None:
        """`search` finds the rest of the trash, if `entries` are only those related to the path."""
        self._search = search
        self._authorized = authorized
        self._calls = place.calls
        self._allowance = Allowance(place.calls)
        self._root = place.calls.root
        self._top = place.inside
        self._entries = entries
        self._by_ino = {entry.ino: entry for entry in entries}
        self._outcome = Outcome()
        self._with_hidden = {e.parent for e in entries if _is_hidden(e)}
        """The directories that held S3 versions, or keys that are no paths."""
        self._plan = self._choose(place.inside)
        self._stack: list[_Directory] = []
        self._done: set[int] = set()
        """The trash entries that have been restored, by inode."""
        self._to_purge: list[DeletedEntry] = []
        """Restored entries that still have to be purged from the trash."""
        self._copies: dict[int, tuple[Path, int]] = {}
        """Path and inode of each file restored from the trash by copying, as linking failed."""
        self._exposed: dict[int, str] = {}
        """Cached results of checking whether an undelete would expose files to more users.

        Cache of each removed directory's ancestor that now has wider permissions, by inode.
        """

    def run(self) -> Outcome:
        self._omit_obsolete_journals()
        order = sorted(self._plan)
        with self._allowance:
            self._walk((n for n in order if not self._plan[n].is_note), finish=False)
            again = (n for n in order if self._plan[n].is_note or self._plan[n].is_directory)
            self._walk(again, finish=True)
            self._purge()
        return self._outcome

    def _choose(self, inside: str) -> dict[_Names, DeletedEntry]:
        """Pick the newest trash entry of each path to restore, and any deleted parents."""
        top = _names(inside)
        plan = self._newest_below(top)
        for entry in self._entries:
            if (
                entry.is_directory
                and inside.startswith(entry.path + "/")
                and self._was_begun(entry)
            ):
                plan[_names(entry.path)] = entry
        if not plan:
            raise NotFound(f"{inside} is not in the trash; see 'cfs trash list', or a snapshot")
        ancestor = plan.get(top)
        while ancestor is not None and (ancestor := self._by_ino.get(ancestor.parent)) is not None:
            plan[_names(ancestor.path)] = ancestor
        return plan

    def _newest_below(self, top: _Names) -> dict[_Names, DeletedEntry]:
        """Return the entries to restore at and below a path, and note the hidden ones left out."""
        plan: dict[_Names, DeletedEntry] = {}
        hidden: set[str] = set()
        for entry in self._entries:  # they come oldest first
            if not entry.path.startswith("/") or (names := _names(entry.path))[: len(top)] != top:
                continue
            if self._authorized is not None and (entry.ino, names) != (self._authorized.entry, top):
                continue
            if not any(name.startswith(ONLY_BY_NAME) for name in names[len(top) :]):
                plan[names] = entry
            elif _is_hidden(entry):
                hidden.add(entry.path)
        if self._authorized is not None and not plan:
            raise NotFound(f"{self._top} has left the trash meanwhile; see its listing")
        self._outcome.hidden = sorted(hidden)
        return plan

    def _omit_obsolete_journals(self) -> None:
        for journal in journals.candidates(list(self._plan.values()), self._top):
            entry = journal.entry
            try:
                header = self._calls.read(entry.trash_path, len(journals.MAGIC))
                if not journal.is_obsolete(header, self._calls.stat(entry.trash_path).st_mtime_ns):
                    continue
            except OSError as error:
                self._fail(entry, error)
            del self._plan[_names(entry.path)]

    def _was_begun(self, entry: DeletedEntry) -> bool:
        """Return whether a killed undelete left an unfinished directory at a trash entry's path."""
        try:
            return _is_unfinished(self._calls, self._root.joinpath(*_names(entry.path)), entry)
        except OSError:
            return False

    # --- walking

    def _walk(self, order: Iterable[_Names], *, finish: bool) -> None:
        self._stack = [_Directory((), self._calls.open_directory(self._root))]
        try:
            for names in order:
                while names[: len(self._stack[-1].names)] != self._stack[-1].names:
                    self._leave(finish=finish)
                self._visit(names, finish=finish)
            while self._stack:
                self._leave(finish=finish)
        finally:
            for directory in self._stack:
                self._calls.close(directory.descriptor)

    def _visit(self, names: _Names, *, finish: bool) -> None:
        entry = self._plan[names]
        try:
            while len(self._stack) < len(names):
                self._enter(names[: len(self._stack)])
            if exposed := self._exposure(entry.parent):
                self._outcome.failures[exposed] = (
                    "the directory there now is open to more users than the removed one; "
                    "move it away and undelete again"
                )
            elif not entry.is_directory:
                self._allowance.run(lambda: self._file(entry, names[-1]))
            elif finish:
                self._enter(names)
            else:
                self._allowance.run(lambda: self._directory(names))
                self._restore_class(entry)
        except (FileExistsError, NotADirectoryError):
            self._outcome.left += not entry.is_directory
        except (OSError, Refused) as error:
            self._fail(entry, error)

    def _enter(self, names: _Names) -> None:
        descriptor = self._calls.open_directory(names[-1], self._stack[-1].descriptor)
        if not self._is_authorized(_Directory(names, descriptor)):
            self._calls.close(descriptor)
            raise Refused(f"/{'/'.join(names)} was replaced meanwhile; restore the file again")
        self._stack.append(_Directory(names, descriptor))

    def _is_authorized(self, directory: _Directory) -> bool:
        """Return whether a directory is one that was authorized, lies above those, or is ours."""
        if self._authorized is None:
            return True
        expected = self._authorized.directories
        if directory.names in expected:
            return (
                inode_of(self._calls.stat(directory.descriptor).st_ino) == expected[directory.names]
            )
        entry = self._plan.get(directory.names)
        return len(directory.names) < min(map(len, expected)) or (
            entry is not None and _is_unfinished(self._calls, directory.descriptor, entry)
        )

    def _leave(self, *, finish: bool) -> None:
        directory = self._stack.pop()
        entry = self._plan.get(directory.names)
        try:
            if finish and entry is not None and entry.is_directory:
                self._finish(entry, directory)
        finally:
            self._calls.close(directory.descriptor)

    def _exposure(self, parent: int) -> str:
        """Find a recreated parent directory that would expose undeleted files to more users.

        Return the path of a removed ancestor whose replacement has wider permissions, or "".
        """
        chain: list[DeletedEntry] = []
        while parent not in self._exposed and (ancestor := self._by_ino.get(parent)) is not None:
            chain.append(ancestor)
            parent = ancestor.parent
        exposed = self._exposed.get(parent, "")
        for former in reversed(chain):
            now = self._stack[len(_names(former.path))]
            planned = self._plan.get(now.names)
            if planned is not None and _is_unfinished(self._calls, now.descriptor, planned):
                wider = planned is not former and admits_more(
                    self._calls, planned.trash_path, former.trash_path
                )
            else:
                wider = admits_more(self._calls, now.descriptor, former.trash_path)
            exposed = self._exposed[former.ino] = exposed or (former.path if wider else "")
        return exposed

    def _fail(self, entry: DeletedEntry, error: OSError | Refused) -> None:
        reason = error.strerror if isinstance(error, OSError) else None
        self._outcome.failures.setdefault(entry.path, reason or str(error))

    # --- directories

    def _directory(self, names: _Names) -> None:
        if self._authorized is not None and names in self._authorized.directories:
            self._enter(names)
            return
        try:
            created = create_directory(self._calls, names[-1], self._stack[-1].descriptor, 0)
        except FileExistsError:
            self._enter(names)
        else:
            self._stack.append(_Directory(names, created))

    def _restore_class(self, entry: DeletedEntry) -> None:
        """Assign a directory's storage class before its files return, so that none is moved."""
        if entry.had_class and (
            lacking := self._calls.restore_class(
                entry.trash_path, self._stack[-1].descriptor, destination=entry.path
            )
        ):
            self._outcome.lost_classes[entry.path] = lacking

    def _finish(self, entry: DeletedEntry, directory: _Directory) -> None:
        try:
            if _is_unfinished(self._calls, directory.descriptor, entry):
                try:
                    if entry.had_quota:  # only the cluster can move a quota
                        self._calls.copy(
                            entry.trash_path, "", directory.descriptor, destination=entry.path
                        )
                finally:
                    self._allowance.run(lambda: self._restore_marks(entry, directory))
                    self._allowance.run(
                        lambda: copy_attributes(self._calls, entry.trash_path, directory.descriptor)
                    )
                self._outcome.restored += 1
        except (OSError, Refused) as error:
            self._fail(entry, error)
        else:
            self._done.add(entry.ino)
            self._to_purge.append(entry)

    def _restore_marks(self, entry: DeletedEntry, directory: _Directory) -> None:
        """Keep a directory whose hidden objects stay in the trash from becoming an S3 object.

        Any other keeps no mark: its own key `NAME/` was an empty file, which bypasses the trash.
        """
        try:
            if entry.ino in self._with_hidden:
                self._command("user.cfs.marks", directory, entry)
        except OSError as error:
            if error.errno != errno.EROFS:  # the mount runs an older release
                raise

    def _command(self, name: str, directory: _Directory, entry: DeletedEntry) -> None:
        inode = inode_of(self._calls.stat(directory.descriptor).st_ino)
        operands = b"%d %s" % (inode, os.fsencode(entry.trash_path.name))
        self._calls.setxattr(entry.trash_path.parent, name, operands)

    # --- files

    def _file(self, entry: DeletedEntry, name: str) -> None:
        directory = self._stack[-1]
        if (existing := _inode(self._calls, name, directory)) is not None:
            if existing != entry.file:
                raise FileExistsError
            self._to_purge.append(entry)  # a killed run has linked it
        elif entry.file in self._copies:
            path, ino = self._copies[entry.file]
            if not self._calls.link(path, ino, name, directory.descriptor):
                raise Refused(f"its other name, {path}, was replaced meanwhile; undelete again")
            self._to_purge.append(entry)
        else:
            self._move_out(entry, name)
        self._done.add(entry.ino)
        self._outcome.restored += existing is None

    def _move_out(self, entry: DeletedEntry, name: str) -> None:
        directory = self._stack[-1]
        if entry.is_note and inode_of(self._calls.stat(entry.trash_path).st_ino) != entry.file:
            self._done.add(entry.ino)
            self._to_purge.append(entry)
            raise Refused("the file of this hard link was replaced or purged; try a snapshot")
        last = self._by_ino.get(entry.file)
        if entry.is_note and last is not None and last.ino not in self._done:
            # The file is about to leave the trash, which would forget its last name.
            self._command("user.cfs.note", directory, last)
            del self._by_ino[last.ino]
        try:
            self._calls.rename(entry.trash_path, name, directory.descriptor)  # it never replaces
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            # The file is charged to another quota tree, which a rename cannot change.
            self._calls.copy(entry.trash_path, name, directory.descriptor, destination=entry.path)
            copy = self._root.joinpath(*directory.names, name)
            self._copies[entry.file] = copy, _inode(self._calls, name, directory) or 0
            self._to_purge.append(entry)

    def _purge(self) -> None:
        """Purge restored trash entries, except parents and link targets of those that remain."""
        needed: Counter[int] = Counter()
        for entry in self._entries:
            needed[entry.parent] += 1
            needed[entry.file] += entry.is_note and entry.ino not in self._done
        spent = {entry.ino for entry in self._to_purge}
        purged: list[DeletedEntry] = []
        for entry in sorted(self._entries, key=lambda entry: -entry.path.count("/")):
            if entry.ino not in self._done or needed[entry.ino]:
                continue
            if entry.ino in spent:
                if self._is_needed_elsewhere(entry):
                    continue
                purged.append(entry)
            needed[entry.parent] -= 1
        purge(self._calls, purged)

    def _is_needed_elsewhere(self, entry: DeletedEntry) -> bool:
        """Return whether an entry that this undelete has not read depends on the given one."""
        if self._search is None or entry.is_note:
            return False
        return any(other.ino not in self._by_ino for other in self._search.dependents(entry))


def _names(path: str) -> _Names:
    return tuple(name for name in path.split("/") if name)


def _is_hidden(entry: DeletedEntry) -> bool:
    return entry.path.rpartition("/")[2].startswith(_HIDDEN)


def _inode(calls: FileCalls, name: str, directory: _Directory) -> int | None:
    try:
        return inode_of(calls.stat(Path(name), directory.descriptor).st_ino)
    except FileNotFoundError:
        return None


def _is_unfinished(calls: FileCalls, directory: Node, entry: DeletedEntry) -> bool:
    """Return whether a directory was created by an undelete and still lacks its attributes."""
    status = calls.stat(directory)
    if status.st_mode & 0o777 or not entry.is_directory:
        return False
    return status.st_uid in {calls.uid, calls.stat(entry.trash_path).st_uid}
