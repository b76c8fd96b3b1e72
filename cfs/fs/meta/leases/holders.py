"""Lists an inode's leases and locks, and anything blocking a read, for `cfs explain`."""

from __future__ import annotations

import trio

from cfs.core import lock_hosts
from cfs.core.api.insight import GetHoldersReply, HolderInfo
from cfs.core.api.locking import BLANKET
from cfs.core.meta import file_locks, read
from cfs.fs.meta.shard.leader import ShardLeader


def holders(leader: ShardLeader, ino: int) -> GetHoldersReply:
    """Report the clients with leases or locks on an inode, and why a read of it would wait."""
    state, table = leader.group.state, leader.table
    held: dict[int, list[str]] = {}
    for session in table.readers(ino, 0):
        held.setdefault(session, []).append("READ lease")
    for session in table.openers(ino):
        held.setdefault(session, []).append("open")
    waits: list[str] = []
    writer = read.write_lease(state, ino)
    if writer is not None:
        held.setdefault(writer, []).append("WRITE lease")
    for flock in (False, True):
        kind = "flock" if flock else "POSIX lock"
        for lock in file_locks.holders(state, ino, flock=flock):
            description = kind if flock else f"{kind} {lock.start}-{lock.end} of pid {lock.pid}"
            if lock.owner == BLANKET:
                description = f"{kind}s granted by the client itself"
            held.setdefault(lock.session, []).append(description)
    names = {s: record.name for s in held if (record := read.session(state, s)) is not None}
    names |= {host: lock_hosts.describe(host) for host in held if lock_hosts.is_host(host)}
    if writer is not None:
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
                silent_s=now - entry.renewed_at if (entry := table.sessions.get(session)) else -1.0,
            )
            for session, descriptions in sorted(held.items())
        ),
        waits=tuple(waits),
    )
