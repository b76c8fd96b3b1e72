"""Lists an inode's leases, locks, waiters and handovers, for `cfs explain` and the console."""

from __future__ import annotations

import stat
from collections import Counter
from collections.abc import Iterator

import trio

from cfs.core import lock_hosts
from cfs.core.api import meta
from cfs.core.api.insight import (
    Contended,
    ContendedInode,
    GetHoldersReply,
    HandoverInfo,
    HolderInfo,
    WaiterInfo,
)
from cfs.core.api.locking import BLANKET
from cfs.core.meta import file_locks, read
from cfs.core.meta.conflict import touched
from cfs.fs.meta.shard.leader import ShardLeader

WAITERS_MAX = 100
"""The most waiters that are reported for one inode."""
STUCK_S = 1.0
"""The wait from which an inode is contended even if it does not change hands."""

_Wait = tuple[float, int, str]
"""The start of a wait, the session, and what it wants."""


def contended(leader: ShardLeader, limit: int) -> Contended:
    """Report the inodes with the longest waits and the most handovers, except unlinked ones."""
    waits = _waits(leader)
    horizon = trio.current_time() - STUCK_S
    stuck = sorted((min(queue), ino) for ino, queue in waits.items() if min(queue)[0] < horizon)
    found = [
        ContendedInode(
            ino=ino, is_directory=stat.S_ISDIR(inode.mode), held=_report(leader, ino, waits)
        )
        for ino in {*(ino for _, ino in stuck[:limit]), *leader.contention.busiest(2 * limit)}
        if (inode := read.inode(leader.group.state, ino)) is not None and inode.nlink
    ]
    found.sort(key=lambda inode: inode.held.rank, reverse=True)
    return Contended(inodes=tuple(found[:limit]))


def holders(leader: ShardLeader, ino: int) -> GetHoldersReply:
    """Report the clients with leases or locks on an inode, and why a read of it would wait."""
    return _report(leader, ino, _waits(leader))


def _report(leader: ShardLeader, ino: int, queues: dict[int, list[_Wait]]) -> GetHoldersReply:
    state, table = leader.group.state, leader.table
    held: dict[int, list[str]] = {}
    for session in table.of(ino).readers:
        held.setdefault(session, []).append("READ lease")
    for session in table.openers(ino):
        held.setdefault(session, []).append("open")
    waits: list[str] = []
    writer = read.write_lease(state, ino)
    is_idle = writer is not None and read.is_suspended(state, writer, ino)
    if writer is not None:
        held.setdefault(writer, []).append("suspended WRITE lease" if is_idle else "WRITE lease")
    for flock in (False, True):
        kind = "flock" if flock else "POSIX lock"
        for lock in file_locks.holders(state, ino, flock=flock):
            pid = lock.pid & 0xFFFF_FFFF  # the rest is a mark of the NFS gateway
            description = kind if flock else f"{kind} {lock.start}-{lock.end} of pid {pid}"
            if lock.owner == BLANKET:
                description = f"{kind}s granted by the client itself"
            held.setdefault(lock.session, []).append(description)
    names = {session: name for session in held if (name := _name(leader, session))}
    if writer is not None and not is_idle:
        name = names.get(writer, f"session {writer}")
        waits.append(f"{name} holds the WRITE lease: others wait until it has flushed its writes")
    if locked := read.locked(state, ino):
        waits.append(
            f"transaction {locked[0].hex()[:16]} is in progress (coordinated by shard {locked[1]})"
        )
    waits += [
        f"a lease of {names.get(session, session)} is being recalled"
        for session in held
        if leader.recalls.running(session, ino)
    ]
    now = trio.current_time()
    return GetHoldersReply(
        holders=tuple(
            HolderInfo(
                session=session,
                name=names.get(session, ""),
                holds=", ".join(descriptions),
                silent_s=now - entry.heard_at() if (entry := table.sessions.get(session)) else -1.0,
            )
            for session, descriptions in sorted(held.items())
        ),
        waits=tuple(waits),
        waiters=tuple(
            WaiterInfo(session=s, name=_name(leader, s), wants=wants, waited_s=now - since)
            for since, s, wants in sorted(queues.get(ino, ()))[:WAITERS_MAX]
        ),
        handovers=tuple(_handovers(leader, ino)),
    )


def _waits(leader: ShardLeader) -> dict[int, list[_Wait]]:
    """Return the clients' requests that are in progress, by inode."""
    waits: dict[int, list[_Wait]] = {}
    for request in leader.contention.requests.values():
        wanted = dict.fromkeys(request.inos if request.session else (), "read access")
        for op in request.ops:
            if isinstance(op, meta.Acquire):
                wanted[op.ino] = "WRITE lease"
            elif not isinstance(op, meta.Commit):  # its sender has the lease
                inos = touched(leader.group.state, op).inos
                wanted |= dict.fromkeys(inos, f"change ({type(op).__struct_config__.tag})")
        for ino, wants in wanted.items():
            waits.setdefault(ino, []).append((request.since, request.session, wants))
    for waiter in leader.locks.waiters():
        wants = "flock" if waiter.flock else f"POSIX lock {waiter.start}-{waiter.end}"
        waits.setdefault(waiter.ino, []).append((waiter.since, waiter.session, wants))
    return waits


def _handovers(leader: ShardLeader, ino: int) -> Iterator[HandoverInfo]:
    leases: Counter[int] = Counter()
    locks: Counter[int] = Counter()
    for handover, count in leader.contention.handovers(ino).items():
        (locks if handover.is_lock else leases)[handover.session] += count
    for session, _ in (leases + locks).most_common():
        name = _name(leader, session)
        yield HandoverInfo(session=session, name=name, leases=leases[session], locks=locks[session])


def _name(leader: ShardLeader, session: int) -> str:
    if lock_hosts.is_host(session):
        return lock_hosts.describe(session)
    record = read.session(leader.group.state, session)
    return "" if record is None else record.name
