"""Measures the space and quota that parked sessions keep, so that reports can name them.

A parked session keeps the removed files that it has open, and the quota that it has reserved for
the files that it was writing. Both count against quotas, and no path shows them.
"""

from __future__ import annotations

import stat
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import trio

from cfs.core.api.quota import Domain
from cfs.core.api.session import KeptSpace
from cfs.core.kv import Reader
from cfs.core.meta import quota, read
from cfs.fs.kv.prefetch import restarting

ROWS_MAX = 256
"""The most rows that a shard reports; the largest come first."""
_READ_AT_ONCE = 256


class Holdings(NamedTuple):
    """The inodes through which a session may keep space."""

    removed: frozenset[int]
    leased: frozenset[int]


class _Measured(NamedTuple):
    inos: Holdings
    files: Counter[tuple[Domain, ...]]
    bytes: Counter[tuple[Domain, ...]]


class KeptSpaces:
    """The space that the parked sessions of one shard keep, as of its leader's last sweep."""

    def __init__(self) -> None:
        self.rows: tuple[KeptSpace, ...] = ()
        self._measured: dict[int, _Measured] = {}

    async def measure(
        self, state: Reader, sessions: Iterable[tuple[int, str, float, Holdings]]
    ) -> None:
        """Take each session with its client, its silence and the inodes that may keep space.

        The inodes are read again only if their sets have changed.
        """
        measured: dict[int, _Measured] = {}
        rows: list[KeptSpace] = []
        for session, client, silent_s, inos in sessions:
            found = self._measured.get(session)
            if found is None or found.inos != inos:
                found = await _measure(state, inos)
            measured[session] = found
            rows += (
                KeptSpace(
                    session=session,
                    client=client,
                    silent_s=int(silent_s),
                    domains=domains,
                    files=files,
                    bytes=found.bytes[domains],
                )
                for domains, files in found.files.items()
            )
        self._measured = measured
        self.rows = tuple(sorted(rows, key=lambda row: -row.bytes)[:ROWS_MAX])


async def _measure(state: Reader, inos: Holdings) -> _Measured:
    found, ordered = _Measured(inos, Counter(), Counter()), sorted(inos.removed | inos.leased)
    for start in range(0, len(ordered), _READ_AT_ONCE):
        await trio.lowlevel.checkpoint()
        for domains, size in await restarting(_kept, state, ordered[start : start + _READ_AT_ONCE]):
            found.files[domains] += 1
            found.bytes[domains] += size
    return found


def _kept(state: Reader, inos: list[int]) -> list[tuple[tuple[Domain, ...], int]]:
    """Return the quota domains and the bytes of each removed file, and of each reservation."""
    kept = []
    for ino in inos:
        inode = read.inode(state, ino)
        if inode is None or inode.trashed or not stat.S_ISREG(inode.mode):
            continue
        size = max(inode.size, inode.charged) - (inode.size if inode.nlink else 0)
        if size or not inode.nlink:
            kept.append((quota.domains(inode), size))
    return kept
