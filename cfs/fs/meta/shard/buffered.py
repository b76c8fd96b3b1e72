"""Makes clients commit the changes that they have buffered in a volume, for a snapshot.

A client can have such changes wherever it holds a WRITE lease, so those leases are recalled. It
answers a recall only when all its inodes are stored, and others wait for them meanwhile. So no
recall spans volumes, and one that is not answered is repeated for each inode alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from cfs.core.errors import Refused
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import read, visibility
from cfs.fs.kv.prefetch import is_cold, restarting
from cfs.fs.meta.leases.leases import LeaseTable
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.replicas.host import Group
from cfs.net.tasks import run_all

LEASES_AT_ONCE = 512
SESSIONS_AT_ONCE = 256
SINGLE_RECALLS_AT_ONCE = 32
NAMED_MAX = 8


class BufferedChanges:
    """The WRITE leases of one metadata shard, by volume; `ALL_VOLUMES` stands for all."""

    def __init__(self, group: Group, table: LeaseTable, recalls: Recalls) -> None:
        self._group = group
        self._table = table
        self._recalls = recalls

    def any_in(self, volume: int) -> int | None:
        """Return an inode of a volume on which a client may have buffered changes."""
        inos = (ino for session in self._sessions() for _, ino in self._leases(session, volume))
        return next(inos, None)

    async def flush(self, volume: int, late: dict[int, str]) -> None:
        """Wait until each lease in a volume has been returned once; new ones may be granted.

        A cancelled call leaves in `late` the clients for which it was waiting, by session.
        """
        names = self._sessions()

        async def flush_session(session: int) -> None:
            if is_cold():
                leased = await restarting(read.leases_of, self._group.state, session)
                await self._recalls.rehearse(leased)
            by_volume: dict[int | None, list[int]] = defaultdict(list)
            for found, ino in self._leases(session, volume):
                by_volume[found].append(ino)
            if by_volume:
                late[session] = names[session]
            await run_all(lambda inos: self._recall(session, inos), by_volume.values())
            late.pop(session, None)

        await run_all(flush_session, names, at_once=SESSIONS_AT_ONCE)

    def refusal(self, late: dict[int, str]) -> Refused:
        """Return the error for a flush that has timed out, which names some `late` sessions."""
        names = []
        for session, name in sorted(late.items())[:NAMED_MAX]:
            entry = self._table.sessions.get(session)
            is_cut_off = entry is not None and entry.failing_since
            cause = ", which cannot reach the storage nodes" if is_cut_off else ""
            names.append(f"{name} (session {session}){cause}")
        which = f": {', '.join(names)}" if names else ""
        return Refused(
            f"a client has not stored its changes in time{which}: check its link, run cfs status "
            "to see whether its storage class has a problem, and try again"
        )

    async def _recall(self, session: int, inos: list[int]) -> None:
        def is_held(ino: int) -> bool:
            return read.write_lease(self._group.state, ino) == session

        async def recall_alone(ino: int) -> None:
            while is_held(ino):
                await self._recalls.try_recall((ino,))

        left: list[int] = []
        for start in range(0, len(inos), LEASES_AT_ONCE):
            batch = list(filter(is_held, inos[start : start + LEASES_AT_ONCE]))
            await self._recalls.try_recall(batch)
            left += filter(is_held, batch)
        await run_all(recall_alone, left, at_once=SINGLE_RECALLS_AT_ONCE)

    def _sessions(self) -> dict[int, str]:
        return {s: one.name for s, one in read.sessions(self._group.state).items() if one.open}

    def _leases(self, session: int, volume: int) -> Iterator[tuple[int | None, int]]:
        """Yield the volume and the inode of each of a session's leases in `volume`."""
        state, entry = self._group.state, self._table.sessions.get(session)
        scope = ALL_VOLUMES if entry is None else entry.peer.scope.volume
        if volume in {scope, ALL_VOLUMES} or scope == ALL_VOLUMES:
            for ino in read.leases_of(state, session):
                found = visibility.volume_of(state, ino) if scope == ALL_VOLUMES else scope
                if volume in {found, ALL_VOLUMES}:
                    yield found, ino
