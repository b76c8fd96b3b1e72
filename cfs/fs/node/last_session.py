"""Remembers the session of a client directory's mount across a restart of its machine.

After a power failure the shard leaders cannot tell a dead mount from a stalled one, and would keep
its files and locks from everybody for the grace period. A directory has one mount daemon at a time,
so the next daemon knows that its predecessor is gone, and tells them (`meta.Renew`).
"""

from __future__ import annotations

from pathlib import Path

from cfs.fs.disk.whole import write_whole
from cfs.net.log import LOG

FILE_NAME = "run.session"


def succeed(directory: Path, session: int) -> int:
    """Record a mount's session durably; return that of the mount before it, or 0."""
    path = directory / FILE_NAME
    try:
        earlier = int(path.read_text())
    except (OSError, ValueError):
        earlier = 0
    if earlier == session:  # this daemon continues it
        return 0
    try:
        write_whole(path, b"%d\n" % session, mode=0o644)
    except OSError as error:
        LOG.warning("session_not_recorded", path=str(path), error=str(error))
    return earlier if 0 < earlier < 1 << 63 else 0
