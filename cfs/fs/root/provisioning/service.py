"""The RPC methods of provisioners, and the declaration of the feature.

Every handler takes the provisioner from the caller's certificate and asks `Grants` for its area,
so a request can reach nothing else.
"""

from __future__ import annotations

from typing import Any

from cfs.core.api import claims, root
from cfs.core.api.methods import ROOT_CLAIMS, ROOT_ENROL_NODE, ROOT_GRANT, ROOT_PROVISION
from cfs.core.api.provisioning import (
    Create,
    Delete,
    EnrolNode,
    GetGrant,
    GrantReply,
    Items,
    ListItems,
    Name,
    Provision,
)
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.root import sites
from cfs.fs.root.cluster.audit import AuditLog
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.namespace.features import Namespace
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.fs.root.provisioning import nodes
from cfs.fs.root.provisioning.changes import Changes, check_class
from cfs.fs.root.provisioning.copies import Copies
from cfs.fs.root.provisioning.deletion import Deletion
from cfs.fs.root.provisioning.grants import Area, Grants
from cfs.fs.root.provisioning.listing import Listing
from cfs.fs.root.provisioning.shared_client import SharedClient
from cfs.fs.root.provisioning.trail import Trail
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.handlers import Context, handles


class Provisioning:
    """Provisioning on one metadata node."""

    def __init__(
        self,
        runtime: Runtime,
        grants: Grants,
        namespace: Namespace,
        client: OpenClient,
        status: StatusBuilder,
        audit: AuditLog,
    ) -> None:
        self._runtime = runtime
        self._status = status
        self._grants = grants
        self._trail = Trail(audit)
        self._client = SharedClient(client)
        self._listing = Listing(runtime, namespace.quotas)
        quotas = namespace.quota_commands
        copies = Copies(runtime, client, namespace.undo, quotas)
        deletion = Deletion(runtime, client, grants, quotas)
        self._changes = Changes(
            runtime,
            grants=grants,
            quotas=quotas,
            copies=copies,
            deletion=deletion,
            trail=self._trail,
        )
        self.feature = Feature(
            handlers={
                **handles(ROOT_PROVISION, self._provision),
                **handles(ROOT_CLAIMS, self._list),
                **handles(ROOT_GRANT, self._grant),
                **handles(ROOT_ENROL_NODE, self._enrol_node),
            },
            jobs=[copies.kind, deletion.kind],
            workers=[
                Duty(self._client.worker, self._client.run, Scope.EITHER_SITE),
                Duty(deletion.worker, deletion.run, Scope.PRIMARY),
            ],
        )

    async def _provision(self, context: Context, request: Provision, _payload: Any) -> Items:
        replica, change = self._runtime.replica, request.change
        if primary := sites.follows(await replica.read()):
            raise Refused(
                f"{replica.cluster().name} is a read-only secondary of {primary}: use a token of "
                f"{primary}, or fail over"
            )
        _check_name(change.name)
        if isinstance(change, Create) and change.source is not None:
            _check_name(change.source)
        try:
            area = await self._area(context, change.name.volume)
        except NotFound:
            if isinstance(change, Delete):  # the claim went with its volume
                return Items()
            raise
        async with self._client.use() as files:
            item = await self._changes.apply(files, area, change)
        return Items(items=(item,) if item else ())

    async def _list(self, context: Context, request: ListItems, _payload: Any) -> Items:
        await self._runtime.replica.read()
        if (name := request.only) is not None:
            _check_name(name)
            area = await self._area(context, name.volume)
            async with self._client.use() as files:
                return await self._listing.one(files, area, name)
        async with self._client.use() as files:
            return await self._listing.page(files, self._grants.areas(context.peer.name), request)

    async def _grant(self, context: Context, request: GetGrant, _payload: Any) -> GrantReply:
        await self._runtime.replica.read()
        volumes = tuple(area.volume for area in self._grants.areas(context.peer.name))
        if not request.with_space:
            return GrantReply(volumes=volumes)
        area = await self._area(context, request.volume)
        check_class(self._runtime, request.storage_class)
        space = self._status.cached_space() or await self._status.space()
        free = await self._listing.free(area, request.storage_class, space)
        return GrantReply(volumes=volumes, free=free)

    async def _enrol_node(
        self, context: Context, request: EnrolNode, _payload: Any
    ) -> root.EnrolReply:
        await self._runtime.replica.read()
        area, serial = await self._area(context, request.volume), context.peer.serial
        async with self._trail.action(
            area.provisioner, "node_enrol", node=request.node, volume=area.volume
        ):
            return await nodes.enrol(self._runtime, self._grants, area, request, by_serial=serial)

    async def _area(self, context: Context, volume: str) -> Area:
        """Return the caller's area in a volume, and audit a refusal."""
        try:
            return self._grants.area(context.peer.name, volume)
        except FsError:
            async with self._trail.action(context.peer.name, context.method, volume=volume):
                raise


def _check_name(name: Name) -> None:
    if not claims.KEY.fullmatch(name.key):
        raise Malformed(f"{name.key[:100]!r} is not the key of a claim or snapshot")
