"""Moves the kernel's entry for a directory that another client moved while it was in use here.

The kernel resolves `..` and getcwd(2) from its cached entries, and never revalidates those above a
working directory. No notification moves an entry, but a lookup of the new name does, so a child
process looks up the directory's new path.

* A walk through `..` first checks the directory's permissions. The move recalled its lease, so that
  sends a GETATTR, which is answered after the lookup. `..` is therefore right immediately.
* getcwd(2) sends no request, so the entries above all working directories are checked periodically.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
from collections import Counter

import trio

from cfs.core.api.meta import Attr
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ALL_VOLUMES, ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, inode_of
from cfs.fs.gateway.fuse.attachment import call_own_mount, device_of
from cfs.fs.gateway.fuse.kernel.aliases import Aliases
from cfs.fs.gateway.fuse.kernel.signals import is_blocked
from cfs.fs.gateway.fuse.working_directories import working_directories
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
ATTEMPTS = 3
"""The kernel refuses to move an entry while the old parent or its rename lock is held."""
PAUSE_S = 30.0
"""How long a directory that could not be followed is left alone, unless it moves again."""
PAUSES_MAX = 4096
DEPTH_MAX = 2048
THREADS = 4
_LOOK_UP = "os.open(path, os.O_PATH | os.O_NOFOLLOW)"


class MovedDirectories:
    """Keeps the kernel's entries of the directories that are in use at their current paths."""

    def __init__(self, files: Files, aliases: Aliases) -> None:
        self.inherited = False
        """The kernel caches directories whose names only the previous daemon knew."""
        self._files = files
        self._aliases = aliases
        self._mountpoint = b""
        self._root: int = ROOT_INO
        self._following: dict[int, trio.Event] = {}
        self._paused: dict[int, tuple[int, float]] = {}
        """By directory: its parent when it could not be followed, and the end of the pause."""
        self._limiter = trio.CapacityLimiter(THREADS)
        self._children: set[int] = set()

    def is_due(self, attr: Attr) -> bool:
        """Return whether the kernel may have a directory under another parent than `attr` has."""
        ino = attr.ino
        if not stat.S_ISDIR(attr.mode) or not self._mountpoint:
            return False
        name = self._aliases.name_of(ino)
        if name is None:
            moved = self.inherited and ino != self._root and ino < SNAPSHOT_BIT
        else:
            moved = name[0] != attr.parent
        return moved and bool(attr.nlink) and not self._is_paused(ino, attr.parent)

    async def follow(self, ino: int) -> None:
        """Make the kernel move a directory's entry to its current path, if this mount has that."""
        if (running := self._following.get(ino)) is not None:
            await running.wait()
            return
        done = self._following[ino] = trio.Event()
        parent, followed = 0, False
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(self._limit_wait, tasks.cancel_scope)
                parent = (await self._files.getattr(ino)).parent
                followed = await self._look_up(await self._ancestry(ino))
                tasks.cancel_scope.cancel()
        except CfsError as error:  # it was removed, or has left a subdirectory mount
            LOG.debug("directory_not_followed", ino=ino, error=str(error))
        finally:
            del self._following[ino]
            done.set()
        self._paused.pop(ino, None)
        if not followed:
            self._paused[ino] = parent, trio.current_time() + PAUSE_S
            if len(self._paused) > PAUSES_MAX:
                del self._paused[next(iter(self._paused))]

    async def run(self, mountpoint: str, root: int) -> None:
        """Check the paths of working directories periodically, until cancelled."""
        self._mountpoint, self._root = os.fsencode(mountpoint), root
        if (device := device_of(mountpoint)) is not None:
            check = functools.partial(self._check, device)
            await run_periodically(check, POLL_S, wait_first=True)

    async def _check(self, device: str) -> None:
        numbers = await trio.to_thread.run_sync(working_directories, device, abandon_on_cancel=True)
        entries: dict[int, tuple[int, bytes]] = {}
        unknown = set()
        for number in numbers:
            ino = inode_of(number)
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
        for ino in moved | unknown:
            if not self._is_paused(ino):
                await self.follow(ino)

    async def _limit_wait(self, wait: trio.CancelScope) -> None:
        """Cancel a wait once it has lasted too long.

        Any blocked child counts, because this lookup may wait for its thread or for its directory.
        """
        blocked_s = 0.0
        with trio.move_on_after(FOLLOW_S):
            while blocked_s < BLOCKED_S:
                await trio.sleep(SAMPLE_S)
                blocked_s += SAMPLE_S * any(map(is_blocked, self._children.copy()))
        wait.cancel()

    def _is_paused(self, ino: int, parent: int | None = None) -> bool:
        known, until = self._paused.get(ino, (0, 0.0))
        return until > trio.current_time() and parent in {None, known}

    async def _ancestry(self, ino: int) -> dict[int, bytes]:
        """Return the names of a directory and of its ancestors below the mount's root."""
        names: dict[int, bytes] = {}
        while ino != self._root:
            attr = await self._files.getattr(ino)
            is_outside = ino == self._files.client.root
            if is_outside or not attr.nlink or ino in names or len(names) >= DEPTH_MAX:
                raise FsError(errno.ENOENT)
            names[ino], ino = await self._name_in(attr.parent, ino), attr.parent
        return names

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

    async def _look_up(self, names: dict[int, bytes]) -> bool:
        path = os.fsdecode(b"/".join((self._mountpoint, *reversed(names.values()))))
        self._aliases.relocating.update(names.keys())
        call = functools.partial(call_own_mount, _LOOK_UP, path, self._children)
        try:
            for _ in range(ATTEMPTS):
                if await trio.to_thread.run_sync(
                    call, limiter=self._limiter, abandon_on_cancel=True
                ):
                    return all(map(self._aliases.name_of, names))
        except OSError as error:
            LOG.warning("directory_not_followed", error=str(error))
        finally:
            self._aliases.relocating -= Counter(names.keys())
        return False
