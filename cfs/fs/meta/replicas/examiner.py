"""Serves scrub's checks of local replicas: digests, full verification, the log and the mirror.

Full verification reads every record from one LMDB view, in a thread.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from cfs.core.api.meta import Empty
from cfs.core.api.methods import META_DIGEST, META_REBUILD
from cfs.core.api.scrub import DigestOf, DigestReply, RebuildReplica
from cfs.core.errors import Corrupt, NotFound
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.replicas.rebuild import RebuildMarker, rebuild
from cfs.fs.meta.state.snapshot import check_digest
from cfs.net.handlers import Context, Handler, handles


class Mirror(Protocol):
    """The node's metadata mirror, if it has one."""

    async def scrub(self, *, repair: bool) -> tuple[str, bool]:
        """Verify the mirror; return any damage, and whether it is repaired."""
        ...

    async def repair(self) -> bool:
        """Repair the log and the state from the mirror, and return whether that has worked."""
        ...


class Examiner:
    """Serves `meta.digest` and `meta.rebuild`, which compare and rebuild a Raft replica."""

    def __init__(self, host: Host, marker: RebuildMarker, mirror: Mirror) -> None:
        self._host = host
        self._mirror = mirror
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
        damage = ""
        faults: dict[str, bool] = {}  # the damage that needs no peers, and whether it is repaired
        if request.recount:
            await host.flush()
            try:
                await host.threads.run(check_digest, host.state.store, request.group)
            except Corrupt as error:
                if request.repair_log and await self._mirror.repair():
                    faults[str(error)] = True
                else:
                    damage = str(error)
        if request.log:
            if fault := await host.threads.run(host.log.damage):
                faults[fault] = request.repair_log and await self._repair_log()
            fault, is_repaired = await self._mirror.scrub(repair=request.repair_log)
            if fault:
                faults[fault] = is_repaired
        return DigestReply(
            digests=group.state.digests,
            applied=group.applied,
            term=group.term,
            damage=damage,
            log_damage="; ".join(faults),
            log_repaired=bool(faults) and all(faults.values()),
        )

    async def _repair_log(self) -> bool:
        host = self._host
        await host.flush()
        is_written = await host.renew_log() or await self._mirror.repair()
        return is_written and not await host.threads.run(host.log.damage)

    async def _rebuild(self, _context: Context, request: RebuildReplica, _payload: Any) -> Empty:
        await rebuild(self._host, request.group, self._marker)
        return Empty()
