"""Names the owners of NFS locks.

Linux numbers its lock owners separately for each server address, so two processes that mounted
through two addresses send the same number. From feature level 7, the upper 32 bits of a stored
owner therefore hold the address that was called. Locks that were taken before have none, and their
owners must still be able to convert and release them.
"""

from __future__ import annotations

import zlib
from ipaddress import IPv4Address, ip_address

from msgspec.structs import replace

from cfs.core.api.locking import Lock, LockHolder
from cfs.fs.client.host_locks import HostLocks
from cfs.net.tasks import run_all

NUMBER_MASK = 0xFFFF_FFFF


def owner_at(number: int, local: str) -> int:
    """Return the stored owner for a client's owner number and the address that it called."""
    address = ip_address(local)
    if isinstance(address, IPv4Address):
        return int(address) << 32 | number
    return (zlib.crc32(address.packed) | 0xF000_0000) << 32 | number  # no IPv4 unicast address


def older(op: Lock) -> Lock:
    """Return an operation with the owner that it had below feature level 7."""
    return replace(op, owner=op.owner & NUMBER_MASK)


def is_older_self(op: Lock, holder: LockHolder | None) -> bool:
    """Return whether a conflicting lock is the requester's own, from below feature level 7."""
    own = op.host, op.owner & NUMBER_MASK
    return holder is not None and op.owner > NUMBER_MASK and (holder.session, holder.owner) == own


async def take(locks: HostLocks, op: Lock) -> Lock | None:
    """Try to take a lock; return None if that succeeded, or else the operation to wait with."""
    if await locks.set(op):
        return None
    if op.owner > NUMBER_MASK and is_older_self(op, await locks.conflict(op)):
        return await take(locks, older(op))
    return op


async def release(locks: HostLocks, op: Lock) -> None:
    """Apply an unlock under both forms of its owner; they are sent together."""
    await run_all(locks.set, {op, older(op)})
