"""The disk interface: directories of append-mostly files.

All calls block; run them through `Threads`. Written bytes are durable after `File.sync`. A created,
renamed or removed entry is durable after `Directory.sync`. Errors are the kernel's OSError (ENOSPC,
EIO).

A failed sync is reported only once. The kernel abandons the unwritten pages, yet serves them from
the cache until they are evicted, and the next sync succeeds without them (Linux, ext4, xfs and
btrfs; https://wiki.postgresql.org/wiki/Fsync_Errors). So a file is never extended after a failed
sync, and recovery uses `read_stored` to see the disk's contents. On ext4 in Linux 7.3, reading the
lost range returns EIO until it is truncated, so the writer truncates it.
"""

from __future__ import annotations

from typing import Protocol

from cfs.fs.disk.media import Drives


class File(Protocol):
    """An open file."""

    def append(self, parts: list[bytes | memoryview]) -> int:
        """Append all the given buffers or raise; return the file offset at which they start.

        On an error the file may hold part of them: the caller truncates or marks the tail.
        """
        ...

    def append_apart(self, groups: list[list[bytes | memoryview]]) -> int:
        """Append like `append`, so that `punch` can later free each group of whole blocks alone."""
        ...

    def write_at(self, offset: int, parts: list[bytes | memoryview]) -> None:
        """Write buffers at `offset`, beyond which the file must contain only zeroes."""
        ...

    def pread(self, offset: int, length: int) -> bytes:
        """Read a byte range; the result is short only at the end of the file."""
        ...

    def read_stored(self, offset: int, length: int) -> bytes:
        """Read a byte range from the disk itself, bypassing the page cache."""
        ...

    def sync(self) -> None:
        """Call fdatasync. See the module docstring for the meaning of an error."""
        ...

    def punch(self, offset: int, length: int) -> None:
        """Punch a hole: free the range's full blocks and zero it, keeping the file size."""
        ...

    def allocate(self, offset: int, length: int) -> None:
        """Allocate blocks for later writes to the range; size stays. Truncating frees them."""
        ...

    def truncate(self, size: int) -> None:
        """Set the file size."""
        ...

    def size(self) -> int:
        """Return the file size in bytes."""
        ...

    def allocated(self) -> int:
        """Return the bytes of disk space that the file occupies."""
        ...

    def close(self) -> None:
        """Close the file without syncing it."""
        ...


class Directory(Protocol):
    """A directory that this process has locked exclusively."""

    def open(self, name: str, *, create: bool = False) -> File:
        """Open a file for reading and appending.

        Raises FileNotFoundError for a missing file unless `create` is set.
        """
        ...

    def names(self) -> list[str]:
        """List the names of the directory's regular files, sorted."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file."""
        ...

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file within the directory, replacing any existing target."""
        ...

    def write_whole(self, name: str, data: bytes) -> None:
        """Replace a small file, atomically and durably."""
        ...

    def sync(self) -> None:
        """Make the directory entries durable."""
        ...

    def device(self) -> str:
        """Return a unique identifier of the underlying file system."""
        ...

    def drives(self) -> Drives:
        """Return the physical drives that hold the file system."""
        ...

    def is_read_only(self) -> bool:
        """Return whether the file system refuses changes. Its files can still be opened."""
        ...

    def disk_class(self) -> str:
        """Return the kind of the underlying device: `ssd`, `hdd` or `unknown`."""
        ...

    def usage(self) -> tuple[int, int]:
        """Return the file system's total bytes and the bytes available to non-root users."""
        ...
