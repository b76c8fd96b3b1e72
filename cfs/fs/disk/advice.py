"""Operator messages for disk errors: the path, the error and the remedy."""

from __future__ import annotations

import errno

_FAILING = "the disk may be failing: see 'dmesg', and replace it if the error recurs"
_NOT_OWNED = (
    "give it to the user that runs this node, with cfs node own --dir NODE [--disk DISK] or chown"
)
_REMEDIES = {
    errno.EIO: _FAILING,
    errno.ENXIO: _FAILING,
    errno.ENODEV: _FAILING,
    errno.ESTALE: "check that its file system is still mounted",
    errno.EUCLEAN: "its file system is damaged: unmount and check it (fsck)",
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there, or raise the quota of this user",
    errno.EROFS: "the file system is read-only: see 'dmesg' for why, then mount it for writing",
    errno.EACCES: _NOT_OWNED,
    errno.EPERM: _NOT_OWNED,
    errno.ENOTDIR: "a file is where a directory should be: move it away",
    errno.EEXIST: "a file is where a directory should be: move it away",
    errno.EISDIR: "a directory is where a file should be: move it away",
    errno.ELOOP: "a symbolic link is where a file should be: move it away",
    errno.EMFILE: "raise the limit of open files (ulimit -n, LimitNOFILE)",
    errno.ENFILE: "raise the limit of open files of this machine (fs.file-max)",
    errno.ENOENT: "check that its disk is mounted",
}


def remedy_of(error: OSError) -> str:
    """Return the remedy for a disk error."""
    return _REMEDIES.get(error.errno or 0, "see 'dmesg'")


def one_line(error: BaseException) -> str:
    """Describe a disk error and its remedy in one line; return "" for any other exception.

    An exception group qualifies if it holds only disk errors.
    """
    if isinstance(error, BaseExceptionGroup):
        lines = [one_line(inner) for inner in error.exceptions]
        return lines[0] if all(lines) else ""
    if isinstance(error, OSError) and error.errno in _REMEDIES:
        return f"{plain(error)}: {remedy_of(error)}"
    return ""


def plain(error: OSError) -> str:
    """Format an OSError without Python's notation: `Read-only file system: /mnt/a/x`."""
    text = error.strerror or str(error)
    return text if error.filename is None else f"{text}: {_text(error.filename)}"


def _text(name: str | bytes) -> str:
    return name.decode(errors="replace") if isinstance(name, bytes) else str(name)
