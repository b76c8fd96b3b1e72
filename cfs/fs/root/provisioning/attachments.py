"""Gives each `ReadWriteOnce` volume to one Kubernetes node at a time.

A node states all the directories that it needs, so a request can be repeated, and the next one
corrects whatever a reboot or a restore has left. It keeps them while any shard hears from it. Once
it has been silent for a minute and another node asks, its certificates are revoked before the
directory moves: a node that was only cut off must not write when it returns.

The table is one secret of the root group: a msgpack array [1, [`Holder`, ...]]. Each site has its
own, and a full backup does not save it, because the holders are members of only one cluster.
"""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.methods import META_INTERNAL, ROOT_ATTACH, Internal
from cfs.core.api.provisioning import ATTACHED_MAX, Attach, Attached
from cfs.core.errors import CfsError, Malformed, Refused
from cfs.core.formats import Format
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import queries
from cfs.core.root import commands
from cfs.fs.root.cluster.audit import AuditLog
from cfs.fs.root.provisioning import nodes
from cfs.fs.root.provisioning.grants import Area, Grants
from cfs.fs.root.provisioning.trail import Trail
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.net.handlers import Context, handles
from cfs.net.log import LOG

VOLUME_MAX = 20_000
"""The most attachments in one volume: twice the claims that a cluster can have."""
SEARCH_S = 10.0
_FORMAT = Format(
    "the table of attached claims", "ReadWriteOnce claims are refused", (levels.ATTACHMENTS,)
)


class Holder(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The directories that one node has to itself."""

    name: str
    volume: int
    keys: tuple[bytes, ...]
    """The digests of their paths."""


HOLDERS = StoredTable("attachments", list[Holder], _FORMAT, feature="an attachment")


class Attachments:
    """Decides which node has each directory."""

    def __init__(self, runtime: Runtime, grants: Grants, audit: AuditLog) -> None:
        self._runtime = runtime
        self._replica = runtime.replica
        self._grants = grants
        self._trail = Trail(audit)
        self._stored = Stored(HOLDERS, runtime.replica, runtime.vault)
        self.feature = Feature(tables=[HOLDERS], handlers=handles(ROOT_ATTACH, self._attach))

    async def _attach(self, context: Context, request: Attach, _payload: Any) -> Attached:
        """Replace the directories of the calling node; durable. Raises Malformed, Refused."""
        await self._replica.read()
        name = context.peer.name
        area = nodes.area_of(self._grants, name, context.peer.scope)
        if len(request.paths) > ATTACHED_MAX:
            raise Malformed(f"a node can have at most {ATTACHED_MAX} ReadWriteOnce volumes")
        wanted = {_key(path): path for path in request.paths}
        rivals = {
            holder.name
            for holder in self._stored.get()
            if holder.volume == area.number and holder.name != name
            if not wanted.keys().isdisjoint(holder.keys)
        }
        silent = await self._without_sessions(rivals)
        for rival in sorted(silent):
            await self._revoke(area, rival, name)
        async with self._stored.locked() as holders:
            others = [holder for holder in holders if holder.name != name]
            if silent or _count(others, area) + len(wanted) > VOLUME_MAX:
                others = self._still_members(others)
            taken = {key: h.name for h in others if h.volume == area.number for key in h.keys}
            keys = tuple(sorted(wanted.keys() - taken.keys()))
            if keys and len(taken) + len(keys) > VOLUME_MAX:
                raise Refused(
                    f"the nodes of the volume {area.volume} have {len(taken)} ReadWriteOnce "
                    "volumes, which is the limit: revoke the nodes that no longer exist"
                )
            own = [Holder(name=name, volume=area.number, keys=keys)] if keys else []
            await self._stored.put(sorted([*others, *own], key=lambda holder: holder.name))
        return Attached(elsewhere={path: taken[k] for k, path in wanted.items() if k in taken})

    def _still_members(self, holders: list[Holder]) -> list[Holder]:
        """Leave out the revoked nodes, whose pods cannot write.

        A silent node that has enrolled again meanwhile keeps its directories.
        """
        members = {certificate.name for certificate in nodes.unrevoked(self._replica.state)}
        return [holder for holder in holders if holder.name in members]

    async def _without_sessions(self, names: set[str]) -> set[str]:
        """Return the members whose sessions are over or parked; none unless every shard says so."""
        left = set(names)
        with trio.move_on_after(SEARCH_S):
            try:
                for shard in range(self._runtime.view.map.shard_count):
                    first: int | None = 0
                    while left and first is not None:
                        page = await self._sessions(ShardId(shard), left, first)
                        left, first = left - set(page.names), page.following
            except CfsError as error:
                LOG.warning("sessions_unknown", error=str(error))
            else:
                return left
        return set()

    async def _sessions(self, shard: ShardId, names: set[str], first: int) -> queries.Members:
        query = queries.InSession(names=tuple(sorted(names)), first=first)
        request = Internal(group=group_of(shard), command=queries.encode(query), read=True)
        reply = await self._runtime.shards.call(
            group_of(shard), META_INTERNAL, request, timeout_s=SEARCH_S
        )
        return msgspec.msgpack.decode(reply.result, type=queries.Members)

    async def _revoke(self, area: Area, name: str, successor: str) -> None:
        replica = self._replica
        async with (
            self._trail.action(area.provisioner, "node_fence", node=name, successor=successor),
            replica.certificate_lock,
        ):
            await replica.settle()
            if serials := tuple(c.serial for c in nodes.unrevoked(replica.state) if c.name == name):
                await replica.propose(commands.RevokeCertificates(serials=serials))


def _key(path: str) -> bytes:
    return hashlib.sha256(path.encode()).digest()[:12]


def _count(holders: list[Holder], area: Area) -> int:
    return sum(len(holder.keys) for holder in holders if holder.volume == area.number)
