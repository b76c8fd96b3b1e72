"""Writes and lists the audit log on the root leader.

An administrative command gets two entries. `started` is replicated before the command runs, so no
command takes effect unrecorded. Its outcome follows, unless the leader fails or the caller gives up
first. Entries also go to the leader's own log, which is their only place below feature level 4.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any, cast

import trio
from msgspec.structs import replace

from cfs.core.api import admin, audit, root
from cfs.core.api.audit import AUDIT_LEVEL, Action
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_ADMIN, ROOT_AUDIT
from cfs.core.errors import CfsError, Malformed
from cfs.core.levels import TRUSTED_TIME
from cfs.core.root.audit import (
    Audit,
    AuditWithExpiry,
    read_entries,
    read_entry,
    read_head,
    safe_time_ms,
)
from cfs.fs.kv.prefetch import restarting
from cfs.fs.membership.audit import log_action
from cfs.fs.root.runtime.dispatcher import Table, read_request
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context, Handler, handles

PAGE_MAX = 200
"""The most entries in one reply, which must fit a frame even if all have the largest size."""
OUTCOME_S = 5.0
"""How long the reply to a finished command may wait for its outcome to be recorded."""


def is_audited(message: root.Admin) -> bool:
    """Return whether an administrative command belongs in the audit log."""
    command = admin.BY_NAME.get(message.command)
    if command is None:
        return False
    try:
        return read_request(command, message.arguments).rules.audited
    except Malformed:
        return command.request.RULES.audited


class AuditLog:
    """The audit log, as the root leader serves it."""

    def __init__(self, replica: RootReplica) -> None:
        self._replica = replica
        self.table: Table = {admin.AuditList: self._list, admin.AuditNote: self._note}

    def handlers(self, run_command: Handler) -> Mapping[str, Handler]:
        """Return the handlers of `root.audit`, and of `root.admin` around `run_command`."""

        async def audited(context: Context, message: root.Admin, payload: Any) -> Any:
            started = await self._begin(context, message) if is_audited(message) else None
            try:
                reply = await cast("Awaitable[Any]", run_command(context, message, payload))
            except Exception as error:
                if started is not None:
                    await self.record(audit.failed(started, error, message.arguments))
                raise
            if started is not None:
                await self.record(replace(started, outcome=audit.OK))
            return reply

        return {**handles(ROOT_ADMIN, audited), **handles(ROOT_AUDIT, self._reported)}

    async def _begin(self, context: Context, message: root.Admin) -> Action:
        name, arguments = message.command, message.arguments
        if admin.BY_NAME[name].request is admin.AuditNote:
            name, arguments = str(arguments.get("action")), arguments.get("arguments", {})
        action = Action(
            name=name,
            outcome=audit.STARTED,
            identity=context.peer.name,
            actor=message.actor or audit.Actor(),
            arguments=audit.describe(arguments),
        )
        return await self.begin(action)

    async def begin(self, action: Action) -> Action:
        """Record that an action starts, and return it with the number for its outcome."""
        return replace(action, request=await self._append(action))

    async def record(self, action: Action) -> None:
        """Record an outcome. This never raises, or the caller would repeat a finished command."""
        try:
            with trio.fail_after(OUTCOME_S):
                await self._append(action)
        except (CfsError, trio.TooSlowError):
            log_action("audit_not_stored", action)

    async def _reported(self, context: Context, action: Action, _payload: Any) -> audit.Recorded:
        """Record what another process did or saw. Only metadata nodes may name another member."""
        if context.peer.role != Role.META or not action.identity:
            action = replace(action, identity=context.peer.name)
        return audit.Recorded(number=await self._append(action))

    async def _append(self, action: Action) -> int:
        action = audit.bounded(action)
        number = 0
        if self._replica.require().level >= AUDIT_LEVEL:
            number = await self._replica.propose(await restarting(self._command, action))
        stored = read_entry(self._replica.state, number) if number else None
        log_action("audit", action, anchor=f"{number}:{stored.digest}" if stored else "")
        return number

    def _command(self, action: Action) -> Audit:
        replica = self._replica
        # An entry's date starts its retention, so a clock that is behind must not set it.
        now_ms, expiry_ms = replica.latest_ms(), replica.earliest_ms()
        if expiry_ms >= now_ms:
            return Audit(action=action, now_ms=now_ms)
        if replica.require().level >= TRUSTED_TIME:
            return AuditWithExpiry(action=action, now_ms=now_ms, expiry_ms=expiry_ms)
        return Audit(action=action, now_ms=safe_time_ms(replica.state, now_ms, expiry_ms))

    async def _list(self, request: admin.AuditList, _by: str) -> admin.AuditPage:
        return await restarting(self._page, request)

    def _page(self, request: admin.AuditList) -> admin.AuditPage:
        head = read_head(self._replica.state)
        limit = min(max(request.limit, 0), PAGE_MAX)
        after = head.last - limit if request.after is None else min(request.after, head.last)
        return admin.AuditPage(
            entries=read_entries(self._replica.state, max(after, 0), limit),
            first=head.first,
            last=head.last,
            digest=head.digest.hex(),
        )

    async def _note(self, _request: admin.AuditNote, _by: str) -> admin.Done:
        return admin.Done()
