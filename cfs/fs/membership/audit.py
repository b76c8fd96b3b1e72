"""Sends audit entries to the root leader from the process that saw the action.

Reports wait in memory while there is no leader. Reports that anyone can cause, such as refused
sign-ins, are limited so that a flood cannot push other entries out of the log: the excess becomes
one summary per hour. Whatever is not stored individually is written to this process's log.
"""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api import audit
from cfs.core.api.audit import AUDIT_LEVEL, Action
from cfs.core.api.methods import ROOT_AUDIT
from cfs.core.errors import CfsError
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.view import ClusterView
from cfs.net.log import LOG

QUEUE_MAX = 1000
DELIVERY_S = 3600.0
"""How long a queued report waits for a root leader."""
START_S = 120.0
"""How long an action waits for its first entry, without which it is not carried out."""
OUTCOME_S = 6.0
WINDOW_S = 3600.0
PER_ACTION = 30
"""The limited reports of one action that are recorded individually in a window."""
PER_SOURCE = 10
"""The share of those that one caller can use, so that it cannot hide the others."""
SOURCES_MAX = 100


def log_action(event: str, action: Action, **more: str) -> None:
    """Write an action to this process's log, with control characters escaped."""
    texts = {
        "action": action.name,
        "outcome": action.outcome,
        "identity": action.identity,
        "user": action.actor.user,
        "via": action.actor.via,
        "address": action.actor.address,
        "arguments": action.arguments,
        "detail": action.detail,
        **more,
    }
    LOG.info(event, **{k: v if v.isprintable() else json.dumps(v) for k, v in texts.items() if v})


class AuditReporter:
    """Delivers one process's audit entries."""

    def __init__(self, leader: RootLeader, view: ClusterView) -> None:
        self._leader = leader
        self._view = view
        self._enqueue, self._queue = trio.open_memory_channel[Action](QUEUE_MAX)
        self._recorded: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self._omitted: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self._window_end = math.inf

    async def send(self, action: Action, *, timeout_s: float) -> int:
        """Record an action and return its number, or 0 below feature level 4. Raises CfsError."""
        action = audit.bounded(action)
        if self._view.map.level < AUDIT_LEVEL:
            log_action("audit", action)
            return 0
        reply: audit.Recorded = await self._leader.call(ROOT_AUDIT, action, timeout_s=timeout_s)
        return reply.number

    async def try_send(self, action: Action, *, timeout_s: float) -> None:
        """Record an action, or log it here if the root leader does not answer in time."""
        try:
            await self.send(action, timeout_s=timeout_s)
        except CfsError:
            log_action("audit_not_stored", action)

    @asynccontextmanager
    async def recording(
        self, actor: audit.Actor, name: str, arguments: Mapping[str, Any]
    ) -> AsyncIterator[None]:
        """Audit an action that this process carries out itself, as the leader audits a command."""
        action = Action(
            name=name, outcome=audit.STARTED, actor=actor, arguments=audit.describe(arguments)
        )
        action = replace(action, request=await self.send(action, timeout_s=START_S))
        try:
            yield
        except Exception as error:
            await self.try_send(audit.failed(action, error, arguments), timeout_s=OUTCOME_S)
            raise
        await self.try_send(replace(action, outcome=audit.OK), timeout_s=OUTCOME_S)

    def report(self, action: Action) -> None:
        """Queue an action for `run` to deliver."""
        try:
            self._enqueue.send_nowait(audit.bounded(action))
        except trio.WouldBlock:
            log_action("audit_not_stored", action)

    def report_limited(self, action: Action) -> None:
        """Queue an action that unprivileged callers can cause, or count it if there are many."""
        self._window_end = min(self._window_end, trio.current_time() + WINDOW_S)
        source, kind = action.actor.address or action.identity, (action.name, action.outcome)
        recorded = self._recorded[kind]
        if recorded[source] < PER_SOURCE and recorded.total() < PER_ACTION:
            recorded[source] += 1
            self.report(action)
            return
        omitted = self._omitted[kind]
        omitted[source if source in omitted or len(omitted) < SOURCES_MAX else "others"] += 1
        log_action("audit_summarised", audit.bounded(action))

    async def run(self) -> None:
        """Deliver queued reports in order, until cancelled."""
        while True:
            with trio.move_on_at(self._window_end) as window:
                action = await self._queue.receive()
            if window.cancelled_caught:
                self._summarise()
            else:
                await self.try_send(action, timeout_s=DELIVERY_S)

    def _summarise(self) -> None:
        for (name, outcome), omitted in self._omitted.items():
            arguments = audit.describe({"sources": omitted.most_common(PER_ACTION)})
            detail = f"{omitted.total()} more within an hour; this member's log lists them"
            self.report(Action(name=name, outcome=outcome, arguments=arguments, detail=detail))
        self._recorded.clear()
        self._omitted.clear()
        self._window_end = math.inf
