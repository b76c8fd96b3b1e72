"""The open log files of one disk: a cache that never closes a file that is in use.

A large disk has more files than a process may keep open. Beyond `OPEN_FILES_MAX`, the least
recently used idle ones are closed. Any thread may call.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice

from cfs.fs.disk.port import File

OPEN_FILES_MAX = 256
"""The most idle open files per disk; three disks stay below the usual 1,024 descriptors."""


class _Open:
    __slots__ = ("file", "users")

    def __init__(self, file: File) -> None:
        self.file = file
        self.users = 0


class OpenFiles:
    """Lends out open files by number; `open_file` opens one that is not in the cache."""

    def __init__(self, open_file: Callable[[int], File]) -> None:
        self._open_file = open_file
        self._lock = threading.Lock()
        self._files: OrderedDict[int, _Open] = OrderedDict()
        self._retired: list[_Open] = []
        """The files that are closed once they are idle."""

    @contextmanager
    def using(self, number: int) -> Iterator[File]:
        """Lend a file, opening it if necessary. Blocks, and raises what `open_file` raises."""
        held = self._take(number) or self._add(number, self._open_file(number))
        try:
            yield held.file
        finally:
            with self._lock:
                held.users -= 1
            if self._retired or len(self._files) > OPEN_FILES_MAX:
                self._close_surplus()

    @contextmanager
    def if_open(self, number: int) -> Iterator[File | None]:
        """Lend a file if it is open. This neither opens nor closes one, so it never blocks."""
        held = self._take(number)
        try:
            yield held.file if held else None
        finally:
            if held:
                with self._lock:
                    held.users -= 1

    def retire(self, number: int) -> None:
        """Close a file as soon as it is idle."""
        with self._lock:
            if held := self._files.pop(number, None):
                self._retired.append(held)
        self._close_surplus()

    def close(self) -> None:
        """Close all files as soon as they are idle."""
        with self._lock:
            self._retired += self._files.values()
            self._files.clear()
        self._close_surplus()

    def _take(self, number: int) -> _Open | None:
        with self._lock:
            if held := self._files.get(number):
                self._files.move_to_end(number)
                held.users += 1
        return held

    def _add(self, number: int, file: File) -> _Open:
        with self._lock:
            held = self._files.setdefault(number, opened := _Open(file))
            if held is not opened:  # another thread was faster
                self._retired.append(opened)
            held.users += 1
        return held

    def _close_surplus(self) -> None:
        with self._lock:
            idle = (number for number, held in self._files.items() if not held.users)
            surplus = list(islice(idle, max(0, len(self._files) - OPEN_FILES_MAX)))
            closing = [self._files.pop(number) for number in surplus]
            closing += [held for held in self._retired if not held.users]
            self._retired = [held for held in self._retired if held.users]
        for held in closing:
            held.file.close()
