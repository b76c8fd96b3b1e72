"""The FUSE protocol flags that this binding uses, from linux/fuse.h."""

from __future__ import annotations

from enum import IntFlag


class Init(IntFlag):
    """Capabilities negotiated in FUSE INIT. Bits 32 and above are sent in `flags2`."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    EXPORT_SUPPORT = 1 << 4
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    DO_READDIRPLUS = 1 << 13
    READDIRPLUS_AUTO = 1 << 14
    ASYNC_DIO = 1 << 15
    WRITEBACK_CACHE = 1 << 16
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20
    ABORT_ERROR = 1 << 21
    MAX_PAGES = 1 << 22
    CACHE_SYMLINKS = 1 << 23
    HANDLE_KILLPRIV_V2 = 1 << 28
    SETXATTR_EXT = 1 << 29
    INIT_EXT = 1 << 30
    HAS_EXPIRE_ONLY = 1 << 35
    HAS_RESEND = 1 << 39
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    ALLOW_IDMAP = 1 << 40


class Fopen(IntFlag):
    """Flags in the reply to FUSE OPEN, CREATE and OPENDIR."""

    DIRECT_IO = 1 << 0
    KEEP_CACHE = 1 << 1
    CACHE_DIR = 1 << 3
    NOFLUSH = 1 << 5
    PARALLEL_DIRECT_WRITES = 1 << 6


class Fattr(IntFlag):
    """Flags that mark the valid fields of a FUSE SETATTR request."""

    MODE = 1 << 0
    UID = 1 << 1
    GID = 1 << 2
    SIZE = 1 << 3
    ATIME = 1 << 4
    MTIME = 1 << 5
    FH = 1 << 6
    ATIME_NOW = 1 << 7
    MTIME_NOW = 1 << 8
    LOCKOWNER = 1 << 9
    CTIME = 1 << 10
    KILL_SUIDGID = 1 << 11


GETATTR_FH = 1 << 0
OPEN_KILL_SUIDGID = 1 << 0
READ_LOCKOWNER = 1 << 1
"""Set exactly on the reads that bypass the page cache."""
WRITE_CACHE = 1 << 0
WRITE_LOCKOWNER = 1 << 1
"""Set exactly on the writes that bypass the page cache."""
WRITE_KILL_SUIDGID = 1 << 2
RELEASE_FLOCK_UNLOCK = 1 << 1
FSYNC_DATA = 1 << 0
LOCK_FLOCK = 1 << 0
"""Marks a lock request as flock(2) rather than a POSIX record lock."""
SETXATTR_ACL_KILL_SGID = 1 << 0
