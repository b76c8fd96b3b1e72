"""Keeps a name from appearing absent to a system call that races with its replacement by rename.

A call on a path is a LOOKUP followed by requests on the inode, which may be reclaimed in between:
under a quota, that happens with its last link. Such a request is answered ESTALE, at which the
kernel resolves the path again, but only once. So the files that the thread looks up next are
pinned until its requests have had time to arrive.

If the thread repeats the request on the same inode, no name has led it there, and it gets ENOENT.
So do calls on open files, and on directories, which linger when a rename replaces them.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Hashable
from dataclasses import dataclass

import trio

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.fs.client.files import Files
from cfs.fs.client.names import LOOKUP_ATTEMPTS_MAX, is_gone
from cfs.fs.client.numbers import SNAPSHOT_BIT

RETRY_S = 5.0
"""How long a busy machine may take to retry a system call that failed with ESTALE."""
PINS_MAX = 16
"""The lookups of files and symbolic links that count as the retry, whose end is not visible."""
THREADS_MAX = 4096


@dataclass(slots=True)
class _Retry:
    ino: int
    kinds: frozenset[Hashable]
    """The requests that were refused. The kernel ignores the errors of some, and goes on."""
    until: float
    pins_left: int = PINS_MAX


class ReplacedFiles:
    """Tracks the threads whose system call failed with ESTALE and will be retried by the kernel."""

    def __init__(self, files: Files, is_directory: Callable[[int], bool]) -> None:
        self._files = files
        self._is_directory = is_directory
        self._retries: dict[int, _Retry] = {}

    async def error_for(self, ino: int, thread: int, kind: Hashable, error: FsError) -> FsError:
        """Return the error for a failed request of some kind on the inode at the end of a path."""
        if not is_gone(error) or not await self._is_removed_file(ino):
            return error
        earlier = self._retry_of(thread)
        kinds = earlier.kinds if earlier is not None and earlier.ino == ino else frozenset()
        if kind in kinds:
            return error
        self._retries.pop(thread, None)
        until = trio.current_time() + RETRY_S
        self._retries[thread] = _Retry(ino, kinds | {kind}, until)
        if len(self._retries) > THREADS_MAX:
            del self._retries[next(iter(self._retries))]
        return FsError(errno.ESTALE, f"inode {ino} was removed after its lookup")

    def needs_pins(self, thread: int) -> bool:
        """Return whether a thread's lookups may be part of a retry."""
        retry = self._retry_of(thread)
        return retry is not None and retry.pins_left > 0

    async def find_and_pin(
        self, thread: int, parent: int, name: bytes, *, caller: Caller | None
    ) -> Attr:
        """Look a name up for a retry, and keep a file from being reclaimed before it is used."""
        for _ in range(LOOKUP_ATTEMPTS_MAX):
            attr = await self._files.lookup(parent, name, caller=caller)
            if stat.S_ISDIR(attr.mode) or attr.ino >= SNAPSHOT_BIT:
                break
            with suppress_errno(errno.ENOENT):
                await self._files.keep(attr.ino, RETRY_S)
                if (retry := self._retries.get(thread)) is not None:
                    retry.pins_left -= 1
                return await self._files.getattr(attr.ino)
        return attr

    def opened(self, thread: int) -> None:
        """Note that a thread has opened a file, which ends any retry."""
        if thread:  # 0 stands for all threads of other pid namespaces
            self._retries.pop(thread, None)

    def _retry_of(self, thread: int) -> _Retry | None:
        retry = self._retries.get(thread)
        return retry if retry is not None and retry.until > trio.current_time() else None

    async def _is_removed_file(self, ino: int) -> bool:
        """Return whether ENOENT is about the inode itself, and that is a file and not open."""
        file = self._files.client.inodes.file(ino)
        if self._is_directory(ino) or (file is not None and file.handle_count):
            return False
        try:
            return not (await self._files.getattr(ino)).nlink
        except FsError as error:
            return is_gone(error)
