"""Names snapshots by their time, which is how SMB clients ask for a previous version.

The gateway's mount shows these names in `.snapshots`, where Samba's `shadow_copy2` finds them.
"""

from __future__ import annotations

import time
from collections.abc import Container, Iterator, Sequence

from cfs.core.api.snapshots import Snapshot


def names_by_time(snapshots: Sequence[Snapshot], scopes: Container[int]) -> Iterator[str]:
    """Yield a distinct timestamp name for each snapshot, for SMB's Previous Versions.

    A snapshot whose second is taken gets the next free one.

    `scopes` holds the inodes of the shares and their ancestors. Other snapshots keep their names,
    which Samba ignores: it would show the snapshot of a share's subdirectory as an empty folder.
    """
    taken: set[int] = set()
    for snapshot in snapshots:
        second = snapshot.created_ms // 1000
        while second in taken:
            second += 1
        taken.add(second)
        token = time.strftime("@GMT-%Y.%m.%d-%H.%M.%S", time.gmtime(second))
        yield token if snapshot.scope in scopes else snapshot.name
