"""Creates files with stored names and attributes below one local directory, and nowhere else.

Every name is checked, and is created exclusively, relative to a descriptor of its directory. No
symbolic link is followed. The top directory is closed to other users until `finish`, so they can
neither read nor replace anything meanwhile, and `..` leads back the way that was taken.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from cfs.core.errors import Refused
from cfs.core.meta import acl
from cfs.core.meta.records import Inode
from cfs.fs.backup.directory import open_directory

LINKS = b".cfs-extracting-"
"""The name prefix of the directory that holds a link to each file with several names."""
UNSUPPORTED = frozenset(
    {errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EINVAL, errno.E2BIG, errno.ERANGE}
)
"""The errors with which a file system refuses one attribute or one kind of file."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class LocalTree:
    """A cursor in a new local tree. Calls block, and raise OSError."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        """Create the top directory, or take an empty one of this user. Raises Refused."""
        self.not_set: Counter[str] = Counter()
        """How often each kind of attribute was refused."""
        self._top = os.open(".", _DIRECTORY, dir_fd=open_directory(path, stack, create=True))
        stack.callback(os.close, self._top)
        self._before = os.fstat(self._top)
        if self._before.st_uid != os.geteuid():
            raise Refused(f"{path} belongs to another user: choose a new directory")
        _require_empty(path, self._top)
        self._try("modes", os.chmod, self._top, 0o700)
        _require_empty(path, self._top)  # another user may have been quicker
        self._inherits = _has_default_acl(self._top)
        self._links_name = LINKS + os.urandom(8).hex().encode()
        os.mkdir(self._links_name, 0o700, dir_fd=self._top)
        self._links = os.open(self._links_name, _DIRECTORY, dir_fd=self._top)
        stack.callback(os.close, self._links)
        self._here = os.dup(self._top)
        stack.callback(lambda: os.close(self._here))

    def enter(self, name: bytes) -> None:
        """Create a directory and move into it."""
        os.mkdir(_require_file_name(name), 0o700, dir_fd=self._here)
        self._move(name)

    def leave(self) -> None:
        """Move to the parent directory."""
        self._move(b"..")

    def create_file(self, name: bytes) -> int:
        """Create a regular file, and return its descriptor for writing."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
        return os.open(_require_file_name(name), flags, 0o600, dir_fd=self._here)

    def create_special(self, name: bytes, inode: Inode) -> None:
        """Create a symbolic link, a FIFO, a socket or a device."""
        if stat.S_ISLNK(inode.mode):
            if b"\0" in inode.target or not inode.target:
                raise OSError(errno.EINVAL, "the stored link target is invalid")
            os.symlink(inode.target, _require_file_name(name), dir_fd=self._here)
        else:
            os.mknod(
                _require_file_name(name),
                stat.S_IFMT(inode.mode) | 0o600,
                inode.rdev,
                dir_fd=self._here,
            )

    def remove(self, name: bytes) -> None:
        """Remove a file that this tree has created."""
        os.unlink(_require_file_name(name), dir_fd=self._here)

    def remember(self, name: bytes, ino: int) -> None:
        """Make a finished file available to `link`."""
        fds = {"src_dir_fd": self._here, "dst_dir_fd": self._links}
        self._try("hard links", lambda: os.link(name, b"%x" % ino, follow_symlinks=False, **fds))

    def link(self, name: bytes, ino: int) -> bool:
        """Add a hard link to a remembered file; False if there is none, or it has too many."""
        fds = {"src_dir_fd": self._links, "dst_dir_fd": self._here}
        try:
            os.link(b"%x" % ino, _require_file_name(name), follow_symlinks=False, **fds)
        except OSError as error:
            if error.errno == errno.EMLINK:
                self.not_set["hard links"] += 1
                os.unlink(b"%x" % ino, dir_fd=self._links)
            elif error.errno != errno.ENOENT:
                raise
            return False
        return True

    def set_attributes(self, name: bytes, inode: Inode, xattrs: Mapping[bytes, bytes]) -> None:
        """Set the owner, attributes, mode and times of an entry. Failures never widen access."""
        self._set(b"/proc/self/fd/%d/%s" % (self._here, _require_file_name(name)), inode, xattrs)

    def finish(self, top: Inode | None, xattrs: Mapping[bytes, bytes]) -> None:
        """Apply the attributes of `top`, or else its own, to the top directory, and sync."""
        with os.scandir(self._links) as entries:
            for entry in entries:
                os.unlink(entry.name, dir_fd=self._links)
        os.rmdir(self._links_name, dir_fd=self._top)
        if top is None:
            self._try("modes", os.chmod, self._top, stat.S_IMODE(self._before.st_mode))
        else:
            self._set(self._top, top, xattrs)
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.syncfs(self._top):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def _move(self, name: bytes) -> None:
        left, self._here = self._here, os.open(name, _DIRECTORY, dir_fd=self._here)
        os.close(left)

    def _set(self, path: bytes | int, inode: Inode, xattrs: Mapping[bytes, bytes]) -> None:
        follow, mode = isinstance(path, int), stat.S_IMODE(inode.mode)
        is_link = stat.S_ISLNK(inode.mode)
        # First, because it clears the set-id bits and file capabilities.
        if not self._try("owners", os.chown, path, inode.uid, inode.gid, follow_symlinks=follow):
            mode &= ~(stat.S_ISUID | stat.S_ISGID)
        for name in acl.NAMES - xattrs.keys() if self._inherits and not is_link else ():
            with suppress(OSError):  # only directories have a default ACL
                os.removexattr(path, name, follow_symlinks=follow)
        for name in sorted(xattrs, key=acl.NAMES.__contains__):  # an ACL may forbid the others
            kind = "ACLs" if name in acl.NAMES else "extended attributes"
            is_set = self._try(kind, os.setxattr, path, name, xattrs[name], follow_symlinks=follow)
            if not is_set and name == acl.ACCESS:  # it may have denied what the mode allows
                mode &= ~(stat.S_IRWXG | stat.S_IRWXO)
        if not is_link:
            self._try("modes", os.chmod, path, mode)
        times = inode.atime_ns, inode.mtime_ns
        self._try("times", os.utime, path, ns=times, follow_symlinks=follow)

    def _try(self, kind: str, call: Callable[..., None], *words: object, **named: object) -> bool:
        """Set an attribute; return False, and count it, if the file system refuses it."""
        try:
            call(*words, **named)
        except OSError as error:
            # ext4 reports an attribute that exceeds one block as a lack of space.
            is_too_large = call is os.setxattr and error.errno == errno.ENOSPC
            if error.errno not in UNSUPPORTED and not is_too_large:
                raise
        except (ValueError, OverflowError):  # a stored name or number that the kernel cannot take
            pass
        else:
            return True
        self.not_set[kind] += 1
        return False


def _require_file_name(name: bytes) -> bytes:
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        raise OSError(errno.EINVAL, "the stored name is not a file name")
    return name


def _require_empty(path: Path, descriptor: int) -> None:
    with os.scandir(descriptor) as entries:
        if any(entries):
            raise Refused(f"{path} is not empty: choose a new directory")


def _has_default_acl(descriptor: int) -> bool:
    try:
        return bool(os.getxattr(descriptor, acl.DEFAULT))
    except OSError:
        return False
