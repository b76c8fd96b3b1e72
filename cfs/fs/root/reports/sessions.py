"""Lists and ends the sessions of silent clients, in all shards."""

from __future__ import annotations

from collections import defaultdict

from cfs.core.api import admin
from cfs.core.api.methods import META_END_SESSION, META_SILENT
from cfs.core.api.session import EndSession, GetSilentSessions, SilentSession
from cfs.core.errors import CfsError, NotFound, Refused
from cfs.core.ids import ShardId, group_of
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.reports.contention import CALL_TIMEOUT_S, SHARDS_AT_ONCE
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.tasks import run_all


class SessionReports:
    """Asks the shard leaders about silent sessions."""

    def __init__(self, *, view: ClusterView, shards: Shards) -> None:
        self._view = view
        self._shards = shards

    async def list_silent(self, _request: admin.SessionList, _by: str) -> admin.Sessions:
        """Add up what each silent session holds in the shards."""
        parts: defaultdict[int, list[SilentSession]] = defaultdict(list)
        silent_shards: list[int] = []
        omitted: list[int] = []

        async def ask(shard: int) -> None:
            group, request = group_of(ShardId(shard)), GetSilentSessions(shard=shard)
            try:
                reply = await self._shards.call(
                    group, META_SILENT, request, timeout_s=CALL_TIMEOUT_S
                )
            except CfsError:
                silent_shards.append(shard)
                return
            omitted.append(reply.omitted)
            for part in reply.sessions:
                parts[part.session].append(part)

        await run_all(ask, range(self._view.map.shard_count), at_once=SHARDS_AT_ONCE)
        return admin.Sessions(
            sessions=tuple(sorted(map(_row, parts.values()), key=lambda row: -row.silent_s)),
            is_truncated=any(omitted),
            silent_shards=tuple(sorted(silent_shards)),
        )

    async def end(self, request: admin.SessionEnd, _by: str) -> admin.Done:
        """End a session in the shards in which it is silent. Raises NotFound, Refused."""
        ended: list[int] = []
        errors: list[CfsError] = []

        async def ask(shard: int) -> None:
            group, end = group_of(ShardId(shard)), EndSession(shard=shard, session=request.session)
            try:
                await self._shards.call(group, META_END_SESSION, end, timeout_s=CALL_TIMEOUT_S)
                ended.append(shard)
            except (NotFound, Refused) as error:
                errors.append(error)

        await run_all(ask, range(self._view.map.shard_count), at_once=SHARDS_AT_ONCE)
        refusals = [error for error in errors if not isinstance(error, NotFound)]
        if refusals or not ended:
            raise (refusals or errors)[0]
        return admin.Done()


def _row(parts: list[SilentSession]) -> admin.SessionRow:
    return admin.SessionRow(
        session=parts[0].session,
        client=parts[0].name,
        silent_s=int(max(part.silent_s for part in parts)),
        changing=sum(part.changing for part in parts),
        locked=sum(part.locked for part in parts),
        open=sum(part.opened for part in parts),
    )
