"""Reads the attributes of a delegated directory after a flush, instead of recalling the delegation.

Each read has a flush of its own, so it sees every operation that was complete when it arrived. The
reader gets no lease on the directory, but the newest file with a lease on that. If the holder
refuses or is slow, the read recalls it as usual. See `docs/design/compound-requests.md`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from cfs.core.api import meta
from cfs.core.api.methods import CLIENT_RECALL
from cfs.core.errors import CfsError, FsError
from cfs.core.meta import read
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.shard import lookups
from cfs.fs.meta.shard.leader import MustWaitError, ShardLeader

FLUSH_S = 1.0
"""How long a read waits for a flush before it recalls the delegation."""


class FlushingRead:
    """One `GetAttr` that has `flushes` set."""

    def __init__(
        self, leader: ShardLeader, session: Session, request: meta.GetAttr, volume: int | None
    ) -> None:
        self._leader = leader
        self._session = session
        self._request = request
        self._volume = volume
        self._asked: int | None = None
        """The session that was asked to flush."""
        self._newest = b""
        """Its answer; empty unless it has flushed."""

    def now(self) -> meta.GetAttrReply | None:
        """Return the reply, or None if this is an ordinary read. Raises MustWaitError."""
        leader, ino = self._leader, self._request.ino
        writer = read.write_lease(leader.group.state, ino)
        if writer is None or leader.locked(ino):
            return None
        if self._asked is None and self._is_worth_asking(writer):
            raise MustWaitError(task=partial(self._flush, writer))
        flushed = self._asked if self._newest else None
        if not leader.table.of(ino).is_flushed(writer, flushed):
            return None
        attr = read.attr(leader.group.state, ino)
        return meta.GetAttrReply(at=leader.group.applied, attr=attr, lease=0, newest=self._file())

    def _is_worth_asking(self, writer: int) -> bool:
        """Return False also if there are other writers, which a kept delegation would delay."""
        leader, ino = self._leader, self._request.ino
        may_flush = leader.table.of(ino).may_flush(self._session.session, writer)
        return may_flush and leader.turns.is_only_writer(writer, ino)

    async def _flush(self, writer: int) -> None:
        leader, ino = self._leader, self._request.ino
        self._asked = writer
        holder = leader.table.sessions.get(writer)
        if holder is None or holder.trusted_until() <= trio.current_time():
            return
        message = meta.Recall(shard=leader.shard, session=writer, at=0, leases=(), flush=ino)
        with suppress(CfsError):
            reply, _ = await holder.peer.call(CLIENT_RECALL, message, timeout_s=FLUSH_S)
            self._newest = reply.newest

    def _file(self) -> meta.LookupReply | None:
        """Look up the name that the holder has sent, unless that would wait."""
        request = self._request
        lookup = meta.Lookup(
            shard=request.shard,
            session=request.session,
            parent=request.ino,
            name=self._newest,
            layout=request.layout,
            entry_only=True,
        )
        with suppress(MustWaitError, FsError):
            return lookups.lookup(
                self._leader, self._session, lookup, self._volume, is_flushed=True
            )
        return None
