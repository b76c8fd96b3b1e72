"""Moves files for fsspec's `mv`, by renames alone, so that nothing is lost or changes its owner."""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Sequence

from cfs.fs.api.blocking import Client

Move = tuple[str, str]
"""A source path and its new path."""


def check(moves: Sequence[Move]) -> None:
    """Refuse moves that would replace each other's files, or put a directory into itself."""
    waiting, filled = {source for source, _ in moves}, set()
    for source, target in moves:
        waiting.discard(source)
        if target.startswith(source.rstrip("/") + "/"):
            raise OSError(errno.EINVAL, "cannot move a directory into itself", source, None, target)
        if target in waiting or target in filled:
            message = "the move would replace another file that is being moved"
            raise OSError(errno.EEXIST, message, source, None, target)
        filled.add(target)


def move(client: Client, source: str, target: str, *, merge: bool) -> None:
    """Rename a path. With `merge`, a directory joins an existing one, entry by entry."""
    try:
        client.rename(source, target)
    except OSError as error:
        if error.errno == errno.EXDEV:
            message = f"{os.strerror(error.errno)} (a quota lies between them: copy, then remove)"
            raise OSError(error.errno, message, source, None, target) from None
        if not merge or error.errno != errno.ENOTEMPTY or not is_directory(client, source):
            raise
        for name in client.listdir(source):
            move(client, posixpath.join(source, name), posixpath.join(target, name), merge=True)
        client.rmdir(source)


def is_directory(client: Client, path: str) -> bool:
    """Return whether a path is a directory, and not a link to one. Raises if it is missing."""
    return stat.S_ISDIR(client.stat(path, follow_symlinks=False).st_mode)


def outermost(paths: Sequence[str]) -> list[str]:
    """Leave out the paths that lie below another one, and so move with it."""
    known = set(paths)
    return [
        path
        for path in paths
        if not any(path[:at] in known for at, character in enumerate(path) if character == "/")
    ]
