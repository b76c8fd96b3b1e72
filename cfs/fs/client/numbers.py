"""Encodes the inode numbers that gateways see for inodes in snapshots, and those for programs.

An inode in a snapshot has its own number, which is permanent and the same on every mount:

    bit 63       set
    bits 62..51  slot: the snapshot's epoch modulo 4096; the root group skips 0 and slots in use
    bits 50..39  shard
    bit 38       set for a local snapshot; those have 4096 slots of their own, numbered from 4096
    bits 37..0   serial

Slot 0 is the `.snapshots` entry of the directory with that shard and serial. Shards stay far below
2^38 inodes; an inode with a higher serial is inaccessible in snapshots.

Programs get `reported` numbers as `st_ino`, which must stay distinct when JavaScript rounds them to
53 bits, or an archive format keeps the low 32. A live inode of the first 64 shards keeps its
number. The others use bits that no serial reaches:

    live         bits 52..47 and 45..40  shard, low and high bits
                 bit 39                  renumbered
                 bits 38..0              serial; if renumbered, the shard's start minus the serial

    in snapshot  bit 46                  set
                 bits 52..47 and 45      shard, low bits and bit 6
                 bits 44..33             slot
                 bit 32                  renumbered
                 bits 31..0              the serial as above, plus a multiple of the slot

Only an inode from before `serial_start` applied is *renumbered*: always in a snapshot, but in the
live tree only on request, because programs remember inode numbers. What does not fit is reported as
it is.
"""

from __future__ import annotations

import errno

from cfs.core.api.snapshots import is_local
from cfs.core.errors import FsError
from cfs.core.ids import SERIAL_BITS, Ino, ShardId, serial_of, serial_start, shard_of

SNAPSHOT_BIT = 1 << 63
SLOTS = 1 << 12
_SHARD_SHIFT = 39
_SERIAL_BITS = 38
_SHARD_MASK = (1 << 12) - 1
_LOW = (1 << 32) - 1
_IN_SNAPSHOT, _RENUMBERED = 1 << 46, 1 << 39
_REPORTED_END = 1 << 53
_SLOT_STEP = 0x9E3779B1
"""The 32-bit range divided by the golden ratio, which spreads any run of slots evenly."""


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

    The id is (shard, serial). `number` may be an `st_ino`.
    """
    number = inode_of(number)
    ino = live_ino(number, 0) if number >= SNAPSHOT_BIT else number
    return shard_of(Ino(ino)), serial_of(Ino(ino))


def reported(ino: int, *, renumber: bool = False) -> int:
    """Return the `st_ino` of an inode; `renumber` includes the live inodes from before level 6."""
    if ino < _REPORTED_END and not renumber:
        return ino
    if ino >= SNAPSHOT_BIT:
        return _reported_in_snapshot(ino)
    shard, serial = shard_of(Ino(ino)), serial_of(Ino(ino))
    if serial >= _RENUMBERED or ino >> SERIAL_BITS != shard:
        return ino
    if renumber and serial <= (start := serial_start(shard)):
        serial = _RENUMBERED | start - serial
    return (shard & 63) << SERIAL_BITS | shard >> 6 << 40 | serial


def _reported_in_snapshot(ino: int) -> int:
    slot, (shard, serial) = slot_of(ino), identity(ino)
    start = serial_start(ShardId(shard))
    if slot >= SLOTS or shard >= 128 or serial - start > _LOW:
        return ino
    is_old = serial <= start
    low = ((start - serial if is_old else serial) + (slot + 1) * _SLOT_STEP) & _LOW
    high = (shard & 63) << SERIAL_BITS | _IN_SNAPSHOT | shard >> 6 << 45
    return high | slot << 33 | is_old << 32 | low


def inode_of(number: int) -> int:
    """Return the inode number behind an `st_ino` of any mount: the inverse of `reported`."""
    if number >= _REPORTED_END:
        return number
    shard = number >> SERIAL_BITS
    if not number & _IN_SNAPSHOT:
        shard |= (number >> 40 & 63) << 6
        serial = number & (_RENUMBERED - 1)
        if number & _RENUMBERED:
            serial = serial_start(ShardId(shard)) - serial
        return shard << SERIAL_BITS | serial
    shard |= (number >> 45 & 1) << 6
    slot, start = number >> 33 & (SLOTS - 1), serial_start(ShardId(shard))
    low = (number - (slot + 1) * _SLOT_STEP) & _LOW
    serial = (start - low) & _LOW if number >> 32 & 1 else start + ((low - start) & _LOW)
    return snapshot_ino(slot, shard << SERIAL_BITS | serial)
