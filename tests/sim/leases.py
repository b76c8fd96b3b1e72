"""Checks before every step of a client that each lease which it trusts is on record.

WRITE must be in the shard's state. READ must be in its leader's table, unless WRITE covers it or
the leader still waits for the session to reassert its leases. A lease under which the client may
make changes must not be on record as suspended.

From level 9 a loss without a rival is a violation too. A leader may revoke a lock only on a file
that another client has tried to lock, and may not expire the session of a running client.

A request that does not wait may be refused a lock only if another owner has held or requested one
meanwhile. A dead client may have, and so may one whose blanket lock a fault keeps on record.
"""

from __future__ import annotations

import errno
import math
from collections import defaultdict
from functools import partial
from typing import Any

from cfs.core import levels
from cfs.core.errors import FsError
from cfs.core.meta import commands, read
from tests.sim.engine import CURRENT, before_each_step


class LeaseWatch:
    """Compares the leases of a simulated cluster's clients with the records of its shards."""

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._clients: dict[Any, tuple[Any, Any]] = {}
        """The process and the client of each machine."""
        self._leaders: dict[int, tuple[Any, Any, Any]] = {}
        """The machine, process and leader of each shard's latest term."""
        self._writers: dict[int, tuple[int, dict[int, int | None]]] = {}
        """For each shard, a log index and the holders of WRITE that were looked up at it."""
        self._suspensions: dict[tuple[int, int], tuple[int, set[int]]] = {}
        """For each shard and session, a log index and the leases that were suspended at it."""
        self._lockers: defaultdict[int, set[int]] = defaultdict(set)
        """The sessions that have tried to lock each inode."""
        self._requests: dict[tuple[Any, int, tuple[bool, int]], bool] = {}
        """By client, inode and owner, whether a running request for a lock has had a rival."""
        self._all: list[tuple[Any, Any]] = []
        """The process and the client of every client that has ever run."""
        before_each_step(self._step)

    def add(self, machine: Any, files: Any) -> None:
        """Watch the client that a machine has started."""
        self._clients[machine] = machine.life, files.client
        self._all.append(self._clients[machine])
        files.setlk = partial(self._setlk, files.client, files.setlk)

    async def _setlk(
        self, client: Any, setlk: Any, ino: int, owner: int, *lock: int, **options: Any
    ) -> None:
        request = client, ino, (options.get("flock", False), owner)
        self._requests[request] = self._has_rival(*request)
        is_checked = not options["wait"] and client.session.level() >= levels.CLOSING_LOCKS
        try:
            await setlk(ino, owner, *lock, **options)
        except FsError as error:
            if is_checked and error.errno == errno.EAGAIN:
                self._cluster.trace.counts["lock refusals checked"] += 1
                if not self._requests.get(request, True):
                    self._cluster.watch.violate(f"a lock was refused without a holder: {error}")
            raise
        finally:
            self._requests.pop(request, None)

    def _has_rival(self, asker: Any, ino: int, owner: tuple[bool, int]) -> bool:
        has_faults = any(name.startswith("fault ") for name in self._cluster.trace.counts)
        for life, client in self._all:
            is_blocking = has_faults and client is not asker and client.locks.has_state(ino)
            records = client.locks.of(ino).items()
            others = (record for key, record in records if (client, key) != (asker, owner))
            is_gone = not life.alive or client.session._stopped
            if is_blocking or any(record.ranges or record.busy for record in others):
                return True
            if is_gone and client.session.id in self._lockers[ino]:
                return True
        return False

    def _step(self, task: Any) -> None:
        machine = task.context.get(CURRENT)
        if machine is None:
            return
        if machine.role == "meta" and machine.node is not None:
            for shard, (leader, _) in machine.node.service._shard_leaders.items():
                if shard not in self._leaders or leader.term > self._leaders[shard][2].term:
                    self._leaders[shard] = machine, machine.life, leader
                    revocations = leader.revocations
                    revocations._propose = partial(self._propose, leader, revocations._propose)
        elif machine in self._clients:
            life, client = self._clients[machine]
            for request in [r for r, has_rival in self._requests.items() if not has_rival]:
                self._requests[request] = self._has_rival(*request)
            if life.alive and not client.session._stopped:
                self._check(machine, client)

    async def _propose(self, leader: Any, propose: Any, *batch: Any) -> Any:
        for command in batch if leader.level >= levels.SILENT_SESSIONS else ():
            if self._lacks_rival(leader, command):
                self._cluster.watch.violate(f"a loss without a rival: {command}")
            self._cluster.trace.counts[f"proposed {type(command).__name__}"] += 1
        return await propose(*batch)

    def _lacks_rival(self, leader: Any, command: Any) -> bool:
        match command:
            case commands.RevokeLeases(session=session):
                return not all(leader.recalls.running(session, ino) for ino in command.inos)
            case commands.RevokeLocks(session=session):
                return not self._lockers[command.ino] - {session}
            case commands.ExpireSession(session=session):
                entry = leader.table.sessions.get(session)
                if entry is not None and entry.peer.hung_up_at < math.inf:
                    return False
                return any(
                    life.alive and client.session.id == session and not client.session._stopped
                    for life, client in self._clients.values()
                    if client.limits.serves_programs
                )
        return False

    def _check(self, machine: Any, client: Any) -> None:
        now, session = machine.monotonic.read(self._cluster.clock.now), client.session.id
        leaders = {
            shard: leader
            for shard, (host, life, leader) in self._leaders.items()
            if life.alive and leader.group.is_leader and not host.corrupted
            if leader.term == leader.group.term
            if (state := client.session.shard_state(shard)) and now < state.trust_until
        }
        self._cluster.trace.counts["steps with leases checked"] += 1
        for ino, inode in client.inodes.items():
            if inode.locks:
                self._lockers[ino].add(session)
            leader = leaders.get(inode.shard)
            if leader is None or not inode.modes or inode.local_only:
                continue
            if inode.writable and ino in self._suspended(leader, session):
                self._cluster.watch.violate(
                    f"{machine.name} may change inode {ino} under a suspended lease"
                )
                del self._clients[machine]
                return
            table = leader.table
            is_read = session in table.of(ino).readers or session in table.unasserted
            if (is_read and not inode.writable) or self._writer(leader, ino) == session:
                continue
            if read.inode(leader.group.state, ino) is not None:  # else its leases went with it
                mode = "WRITE" if inode.writable else "READ"
                self._cluster.watch.violate(
                    f"{machine.name} trusts a {mode} lease on inode {ino} that is not on record"
                )
                del self._clients[machine]
                return

    def _suspended(self, leader: Any, session: int) -> set[int]:
        state, key = leader.group.state, (leader.shard, session)
        index, inos = self._suspensions.get(key, (0, set()))
        if index != leader.group.applied:
            held = read.leases_of(state, session)
            inos = {ino for ino in held if read.is_suspended(state, session, ino)}
            self._suspensions[key] = leader.group.applied, inos
            self._cluster.trace.counts["states with suspended leases"] += bool(inos)
        return inos

    def _writer(self, leader: Any, ino: int) -> int | None:
        index, writers = self._writers.get(leader.shard, (0, {}))
        if index != leader.group.applied:
            writers = {}
            self._writers[leader.shard] = leader.group.applied, writers
        if ino not in writers:
            writers[ino] = read.write_lease(leader.group.state, ino)
        return writers[ino]
