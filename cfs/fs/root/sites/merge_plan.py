"""Decides which changes of the old primary may enter the live tree at failback.

Programs keep state in groups of files, and nothing in a file system says where a group ends. So
the tree is divided into *units* that are as large as an application could be, and the changes of
the old primary in a unit are merged all together, if the promoted site changed nothing in that
unit, or else all set aside. A merged unit is exactly what the old primary had; every other unit is
exactly what the promoted site has.

* Each entry of the root directory is a unit, together with entries of the same stem
  (`applications.stem_of`). If the root directory is a known application directory, there is only
  one unit.
* A subdirectory is a unit of its own only with evidence that it is independent: it lies directly
  in /home or in a directory that the operator named, or it belongs to a regular user while all its
  ancestors belong to root, are no known application directories and had no file changed.
* Units are joined by renames and hard links between them, and by a symbolic link from one to a
  directory of the link's owner in another.
* If both sites changed the same file in the root directory, a program may keep its state there.
  The files of the same owner in that directory are then neither replaced nor removed.

This module only reads. `install` checks again that a unit is unchanged when it is merged.
"""

from __future__ import annotations

import posixpath
import stat
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import Refused
from cfs.fs.client.numbers import identity
from cfs.fs.root.sites.applications import application_of, database_files, may_be_replayed, stem_of
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    SpendBytes,
    Tree,
    differs,
    equal,
    is_directory,
    is_within,
    lineage,
    name_of,
    parent_of,
    spelled,
)
from cfs.net.tasks import run_all

AREA = b"/.cfs-failback"
"""The directory that holds the old primary's changes that failback did not merge.

See `set_aside`.
"""
HOMES = frozenset({b"/home", b"/homes", b"/users", b"/Users"})
LISTINGS_AT_ONCE = 32
"""The directories of the old primary that are listed together, because it may be far away."""
LISTINGS_MAX, LISTING_ENTRIES_MAX = 128, 1024
"""The limits on the number of listings that are read ahead, and on the entries of each."""
FIRST_USER = 1000
"""The lowest uid of a regular user.

Lower uids are service accounts, and one application may use several of them.
"""
NO_MERGE = "--no-merge was given"

_Waiting = list[tuple[bytes, list[Attr | None]]]
"""The paths that remain to be compared, each with its entry in the three trees."""


@dataclass(frozen=True)
class Options:
    """The operator's choices for one failback."""

    merge: bool = True
    independent: frozenset[bytes] = frozenset()
    """Directories whose subdirectories a failback merges independently of each other."""
    trusted: bool = True
    """Whether the old primary descends from the common snapshot, so that it has not gone back."""

    def within(self, root: bytes) -> Options:
        """Return the options for the volume whose root has this path, with paths from there."""
        own = (path for path in self.independent if _root_of(path) == root)
        return replace(self, independent=frozenset(path.removeprefix(root) for path in own))


def _root_of(path: bytes) -> bytes:
    """Return the path of the root of a path's volume; empty for the default volume."""
    parts = path.split(b"/")
    return b"/".join(parts[:3]) if parts[1:2] == [DIRECTORY] else b""


@dataclass
class Unit:
    """A set of the old primary's changes that failback merges either completely or not at all."""

    keys: set[bytes]
    tops: list[bytes]
    """The root paths of the subtrees that failback merges together.

    They include names that a program might create next.
    """
    changes: list[Change]
    """The changes that failback merges together, with parent directories before their children."""
    reason: str = ""
    """The reason why failback cannot merge these changes; empty if it can."""


class ClassChange(NamedTuple):
    """A directory whose storage class the old primary may have assigned or unassigned."""

    path: bytes
    attr: Attr
    """The directory at the old primary."""
    before: str | None
    """The class at this path in the common snapshot; None if that had no directory."""
    was_own: bool
    """Whether that class differed from its parent's."""


@dataclass
class _Directory:
    """A directory under which either site has changed something since the sites diverged."""

    owners: set[int]
    application: str
    at_both_sites: bool
    sticky: bool
    classes: tuple[str | None, str | None]
    """Its storage class in the common snapshot and at the old primary."""
    files_changed: bool = False


@dataclass
class Plan:
    """The result of comparing both sites with their last common snapshot."""

    options: Options
    units: list[Unit] = field(default_factory=list)
    entry_count: int = 0
    """The number of files and directories in the old primary's tree."""
    old_primary: list[Change] = field(default_factory=list)
    promoted: list[Change] = field(default_factory=list)
    directories: dict[bytes, _Directory] = field(default_factory=dict)
    classes: list[ClassChange] = field(default_factory=list)

    def key_of(self, path: bytes) -> bytes:
        """Return the id of the set of changes, merged atomically by failback, that covers a path.

        This is the key before units are joined.
        """
        root = self.directories.get(b"")
        if not path:
            return b""
        parent, *below = lineage(path)
        enclosed = root is not None and bool(root.application)
        key = b"" if enclosed else b"/" + stem_of(name_of(parent))
        shared = not enclosed
        for child in below:
            above, inner = self.directories.get(parent), self.directories.get(child)
            if above is None or inner is None or not above.at_both_sites:
                break
            if name_of(child) == ANNEX_PART:
                break
            enclosed = enclosed or bool(above.application)
            quiet = above.sticky or not above.files_changed
            shared = shared and not enclosed and above.owners == {0} and quiet
            if (
                parent in self.options.independent
                or (parent in HOMES and not enclosed)
                or (shared and min(inner.owners) >= FIRST_USER)
            ):
                key = child
            parent = child
        return key

    def application_at(self, path: bytes) -> bytes | None:
        """Return the outermost application data directory, such as a database's, around a path.

        It may be the path itself.
        """
        for prefix in (b"", *lineage(path)):
            directory = self.directories.get(prefix)
            if directory is not None and directory.application:
                return prefix
        return None


async def make_plan(
    *, common: Tree, old_primary: Tree, promoted: Tree, options: Options, pace: SpendBytes
) -> Plan:
    """Plan a failback by comparing both sites' trees with their last common snapshot.

    Memory grows with the changes and the largest directory.

    Raises Refused if `options.independent` names something that is not a directory.
    """
    for path in sorted(options.independent):
        if not is_directory(await promoted.find(path)):
            raise Refused(
                f"--independent {spelled(path)}: the promoted site has no such directory; give "
                "its path from the root of the file system"
            )
    survey = _Survey(common, old_primary, promoted, Plan(options))
    await survey.run()
    plan = survey.plan
    theirs = {change.path: change for change in plan.promoted}
    wanted: list[Change] = []
    for change in plan.old_primary:
        await survey.step()
        other = theirs.get(change.path)
        if other is None or not await equal(old_primary, change.new, promoted, other.new, pace):
            wanted.append(change)
        elif is_directory(change.new):  # both sites made it, which says nothing about its contents
            del theirs[change.path]
    plan.units = await _divide(plan, wanted, theirs, survey)
    return plan


class _Survey:
    """One walk that compares both sites' directory trees with their last common snapshot."""

    def __init__(self, common: Tree, old_primary: Tree, promoted: Tree, plan: Plan) -> None:
        self._trees = common, old_primary, promoted
        self.plan = plan
        self.step = common.step
        self.root_names: set[bytes] = set()
        self.links: set[tuple[bytes, bytes, int]] = set()
        """The symlinks that may force failback to merge subtrees together: path, target, owner."""
        self._ahead: dict[bytes, dict[bytes, Attr]] = {}
        """Listings of the old primary, which is read-only, that were read before their turn."""

    async def run(self) -> None:
        tops = [await tree.find(b"") for tree in self._trees]
        waiting: _Waiting = [(b"", tops)]
        stack: list[tuple[bytes, _Directory]] = []
        while waiting:
            await self.step()
            path, versions = waiting.pop()
            del stack[path.count(b"/") :]
            if any(map(is_directory, versions)):
                listings = await self._list(path, versions, waiting)
                names = set[bytes]().union(*listings)
                if not path:
                    self.root_names = names
                stack.append((path, _describe(versions, names)))
                self._compare_classes(versions, stack)
                for name in sorted(names, reverse=True):
                    await self.step()
                    waiting.append((path + b"/" + name, [each.get(name) for each in listings]))
            if await self._compare(path, versions):
                self.plan.directories.update(stack)
                if any(attr is not None and not is_directory(attr) for attr in versions):
                    self.plan.directories[parent_of(path)].files_changed = True

    def _compare_classes(
        self, versions: list[Attr | None], stack: list[tuple[bytes, _Directory]]
    ) -> None:
        """Note the last directory of the stack, unless its class is unchanged or its parent's."""
        (base, there, _), (path, directory) = versions, stack[-1]
        before, after = directory.classes
        if there is None or after is None or is_within(path, {AREA}):
            return
        was_above, is_above = stack[-2][1].classes if path else (before, None)
        was_own = before not in (None, was_above)
        is_new = bool(path) and (base is None or identity(base.ino) != identity(there.ino))
        if (after != is_above and (is_new or after != before)) or (was_own and after != before):
            self.plan.classes.append(ClassChange(path, there, before, was_own))

    async def _list(
        self, path: bytes, versions: list[Attr | None], waiting: _Waiting
    ) -> list[dict[bytes, Attr]]:
        """List a directory in the three trees together, so that both sites work at once."""
        listings: list[dict[bytes, Attr]] = [{}, {}, {}]

        async def read(index: int) -> None:
            if index == 1:
                listings[index] = await self._list_old_primary(path, versions[index], waiting)
            else:
                listings[index] = await self._trees[index].entries(versions[index], path)

        await run_all(read, range(len(listings)))
        return listings

    async def _list_old_primary(
        self, path: bytes, attr: Attr | None, waiting: _Waiting
    ) -> dict[bytes, Attr]:
        """List a directory of the old primary, together with the next ones that are waiting."""
        if not is_directory(attr):
            return {}
        wanted = {path: attr}

        async def read(directory: bytes) -> None:
            self._ahead[directory] = await self._trees[1].entries(wanted[directory], directory)

        if path not in self._ahead:
            room = min(LISTINGS_AT_ONCE, LISTINGS_MAX - len(self._ahead))
            for later, (_, there, _) in reversed(waiting[-LISTING_ENTRIES_MAX:]):
                fits = len(wanted) < room and there and there.size <= LISTING_ENTRIES_MAX
                if fits and is_directory(there) and later not in self._ahead:
                    wanted[later] = there
            await run_all(read, wanted)
        return self._ahead.pop(path)

    async def _compare(self, path: bytes, versions: list[Attr | None]) -> bool:
        """Record how each site changed a path since the failover; return whether either did."""
        (common, old_primary, promoted), (base, there, here) = self._trees, versions
        plan, changed = self.plan, False
        plan.entry_count += there is not None
        self.links.update(
            (path, attr.target, attr.uid)
            for attr in versions
            if attr is not None and attr.target.startswith((b"/", b".."))
        )
        resolved = there is None and (path + b"/").startswith(AREA + b"/")  # of an earlier failback
        if not resolved and await differs(common, base, old_primary, there):
            plan.old_primary.append(Change(path, base, there))
            changed = True
        if await differs(common, base, promoted, here):
            plan.promoted.append(Change(path, base, here))
            changed = True
        return changed


def _describe(versions: list[Attr | None], names: Collection[bytes]) -> _Directory:
    existing = [attr for attr in versions if attr is not None]
    return _Directory(
        owners={attr.uid for attr in existing},
        application=application_of(names),
        at_both_sites=all(map(is_directory, [*existing, *versions[1:]])),
        sticky=all(attr.mode & stat.S_ISVTX for attr in existing),
        classes=(_class_of(versions[0]), _class_of(versions[1])),
    )


def _class_of(attr: Attr | None) -> str | None:
    return attr.storage_class if attr is not None and is_directory(attr) else None


class _Joined:
    """A union-find structure over the subtrees that a failback must merge together."""

    def __init__(self) -> None:
        self._leader: dict[bytes, bytes] = {}

    def find(self, key: bytes) -> bytes:
        while (above := self._leader.setdefault(key, key)) != key:
            self._leader[key] = self._leader[above]
            key = above
        return key

    def join(self, one: bytes, other: bytes) -> None:
        self._leader[self.find(one)] = self.find(other)

    def members(self) -> dict[bytes, set[bytes]]:
        sets: dict[bytes, set[bytes]] = defaultdict(set)
        for key in list(self._leader):
            sets[self.find(key)].add(key)
        return sets


async def _divide(
    plan: Plan, wanted: list[Change], theirs: dict[bytes, Change], survey: _Survey
) -> list[Unit]:
    """Group the old primary's changes into all-or-nothing sets, and decide which can be merged."""
    joined = await _join(plan, survey)
    changes: dict[bytes, list[Change]] = defaultdict(list)
    for change in wanted:
        await survey.step()
        changes[joined.find(plan.key_of(change.path))].append(change)
    obstacles: dict[bytes, bytes] = {}
    for path in theirs:
        await survey.step()
        obstacles.setdefault(joined.find(plan.key_of(path)), path)
    contested = {
        owner: change.path
        for change in wanted
        if change.path in theirs
        for owner in _owners_in_root(change)
    }
    stems: dict[bytes, set[bytes]] = defaultdict(set)
    for name in survey.root_names:
        await survey.step()
        stems[b"/" + stem_of(name)].update(database_files(b"/" + name))
    members, units = joined.members(), []
    for leader, unit_changes in changes.items():
        await survey.step()
        tops = sorted({top for key in members[leader] for top in stems.get(key, {key})})
        unit = Unit(members[leader], tops, unit_changes)
        if not plan.options.merge:
            unit.reason = NO_MERGE
        elif leader in obstacles:
            unit.reason = f"the promoted site changed {spelled(obstacles[leader])}"
        else:
            unit.reason = _doubt_in_root(unit_changes, contested)
        units.append(unit)
    return units


async def _join(plan: Plan, survey: _Survey) -> _Joined:
    """Group the changes that failback must merge together, as an inode or symlink joins them."""
    joined = _Joined()
    first: dict[tuple[int, int], bytes] = {}
    for change in (*plan.old_primary, *plan.promoted):
        await survey.step()
        key = plan.key_of(change.path)
        for attr in (change.old, change.new):
            if attr is not None:
                joined.join(first.setdefault(identity(attr.ino), key), key)
    for path, target, owner in sorted(survey.links):
        await survey.step()
        for reached in _destinations(path, target):
            directory = plan.directories.get(reached)
            if directory is not None and owner in directory.owners:
                joined.join(plan.key_of(path), plan.key_of(reached))
                break
    return joined


def _destinations(path: bytes, target: bytes) -> list[bytes]:
    """List the file system paths to which a symbolic link may point.

    An absolute target begins with an unknown mount point.
    """
    whole = posixpath.normpath(posixpath.join(parent_of(path) + b"/", target))
    if not target.startswith(b"/"):
        return [whole]
    return [whole[len(prefix) :] for prefix in (b"", *lineage(whole)) if prefix != whole]


def _owners_in_root(change: Change) -> list[int]:
    """Return a changed file's old and new owner for failback, if it lies directly in `/`."""
    if parent_of(change.path):
        return []
    return [a.uid for a in (change.old, change.new) if a is not None and not is_directory(a)]


def _doubt_in_root(changes: list[Change], contested: dict[int, bytes]) -> str:
    for change in changes:
        if change.old is not None or may_be_replayed(name_of(change.path)):
            for owner in _owners_in_root(change):
                if owner in contested:
                    return f"both sites changed {spelled(contested[owner])} in the same directory"
    return ""
