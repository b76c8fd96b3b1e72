"""Operations that acquire and release WRITE leases and reserve inode numbers."""

from __future__ import annotations

import msgspec


class Acquire(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="acquire"):
    """Acquire the WRITE lease on an inode, after other client sessions' leases are recalled.

    Also acquires the inodes in `more` that other sessions do not lease or release promptly. Returns
    the inodes now held. Raises ENOENT if `ino` no longer exists.
    """

    ino: int
    more: tuple[int, ...] = ()


class Release(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="release"):
    """Release WRITE leases, or downgrade them to READ, which the leader tracks.

    Leases that are not held are ignored.
    """

    inos: tuple[int, ...]


class ReserveInos(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="reserve"):
    """Reserve consecutive inode numbers of this shard; unused ones are lost. Raises EINVAL."""

    count: int
