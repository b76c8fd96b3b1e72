"""An in-memory disk with fault injection, for tests.

A power loss preserves everything up to the last `sync` of a file (its bytes) and of the directory
(its entries). Later operations are recorded in order. `crash` drops them all or, with `chance`,
keeps a random prefix. The last write is then torn at a byte, and each of its pages is kept or
zeroed (a file system may extend a file before the data arrives). Handles opened before a crash
raise EBADF.

A failed `sync` behaves as on Linux (see `port`): its bytes never reach the disk and no later sync
reports that, but they stay readable until `forget` or a crash. The disk has zeroes in their place.
With `spares`, some of their pages are written anyway.

Faults: `fail` makes the nth next call raise, once or permanently. `fail_sync` fails the next sync
of a dirty file. `capacity` limits the blocks (a write that does not fit is partial, then raises
ENOSPC). `flip` corrupts a stored bit. `revert` takes the disk back to an earlier `image`. `vanish`
unplugs the disk until `reappear`.
"""

from __future__ import annotations

import copy
import errno
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cfs.fs.disk.media import Drives

BLOCK = 4096

Chance = Callable[[int], int]
"""A random source that returns a number in `[0, n)`; the caller seeds it."""


class _Write(NamedTuple):
    offset: int
    data: bytes


_RangeOp = tuple[str, int, int]


class _Content:
    """A simulated file: its current bytes, its bytes at the last sync, and the changes since."""

    __slots__ = ("durable", "durable_holes", "holes", "lost", "now", "pending", "reserved")

    def __init__(self) -> None:
        self.now = bytearray()
        self.holes: set[int] = set()
        self.durable = bytearray()
        self.durable_holes: set[int] = set()
        self.pending: list[_Write | _RangeOp] = []
        self.lost = False
        """Whether the simulated page cache holds data that a failed fsync kept off the disk."""
        self.reserved = 0
        """The offset up to which the simulated file has blocks allocated, even past its end."""

    def allocated(self) -> int:
        return (-(-max(len(self.now), self.reserved) // BLOCK) - len(self.holes)) * BLOCK

    def change(self, operation: _Write | _RangeOp) -> None:
        _change(self.now, self.holes, operation)
        self.pending.append(operation)

    def sync(self) -> None:
        for operation in self.pending:
            _change(self.durable, self.durable_holes, operation)
        self.pending.clear()

    def lose(self, spares: Chance | None) -> None:
        """Simulate a failed fsync by turning a file's unsynced writes into zeroes."""
        self.lost = self.lost or bool(self.pending)
        self.pending = [
            _Write(op.offset, _zero_pages(op.data, spares)) if isinstance(op, _Write) else op
            for op in self.pending
        ]

    def stored(self) -> tuple[bytearray, set[int]]:
        """Return a file's bytes and holes as the simulated disk would hold them after writeback."""
        if not self.lost:
            return self.now, self.holes
        data, holes = bytearray(self.durable), set(self.durable_holes)
        for operation in self.pending:
            _change(data, holes, operation)
        return data, holes

    def evict(self) -> None:
        """Evict from the simulated page cache the data that a failed fsync kept off the disk."""
        self.now, self.holes = self.stored()
        self.lost = False

    def crash(self, chance: Chance | None) -> None:
        self.lost = False
        if chance is not None and self.pending:
            kept = chance(len(self.pending) + 1)
            for operation in self.pending[:kept]:
                _change(self.durable, self.durable_holes, operation)
            if kept < len(self.pending):
                torn = self.pending[kept]
                if isinstance(torn, _Write):
                    left = _Write(torn.offset, _tear(torn.data, chance))
                    _change(self.durable, self.durable_holes, left)
        self.pending.clear()
        self.now = bytearray(self.durable)
        self.holes = set(self.durable_holes)


class DiskImage(NamedTuple):
    """The durable files of a simulated disk at one time."""

    files: dict[str, _Content]


class MemoryDirectory:
    """An in-memory directory of files with fault injection; implements `port.Directory`.

    `calls` counts every call on the directory and its files; `capacity` is in bytes.
    """

    def __init__(self, *, capacity: int = 1 << 40) -> None:
        self.capacity = capacity
        self.calls = 0
        self.generation = 0
        self._names: dict[str, _Content] = {}
        self._durable_names: dict[str, _Content] = {}
        self._pending: list[dict[str, _Content]] = []
        self._fail_at = 0
        self._fail_errno = 0
        self._fail_for_ever = False
        self._fail_sync = False
        self.is_missing = False
        self.read_only = False
        """Whether all changes fail with EROFS, as after a file system has met an error."""
        self.spares: Chance | None = None

    def open(self, name: str, *, create: bool = False) -> MemoryFile:
        """Open a file for reading and appending.

        Raises FileNotFoundError for a missing file unless `create` is set.
        """
        self.touch()
        content = self._names.get(name)
        if content is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            self.require_writable()
            content = self._names[name] = _Content()
            self._record_entries()
        return MemoryFile(self, content)

    def names(self) -> list[str]:
        """List the names of the directory's regular files, sorted."""
        self.touch()
        return sorted(self._names)

    def remove(self, name: str) -> None:
        """Remove a file from the directory."""
        self.touch()
        self.require_writable()
        self._find(name)
        del self._names[name]
        self._record_entries()

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file within the directory, replacing any existing target."""
        self.touch()
        self.require_writable()
        content = self._find(name)
        del self._names[name]
        self._names[new_name] = content
        self._record_entries()

    def write_whole(self, name: str, data: bytes) -> None:
        """Replace a small file, atomically and durably."""
        self.touch()
        self.require_writable()
        content = _Content()
        self.reserve(content, len(data))
        content.change(_Write(0, bytes(data)))
        content.sync()
        self._names[name] = content
        self._record_entries()
        self.sync()

    def sync(self) -> None:
        """Make the directory's entries durable."""
        self.touch()
        self._durable_names = dict(self._names)
        self._pending.clear()

    def device(self) -> str:
        """Return the identifier of the simulated file system."""
        return f"memory {id(self):x}"

    def drives(self) -> Drives:
        """Return one drive, because a simulated file system has its own."""
        return Drives(frozenset({self.device()}))

    def is_read_only(self) -> bool:
        """Return whether the simulated file system refuses changes."""
        return self.read_only

    def disk_class(self) -> str:
        """Return the kind of the simulated device."""
        return "ssd"

    def usage(self) -> tuple[int, int]:
        """Return the total and the free bytes of the simulated disk."""
        self.touch()
        return self.capacity, max(0, self.capacity - self._used())

    def close(self) -> None:
        """Do nothing, since an in-memory directory holds no resources to close."""

    # --- faults --------------------------------------------------------------------------------

    def crash(self, chance: Chance | None = None) -> None:
        """Simulate a power loss, in which all or a random part of the unsynced data is lost.

        With `chance`, some of it survives. Injected faults are cleared.
        """
        if chance is not None and self._pending:
            kept = chance(len(self._pending) + 1)
            if kept:
                self._durable_names = self._pending[kept - 1]
        self._pending.clear()
        self._names = dict(self._durable_names)
        for content in dict.fromkeys(self._names.values()):  # ordered, for determinism
            content.crash(chance)
        self._durable_names = dict(self._names)
        self.generation += 1
        self.heal()

    def image(self) -> DiskImage:
        """Return the files that a power loss would leave now, like a snapshot of a block device."""
        files = copy.deepcopy(self._durable_names)
        for content in files.values():
            content.crash(None)
        return DiskImage(files)

    def revert(self, image: DiskImage) -> None:
        """Replace all files by those of an image of any disk, and then act like `crash`."""
        self._durable_names = copy.deepcopy(image.files)
        self.crash()

    def vanish(self, chance: Chance | None = None) -> None:
        """Unplug the disk: it loses power as in `crash`, and calls raise EIO until `reappear`."""
        self.crash(chance)
        self.is_missing = True

    def reappear(self) -> None:
        """Plug the disk in again. Files that were open when it vanished must be reopened."""
        self.is_missing = False

    def fail(self, nth: int, code: int, *, for_ever: bool = False) -> None:
        """Inject a disk error: make the nth call from now (1 is the next) fail with errno `code`.

        With `for_ever`, all later calls fail too.
        """
        assert nth > 0
        self._fail_at = self.calls + nth
        self._fail_errno = code
        self._fail_for_ever = for_ever

    def fail_sync(self) -> None:
        """Make the next sync of a file with unsynced bytes raise EIO, once."""
        self._fail_sync = True

    def heal(self) -> None:
        """Clear the injected disk faults set by `fail` and `fail_sync`."""
        self._fail_at = 0
        self._fail_sync = False

    def flip(self, name: str, offset: int, mask: int = 1) -> None:
        """Corrupt one byte of a simulated file, in both its durable and its cached copy."""
        content = self._find(name)
        content.now[offset] ^= mask
        if offset < len(content.durable):
            content.durable[offset] ^= mask

    def sync_content(self, content: _Content) -> None:
        """Simulate fsync of a file; an injected failure loses its unsynced writes."""
        if self._fail_sync and content.pending:
            self._fail_sync = False
            content.lose(self.spares)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        try:
            self.touch()
        except OSError:
            content.lose(self.spares)
            raise
        content.sync()

    def touch(self) -> None:
        """Count a call to the simulated disk, and raise an injected error if one is due."""
        self.calls += 1
        if self.is_missing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if self._fail_at and (
            self.calls == self._fail_at or (self._fail_for_ever and self.calls > self._fail_at)
        ):
            raise OSError(self._fail_errno, os.strerror(self._fail_errno))

    def require_writable(self) -> None:
        """Raise EROFS if the simulated file system refuses changes."""
        if self.read_only:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    def reserve(self, content: _Content, count: int) -> int:
        """Return how many bytes of an append fit on the simulated disk; ENOSPC if none do."""
        space = self.capacity - self._used() + -len(content.now) % BLOCK
        if (ahead := content.reserved - len(content.now)) > 0:
            space = max(0, self.capacity - self._used()) + ahead
        if count and space <= 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return min(count, max(0, space))

    def _used(self) -> int:
        return sum(c.allocated() for c in set(self._names.values()))

    def _find(self, name: str) -> _Content:
        content = self._names.get(name)
        if content is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return content

    def _record_entries(self) -> None:
        self._pending.append(dict(self._names))


class MemoryFile:
    """An in-memory file with fault injection; implements `port.File`."""

    def __init__(self, directory: MemoryDirectory, content: _Content) -> None:
        self._directory = directory
        self._content = content
        self._generation = directory.generation
        self._closed = False

    def append(self, parts: Sequence[bytes | bytearray | memoryview]) -> int:
        """Append all the given buffers or raise; return the file offset at which they start."""
        start = len(self._content.now)
        self.write_at(start, parts)
        return start

    def append_apart(self, groups: list[list[bytes | memoryview]]) -> int:
        """Append groups of buffers; return the file offset at which they start."""
        return self.append([part for group in groups for part in group])

    def write_at(self, offset: int, parts: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write buffers at `offset`, beyond which the file must contain only zeroes."""
        self._touch()
        self._directory.require_writable()
        data = b"".join(parts)
        zeroes = len(self._content.now) - offset
        assert zeroes >= 0
        space = zeroes + self._directory.reserve(self._content, max(0, len(data) - zeroes))
        self._content.change(_Write(offset, data[:space]))
        if space < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def pread(self, offset: int, length: int) -> bytes:
        """Read a byte range; the result is short only at the end of the file."""
        self._touch()
        return bytes(self._content.now[offset : offset + length])

    def read_stored(self, offset: int, length: int) -> bytes:
        """Read a byte range from the simulated disk, bypassing the simulated page cache."""
        self._touch()
        return bytes(self._content.stored()[0][offset : offset + length])

    def forget(self, offset: int, length: int) -> None:
        """Evict the entire file from the cache, so that the next read comes from disk."""
        del offset, length
        self._touch()
        self._content.evict()

    def sync(self) -> None:
        """Make the file's data durable on the simulated disk, like fdatasync."""
        self._require_open()
        self._directory.sync_content(self._content)

    def punch(self, offset: int, length: int) -> None:
        """Punch a hole: free the range's full blocks and zero it, keeping the file size."""
        self._touch()
        self._directory.require_writable()
        self._content.change(("punch", offset, length))

    def allocate(self, offset: int, length: int) -> None:
        """Preallocate blocks for a byte range without changing the file size.

        The range must not start beyond the allocated blocks.
        """
        content = self._content
        missing = offset + length - max(len(content.now), content.reserved)
        if missing > self._directory.usage()[1]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        content.reserved = max(content.reserved, offset + length)

    def truncate(self, size: int) -> None:
        """Set the file size."""
        self._touch()
        self._directory.require_writable()
        self._content.reserved = 0
        self._content.change(("truncate", size, 0))

    def size(self) -> int:
        """Return the file size in bytes."""
        self._touch()
        return len(self._content.now)

    def allocated(self) -> int:
        """Return the bytes of disk space that the file occupies."""
        self._touch()
        return self._content.allocated()

    def close(self) -> None:
        """Close the file without syncing it."""
        self._closed = True

    def _touch(self) -> None:
        self._require_open()
        self._directory.touch()

    def _require_open(self) -> None:
        if self._closed or self._generation != self._directory.generation:
            code = errno.EIO if self._directory.is_missing and not self._closed else errno.EBADF
            raise OSError(code, os.strerror(code))


class MemoryStateFile:
    """A small file on a simulated disk, subject to its faults; implements `whole.StateFile`."""

    def __init__(self, directory: MemoryDirectory, name: str) -> None:
        self._directory = directory
        self._name = name

    def read(self) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        try:
            file = self._directory.open(self._name)
        except FileNotFoundError:
            return None
        return file.pread(0, file.size())

    def write(self, data: bytes) -> None:
        """Replace the file atomically and durably."""
        self._directory.write_whole(self._name, data)


def _change(data: bytearray, holes: set[int], operation: _Write | _RangeOp) -> None:
    if isinstance(operation, _Write):
        offset, added = operation
        if added and holes:
            holes -= set(range(offset // BLOCK, -(-(offset + len(added)) // BLOCK)))
        data[offset : offset + len(added)] = added
        return
    name, first, second = operation
    if name == "truncate":
        if first < len(data):
            del data[first:]
            end = -(-first // BLOCK)
            holes -= {h for h in holes if h >= end}
        else:
            holes |= set(range(-(-len(data) // BLOCK), -(-first // BLOCK)))
            data += bytes(first - len(data))
        return
    end = min(first + second, len(data))
    if end > first:
        data[first:end] = bytes(end - first)
    last = -(-len(data) // BLOCK) if first + second >= len(data) else end // BLOCK
    holes |= set(range(-(-first // BLOCK), last))


def _zero_pages(data: bytes, spares: Chance | None) -> bytes:
    """Simulate a lost write by zeroing its pages, optionally sparing a random subset.

    `spares` selects the pages that survive.
    """
    stored = bytearray(len(data))
    for page in range(0, len(data) if spares is not None else 0, BLOCK):
        if spares is not None and spares(2):
            stored[page : page + BLOCK] = data[page : page + BLOCK]
    return bytes(stored)


def _tear(data: bytes, chance: Chance) -> bytes:
    torn = bytearray(data[: chance(len(data) + 1)])
    for page in range(0, len(torn), BLOCK):
        if chance(4) == 0:
            end = min(page + BLOCK, len(torn))
            torn[page:end] = bytes(end - page)
    return bytes(torn)
