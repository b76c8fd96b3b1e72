"""Finds the session records of a shard that are due to be expired or deleted, a page at a time.

A record makes a client's retries take effect once. It is obsolete if the session changed nothing in
this shard, or if the client ended the session with no reply outstanding. The record of a writer
that vanished is kept, because that client may return at any time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from cfs.core.kv import Reader
from cfs.core.meta import read
from cfs.core.meta.commands import ForgetSession
from cfs.core.meta.records import Session

PAGE = 1024
"""The number of session records read in one sweep, which takes about 3 ms."""
ENDED_MAX = 16_384
KEEP_S = 60.0
"""How long the record of an ended session outlives it, to reject delayed duplicate requests."""


class SessionSweep:
    """A shard leader's cursor over the session records, and the sessions that recently ended."""

    def __init__(self) -> None:
        self._next = 0
        self._ended: deque[tuple[float, ForgetSession]] = deque(maxlen=ENDED_MAX)

    def ended(self, session: int, answered: int, now: float) -> None:
        """Note that a client ended its session, having all replies up to number `answered`."""
        self._ended.append((now + KEEP_S, ForgetSession(session=session, answered=answered)))

    def next_page(self, state: Reader) -> dict[int, Session]:
        """Return the next session records, starting over after the last one."""
        page = read.sessions(state, self._next, PAGE)
        self._next = max(page) + 1 if len(page) == PAGE else 0
        return page

    def obsolete(self, page: Mapping[int, Session], now: float) -> list[ForgetSession]:
        """Return the commands that delete a page's unused sessions and the ended ones now due."""
        due = [
            ForgetSession(session=session, answered=0)
            for session, record in page.items()
            if not record.open and not record.applied
        ]
        while self._ended and self._ended[0][0] <= now:
            due.append(self._ended.popleft()[1])
        return due
