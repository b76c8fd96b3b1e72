"""The disk interface implemented with Linux system calls.

Invariants: every descriptor is close-on-exec, and stays open while a call uses it; one process at a
time owns a directory (flock on the directory itself, released by the kernel when the process dies);
names that start with `.cfs-tmp-` are unfinished `write_whole` files, removed when the directory is
opened. What to do about a failing call is left to the caller: every OSError passes through.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.disk import media
from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.disk.whole import make_directory
from cfs.net import pages

IOV_MAX = 1024
"""Buffers Linux takes in one writev (limits.h, UIO_MAXIOV)."""

_DIRECT_BYTES = 4096
"""A multiple of every usual logical block size, which O_DIRECT I/O is aligned to."""
DIRECT_APPEND_BYTES = 512 << 10
"""Aligned appends of at least this size bypass the page cache, for a third less CPU time."""
_STAGE_BYTES = 2 << 20
_stages: list[memoryview] = []
"""Idle aligned buffers for direct appends: at most one per disk, since each has one writer."""
_TEMPORARY = ".cfs-tmp-"
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_APART = "user.cfs.apart"
_BTRFS_SUPER_MAGIC = 0x9123683E
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2

_RWF_NOWAIT: int | None = getattr(os, "RWF_NOWAIT", None)
"""The flag for non-blocking reads with preadv2(2), if this Python build has it.

Builds for old versions of glibc, such as conda-forge's, have no preadv2(2).
"""
_NOT_NOW = frozenset({errno.EAGAIN, errno.EOPNOTSUPP, errno.EBADF})
_libc = ctypes.CDLL(None, use_errno=True)
_fallocate = _libc.fallocate64 if hasattr(_libc, "fallocate64") else _libc.fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_fallocate.restype = ctypes.c_int


class RealFile:
    """An open file on a real file system; implements `port.File`."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = Descriptor(descriptor)

    def append(self, parts: Sequence[bytes | bytearray | memoryview]) -> int:
        """Append all the given buffers or raise; return the file offset at which they start."""
        return self._append(parts, DIRECT_APPEND_BYTES)

    def append_apart(self, groups: list[list[bytes | memoryview]]) -> int:
        """Append like `append`, so that `punch` can later free each group of whole blocks alone.

        Btrfs frees an extent only as a whole, and joins buffered writes into one. A direct write
        gets an extent of its own.
        """
        if not self.is_on_btrfs:
            return self.append([part for group in groups for part in group])
        if (start := min(self._append(group, 0) for group in groups)) == 0:
            with self._descriptor as descriptor, contextlib.suppress(OSError):  # costs a rewrite
                os.setxattr(descriptor, _APART, _identity(descriptor))
        return start

    def is_joined(self) -> bool:
        """Return whether `punch` may free nothing, because `append_apart` did not write the file.

        A copy with extended attributes has the mark of another inode.
        """
        if not (self.is_on_btrfs and self.size()):
            return False
        with self._descriptor as descriptor:
            try:
                return os.getxattr(descriptor, _APART) != _identity(descriptor)
            except OSError as error:
                return error.errno == errno.ENODATA

    @functools.cached_property
    def is_on_btrfs(self) -> bool:
        """Whether the file system is Btrfs."""
        buffer = (ctypes.c_ulong * 32)()  # larger than `struct statfs`, which starts with the type
        with self._descriptor as descriptor:
            return _libc.fstatfs(descriptor, buffer) == 0 and buffer[0] == _BTRFS_SUPER_MAGIC

    def _append(self, parts: Sequence[bytes | bytearray | memoryview], direct_bytes: int) -> int:
        start, length = self.size(), sum(map(len, parts))
        direct = length >= direct_bytes and not (start | length) % _DIRECT_BYTES
        with self._descriptor as descriptor:
            if not direct or not _write_direct(descriptor, start, parts):
                self.write_at(start, parts)
        return start

    def write_at(self, offset: int, parts: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write buffers at `offset`, beyond which the file must contain only zeroes.

        This is usually a single pwritev.
        """
        for first in range(0, len(parts), IOV_MAX):
            pending = parts[first : first + IOV_MAX]
            end = offset + sum(map(len, pending))
            while offset < end:
                with self._descriptor as descriptor:
                    written = os.pwritev(descriptor, pending, offset)
                offset += written
                if offset < end:
                    pending = _skip([memoryview(part).cast("B") for part in pending], written)

    def pread(self, offset: int, length: int) -> bytes:
        """Read a byte range; the result is short only at the end of the file."""
        with self._descriptor as descriptor:
            data = os.pread(descriptor, length, offset)
            if len(data) == length or not data:
                return data
            pieces = [data]
            filled = len(data)
            while filled < length and (
                data := os.pread(descriptor, length - filled, offset + filled)
            ):
                pieces.append(data)
                filled += len(data)
        return b"".join(pieces)

    def read_stored(self, offset: int, length: int) -> bytes:
        """Read from the disk itself, with O_DIRECT where the file system has it."""
        if (data := self.read_direct(offset, length)) is not None:
            return bytes(data)
        self.sync()
        self.forget(offset, length)
        return self.pread(offset, length)

    def read_direct(self, offset: int, length: int) -> memoryview | None:
        """Read with O_DIRECT, which writes back dirty pages first; None if that is unsupported."""
        with self._descriptor as descriptor:
            direct = _open_direct(descriptor)
        if direct >= 0:
            try:
                return _read_direct(direct, offset, length)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
            finally:
                os.close(direct)
        return None

    def pread_now(self, offset: int, length: int) -> bytes | bytearray | None:
        """Read from the page cache only; return None if that would need disk I/O."""
        if _RWF_NOWAIT is None:
            return None
        buffer = bytearray(length)
        try:
            with self._descriptor as descriptor:
                if os.preadv(descriptor, [buffer], offset, _RWF_NOWAIT) == length:
                    return buffer
        except OSError as error:
            if error.errno not in _NOT_NOW:
                raise
        return None

    def forget(self, offset: int, length: int) -> None:
        """Drop a synced range from the page cache, so that later writes reuse its memory."""
        with self._descriptor as descriptor:
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)

    def sync(self) -> None:
        """Make the file's data durable with fdatasync; `port` explains what an error means."""
        with self._descriptor as descriptor:
            os.fdatasync(descriptor)

    def punch(self, offset: int, length: int) -> None:
        """Punch a hole: free the range's full blocks and zero it, keeping the file size.

        Raises EOPNOTSUPP if the file system lacks support.
        """
        self._fallocate(_FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE, offset, length)

    def allocate(self, offset: int, length: int) -> None:
        """Preallocate blocks for a byte range without changing the file size.

        Raises EOPNOTSUPP if the file system lacks support.
        """
        self._fallocate(_FALLOC_FL_KEEP_SIZE, offset, length)

    def _fallocate(self, mode: int, offset: int, length: int) -> None:
        with self._descriptor as descriptor:
            while _fallocate(descriptor, mode, offset, length) != 0:
                code = ctypes.get_errno()
                if code != errno.EINTR:
                    raise OSError(code, os.strerror(code))

    def truncate(self, size: int) -> None:
        """Set the file size."""
        with self._descriptor as descriptor:
            os.ftruncate(descriptor, size)

    def fileno(self) -> int:
        """Return the descriptor, for a caller that keeps the file open meanwhile."""
        return self._descriptor.number

    def size(self) -> int:
        """Return the file size in bytes."""
        with self._descriptor as descriptor:
            return os.fstat(descriptor).st_size

    def allocated(self) -> int:
        """Return the bytes of disk space that the file occupies."""
        with self._descriptor as descriptor:
            return os.fstat(descriptor).st_blocks * 512

    def close(self) -> None:
        """Close the file; idempotent."""
        self._descriptor.close()


class RealDirectory:
    """A locked directory on a real file system; implements `port.Directory`.

    It is created when missing, unless `make` is False.

    Raises Refused when another process (or another object of this one) has it, OSError.
    """

    def __init__(self, path: str | os.PathLike[str], *, make: bool = True) -> None:
        self.path = Path(path)
        if make and not self.path.exists():  # a disk that has turned read-only may refuse a sync
            make_directory(self.path, parent_mode=0o700)
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._descriptor = Descriptor(descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise Refused(
                f"{self.path} is in use by another process: stop it or choose another directory"
            ) from None
        try:
            for name in self.names():
                if name.startswith(_TEMPORARY) and not self.is_read_only():
                    self.remove(name)
        except OSError:
            self.close()
            raise

    def open(self, name: str, *, create: bool = False) -> RealFile:
        """Open a file for reading and, unless the file system is read-only, for appending.

        Raises FileNotFoundError for a missing file unless `create` is set.
        """
        flags = os.O_CLOEXEC | os.O_NOFOLLOW
        with self._descriptor as descriptor:
            try:
                access = os.O_RDWR | (os.O_CREAT if create else 0)
                return RealFile(os.open(name, flags | access, 0o600, dir_fd=descriptor))
            except OSError as error:
                if create or error.errno != errno.EROFS:
                    raise
            return RealFile(os.open(name, flags | os.O_RDONLY, dir_fd=descriptor))

    def names(self) -> list[str]:
        """List the names of the directory's regular files, sorted."""
        # On Btrfs a descriptor can miss files that are newer than it, and threads share its offset.
        with self._descriptor as descriptor:
            fresh = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=descriptor)
        try:
            with os.scandir(fresh) as entries:
                return sorted(e.name for e in entries if e.is_file(follow_symlinks=False))
        finally:
            os.close(fresh)

    def remove(self, name: str) -> None:
        """Remove a file from the directory."""
        with self._descriptor as descriptor:
            os.unlink(name, dir_fd=descriptor)

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file within the directory, replacing any existing target."""
        with self._descriptor as descriptor:
            os.rename(name, new_name, src_dir_fd=descriptor, dst_dir_fd=descriptor)

    def write_whole(self, name: str, data: bytes) -> None:
        """Replace a small file, atomically and durably."""
        temporary = _TEMPORARY + name
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        with self._descriptor as directory:
            descriptor = os.open(temporary, flags, 0o600, dir_fd=directory)
        try:
            view = memoryview(data)
            while view:
                view = view[os.write(descriptor, view) :]
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        self.rename(temporary, name)
        self.sync()

    def sync(self) -> None:
        """Make the directory's entries durable."""
        with self._descriptor as descriptor:
            os.fsync(descriptor)

    def device(self) -> str:
        """Return a unique identifier of the underlying file system, or of its pool."""
        return " ".join((_machine(), *self._file_system))

    def drives(self) -> media.Drives:
        """Return the physical drives that hold the file system."""
        with self._descriptor as descriptor:
            return media.drives_of(descriptor, self._file_system)

    def is_read_only(self) -> bool:
        """Return whether the file system refuses changes."""
        with self._descriptor as descriptor:
            return is_read_only(descriptor)

    def disk_class(self) -> str:
        """Return the kind of the underlying device: `ssd`, `hdd` or `unknown`."""
        return media.detect_class(self._file_system)

    @functools.cached_property
    def _file_system(self) -> media.FileSystem:
        with self._descriptor as descriptor:
            return media.file_system_of(descriptor)

    def usage(self) -> tuple[int, int]:
        """Return the file system's total and available bytes for users other than root.

        Blocks that only root may use are neither, as in the percentage that `df` shows.
        """
        with self._descriptor as descriptor:
            info = os.fstatvfs(descriptor)
        used = info.f_blocks - info.f_bfree
        return (used + info.f_bavail) * info.f_frsize, info.f_bavail * info.f_frsize

    def close(self) -> None:
        """Close and unlock the directory; idempotent."""
        self._descriptor.close()


def is_read_only(file: int | Path) -> bool:
    """Return whether a file's file system refuses changes, by setting its times to what they are.

    This also works where a file system has stopped writing without changing its mount flags.
    """
    try:
        times = os.stat(file)  # noqa: PTH116 - it may be a descriptor
        os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
    except OSError as error:
        return error.errno == errno.EROFS
    return False


def _identity(descriptor: int) -> bytes:
    return b"%x %d" % (os.fstatvfs(descriptor).f_fsid, os.fstat(descriptor).st_ino)


def _open_direct(descriptor: int, access: int = os.O_RDONLY) -> int:
    """Reopen a file with O_DIRECT; return -1 if that is unsupported."""
    try:
        flags = access | os.O_DIRECT | os.O_CLOEXEC
        return os.open(f"/proc/self/fd/{descriptor}", flags)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOENT):  # no O_DIRECT here; no /proc
            return -1
        raise


def _write_direct(
    descriptor: int, offset: int, parts: Sequence[bytes | bytearray | memoryview]
) -> bool:
    """Write an aligned range with O_DIRECT; return False if a buffered write must repeat it."""
    try:
        direct = _open_direct(descriptor, os.O_WRONLY)
    except OSError:  # such as too many open files, which is no fault of the disk
        return False
    if direct < 0:
        return False
    try:
        stage = _stages.pop()
    except IndexError:
        stage = memoryview(pages.allocate(_STAGE_BYTES))
    try:
        if len(parts) <= IOV_MAX and all(map(_is_aligned, parts)):
            return os.pwritev(direct, parts, offset) == sum(map(len, parts))
        for length in _copy_into(stage, parts):
            if os.pwrite(direct, stage[:length], offset) < length:
                return False
            offset += length
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    finally:
        _stages.append(stage)
        os.close(direct)
    return True


def _is_aligned(part: bytes | bytearray | memoryview) -> bool:
    """Return whether O_DIRECT can write a buffer in place."""
    if not isinstance(part, memoryview) or part.readonly or not part:
        return False
    return not (ctypes.addressof(ctypes.c_char.from_buffer(part)) | len(part)) % _DIRECT_BYTES


def _copy_into(stage: memoryview, parts: Sequence[bytes | bytearray | memoryview]) -> Iterator[int]:
    """Fill a buffer from `parts` again and again, yielding the length of its contents."""
    filled = 0
    for part in parts:
        rest = memoryview(part).cast("B")
        while count := min(len(rest), len(stage) - filled):
            stage[filled : filled + count] = rest[:count]
            rest, filled = rest[count:], filled + count
            if filled == len(stage):
                yield filled
                filled = 0
    if filled:
        yield filled


def _read_direct(descriptor: int, offset: int, length: int) -> memoryview:
    """Read a range in whole blocks into aligned memory, as open(2) wants it for O_DIRECT."""
    if not length:
        return memoryview(b"")
    first = offset // _DIRECT_BYTES * _DIRECT_BYTES
    size = -(-(offset + length) // _DIRECT_BYTES) * _DIRECT_BYTES - first
    view, filled = pages.uninitialized(size), 0
    while filled < size:
        count = os.preadv(descriptor, [view[filled:]], first + filled)
        filled += count
        if count == 0 or count % _DIRECT_BYTES:  # the end of the file
            break
    return view[offset - first : min(filled, offset - first + length)]


def _skip(parts: list[memoryview], count: int) -> list[memoryview]:
    for index, part in enumerate(parts):
        if count < len(part):
            return [part[count:], *parts[index + 1 :]]
        count -= len(part)
    return []


@functools.cache
def _machine() -> str:
    """Return the id of the running kernel, within which device numbers are unique.

    A machine-id(5) would not do: machines from one template often share it.
    """
    try:
        return _BOOT_ID.read_text(encoding="ascii").strip() or os.uname().nodename
    except (OSError, UnicodeDecodeError):
        return os.uname().nodename
