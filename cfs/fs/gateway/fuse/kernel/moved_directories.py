"""Moves the kernel's entry for a directory that another client moved while it was in use here.

The kernel resolves `..` and getcwd(2) from its cached entries, and never revalidates those above a
working directory. No notification moves an entry, but a lookup of the new name does, so a child
process looks up the directory's new path.

* A walk through `..` first checks the directory's permissions. The move recalled its lease, so that
  sends a GETATTR, which is answered after the lookup. `..` is therefore right immediately.
* getcwd(2) sends no request, so the entries above all working directories are checked periodically.

The kernel refuses the lookup while another call holds the old parent or the rename lock, so only
the child's success proves the move. If the child does not get through, even in a `lull`, the
GETATTR fails with ESTALE. The kernel then releases that caller's locks, and repeats its call once.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
from collections import Counter
from dataclasses import dataclass, field

import trio

from cfs.core.api.meta import Attr
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, inode_of
from cfs.fs.gateway.fuse.attachment import device_of, run_child
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.entries import Name
from cfs.fs.gateway.fuse.kernel.lull import Lull
from cfs.fs.gateway.fuse.kernel.signals import is_blocked
from cfs.fs.gateway.fuse.mount_table import all_mounts, below
from cfs.fs.gateway.fuse.working_directories import DROPPED, working_directories
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks

POLL_S = 1.0
"""The interval at which the paths of working directories are checked."""
FOLLOW_S = 120.0
"""The longest wait of a GETATTR for the lookup, on a slow machine or in a huge directory."""
BLOCKED_S = 5.0
"""How long it waits while a lookup needs a lock in the kernel, which its own caller may hold."""
SAMPLE_S = 0.25
ATTEMPTS = 8
"""How often the lookup of a path may fail while none of its directories seems to move."""
PAUSE_S = 30.0
"""How long a path that is out of reach is not looked up again, unless it changes."""
PAUSES_MAX = 4096
DEPTH_MAX = 2048
THREADS = 4
_LOOK_UP = """
import errno, time
def enter(name, parent):
    deadline = time.monotonic() + 0.5
    while True:
        try:
            return os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        except OSError as error:
            if error.errno != errno.ESTALE or time.monotonic() > deadline:
                sys.exit(error.errno)
top, *names = path.split("\\0")
at = os.open(top, os.O_PATH)
for name in names:
    at, parent = enter(name, at), at
    os.close(parent)
"""
"""Opens one name at a time, because the path may exceed PATH_MAX. It exits with the errno."""
_Places = tuple[tuple[int, ...], ...]


@dataclass(slots=True)
class _Following:
    """One effort to move a directory's entry, which all its callers share."""

    done: trio.Event = field(default_factory=trio.Event)
    is_complete: bool = False
    """False if its first caller was killed meanwhile."""
    is_stuck: bool = True
    """The path is within reach, but the lookup did not get through in time."""


class MovedDirectories:
    """Keeps the kernel's entries of the directories that are in use at their current paths."""

    def __init__(self, files: Files, aliases: Aliases) -> None:
        self.inherited = False
        """The kernel caches directories whose names only the previous daemon knew."""
        self.lull = Lull()
        self.children: set[int] = set()
        """The ids of the processes that are looking up a path."""
        self._files = files
        self._aliases = aliases
        self._mountpoint = b""
        self._device: str | None = None
        self._root: int = ROOT_INO
        self._following: dict[int, _Following] = {}
        self._paused: dict[int, tuple[_Places, float]] = {}
        """By directory: its ancestry when that was out of reach, and the end of the pause."""
        self._limiter = trio.CapacityLimiter(THREADS)

    def is_due(self, attr: Attr) -> bool:
        """Return whether the kernel may have a directory under another parent than `attr` has."""
        ino = attr.ino
        if not stat.S_ISDIR(attr.mode) or not self._mountpoint:
            return False
        name = self._aliases.name_of(ino)
        if name is None:
            moved = self.inherited and ino != self._root and ino < SNAPSHOT_BIT
            if moved and self._is_paused(ino) and (places := self._paused[ino][0]):
                moved = places[0][0] != attr.parent  # nothing else shows that it has moved
        else:
            moved = name[0] != attr.parent or ino in self._aliases.unconfirmed
        return moved and bool(attr.nlink)

    async def catch_up(self, ino: int, thread: int) -> None:
        """Wait until a directory's entry is at its current path, if this mount has that.

        Raises FsError with ESTALE if the entry could not be moved in time.
        """
        if thread in self.children:  # it would wait for a lookup that may be waiting for it
            return
        outdated = self._following.get(ino)
        while self.is_due(await self._files.getattr(ino)):
            following = await self._follow(ino)
            if following.is_complete and following.is_stuck:
                raise FsError(errno.ESTALE)
            if following.is_complete and following is not outdated:
                return

    async def _follow(self, ino: int) -> _Following:
        if (following := self._following.get(ino)) is not None:
            await following.done.wait()
            return following
        following = self._following[ino] = _Following()
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(self._limit_wait, tasks.cancel_scope)
                following.is_stuck = await self._try_to_move(ino) == errno.ESTALE
                tasks.cancel_scope.cancel()
            following.is_complete = True
        finally:
            del self._following[ino]
            following.done.set()
        return following

    async def _try_to_move(self, ino: int) -> int:
        """Look up a directory's current path, and return the errno of the last attempt, or 0."""
        places: _Places = ()
        error, failures = 0, Counter[_Places]()
        try:
            with contextlib.ExitStack() as lull:
                while error != errno.EACCES and failures[places] < ATTEMPTS:
                    await trio.lowlevel.checkpoint()
                    ancestry = await self._ancestry(ino)
                    places = tuple(map(_place, ancestry))
                    if self._is_paused(ino) and self._paused[ino][0] == places:
                        return errno.ENOENT
                    if not (error := await self._look_up(ancestry)):
                        break
                    failures[places] += 1
                    if error == errno.ESTALE:
                        lull.enter_context(self.lull.kept())
        except CfsError as reason:
            LOG.debug("directory_not_followed", ino=ino, error=str(reason))
            is_outage = not isinstance(reason, FsError) or reason.errno == errno.EIO
            places, error = (), errno.ESTALE if is_outage else errno.ENOENT
        self._paused.pop(ino, None)
        if error:
            if error == errno.ESTALE:  # only the periodic check pauses
                places = ()
            else:  # no lookup can prove anything, so a program's own lookup must count
                self._aliases.unconfirmed.discard(ino)
            self._paused[ino] = places, trio.current_time() + PAUSE_S
            if len(self._paused) > PAUSES_MAX:
                del self._paused[next(iter(self._paused))]
        return error

    async def run(self, mountpoint: str, root: int) -> None:
        """Check the paths of working directories periodically, until cancelled."""
        self._mountpoint, self._root = os.fsencode(mountpoint), root
        self._device = device_of(mountpoint)
        if self._device is not None:
            check = functools.partial(self._check, self._device)
            await run_periodically(check, POLL_S, wait_first=not self.inherited)

    async def _check(self, device: str) -> None:
        numbers = await trio.to_thread.run_sync(working_directories, device, abandon_on_cancel=True)
        entries: dict[int, tuple[int, bytes]] = {}
        unknown = set()
        for number, is_dropped in numbers.items():
            ino = inode_of(number)
            name = self._aliases.name_of(ino)
            if is_dropped and name is not None and not name[1].endswith(DROPPED):
                unknown.add(ino)  # a lookup has failed while it had another name
            while ino not in entries and (name := self._aliases.name_of(ino)) is not None:
                entries[ino], ino = name, name[0]
            if ino not in entries and ino != self._root and ino < SNAPSHOT_BIT:
                unknown.add(ino)
        self._aliases.in_use = set(entries)
        try:
            moved = await self._files.changed_entries(entries)
        except CfsError as error:
            LOG.debug("entries_not_checked", error=str(error))
            return
        for ino in {*moved, *unknown, *filter(self._aliases.name_of, self._aliases.unconfirmed)}:
            if not self._is_paused(ino):
                await self._follow(ino)

    async def _limit_wait(self, wait: trio.CancelScope) -> None:
        """Cancel a wait once it has lasted too long.

        Any blocked child counts, because this lookup may wait for its thread or for its directory.
        """
        blocked_s = 0.0
        with trio.move_on_after(FOLLOW_S):
            while blocked_s < BLOCKED_S:
                await trio.sleep(SAMPLE_S)
                blocked_s += SAMPLE_S * any(map(is_blocked, self.children.copy()))
        wait.cancel()

    def _is_paused(self, ino: int) -> bool:
        return ino in self._paused and self._paused[ino][1] > trio.current_time()

    async def _ancestry(self, ino: int) -> list[Attr]:
        """Return a directory and its ancestors below the mount's root.

        Raises FsError if it was removed, or has left a subdirectory mount.
        """
        found: list[Attr] = []
        while ino != self._root:
            attr = await self._files.getattr(ino)
            if ino == self._files.client.root or not attr.nlink or len(found) >= DEPTH_MAX:
                raise FsError(errno.ENOENT)
            found.append(attr)
            ino = attr.parent
        return found

    async def _name_in(self, parent: int, ino: int) -> bytes:
        if parent == ROOT_INO and (await self._files.getattr(ino)).volume == ALL_VOLUMES:
            return DIRECTORY  # no listing shows it
        if (cached := self._aliases.name_of(ino)) is not None:
            with contextlib.suppress(FsError):
                if (await self._files.lookup(parent, cached[1])).ino == ino:
                    return cached[1]
        async with contextlib.aclosing(self._files.pages(parent, plain=True)) as pages:
            async for page in pages:
                for listed in page:
                    if listed.ino == ino:
                        return listed.name
        raise FsError(errno.ENOENT)

    async def _look_up(self, ancestry: list[Attr]) -> int:
        """Look up an ancestry in a child, and return an errno, or 0 if its entries are in place."""
        try:
            names = {a.ino: (a.parent, await self._name_in(a.parent, a.ino)) for a in ancestry}
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return errno.ENOENT  # one of them has moved again
        path = [name for _, name in reversed(names.values())]
        self._aliases.relocating.update(names.keys())
        try:
            top, depth = await self._top_of(names)
            route = os.fsdecode(b"\0".join((top, *path[depth:])))
            call = functools.partial(run_child, _LOOK_UP, route, self.children)
            code = await trio.to_thread.run_sync(
                call, limiter=self._limiter, abandon_on_cancel=True
            )
        except OSError as error:
            LOG.warning("directory_not_followed", error=str(error))
            return errno.ENOENT if isinstance(error, FileNotFoundError) else errno.ESTALE
        finally:
            self._aliases.relocating -= Counter(names.keys())
        if code:
            return code
        passed = list(names.items())[: len(path) - depth]
        missed = [ino for ino, name in passed if not self._aliases.confirm(ino, name)]
        return errno.ENOENT if missed else 0

    async def _top_of(self, names: dict[int, Name]) -> tuple[bytes, int]:
        """Return a mount point above a directory, and its depth in the ancestry. Raises FsError.

        Bind mounts and containers can outlast the first mount point.
        """
        run = functools.partial(trio.to_thread.run_sync, abandon_on_cancel=True)
        device = self._device
        if device is None or device == await run(device_of, os.fsdecode(self._mountpoint)):
            path = b"/".join((self._mountpoint, *(name for _, name in reversed(names.values()))))
            if device is not None and await run(self._is_covered, os.fsdecode(path)):
                raise FsError(errno.ENOENT)  # the child would leave this mount, and might hang
            return self._mountpoint, 0
        inodes = {name: ino for ino, name in reversed(names.items())}
        for mount, point in (await run(all_mounts, device)).items():
            # The mount table has the kernel's names, which are old if the bound directory moved.
            ino = self._root
            for name in filter(None, os.fsencode(mount.root).split(b"/")):
                ino = self._aliases.inode_at((ino, name)) or inodes.get((ino, name), 0)
            for depth, (parent, _) in enumerate(inodes):
                if parent == ino and point != b"/proc/self/root" + self._mountpoint:
                    return point, depth
        raise FsError(errno.ENOENT)

    def _is_covered(self, path: str) -> bool:
        """Return whether another file system is mounted on an ancestor within this mount."""
        inner = below(os.fsdecode(self._mountpoint))
        return any(m.device != self._device and path.startswith(f"{m.point}/") for m in inner)


def _place(attr: Attr) -> tuple[int, ...]:
    """Return a value that changes with a directory's name and rights, but not with its entries."""
    changed_ns = attr.ctime_ns if attr.ctime_ns != attr.mtime_ns else 0
    return attr.parent, attr.mode, attr.uid, attr.gid, changed_ns
