"""Link notes: trash records for removed hard links of files that still have other links.

A shard moves an inode to the trash only when its last name goes. For any other name the client
creates a symbolic link in the same directory and removes it at once. That link is the note:

    name     `.cfs-removed-link-SESSION-TIME-HASH`
    target   `cfs-removed-link/INODE/PARENT/REMOVED_NS/NAME`, the numbers in hexadecimal
    rdev     `MARK`

Shards treat a note like any other entry of the trash, so it works at every feature level, expires
on time and reaches a secondary site. No system call creates a symbolic link with a device number:
users cannot forge a note in order to be given a link to another user's file. A note does not keep
its file alive.
"""

from __future__ import annotations

import re
import stat
import zlib
from typing import NamedTuple

from cfs.core.api.attr import Attr

MODE = stat.S_IFLNK | 0o777
MARK = 1
_TARGET = re.compile(rb"cfs-removed-link" + rb"/([0-9a-f]{1,16})" * 3 + rb"/([^/]+)")


class RemovedLink(NamedTuple):
    """A removed hard link, as recorded in the trash."""

    ino: int
    parent: int
    removed_ns: int
    """When a hard link listed in the trash was removed, in nanoseconds.

    0 means the time at which its record entered the trash.
    """
    name: bytes

    def target(self) -> bytes:
        """Return the target of the symbolic link."""
        return b"cfs-removed-link/%x/%x/%x/%s" % self


def temporary_name(session: int, now_ns: int, removed: bytes) -> bytes:
    """Return the name of a note. It depends on the removed name, as removals may be concurrent."""
    return b".cfs-removed-link-%x-%x-%x" % (session, now_ns, zlib.crc32(removed))


def read(attr: Attr) -> RemovedLink | None:
    """Return the removed hard link that a trash inode records, or None if it records none."""
    match = _TARGET.fullmatch(attr.target) if attr.rdev == MARK else None
    if match is None:
        return None
    return RemovedLink(int(match[1], 16), int(match[2], 16), int(match[3], 16), match[4])
