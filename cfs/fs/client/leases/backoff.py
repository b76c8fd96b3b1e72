"""Exponential backoff before requesting a recalled lease again.

It keeps two clients that work on one directory or file from constantly recalling each other's
lease.
"""

from __future__ import annotations

import trio

from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.limits import Limits


def start_backoff(inode: Inode, limits: Limits) -> None:
    """Start or extend the backoff for an inode that another client wants or holds."""
    now = trio.current_time()
    until, pause_s = inode.backoff
    again = pause_s and now - until < 4 * pause_s
    longest = limits.delegate_pause_max_s
    pause_s = min(2 * pause_s, longest) if again else limits.delegate_pause_s
    inode.backoff = now + pause_s, pause_s
    inode.uses = 0


def in_backoff(inode: Inode) -> bool:
    """Return whether an inode is in its lease backoff period."""
    return trio.current_time() < inode.backoff[0]
