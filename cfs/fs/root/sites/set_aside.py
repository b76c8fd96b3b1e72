"""The place where a failback keeps the old primary's changes that it did not merge.

It lies in the file system itself, away from every application's directory, so both sites have it
at every feature level and its size is not limited:

    /.cfs-failback/SITE-TERM/    closed to users until the failback has finished with it
        tree/PATH                the old primary's version of PATH. Files and directories have the
                                 owners, modes and ACLs that they had there
        notes/N                  describes a change that is not a regular file, such as a removal
        index/N                  msgpack: a list of `UnmergedChange`. The directory appears
                                 when it is whole
        work/                    the journals of `install`

Each volume has such a directory in its own root, so its data and names stay in it. Paths start at
that root.

A restored cluster counts its terms from the start, so a name can be in use. The failback then
renames the older directory to `earlier-N-SITE-TERM`, where its entries stay open.

An entry is open for as long as its `beside` file exists.

Before anything is merged, `tree` holds the whole tree of the old primary, and a snapshot of it is
taken (`KeptTree`). In a large file system, entries that the old primary did not change are only
symbolic links into the last common snapshot.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.api.snapshots import FAILBACK_PREFIX
from cfs.core.api.volumes import Volume
from cfs.core.errors import Refused, suppress_errno
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.root.sites import copying, work_files
from cfs.fs.root.sites.applications import database_files
from cfs.fs.root.sites.differences import (
    ANNEX_PART,
    Change,
    Tree,
    is_directory,
    is_within,
    lineage,
    name_of,
    parent_of,
    spelled,
)
from cfs.fs.root.sites.merge_plan import AREA
from cfs.net.tasks import run_all

PAGE_ENTRIES = 250
"""The number of failback conflicts per index file, and per reply to `cfs site conflicts`."""
AT_ONCE = 16
SETTING = "setting"


class UnmergedChange(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One change of the old primary that is not in the live tree."""

    path: bytes
    """The changed path, or the name of a setting, such as `snapshot:NAME`."""
    change: str
    """The kind of change that failback did not merge.

    It is a path's `Change.kind`, or `SETTING` for a setting.
    """
    reason: str
    application: bytes | None = None
    """The application data directory containing the path, whose changes apply only together."""
    beside: bytes = b""
    """The path of the file that holds the old primary's version, or a note on the change."""

    @property
    def group(self) -> list[bytes]:
        """The paths whose unmerged failback changes must be applied together with this one."""
        return database_files(self.path) if self.application is None else [self.application]


class SnapshotNames(NamedTuple):
    """The names of a failback's snapshots: the common base, the old primary and the new primary."""

    common: str
    old_primary: str
    promoted: str


def mark_of(old_primary: str, term: int) -> str:
    """Return a failback's name, made of the old primary's name and the failover count (`term`)."""
    return f"{old_primary}-{term}"


def snapshot_names(mark: str, promoted: str) -> SnapshotNames:
    """Return the names of the snapshots that belong to a failback."""
    old_primary, _, term = mark.rpartition("-")
    prefix = f"{FAILBACK_PREFIX}{term}-"
    return SnapshotNames(f"last-common-{term}", prefix + old_primary, prefix + promoted)


def link_to_common(path: bytes, snapshot: str) -> bytes:
    """Return a symlink target that leads to a path in the last snapshot that both sites share.

    Such a link stands in for an unchanged path.

    The target is relative, as seen below `.snapshots`.
    """
    return b"../" * path.count(b"/") + snapshot.encode() + path.replace(ANNEX_PART, b"annex")


class KeptTree(Tree):
    """A snapshot of the old primary's tree, with unchanged files read from the common snapshot."""

    def __init__(self, files: Files, root: int, common: Tree | None, common_name: str) -> None:
        """Open the saved snapshot of the old primary's tree.

        Pass None for `common` if an administrator has deleted the last common snapshot.
        """
        super().__init__(files, root)
        self._common = common
        self._common_name = common_name

    async def resolve(self, attr: Attr, path: bytes) -> Attr:
        """Follow a symlink that stands in for an unchanged file in the sites' shared snapshot."""
        if not attr.target or attr.target != link_to_common(path, self._common_name):
            return attr
        original = None if self._common is None else await self._common.find(path)
        if original is None:
            raise Refused(
                f"{spelled(path)} was kept in the snapshot {self._common_name}, which has been "
                f"deleted: copy the files that you need from {spelled(AREA)}"
            )
        return original

    async def was_common(self, path: bytes) -> bool:
        """Return whether a path is known to have existed in the last common snapshot."""
        return self._common is not None and await self._common.find(path) is not None


class SetAside:
    """The directory that holds the changes which one failback did not merge."""

    def __init__(self, files: Files, mark: str, volume: Volume | None = None) -> None:
        self.mark = mark
        self.root = volume.root if volume else int(ROOT_INO)
        self.prefix = volume.path.encode() if volume else b""
        """The path of the volume's root, as administrators see it."""
        self.path = AREA + b"/" + mark.encode()
        self._files = files
        self._live = Tree(files, self.root)

    @classmethod
    async def all(cls, files: Files, volumes: Iterable[Volume] = ()) -> list[SetAside]:
        """Return the directories of all failbacks, volume by volume and oldest first."""
        found: list[SetAside] = []
        for volume in (None, *volumes):
            live = Tree(files, volume.root if volume else ROOT_INO)
            area = await live.find(AREA)
            marks = map(spelled, await live.entries(area if _is_ours(area) else None, AREA))
            terms = {mark: mark.rpartition("-")[2] for mark in marks}
            ordered = sorted((int(term), mark) for mark, term in terms.items() if term.isdecimal())
            found += [cls(files, mark, volume) for _, mark in ordered]
        return found

    def shown(self, entry: UnmergedChange) -> UnmergedChange:
        """Return an entry with the paths that administrators use."""
        path, application = entry.path, entry.application
        return msgspec.structs.replace(
            entry,
            path=path.replace(b":", b":" + self.prefix, 1)
            if entry.change == SETTING
            else self.prefix + path,
            beside=self.prefix + entry.beside,
            application=None if application is None else self.prefix + application,
        )

    async def directory(self, name: bytes) -> int:
        """Return a subdirectory, creating it and its parents if they are missing."""
        files, area = self._files, await self._live.find(AREA)
        if area is not None and not _is_ours(area):
            raise Refused(
                f"{spelled(self.prefix + AREA)} is not a directory that only root can change: "
                "rename it, then run cfs failback again"
            )
        top = await copying.directory(files, self.root, name_of(AREA), 0o755)
        own = await copying.directory(files, top, self.mark.encode())
        return await copying.directory(files, own, name)

    async def rename_as_earlier(self) -> None:
        """Free this failback's name, durably, if a directory has it."""
        area, name = await self._live.find(AREA), name_of(self.path)
        taken = await self._live.entries(area if _is_ours(area) else None, AREA)
        if area is not None and name in taken:
            names = (b"earlier-%d-%b" % (number, name) for number in range(1, len(taken) + 1))
            free = next(each for each in names if each not in taken)
            await self._files.rename(area.ino, name, area.ino, free, RENAME_NOREPLACE)
            await self._files.sync()

    async def is_listed(self) -> bool:
        """Return whether the failback's conflict index is complete, as it is after the merge."""
        return await self._live.find(self.path + b"/index") is not None

    async def write_index(self, entries: Sequence[UnmergedChange]) -> None:
        """Write the failback's conflict index, and a note for each conflict with no saved file."""
        files = self._files
        pages = await self.directory(b"index.new")
        own = (await files.getattr(pages)).parent
        for name in await self._live.entries(await files.getattr(pages), b""):
            await files.unlink(pages, name)
        await self._write_pages(pages, 0, entries)
        await files.rename(own, b"index.new", own, b"index")

    async def extend_index(self, entries: Sequence[UnmergedChange]) -> None:
        """Add the conflicts that a complete index lacks, durably."""
        known = {entry.path for entry in await self.entries()} if entries else set()
        if new := [entry for entry in entries if entry.path not in known]:
            pages = await self._files.getattr(await self.directory(b"index"))
            count = sum(name.isdigit() for name in await self._live.entries(pages, b""))
            await self._write_pages(pages.ino, count, new)
            await self._files.sync()

    async def _write_pages(self, pages: int, first: int, entries: Sequence[UnmergedChange]) -> None:
        files, notes = self._files, await self.directory(b"notes")
        listed: list[UnmergedChange] = []
        for number, entry in enumerate(entries, first * PAGE_ENTRIES):
            beside = entry.beside or self.path + b"/notes/%d" % number
            if not entry.beside:
                await copying.write_record(files, notes, name_of(beside), self._note(entry))
            listed.append(msgspec.structs.replace(entry, beside=beside))
        for page, start in enumerate(range(0, len(listed), PAGE_ENTRIES), first):
            data = msgspec.msgpack.encode(listed[start : start + PAGE_ENTRIES])
            await copying.write_record(files, pages, b"%d" % page, data)

    def entry_for(self, change: Change, reason: str, application: bytes | None) -> UnmergedChange:
        """Build the conflict record for a change that failback did not merge."""
        is_file = change.new is not None and stat.S_ISREG(change.new.mode)
        is_file = is_file and ANNEX_PART not in change.path  # no mount can open a file in there
        if change.new is not None and change.new.protection is not None:
            reason += "; the copy lacks the chattr or Object Lock protection of the original"
        return UnmergedChange(
            path=change.path,
            change=change.kind,
            reason=reason,
            application=application,
            beside=self.path + b"/tree" + change.path if is_file else b"",
        )

    async def page(self, number: int) -> list[UnmergedChange] | None:
        """Return one page of a failback's unresolved conflicts, or None after the last page."""
        attr = await self._live.find(self.path + b"/index/%d" % number)
        if attr is None:
            return None
        stored = await copying.read_list(self._files, attr, UnmergedChange)
        entries = [self._relocated(entry) for entry in stored]
        closed: set[UnmergedChange] = set()

        async def check(entry: UnmergedChange) -> None:
            if await self._live.find(entry.beside) is None:
                closed.add(entry)

        await run_all(check, entries, at_once=AT_ONCE)
        return [entry for entry in entries if entry not in closed]

    async def entries(self) -> list[UnmergedChange]:
        """Return all unresolved conflicts of this failback."""
        entries: list[UnmergedChange] = []
        number = 0
        while (page := await self.page(number)) is not None:
            entries += page
            number += 1
        return entries

    async def close(self, entries: Iterable[UnmergedChange]) -> None:
        """Mark failback conflicts as resolved by removing their saved versions or notes."""
        for entry in entries:
            parent = await self._live.find(parent_of(entry.beside))
            if parent is not None and is_directory(parent):
                await copying.remove(self._files, parent.ino, name_of(entry.beside))

    async def tidy(self, common_name: str) -> None:
        """Delete failback conflict copies that are no longer needed; let owners read the rest."""
        files, entries = self._files, await self.entries()
        own = await self._live.find(self.path)
        if own is None:
            return
        await self._drop(own.ino, b"work")
        whole = {
            path
            for entry in entries
            if entry.change != "permissions" or entry.application is not None
            for path in entry.group
        }
        needed = {path for entry in entries for path in lineage(entry.path)}
        waiting = [(b"", await self._live.child(own, b"tree"))]
        while waiting:
            path, directory = waiting.pop()
            for name, attr in (await self._live.entries(directory, path)).items():
                below = path + b"/" + name
                placeholder = attr.target == link_to_common(below, common_name)
                if directory is not None and (
                    placeholder or not (below in needed or is_within(below, whole))
                ):
                    await self._drop(directory.ino, name)
                elif is_directory(attr):
                    waiting.append((below, attr))
        await files.setattr(own.ino, mode=0o755)

    async def remove_if_empty(self) -> None:
        """Remove a failback's directory of conflict copies once all are resolved, then sync.

        `AREA` is removed with the last such directory.
        """
        area = await self._live.find(AREA)
        if area is not None and _is_ours(area) and not await self.entries():
            await self._drop(area.ino, self.mark.encode())
            if not await self._live.entries(area, AREA):
                await self._files.rmdir(self.root, name_of(AREA))
        await self._files.sync()

    async def created_ns(self) -> int:
        """Return when this failback began to work in the volume; 0 if it has no directory there."""
        own = await self._live.find(self.path)
        return 0 if own is None else own.btime_ns

    async def purge_work(self, since_ns: int, *, copies: bool = True) -> None:
        """Purge what was removed from this directory, or had a temporary name, from the trash.

        Without `copies`, the old primary's files stay in the trash. A time of 0 purges nothing.
        """

        def is_work(path: bytes) -> bool:
            is_copy = not copies and is_within(path, {self.path + b"/tree"})
            is_ours = path == AREA or is_within(path, {self.path})
            return (is_ours and not is_copy) or work_files.is_temporary(path)

        if since_ns:
            await work_files.purge(self._files, self.root, since_ns, is_work)

    def _relocated(self, entry: UnmergedChange) -> UnmergedChange:
        """Point an entry into this directory, which may have been renamed since it was listed."""
        if not entry.beside.startswith(AREA + b"/"):
            return entry
        _, _, below = entry.beside.removeprefix(AREA + b"/").partition(b"/")
        return msgspec.structs.replace(entry, beside=self.path + b"/" + below)

    async def _drop(self, parent: int, name: bytes) -> None:
        with suppress_errno(errno.EPERM):  # a copy that a user has protected stays
            await copying.remove(self._files, parent, name)

    def _note(self, entry: UnmergedChange) -> bytes:
        if entry.change == SETTING:
            return f"{entry.reason}\n".encode()
        lines = [
            f"path: {spelled(entry.path)}",
            f"change at the old primary: {entry.change}",
            f"set aside because {entry.reason}",
        ]
        if entry.change != "removed" and ANNEX_PART not in entry.path:
            lines.append(f"the old primary's version: {spelled(self.path + b'/tree' + entry.path)}")
        return "".join(f"{line}\n" for line in lines).encode()


def _is_ours(area: Attr | None) -> bool:
    return area is not None and is_directory(area) and not area.uid and not area.mode & 0o022
