"""Opens the disks of a storage node and refuses any that are not its own.

Every configured path is first probed read-only, and `disk_list.check_disks` decides which may be
used. Refused and failed paths are listed in `failed`. Calling `open` again picks up disks that were
mounted meanwhile or replaced with `cfs node replace-disk`. A disk that had I/O errors, or that a
newer release wrote to, needs a node restart or a replacement. One that hangs, or rebuilds its
index, holds up the others for at most `OPEN_S`: it counts as missing until it is done.

An abandoned disk leaves the list only after its loss is recorded on an open disk
(`Disk.note_loss`). The root leader sees that in the heartbeat and rebuilds the fragments.

A disk is closed and unlocked only when no thread can write to it any more, and each on its own. So
one that hangs stays locked, and keeps no other disk from the next process.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection, Sequence

import trio
from msgspec import UNSET
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.api.store import WarningCode
from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.core.levels import Newer
from cfs.core.place import stacking
from cfs.fs.disk.advice import plain, remedy_of
from cfs.fs.store.disk_list import (
    DiskList,
    DiskProbe,
    OwnedDisk,
    Verdict,
    check_disks,
    follow_moves,
)
from cfs.fs.store.engine import Disk
from cfs.fs.store.identity import identify, read_disk_id, read_identity
from cfs.fs.store.layout import DiskHandle, DiskPath
from cfs.fs.store.sharing import Sharing
from cfs.net.log import LOG
from cfs.net.ports import Entropy, Threads, WallClock

OPEN_S = 60.0
CLOSE_S = 60.0
"""How long a stopping node waits for a disk that is not known to hang."""
_CURABLE = frozenset(
    {errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR, errno.EEXIST}
    | {errno.EISDIR, errno.ELOOP}
)
"""The errors that say nothing about a disk's health, so that its path is tried again."""


class DiskOpener:
    """Opens the disks of a storage node.

    Without a `disk_list` (disk list), any disk without another owner is accepted.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: bytes,
        disks: Sequence[DiskHandle | DiskPath],
        threads: Threads,
        disk_threads: Callable[[], Threads],
        clock: WallClock,
        entropy: Entropy,
        disk_list: DiskList | None,
        served: Callable[[], bool],
        cluster_map: Callable[[], ClusterMap | None],
        reserve_bytes: int | None,
    ) -> None:
        self._node_id, self._cluster_id = node_id, cluster_id
        self._depth: tuple[object, int] = (None, 0)
        """A placement, and this node's depth in it."""
        self._paths = {path.path: path for path in map(_path_of, disks)}
        self._borrowed = {handle.name for handle in disks if isinstance(handle, DiskHandle)}
        """The disk directories that were passed in already locked, and that the caller unlocks."""
        self._threads, self._clock, self._entropy = threads, clock, entropy
        self._disk_threads = disk_threads
        self._disk_list = disk_list
        self._served = served
        self._cluster_map = cluster_map
        self._mount_points: dict[str, str] = {}
        self._sizes: dict[str, int] = {}
        self._reserve_bytes = reserve_bytes
        self._disks: dict[str, Disk] = {}
        self._handles: dict[str, DiskHandle] = {}
        self._changing = trio.Lock()
        self.removed: dict[str, OwnedDisk] = {}
        """The configured paths that are out of use because their disks were drained."""
        self.failed: dict[str, str] = {}
        """For each configured disk path that could not be put to use, the error message."""
        self._broken: dict[str, str] = {}
        """The disk paths that are not in use because of I/O errors."""
        self._has_met_error = False
        self._too_new: dict[str, str] = {}
        """The disk paths that are not in use because a newer release wrote to them."""
        self._unclaimed: list[Disk] = []
        """The open disks that `open` has not returned, because it failed after opening them."""
        self._busy: dict[str, trio.Event] = {}
        """The paths that a thread is probing, opening or closing."""
        self._in_use: dict[Disk, trio.Event] = {}
        """For each served disk, the end of its committer."""
        self._detached: list[Disk] = []
        """The hung disks that have been replaced. They stay open and locked until the exit."""
        self._left_behind: list[Disk] = []
        """The disks that were closed while their dedupe indexes hung."""
        self.sharing = Sharing()
        self._listed: Sequence[OwnedDisk] | None = None
        """The list of disks as `open` has last read or written it; None before that."""

    @property
    def has_pending(self) -> bool:
        """Whether another call of `open` may return more disks, or update their list."""
        entries = (self._entry(path, disk) for path, disk in self._disks.copy().items())
        is_outdated = self._disk_list and not set(entries).issubset(self._listed or ())
        return bool(self.failed or self.removed or self._unclaimed or is_outdated)

    @property
    def failures(self) -> list[tuple[str, WarningCode]]:
        """The messages in `failed`, with their codes."""
        ids = {disk.path: disk.binary_id for disk in self._listed or ()}
        return [
            (text, WarningCode(self._paths[path].name, disk_id=ids.get(path, b"")))
            for path, text in self.failed.copy().items()
        ]

    def extend(self, disks: Sequence[DiskPath]) -> None:
        """Add configured paths, for the next `open`."""
        new = {disk.path: disk for disk in disks if disk.path not in self._paths}
        self._paths = self._paths | new  # a thread may be reading the old one
        self.failed |= {path: f"disk {disk.name} is being added" for path, disk in new.items()}

    async def open(self, nursery: trio.Nursery) -> list[Disk]:
        """Open all permitted disks that are not yet open, and return them.

        Slow ones are left to tasks in `nursery`. Raises Corrupt and Newer (the disk list), OSError.
        """
        async with self._changing:
            listed = await self._threads.run(self._disk_list.read) if self._disk_list else None
            if self._listed is None:
                self._recall_sharing(listed or ())
            self._listed = listed or ()
            for path in (disk.path for disk in listed or () if disk.given_up):
                self._broken.pop(path, None)
                self._too_new.pop(path, None)
            removed = {d.path: d for d in listed or () if d.removed and d.path in self._paths}
            for path in removed.keys() - self.removed.keys():
                advice = "delete it from storage.disks, or run cfs node replace-disk"
                LOG.warning("disk_was_drained", path=path, advice=advice)
            self.removed = removed if self._disk_list else self.removed
            paths = [path for path in self._paths.values() if path.path not in self.removed]
            return await self._open_paths(paths, nursery)

    def keep_open(self, disk: Disk, *, until: trio.Event) -> None:
        """Delay the closing of a disk until its user has ended."""
        self._in_use[disk] = until

    async def given_up(self) -> list[Disk]:
        """Return the open disks that the operator has replaced. Raises Corrupt, Newer, OSError."""
        listed = await self._threads.run(self._disk_list.read) if self._disk_list else None
        return self._given_up(listed or ())

    async def abandon(self, disks: Collection[Disk], nursery: trio.Nursery) -> None:
        """Close disks that were `given_up`, so that the next `open` probes their paths again.

        Closing an index removes files by name, which would now be those of the replacement. So a
        disk that is still in use is detached instead. If it cannot be, its path stays busy.
        """
        async with self._changing:
            paths = [self._paths[p] for p, disk in self._disks.copy().items() if disk in disks]
            for disk in disks:
                disk.fenced = True
            self.failed |= {path.path: f"disk {path.name} is being replaced" for path in paths}
            paths = [path for path in paths if not self._detach(path.path)]
            await self._run_each(lambda path: self._close(path.path), paths, nursery, lambda: True)

    def _detach(self, path: str) -> bool:
        """Try to free the path of a disk whose threads are stuck, without closing the disk."""
        files = self._handles[path].files
        if not self._is_in_use(self._disks[path]) or (files and not files.detach()):
            return False
        self._detached.append(self._disks.pop(path))
        del self._handles[path]
        return True

    def _is_in_use(self, disk: Disk) -> bool:
        return disk in self._in_use and not self._in_use[disk].is_set()

    async def remove(self, disk_id: bytes) -> None:
        """Durably list an empty disk as removed, and close it. It may have been removed before.

        Raises Unavailable if the disk is missing or the list cannot be written.
        """
        async with self._changing:
            if any(disk.disk_id == disk_id.hex() for disk in self.removed.values()):
                return
            path = next(
                (p for p, disk in self._disks.copy().items() if disk.disk_id == disk_id), None
            )
            if path is None:
                raise Unavailable("the disk is missing: mount it, or cancel its drain")
            entry = replace(self._entry(path, self._disks[path]), removed=True)
            try:
                await self._threads.run(self._list_as_removed, entry)
            except OSError as error:
                raise Unavailable(f"the list of disks cannot be written: {error}") from error
            self.removed[path] = entry
            await self._close(path)
            LOG.info("disk_removed", disk=entry.disk_id, path=path)

    async def _open_paths(self, paths: list[DiskPath], nursery: trio.Nursery) -> list[Disk]:
        handles: dict[str, DiskHandle | None] = {}
        probes = {
            path: DiskProbe(path=path, disk_id=disk.disk_id.hex())
            for path, disk in self._disks.copy().items()
        }
        is_judged = False

        async def probe_path(path: DiskPath) -> None:
            probe, handle = await self._disk_threads().run(self._probe, path)
            if is_judged:
                self._unlock(path, handle)
            else:
                probes[path.path], handles[path.path] = probe, handle

        async def open_disk(path: DiskPath) -> None:
            if await self._disk_threads().run(self._open, path, handles[path.path]):
                self._unclaimed.append(self._disks[path.path])

        idle = [path for path in paths if path.path not in {*probes, *self._busy}]
        try:
            await self._run_each(
                probe_path, idle, nursery, lambda: any(p.disk_id for p in probes.values())
            )
            is_judged = True
            found = [probes.get(p.path) or DiskProbe(path=p.path, unusable=_slow(p)) for p in paths]
            verdict = await self._threads.run(self._judge, found)
        except BaseException:
            is_judged = True
            for path in idle:
                self._unlock(path, handles.get(path.path))
            raise
        unopened = {path: text for path, text in self.failed.items() if path in handles}
        self.failed = unopened | verdict.refused
        for name in handles.keys() & verdict.refused.keys():
            self._unlock(self._paths[name], handles.pop(name))
        permitted = [path for path in paths if path.path in handles]
        await self._run_each(open_disk, permitted, nursery, lambda: bool(self._disks))
        self.failed |= {path.path: _slow(path) for path in paths if path.path in self._busy}
        empty = {probe.path for probe in found if not probe.disk_id}
        disks = self._disks.copy()
        self.sharing.admit([disks[path] for path in empty & disks.keys()], disks.values())
        await self._threads.run(self._update_disk_list, verdict)
        opened, self._unclaimed = self._unclaimed, []
        for name, disk in self._disks.copy().items():
            if disk in opened:
                self.failed.pop(name, None)
        return opened

    def assign_devices(self, working: Collection[Disk]) -> None:
        """Assign each open disk to a device, given those that take part in placement."""
        cluster_map = self._cluster_map()
        lists = cluster_map.placement if cluster_map else ()
        if lists is not self._depth[0]:
            self._depth = lists, stacking.depth_of(lists, self._node_id)
        self.sharing.assign(list(self._disks.values()), working, self._depth[1])

    def _recall_sharing(self, listed: Sequence[OwnedDisk]) -> None:
        self.sharing.joined |= {disk.binary_id for disk in listed if disk.joined}
        for group in {disk.group for disk in listed if disk.group}:
            self.sharing.form_group(d.binary_id for d in listed if d.group == group)

    @property
    def _level(self) -> int:
        cluster_map = self._cluster_map()
        return levels.OLDEST if cluster_map is None else cluster_map.level

    def _entry(self, path: str, disk: Disk) -> OwnedDisk:
        """Return the entry of an open disk for the list of disks."""
        entry, level = OwnedDisk(disk_id=disk.disk_id.hex(), path=path), self._level
        if level >= levels.MOUNT_POINTS:
            entry = replace(entry, mount_point=self._mount_points.get(path) or UNSET)
        if level >= levels.JOINED_DISKS and disk.disk_id in self.sharing.joined:
            entry = replace(entry, joined=True)
        if level >= levels.DISK_DETAILS:
            entry = replace(entry, size=self._sizes[path])
        return self._with_group(entry)

    def _with_group(self, entry: OwnedDisk) -> OwnedDisk:
        groups = self.sharing.groups if self._level >= levels.DISK_DETAILS else {}
        group = groups.get(entry.binary_id)
        return replace(entry, group=min(group).hex() if group else UNSET)

    def _given_up(self, listed: Sequence[OwnedDisk]) -> list[Disk]:
        ids = {disk.disk_id for disk in listed if disk.given_up}
        served = (disk for disk in self._disks.copy().values() if disk not in self._unclaimed)
        return [disk for disk in served if disk.disk_id.hex() in ids]

    async def _run_each(
        self,
        work: Callable[[DiskPath], Awaitable[None]],
        paths: list[DiskPath],
        nursery: trio.Nursery,
        has_one: Callable[[], bool],
    ) -> None:
        """Work on paths until all are done, or until `OPEN_S` have passed and one can be used."""

        async def run(path: DiskPath) -> None:
            try:
                await work(path)
            except (CfsError, OSError) as error:  # raised here, it would end the node
                errors.append(error)
            finally:
                self._busy.pop(path.path).set()

        errors: list[Exception] = []
        ends = {path.path: trio.Event() for path in paths}
        self._busy |= ends
        for path in paths:
            nursery.start_soon(run, path)
        while not all(end.is_set() for end in ends.values()):
            with trio.move_on_after(OPEN_S):
                for end in ends.values():
                    await end.wait()
            if has_one():
                break
        if errors:
            raise errors.pop()

    def require_one(self) -> None:
        """Raise an error with the reasons if no disk is open."""
        if self._disks:
            return
        drained = [f"disk {path} was drained: run cfs node replace-disk" for path in self.removed]
        reason = "; ".join([*self.failed.values(), *drained])
        raise (
            Unavailable(f"no disk could be opened: {reason}")
            if self._has_met_error
            else Refused(reason)
        )

    async def close(self, hung: Collection[Disk], nursery: trio.Nursery) -> list[str]:
        """Close and unlock all disks, and return the names of those that do not answer.

        These are left to tasks in `nursery`. This waits `CLOSE_S` for them, unless they are `hung`.
        A hung `storage.index_dir` keeps no disk open, but is named too: it holds up the exit.
        """

        async def close_path(path: str) -> None:
            try:
                with trio.CancelScope(shield=True):
                    if path in self._busy:
                        await self._busy[path].wait()
                    if path in self._disks:
                        await self._close(path)
            finally:
                ends[path].set()

        disks = self._disks.copy()
        ends = {path: trio.Event() for path in disks | self._busy}
        for path in ends:
            nursery.start_soon(close_path, path)
        with trio.move_on_after(CLOSE_S):
            for path, end in ends.items():
                if disks.get(path) not in hung:
                    await end.wait()
        stuck = [self._paths[path].name for path, end in ends.items() if not end.is_set()]
        stuck += {disk.dedupe.hung_directory for disk in self._left_behind} - {""}
        return stuck + [disk.name for disk in self._detached if self._is_in_use(disk)]

    async def _close(self, path: str) -> None:
        disk, handle = self._disks.pop(path), self._handles.pop(path)
        with trio.CancelScope(shield=True):
            if disk in self._in_use:
                await self._in_use.pop(disk).wait()
            try:
                await self._disk_threads().run(disk.close)
            finally:
                self._unlock(self._paths[path], handle)
            if disk.dedupe.hung_directory:
                self._left_behind.append(disk)

    # --- blocking

    def _list_as_removed(self, entry: OwnedDisk) -> None:
        if self._disk_list is not None:
            others = [
                disk for disk in self._disk_list.read() or () if disk.disk_id != entry.disk_id
            ]
            self._disk_list.write([*others, entry])

    def _probe(self, path: DiskPath) -> tuple[DiskProbe, DiskHandle | None]:
        if message := self._broken.get(path.path) or self._too_new.get(path.path):
            return DiskProbe(path=path.path, unusable=message), None
        handle: DiskHandle | None = None
        mount_point = ""
        try:
            mount_point = self._mount_points[path.path] = path.mount_point()
            handle = path.open(False)
            disk_id = read_disk_id(
                handle.directory,
                name=handle.name,
                cluster_id=self._cluster_id,
                node_id=self._node_id,
                cluster_map=self._cluster_map(),
            )
            files = len(handle.directory.names()) if not disk_id else 0
        except FileNotFoundError:
            return DiskProbe(path=path.path, mount_point=mount_point), handle
        except (OSError, CfsError) as error:
            return DiskProbe(path=path.path, unusable=self._record_error(path, error)), handle
        contents = f"a directory with {files} other files" if files else "an empty directory"
        return DiskProbe(
            path=path.path, disk_id=disk_id, what=contents, mount_point=mount_point
        ), handle

    def _judge(self, probes: list[DiskProbe]) -> Verdict:
        if self._disk_list is None:
            unusable = {probe.path: probe.unusable for probe in probes if probe.unusable}
            return Verdict(refused=unusable, lost=())
        listed: Sequence[OwnedDisk] | None = self._disk_list.read()
        if listed and set(moved := follow_moves(listed, probes)) != set(listed):
            self._disk_list.write(listed := moved)
        return check_disks(
            listed, probes, served=self._served(), directory=self._disk_list.directory
        )

    def _open(self, path: DiskPath, handle: DiskHandle | None) -> bool:
        try:
            handle = handle or path.open(True)
            if handle.files and read_identity(handle.directory, handle.name) is None:
                handle.files.require_unused()
            disk_id = identify(
                handle.directory,
                name=handle.name,
                cluster_id=self._cluster_id,
                node_id=self._node_id,
                entropy=self._entropy,
            )
            disk = Disk(
                name=handle.name,
                disk_id=disk_id,
                directory=handle.directory,
                open_store=handle.open_store,
                open_dedupe=handle.open_dedupe,
                files=handle.files,
                level=self._level,
                clock=self._clock,
                reserve_bytes=self._reserve_bytes,
            )
        except (OSError, Refused) as error:
            self.failed[path.path] = self._record_error(path, error)
            self._unlock(path, handle)
            return False
        self._sizes[path.path] = disk.space()[0]
        self._disks[path.path], self._handles[path.path] = disk, handle
        return True

    def _record_error(self, path: DiskPath, error: OSError | CfsError) -> str:
        """Describe a failure to open a disk, and remember it if only a restart can clear it."""
        if isinstance(error, Newer):
            return self._too_new.setdefault(path.path, f"disk {path.name} is not used: {error}")
        if isinstance(error, CfsError):
            return str(error)
        message = f"disk {path.name} cannot be opened ({plain(error)}): {remedy_of(error)}"
        self._has_met_error = True
        if error.errno in _CURABLE:
            return message
        return self._broken.setdefault(path.path, f"{message}; restart the node to try it again")

    def _unlock(self, path: DiskPath, handle: DiskHandle | None) -> None:
        """Unlock an unused storage disk's directory, so that the disk can be unmounted."""
        close: Callable[[], None] | None = getattr(handle and handle.directory, "close", None)
        if close is not None and path.path not in self._borrowed:
            close()

    def _update_disk_list(self, verdict: Verdict) -> None:
        """Update the disk list from the open disks; remove lost disks after recording the loss."""
        if self._disk_list is None or not self._disks:
            return
        if self._given_up(self._disk_list.read() or ()):
            return  # the next poll abandons that disk, and must still find the entry
        if verdict.lost:
            for lost in verdict.lost:
                LOG.warning("disk_given_up", disk=lost.disk_id, path=lost.path)
            if not (usable := [disk for disk in self._disks.copy().values() if disk.usable]):
                return
            try:
                usable[0].note_loss()
            except (OSError, CfsError) as error:
                LOG.error("loss_not_noted", error=str(error), advice="restart this node")
                return
        listed = self._disk_list.read()
        current = [self._entry(path, disk) for path, disk in self._disks.copy().items()]
        open_ids, paths = {disk.disk_id for disk in current}, {disk.path for disk in current}
        current += [
            self._with_group(disk)
            for disk in listed or ()
            if not disk.removed
            and disk not in verdict.lost
            and disk.disk_id not in open_ids
            and (disk.disk_id or disk.path not in paths)
        ]
        current += [disk for disk in listed or () if disk.removed and disk.path in self._paths]
        if listed is None and self._served():  # missing disks from an earlier release
            current += [OwnedDisk(disk_id="", path=path) for path in self.failed]
        if set(current) != set(listed or ()):
            self._disk_list.write(current)
        self._listed = current


def _slow(path: DiskPath) -> str:
    return (
        f"disk {path.name} is still being opened: it rebuilds its index, or does not answer; "
        "check the kernel's log, and restart the node if it has replaced a hung disk"
    )


def _path_of(handle: DiskHandle | DiskPath) -> DiskPath:
    if isinstance(handle, DiskPath):
        return handle
    return DiskPath(name=handle.name, path=handle.name, open=lambda _make: handle)
