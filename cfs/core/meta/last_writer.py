"""Records which session has last changed a file's data or size, and since which data version.

A client that gets a lost WRITE lease back may not know the outcome of its last commits, or whether
its journal was replayed. This record tells it whether any other session has changed the file
(`cfs.core.leases.fate`). Below level 12 a change leaves no record.
"""

from __future__ import annotations

from msgspec.structs import replace

from cfs.core.meta.records import Inode


def changing(inode: Inode, session: int) -> Inode:
    """Return an inode whose data version a session is about to raise; 0 is an unknown session."""
    if inode.writer == session:
        return inode
    return replace(inode, writer=session, writer_since=inode.data_version if session else 0)


def own_since(inode: Inode, session: int) -> int:
    """Return the data version since which only a session has changed a file, or 0 if it has not."""
    return inode.writer_since if inode.writer == session else 0
