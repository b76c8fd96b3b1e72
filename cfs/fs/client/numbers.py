"""Encodes the inode numbers that gateways see for inodes in snapshots.

An inode in a snapshot has its own number, which is permanent and the same on every mount:

    bit 63       set
    bits 62..51  slot: the snapshot's epoch modulo 4096; the root group skips 0 and slots in use
    bits 50..39  shard
    bit 38       set for a local snapshot; those have 4096 slots of their own, numbered from 4096
    bits 37..0   serial

Slot 0 is the `.snapshots` entry of the directory with that shard and serial. Shards stay far below
2^38 inodes; an inode with a higher serial is inaccessible in snapshots.
"""

from __future__ import annotations

import errno

from cfs.core.api.snapshots import is_local
from cfs.core.errors import FsError
from cfs.core.ids import SERIAL_BITS, Ino, serial_of, shard_of

SNAPSHOT_BIT = 1 << 63
SLOTS = 1 << 12
_SHARD_SHIFT = 39
_SERIAL_BITS = 38
_SHARD_MASK = (1 << 12) - 1


def snapshot_ino(slot: int, ino: int) -> int:
    """Return the number of an inode within a snapshot. Raises EOVERFLOW."""
    serial = serial_of(Ino(ino))
    if serial >> _SERIAL_BITS:
        raise FsError(
            errno.EOVERFLOW, f"inode {ino}: the number is too large for access through a snapshot"
        )
    local, slot = divmod(slot, SLOTS)
    return (
        SNAPSHOT_BIT
        | slot << 51
        | shard_of(Ino(ino)) << _SHARD_SHIFT
        | local << _SERIAL_BITS
        | serial
    )


def slot_of_epoch(epoch: int) -> int:
    """Convert a snapshot's sequence number (epoch) to the id embedded in its inode numbers."""
    return epoch % SLOTS + (SLOTS if is_local(epoch) else 0)


def check_not_snapshot(*inos: int) -> None:
    """Raise EROFS if any of the inodes belongs to a snapshot."""
    if any(ino >= SNAPSHOT_BIT for ino in inos):
        raise FsError(errno.EROFS, "snapshots are read-only")


def slot_of(number: int) -> int:
    """Return the bit field of an inode number that identifies its snapshot."""
    return (number >> 51 & (SLOTS - 1)) + (number >> _SERIAL_BITS & 1) * SLOTS


def live_ino(number: int, site: int) -> int:
    """Return the live inode number that corresponds to a snapshot inode number."""
    shard = number >> _SHARD_SHIFT & _SHARD_MASK
    return site << (SERIAL_BITS + 12) | shard << SERIAL_BITS | number & ((1 << _SERIAL_BITS) - 1)


def identity(number: int) -> tuple[int, int]:
    """Return an id of an inode that is the same in all snapshots and the live file system.

    The id is (shard, serial).
    """
    ino = live_ino(number, 0) if number >= SNAPSHOT_BIT else number
    return shard_of(Ino(ino)), serial_of(Ino(ino))
