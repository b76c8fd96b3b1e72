"""Merges the old primary's changes into the promoted site without altering its own changes.

1. The promoted site's tree is kept as a snapshot.
2. Both trees are compared with the last common snapshot, and divided into units (`merge_plan`).
3. The old primary's tree is copied to the promoted site and kept as a snapshot (`set_aside`). Only
   files that it changed cross the link.
4. Each unit that the promoted site left alone is installed in the live tree (`install`).
5. Directories get the storage classes that the old primary has assigned (`class_merge`).
6. All other changes are listed in an index, and stay where step 3 put them.

Each volume is a tree of its own, which goes through these steps with the same snapshots.

The merge can be interrupted anywhere and run again with the same `mark`. The snapshots make the
plan the same each time, and every step recognises its finished work. Only the snapshots show
that a merge has begun: a restored backup can bring back the files of another with the same `mark`.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.client import bucket_settings
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import identity, live_ino, snapshot_ino
from cfs.fs.root.sites import copying, s3_versions
from cfs.fs.root.sites.applications import database_files
from cfs.fs.root.sites.class_merge import ClassMerge
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    EmptyTree,
    SpendBytes,
    Tree,
    differs,
    is_directory,
    is_within,
    lineage,
    name_of,
    parent_of,
    same_data,
    spelled,
)
from cfs.fs.root.sites.install import REFUSALS, Installer, Watched
from cfs.fs.root.sites.merge_plan import Options, Plan, Unit, make_plan
from cfs.fs.root.sites.set_aside import (
    SETTING,
    KeptTree,
    SetAside,
    SnapshotNames,
    UnmergedChange,
    link_to_common,
)
from cfs.fs.root.sites.volume_merge import Pair
from cfs.net.tasks import run_all

COPIED_ENTRIES_MAX = 5000
"""Largest file system, in files and directories, that failback copies whole from the old primary.

A copy of a larger one would cost an inode and quota for every unchanged file, so its unchanged
parts are links into the last common snapshot. So are those of every other volume than the default.
"""
AT_ONCE = 8


class SnapshotAccess(NamedTuple):
    """Access to the promoted site's snapshots."""

    names: SnapshotNames
    find: Callable[[str], int]
    """Callback that returns the id by which clients address a named snapshot; 0 if it is absent."""
    take: Callable[[str, int], Awaitable[int]]
    """Callback that snapshots a directory and returns the id by which clients address it."""


class Merging:
    """One merge of the old primary's tree into the promoted site."""

    def __init__(
        self,
        *,
        there: Files,
        here: Files,
        slot: int,
        mark: str,
        note: Callable[[str], None],
        pace: SpendBytes,
        took: Callable[[int], None],
        classes: ClassMerge,
        pair: Pair | None = None,
    ) -> None:
        """Set up a merge from the old primary (`there`) into the promoted site (`here`).

        `slot` identifies their common snapshot, and `pair` a volume other than the default one.
        With the slot 0, a plan compares the old primary with the live tree.

        `note` receives progress messages, and `took` the number of entries copied.
        """
        self._there, self._here = there, here
        self._classes = classes
        self._volume = pair.volume if pair else None
        self._aside = SetAside(here, mark, self._volume)
        self._old_primary = Tree(there, pair.other_root if pair else ROOT_INO)
        self._live = Tree(here, self._aside.root)
        self._common = Tree.of_snapshot(here, slot, self._aside.root) if slot else self._live
        self.prefix = self._aside.prefix
        self._entries = EntryCopier(here, None)
        self._slot = slot
        self._note = note
        self._pace = pace
        self._took = took
        self._linked: dict[tuple[int, int], int] = {}
        """The local copies of hard-linked files, by their inode number at the old primary."""

    async def plan(self, options: Options, promoted: Tree | None = None) -> Plan:
        """Decide which of the old primary site's changes failback can merge; changes nothing.

        By default the live tree is compared.
        """
        self._note("comparing the trees of both sites")
        if self._volume and await self._entries.attr(self._common.root) is None:
            self._common = EmptyTree(self._here, (promoted or self._live).root)
        promoted = promoted or self._live
        plan = await make_plan(
            common=self._common,
            old_primary=self._old_primary,
            promoted=promoted,
            options=options.within(self.prefix),
            pace=self._pace,
        )
        if not options.trusted:
            for unit in plan.units:
                unit.changes = await s3_versions.without_lost_history(unit.changes, promoted)
        return plan

    async def run(
        self,
        options: Options,
        snapshots: SnapshotAccess,
        settings: Sequence[UnmergedChange] = (),
        volumes: Sequence[Merging] = (),
    ) -> None:
        """Merge the old primary's changes here and in `volumes`, and record the unmerged ones.

        They are listed together with `settings`. Everything is durable on return.
        """
        names = snapshots.names
        slot, kept = snapshots.find(names.promoted), snapshots.find(names.old_primary)
        if not kept:
            for merging in (*volumes, self):
                await merging.make_room(has_begun=bool(slot))
        if not (kept and await self._aside.is_listed()):  # it is listed last
            slot = slot or await snapshots.take(names.promoted, self._live.root)
            plans: dict[Merging, Plan] = {}
            for merging in (*volumes, self):
                plan = await merging.plan(options, merging.in_snapshot(slot))
                if plan.units or plan.classes or merging is self:
                    plans[merging] = plan
            if not kept:
                self._note("copying the changes of the old primary")
                for merging, plan in plans.items():
                    await merging.keep(plan, names.common)
                kept = await snapshots.take(names.old_primary, await self._aside.directory(b"tree"))
            for merging, plan in plans.items():
                listed = settings if merging is self else ()
                await merging.merge(plan, slot, kept, names.common, listed)
        for merging in (*volumes, self):
            await merging.tidy(names.common)
        await self._here.sync()

    async def preview_classes(self, plan: Plan) -> tuple[list[str], list[UnmergedChange]]:
        """Describe the storage classes that a merge would carry over, and list the others."""
        carried, listed = await self._classes.preview(plan, self._live, self.prefix)
        return carried, [self._aside.shown(entry) for entry in listed]

    def in_snapshot(self, slot: int) -> Tree:
        """Return this volume's tree in a snapshot of the promoted site."""
        return Tree.of_snapshot(self._here, slot, self._live.root)

    async def make_room(self, *, has_begun: bool) -> None:
        """Rename another failback's directory that has this one's name, before the copy is kept.

        This failback creates its directory after its first snapshot (`has_begun`), and its index
        after the second.
        """
        with self._naming_volume():
            if not has_begun or await self._aside.is_listed():
                await self._aside.rename_as_earlier()

    async def keep(self, plan: Plan, common_name: str) -> None:
        """Copy the old primary's tree, durably."""
        with self._naming_volume():
            await self._copy_tree(plan, await self._aside.directory(b"tree"), common_name)
            await self._here.sync()

    async def merge(
        self,
        plan: Plan,
        promoted: int,
        kept: int,
        common_name: str,
        settings: Sequence[UnmergedChange],
    ) -> None:
        """Install what can be merged from the snapshot `kept`, and list the rest, unless done."""
        aside = self._aside
        with self._naming_volume():
            if not await aside.is_listed():
                top = snapshot_ino(kept, await aside.directory(b"tree"))
                source = KeptTree(self._here, top, self._common, common_name)
                before = self.in_snapshot(promoted)
                entries = await self._install(plan, before, source)
                entries += await self._classes.carry_over(plan, self._live, before, self.prefix)
                await aside.write_index([*entries, *settings])

    async def tidy(self, common_name: str) -> None:
        """Remove the copies that no conflict needs, and purge all work files from the trash."""
        with self._naming_volume():
            await self._aside.tidy(common_name)
            await self._aside.purge_work(await self._aside.created_ns())

    @contextmanager
    def _naming_volume(self) -> Iterator[None]:
        try:
            yield
        except FsError as error:
            if self._volume is None or error.errno not in REFUSALS:
                raise
            name = self._volume.name
            raise Refused(
                f"the old primary's changes cannot be kept in the volume {name} ({error}): raise "
                f"its limits with cfs volume set {name}, or clear the chattr flags of its root, "
                "then run cfs failback again"
            ) from error

    # --- keeping the old primary's tree

    async def _copy_tree(self, plan: Plan, top: int, common_name: str) -> None:
        changed = {path for change in plan.old_primary for path in lineage(change.path)}
        companions = {path for change in plan.old_primary for path in database_files(change.path)}
        whole = _copied_whole(plan, 0 if self._volume else COPIED_ENTRIES_MAX)

        async def copy(parent: int, directory: bytes, item: tuple[bytes, Attr]) -> None:
            name, attr = item
            path = directory + b"/" + name
            try:
                needed = path in changed or path in companions or name == ANNEX_PART
                if needed or is_within(path, whole):
                    await self._copy(attr, parent, name)
                    return
            except FsError as error:
                if error.errno != errno.EDQUOT or (self._volume and path in changed):
                    raise
                await copying.remove(self._here, parent, copying.temporary_name(name))
                if path in changed:
                    raise Refused(
                        f"the old primary's {spelled(path)} exceeds a quota of uid {attr.uid} or "
                        f"gid {attr.gid}: raise it with cfs quota set, then run cfs failback again"
                    ) from error
            await self._here.symlink(parent, name, link_to_common(path, common_name))

        waiting = [(b"", await self._there.getattr(self._old_primary.root), top)]
        while waiting:
            path, wanted, ino = waiting.pop()
            await self._classes.match(self._here, ino, wanted)
            listing = await self._old_primary.entries(wanted, path)
            present = await self._live.entries(await self._here.getattr(ino), path)
            for name in present.keys() & listing.keys():
                if listing[name].nlink > 1 and not present[name].target:
                    self._linked[identity(listing[name].ino)] = present[name].ino
            missing = [item for item in listing.items() if item[0] not in present]
            for linked, at_once in ((False, AT_ONCE), (True, 1)):
                some = [item for item in missing if _has_links(item[1]) == linked]
                await run_all(partial(copy, ino, path), some, at_once=at_once)
            await copying.finish(self._old_primary, wanted, self._here, ino)
            present = await self._live.entries(await self._here.getattr(ino), path)
            waiting += [
                (path + b"/" + name, listing[name], attr.ino)
                for name, attr in present.items()
                if is_directory(attr)
            ]

    async def _copy(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Copy one file, atomically, or one directory without its contents from the old primary."""
        if is_directory(wanted):
            await copying.create_like(self._here, wanted, parent, name)
        else:
            temporary = copying.temporary_name(name)
            await copying.remove(self._here, parent, temporary)
            await self._copy_file(wanted, parent, temporary)
            await self._here.rename(parent, temporary, parent, name)
        self._took(1)

    async def _copy_file(self, wanted: Attr, parent: int, name: bytes) -> None:
        """Copy a file from the old primary site, reusing the data that this site already has."""
        here = self._here
        if existing := self._linked.get(identity(wanted.ino)):
            await here.link(existing, parent, name)
            return
        ino = await copying.create_like(here, wanted, parent, name)
        if stat.S_ISREG(wanted.mode) and wanted.size:
            if common := await self._moved(wanted):
                await self._entries.contents(await here.getattr(common), await here.getattr(ino))
            else:
                await copying.transfer(self._there, wanted, here, ino, self._pace)
        await copying.finish(self._old_primary, wanted, here, ino)
        if wanted.nlink > 1:
            self._linked[identity(wanted.ino)] = ino

    async def _moved(self, wanted: Attr) -> int:
        """Return a file's inode in the sites' common snapshot if its data is unchanged; else 0.

        Only changes at the old primary count.
        """
        shard, _ = identity(wanted.ino)
        if shard >= self._here.client.router.shards():  # the old primary added it later
            return 0
        common = await self._entries.attr(snapshot_ino(self._slot, wanted.ino))
        return common.ino if common is not None and same_data(common, wanted) else 0

    # --- merging

    async def _install(self, plan: Plan, promoted: Tree, kept: KeptTree) -> list[UnmergedChange]:
        """Apply the old primary's mergeable changes, and return a conflict for every other one."""
        installer = Installer(self._live, await self._aside.directory(b"work"))
        await installer.recover()
        entries: list[UnmergedChange] = []
        for unit in plan.units:
            wanted = [item for item in unit.changes if not installer.has_installed(item.path)]
            reason = unit.reason
            if wanted and not reason:
                self._note(f"merging {spelled(wanted[0].path)}")
                reason = await installer.install(
                    wanted,
                    base=promoted,
                    source=kept,
                    watched=self._watched(plan, unit),
                    reuse=partial(self._reuse, {item.path: item.new for item in wanted}, kept),
                )
            if reason:
                entries += [
                    self._aside.entry_for(change, reason, plan.application_at(change.path))
                    for change in worth_listing(wanted)
                ]
            else:
                entries += await self._protect(unit.changes)
            entries += await self._merge_bucket_settings(unit.changes, plan.options)
        return entries

    async def _merge_bucket_settings(
        self, changes: Sequence[Change], options: Options
    ) -> list[UnmergedChange]:
        """Withdraw the S3 rights that the old primary withdrew, and list its other settings.

        This also applies to a unit that is set aside. A site that is not trusted withdraws nothing.
        """
        entries: list[UnmergedChange] = []
        for path, old, new in changes:
            live = await self._live.find(path) if is_directory(old) else None
            if old is None or live is None or not is_directory(live):
                continue
            common, theirs = (await self._common.permissions(old)).xattrs, {}
            if new is not None and is_directory(new):  # a removed bucket has no policy any more
                theirs = (await self._old_primary.permissions(new)).xattrs
            if not (changed := bucket_settings.differing(common, theirs)):
                continue
            had = (await self._live.permissions(live)).xattrs
            is_same = new and identity(live.ino) == identity(old.ino) == identity(new.ino)
            ours, adopt = had, options.merge and bool(is_same)
            if options.trusted:
                ours = bucket_settings.withdrawn(had, common, theirs, adopt=adopt)
            reason = "if you want its settings here, change them through S3"
            try:
                await copying.replace_xattrs(self._here, live.ino, had, ours)
            except FsError as error:
                if error.errno not in REFUSALS:
                    raise
                raise Refused(
                    f"the old primary has changed the S3 rights of {spelled(self.prefix + path)}, "
                    f"which cannot be changed here ({error}): clear its chattr flags or raise its "
                    "quota, then run cfs failback again"
                ) from error
            if ours != had:
                reason = f"what it withdrew has ended here too; {reason}"
            if names := [n for n in bucket_settings.differing(ours, theirs) if n in changed]:
                reason = f"the old primary changed these S3 settings: {', '.join(names)}; {reason}"
                entries.append(
                    UnmergedChange(path=b"bucket:" + path, change=SETTING, reason=reason)
                )
        return entries

    async def _protect(self, merged: Sequence[Change]) -> list[UnmergedChange]:
        """Copy the old primary's chattr flags, retention and legal holds to the merged files.

        Returns conflict entries for the files that cannot be protected.
        """
        entries: list[UnmergedChange] = []
        for path, _, new in merged:
            if new is None or new.protection is None:
                continue
            live = await self._live.find(path)
            if live is None or (stat.S_ISREG(new.mode) and live.mtime_ns != new.mtime_ns):
                continue  # a user has already replaced the merged version
            try:
                await copying.protect(self._here, live.ino, new.protection)
            except (FsError, Refused) as error:
                if isinstance(error, FsError) and error.errno not in REFUSALS:
                    raise
                reason = f"it is merged, but could not be protected as at the old primary: {error}"
                entries.append(
                    UnmergedChange(path=b"protection:" + path, change=SETTING, reason=reason)
                )
        return entries

    def _watched(self, plan: Plan, unit: Unit) -> Watched:
        def relevant(path: bytes) -> bool:
            return path != self._aside.path and plan.key_of(path) in unit.keys

        return Watched(unit.tops, relevant)

    async def _reuse(
        self, originals: dict[bytes, Attr | None], kept: Tree, path: bytes, copy: Attr
    ) -> int:
        """Find an existing inode that failback can hard-link instead of copying a file.

        That is the file's own inode if it was only renamed, else the copy of step 3.

        A link keeps the inode number of a renamed file, and charges no quota a second time.
        """
        original = originals.get(path)
        if original is not None and original.protection is not None:
            return 0  # once it is protected, its other name could not be removed
        if original is not None and (ino := await self._moved(original)):
            common = await self._here.getattr(ino)
            unchanged = not await differs(self._common, common, self._old_primary, original)
            if unchanged and (live := await self._still_live(self._common, common)):
                return live
        return await self._still_live(kept, copy)

    async def _still_live(self, snapshot: Tree, attr: Attr) -> int:
        """Return the live inode of a file in a snapshot if it is unchanged; else 0."""
        live = await self._entries.attr(live_ino(attr.ino, self._here.client.router.site()))
        if live is None or not live.nlink or await differs(snapshot, attr, self._live, live):
            return 0
        return live.ino


def worth_listing(changes: Sequence[Change]) -> list[Change]:
    """Filter unmerged changes down to those shown in the failback conflict list.

    This omits annexes, the contents of removed directories, and new directories with contents.
    """
    changes = [item for item in changes if name_of(item.path) != ANNEX_PART]
    gone = {item.path for item in changes if is_directory(item.old) and not is_directory(item.new)}
    parents = {parent_of(item.path) for item in changes}
    return [
        item
        for item in changes
        if parent_of(item.path) not in gone and not (item.old is None and item.path in parents)
    ]


def _copied_whole(plan: Plan, entries_max: int) -> set[bytes]:
    """Return the directories that failback copies in full, including their unchanged files."""
    if plan.entry_count <= entries_max:
        return {b""}
    applications = (plan.application_at(change.path) for change in plan.old_primary)
    return {path for path in applications if path is not None}


def _has_links(attr: Attr) -> bool:
    return attr.nlink > 1 and not is_directory(attr)
