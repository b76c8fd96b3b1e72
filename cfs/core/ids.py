"""Identifier types and their bit layouts.

Inode number, 64 bits, top bit zero so that it fits every signed interface:

    bits 62..59  site    (16 sites)
    bits 58..47  shard   (4,096 shards)
    bits 46..0   serial  (per shard, never reused)

The root directory is inode 1: site 0, shard 0, serial 1. Segment id, 16 bytes: session (u64 big
endian) then sequence (u64 big endian); a session never reuses a sequence, the root group never
reuses a session, so a segment id is used once. Raft group 0 is the root group; shard *s* is Raft
group *s + 1*.

A segment's sequence:

    bits 63..56  storage class  (0 is the default class)
    bits 55..40  volume         (0 is the default volume)
    bits 39..0   counter        (per session, class and volume)

A key version, which every encrypted chunk carries, 32 bits:

    bits 31..16  volume
    bits 15..0   counter        (per volume, from 1)
"""

from __future__ import annotations

import functools
from typing import NewType

Ino = NewType("Ino", int)
ShardId = NewType("ShardId", int)
SiteId = NewType("SiteId", int)
GroupId = NewType("GroupId", int)
NodeId = NewType("NodeId", int)
SessionId = NewType("SessionId", int)
SegmentId = NewType("SegmentId", bytes)
ChunkId = NewType("ChunkId", bytes)
PlacementGroupId = NewType("PlacementGroupId", int)

SHARD_BITS = 12
SERIAL_BITS = 47
SHARD_COUNT_MAX = 1 << SHARD_BITS
SERIAL_MAX = (1 << SERIAL_BITS) - 1
SEGMENT_ID_BYTES = 16
CLASS_SHIFT = 56
CLASS_NUMBER_MAX = 255
VOLUME_SHIFT = 40
KEY_COUNTER_BITS = 16
DEFAULT_VOLUME = 0
ALL_VOLUMES = 0xFFFF
"""Not a volume: it stands for all in a scope, and marks the directory that holds their roots."""
FRAME_INDEX_BYTES_MAX = 28
"""The frame index of the largest chunk: a nonce and eight lengths (`cfs.core.data.frames`)."""
CHUNK_ID_BYTES = 32

ROOT_INO = Ino(1)
ROOT_GROUP = GroupId(0)

_SHARD_MASK = SHARD_COUNT_MAX - 1


def make_ino(site: SiteId, shard: ShardId, serial: int) -> Ino:
    """Pack an inode number; `serial` counts from 1 within its shard."""
    assert 0 < serial <= SERIAL_MAX
    assert 0 <= shard < SHARD_COUNT_MAX
    return Ino(site << (SHARD_BITS + SERIAL_BITS) | shard << SERIAL_BITS | serial)


def shard_of(ino: Ino) -> ShardId:
    """Return the metadata shard that owns an inode; routing needs no lookup."""
    return ShardId(ino >> SERIAL_BITS & _SHARD_MASK)


def serial_of(ino: Ino) -> int:
    """Return the per-shard serial number of an inode."""
    return ino & SERIAL_MAX


@functools.cache
def serial_start(shard: ShardId) -> int:
    """Return the number above which a shard counts its inodes, from feature level 6.

    Programs that keep 32 bits of an inode number must not confuse files of different shards. The
    start is the shard's number with its bits reversed, so that any count of shards divides the
    32-bit range evenly, within a factor of two. Shard 0 starts at 0.
    """
    return int(f"{shard:032b}"[::-1], 2)


def group_of(shard: ShardId) -> GroupId:
    """Return the Raft group that replicates a metadata shard."""
    return GroupId(shard + 1)


def shard_of_group(group: GroupId) -> ShardId:
    """Return the metadata shard that a Raft group replicates.

    The root group has none.
    """
    assert group > 0
    return ShardId(group - 1)


def make_segment_id(session: SessionId, sequence: int) -> SegmentId:
    """Pack a data segment id from its writer's session and that session's sequence number."""
    return SegmentId(session.to_bytes(8, "big") + sequence.to_bytes(8, "big"))


def segment_before(segment: bytes) -> bytes:
    """Return the cursor after which a listing continues with a given data segment.

    The id of all zeroes does occur: restored files refer to it for data that their backup lacks.
    """
    number = int.from_bytes(segment, "big")
    return (number - 1).to_bytes(len(segment), "big") if number else b""


def session_of_segment(segment: SegmentId) -> SessionId:
    """Return the client session that wrote a data segment."""
    return SessionId(int.from_bytes(segment[:8], "big"))


def sequence_of_segment(segment: SegmentId) -> int:
    """Return a data segment's sequence number within its writer's session."""
    return int.from_bytes(segment[8:], "big")


def class_of_segment(segment: bytes) -> int:
    """Return the number of the storage class in which a data segment was written."""
    return segment[8]


def volume_of_segment(segment: bytes) -> int:
    """Return the number of the volume whose chunks a data segment holds."""
    return int.from_bytes(segment[9:11], "big")


def in_volume(segment: bytes, volume: int) -> bytes:
    """Return a segment id with another volume, for the ids that stand for missing data."""
    return segment[:9] + volume.to_bytes(2, "big") + segment[11:]


def volume_of_key(key_version: int) -> int:
    """Return the number of the volume that an encryption key belongs to."""
    return key_version >> KEY_COUNTER_BITS


def chunk_key(chunk_id: bytes, key_version: int) -> bytes:
    """Return a chunk's name among all volumes. Clients choose ids, so an id alone is not one."""
    volume = key_version >> KEY_COUNTER_BITS
    return chunk_id + volume.to_bytes(2, "big") if volume else chunk_id


def counter_of_key(key_version: int) -> int:
    """Return the number of an encryption key within its volume, as operators see it."""
    return key_version & (1 << KEY_COUNTER_BITS) - 1


def first_key_version(volume: int) -> int:
    """Return the version of a volume's first encryption key."""
    return volume << KEY_COUNTER_BITS | 1
