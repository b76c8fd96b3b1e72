"""Keeps symbolic links from leading Samba out of its mount, to the gateway's own files.

Samba resolves a share's path with realpath(3), which the mount option `nosymfollow` does not stop.
So the mount refuses to read any link that could climb more than `CLIMB_MAX` directories, and it
lies that deep in otherwise empty ones. The rule depends only on the link, so no rename defeats it.
"""

from __future__ import annotations

import errno
from pathlib import Path

from cfs.core.errors import FsError

CLIMB_MAX = 8
MOUNT = Path("mount", *"_" * CLIMB_MAX)
"""The mount point, relative to the gateway's runtime directory."""


def check_target(target: bytes) -> None:
    """Raise ELOOP unless a link is relative, with at most `CLIMB_MAX` `..`, all at its start.

    A `..` after a name could continue from where another link has climbed to. Samba treats
    ELOOP like a broken link, which it deletes with its folder.
    """
    names = [name for name in target.split(b"/") if name not in {b"", b"."}]
    climbs = names.count(b"..")
    if target.startswith(b"/") or climbs > CLIMB_MAX or b".." in names[climbs:]:
        raise FsError(errno.ELOOP)
