"""Resolves the path of a bucket's directory without letting a user redirect it.

A symbolic link is followed only in a directory that root alone can change. Any other link could be
replaced by a user, who would then choose which files a public bucket or a root key exposes. No
path leads out of its volume, whose root may belong to a tenant.
"""

from __future__ import annotations

import errno
import os
import stat
from typing import NamedTuple

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.client.paths import LINKS_MAX


class Resolved(NamedTuple):
    """A bucket's directory, and the directories that were searched on the way to it."""

    attr: Attr
    searched: list[Attr]

    def check(self, caller: Caller | None) -> None:
        """Raise EACCES unless the caller could reach the directory on a mount."""
        for directory in self.searched:
            access.may_enter(directory, caller)


async def resolve(files: Files, top: int, path: str, *, follow: bool = True) -> Resolved | None:
    """Find the directory at a path from a volume's root; None if there is none."""
    root = current = await files.getattr(top)
    searched: list[Attr] = []
    names, links = os.fsencode(path).split(b"/")[::-1], 0
    while names:
        name = names.pop()
        if not name or (name == b".." and current.ino == top):
            continue
        searched.append(current)
        try:
            attr = await files.lookup(current.ino, name)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR}:
                raise
            return None
        if attr.volume != root.volume:
            return None
        if stat.S_ISDIR(attr.mode):
            current = attr
            continue
        links += 1
        if not follow or not stat.S_ISLNK(attr.mode) or links > LINKS_MAX:
            return None
        if not all(map(_only_root_can_modify, searched)):
            return None
        names += attr.target.split(b"/")[::-1]
        current = root if attr.target.startswith(b"/") else current
    return Resolved(current, searched)


def _only_root_can_modify(directory: Attr) -> bool:
    return not directory.uid and not directory.mode & 0o022
