"""Sends scrub findings to the root Raft group with retries; a full queue drops the oldest.

A finding that is lost in a crash is found again in the next pass: damage does not go away.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import Protocol

import trio

from cfs.core.api.methods import ROOT_FINDINGS, Method, ReplyT, RequestT
from cfs.core.api.scrub import Finding, ReportFindings
from cfs.net.log import LOG
from cfs.net.retry import any_error, retry

QUEUE_MAX = 1000
BATCH_MAX = 100
CALL_TIMEOUT_S = 10.0
RETRY_S = 1.0


class Leader(Protocol):
    """An RPC client for the cluster leader."""

    async def call(
        self, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
    ) -> ReplyT:
        """Call the cluster leader. Raises CfsError."""
        ...


class Reporter:
    """A queue of scrub findings and the task that sends them."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._queue: deque[Finding] = deque(maxlen=QUEUE_MAX)
        self._wake = trio.Event()

    def add(self, findings: Iterable[Finding]) -> None:
        """Log scrub findings and queue them for the cluster leader."""
        for finding in findings:
            log = LOG.warning if finding.repaired else LOG.error
            log(
                "scrub_finding",
                kind=finding.kind,
                what=finding.key,
                where=finding.where,
                detail=finding.detail,
                repaired=finding.repaired,
            )
            self._queue.append(finding)
        self._wake.set()

    async def run(self) -> None:
        """Send queued scrub findings until cancelled."""
        while True:
            if not self._queue:
                self._wake = trio.Event()
                await self._wake.wait()
            batch = [self._queue.popleft() for _ in range(min(BATCH_MAX, len(self._queue)))]
            request = ReportFindings(findings=tuple(batch))
            await retry(
                partial(self._leader.call, ROOT_FINDINGS, request, timeout_s=CALL_TIMEOUT_S),
                pause_s=RETRY_S,
                when=any_error,
                on_error=lambda error: LOG.info("findings_not_reported_yet", error=str(error)),
            )
