"""Holds back the programs that change directories, so that the kernel's locks become free.

The kernel moves a directory's entry only if nobody holds or awaits the lock of its old parent, and
a few programs that create files there never leave a gap. Delaying their changes would not help,
because they send those with the lock held. But a thread's first GETATTR after a change is the
permission check of its next path walk, which holds no lock. During a lull, the attributes of a
changed directory are invalidated and not cached again, so that every walk sends one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TypeVar

import trio

from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode

HOLD_S = 2.0
"""The longest delay of one request. A thread whose walk was cached may hold a lock after all."""
_CHANGES = (
    *(Opcode.CREATE, Opcode.MKNOD, Opcode.MKDIR, Opcode.SYMLINK, Opcode.LINK),
    *(Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2),
    *(Opcode.SETXATTR, Opcode.REMOVEXATTR),
)

_Reply = TypeVar("_Reply")
_Handler = Callable[[Request], _Reply]


class Lull:
    """A period in which each thread can change one more directory entry."""

    def __init__(self) -> None:
        self.invalidate: Callable[[int, bool], None] = lambda _ino, _attributes_only: None
        """Invalidates an inode in the kernel; for attributes alone, this never blocks."""
        self.users = 0
        """The number of lookups that need the lull now."""
        self._threads: set[int] = set()
        self._over = trio.Event()

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Keep a lull for the duration of the block."""
        self.users += 1
        try:
            yield
        finally:
            self.users -= 1
            if not self.users:
                self._threads.clear()
                self._over.set()
                self._over = trio.Event()

    async def hold(self, thread: int) -> None:
        """Delay a thread's GETATTR if that thread has made its change."""
        if thread in self._threads:
            self._threads.remove(thread)
            with trio.move_on_after(HOLD_S):
                await self._over.wait()

    def watching(self, table: dict[int, _Handler[_Reply]]) -> dict[int, _Handler[_Reply]]:
        """Return FUSE handlers that tell this object about changes of directories."""
        return table | {opcode: self._watched(table[opcode]) for opcode in _CHANGES}

    def _watched(self, handler: _Handler[_Reply]) -> _Handler[_Reply]:
        def handle(request: Request) -> _Reply:
            if self.users and request.pid:  # 0 stands for all threads that the daemon cannot see
                self._threads.add(request.pid)
                with contextlib.suppress(FileNotFoundError):  # recent kernels would keep the mode
                    self.invalidate(request.node, True)
            return handler(request)

        return handle
