"""Serves scrub's checks of local replicas: digests, full verification, the log.

Full verification reads every record from one LMDB view, in a thread.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cfs.core.api.meta import Empty
from cfs.core.api.methods import META_DIGEST, META_REBUILD
from cfs.core.api.scrub import DigestOf, DigestReply, RebuildReplica
from cfs.core.errors import Corrupt, NotFound
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.replicas.rebuild import RebuildMarker, rebuild
from cfs.fs.meta.state.snapshot import check_digest
from cfs.net.handlers import Context, Handler, handles


class Examiner:
    """Serves `meta.digest` and `meta.rebuild`, which compare and rebuild a Raft replica."""

    def __init__(self, host: Host, marker: RebuildMarker) -> None:
        self._host = host
        self._marker = marker
        self.handlers: Mapping[str, Handler] = {
            **handles(META_DIGEST, self._digest),
            **handles(META_REBUILD, self._rebuild),
        }

    async def _digest(self, _context: Context, request: DigestOf, _payload: Any) -> DigestReply:
        host = self._host
        group = host.groups.get(request.group)
        if group is None:
            raise NotFound(f"group {request.group} has no replica on node {host.node}")
        damage = log_damage = ""
        repaired = False
        if request.recount:
            await host.flush()
            try:
                await host.threads.run(check_digest, host.state.store, request.group)
            except Corrupt as error:
                damage = str(error)
        if request.log:
            log_damage = await host.threads.run(host.log.damage)
            if log_damage and request.repair_log:
                await host.flush()
                repaired = await host.renew_log() and not await host.threads.run(host.log.damage)
        return DigestReply(
            digests=group.state.digests,
            applied=group.applied,
            term=group.term,
            damage=damage,
            log_damage=log_damage,
            log_repaired=repaired,
        )

    async def _rebuild(self, _context: Context, request: RebuildReplica, _payload: Any) -> Empty:
        await rebuild(self._host, request.group, self._marker)
        return Empty()
