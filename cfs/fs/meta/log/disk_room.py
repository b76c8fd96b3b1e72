"""Whether a metadata node's disk has room: said once, and while it has none, others lead."""

from __future__ import annotations

from collections.abc import Iterable

import structlog
import trio

from cfs.core.errors import NoSpace
from cfs.core.raft.message import Transfer
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.replicas.group import Group
from cfs.fs.meta.state.state import State
from cfs.net.ports import Threads

_LOG = structlog.get_logger()


class Room:
    """The room on the disk of `node`, for its log and its state."""

    def __init__(self, node: int, writer: LogWriter) -> None:
        self._node = node
        self._writer = writer
        self._said = False
        self._state = ""
        """Why the state could not be flushed; empty: it could."""

    @property
    def lacks(self) -> str:
        """Say what waits for room; empty: nothing."""
        return self._writer.full or self._state

    async def flush(self, state: State, threads: Threads) -> None:
        """Make what is applied durable. Raises NoSpace: all is as before, try again."""
        if not state.begin_flush():
            return
        try:
            await threads.run(state.commit_flush)
        except trio.Cancelled:  # before it began; the node stops, and flushes once more
            state.undo_flush()
            raise
        except NoSpace as error:
            state.undo_flush()
            self._state = str(error)
            raise
        self._state = ""
        state.end_flush()

    def look(self, groups: Iterable[Group]) -> None:
        """Say when the disk is full, and when no more; while it is, hand over what is led here."""
        lacks = self.lacks
        if bool(lacks) != self._said:
            self._said = bool(lacks)
            if lacks:
                _LOG.error("disk_full", error=lacks, advice="free space on this node's disk")
            else:
                _LOG.info("disk_has_room")
        if not lacks:
            return
        for group in groups:
            others = [v for v in group.config.voters if v != self._node]
            if group.is_leader and others:
                heir = max(others, key=lambda v: (group.machine.match(v), v))
                group.hear(Transfer(peer=heir))
