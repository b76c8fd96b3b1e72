"""The Controller service of CSI, which translates its calls into requests to the root leader.

It keeps no state and takes no locks, so any number of controllers may run, and die at any time.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence

import trio
from msgspec.structs import replace

from cfs.core.api.methods import ROOT_CLAIMS, ROOT_GRANT, ROOT_PROVISION
from cfs.core.api.provisioning import (
    Create,
    Delete,
    Expand,
    GetGrant,
    Item,
    Kind,
    ListItems,
    Name,
    Provision,
)
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.fs.csi import identity, ids, methods, parameters
from cfs.fs.csi import messages as m
from cfs.fs.csi.link import Link
from cfs.fs.csi.node import capability
from cfs.net.grpc.methods import Handlers, serves
from cfs.net.grpc.status import Code, RpcError

POLL_S = (0.1, 0.2, 0.4, 0.8)
"""The first pauses while a copy is incomplete. The last is repeated."""
WAIT_S = 45.0
"""How long a call waits for a copy before it asks Kubernetes to call again."""
READY_S = 1.0
"""How long a snapshot that is cut may delay the reply, in case it is complete by then."""
LIST_MAX = 5000
"""The most entries in a reply, which must stay below the 4 MiB that gRPC clients accept."""
_TOKEN = re.compile(r"([0-9]{1,5})-([0-9]{1,19})")


class Controller:
    """The handlers of the Controller service."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.handlers: Handlers = {
            **identity.constant(
                methods.CONTROLLER_GET_CAPABILITIES, identity.offering(*m.ControllerRpc)
            ),
            **serves(methods.CREATE_VOLUME, self._create_volume),
            **serves(methods.DELETE_VOLUME, self._delete_volume),
            **serves(methods.CONTROLLER_EXPAND_VOLUME, self._expand_volume),
            **serves(methods.CONTROLLER_GET_VOLUME, self._get_volume),
            **serves(methods.VALIDATE_VOLUME_CAPABILITIES, self._validate),
            **serves(methods.LIST_VOLUMES, self._list_volumes),
            **serves(methods.GET_CAPACITY, self._get_capacity),
            **serves(methods.CREATE_SNAPSHOT, self._create_snapshot),
            **serves(methods.DELETE_SNAPSHOT, self._delete_snapshot),
            **serves(methods.LIST_SNAPSHOTS, self._list_snapshots),
        }

    # --- volumes

    async def _create_volume(self, request: m.CreateVolumeRequest) -> m.CreateVolumeResponse:
        _require(name=request.name, volume_capabilities=request.volume_capabilities)
        if reason := _unsupported(request.volume_capabilities):
            raise Malformed(reason)
        if request.mutable_parameters or request.accessibility_requirements is not None:
            raise Malformed("the driver has no topology and no VolumeAttributesClass: omit them")
        volume, settings = parameters.parse(request.parameters)
        size, source = _range(request.capacity_range), self._source(request.volume_content_source)
        create = Create(
            name=Name(
                volume or (source.volume if source else ""), Kind.CLAIM, ids.key_of(request.name)
            ),
            required_bytes=size.required_bytes,
            limit_bytes=size.limit_bytes,
            settings=settings,
            source=source,
            label=parameters.label(request.parameters, "pvc"),
            modes=tuple(
                dict.fromkeys(capability.parse(each).mode for each in request.volume_capabilities)
            ),
        )
        item = await self._create(create, lambda item: item.ready)
        return m.CreateVolumeResponse(self._volume(item))

    async def _delete_volume(self, request: m.VolumeRequest) -> m.Empty:
        _require(volume_id=request.volume_id)
        return await self._delete(self._claim_name, request.volume_id)

    async def _expand_volume(
        self, request: m.ControllerExpandVolumeRequest
    ) -> m.ControllerExpandVolumeResponse:
        size = _range(request.capacity_range)
        _require(
            volume_id=request.volume_id, capacity_range=size.required_bytes or size.limit_bytes
        )
        if request.volume_capability and (reason := _unsupported([request.volume_capability])):
            raise Malformed(reason)
        expand = Expand(
            name=self._claim_name(request.volume_id),
            required_bytes=size.required_bytes,
            limit_bytes=size.limit_bytes,
        )
        (item,) = (await self._link.call(ROOT_PROVISION, Provision(expand))).items
        return m.ControllerExpandVolumeResponse(item.size, node_expansion_required=False)

    async def _get_volume(self, request: m.VolumeRequest) -> m.VolumeEntry:
        _require(volume_id=request.volume_id)
        return self._volume_entry(await self._find(self._claim_name(request.volume_id)))

    async def _validate(
        self, request: m.ValidateVolumeCapabilitiesRequest
    ) -> m.ValidateVolumeCapabilitiesResponse:
        _require(volume_id=request.volume_id, volume_capabilities=request.volume_capabilities)
        reason = _unsupported(request.volume_capabilities)
        checked: dict[str, str] = {}
        if ids.parse_volume(request.volume_id).key:  # only a node can see a static volume
            item = await self._find(self._claim_name(request.volume_id))
            volume, settings = parameters.parse(checked := request.parameters)
            if checked and (settings != item.settings or volume not in ("", item.name.volume)):
                reason = "the volume was created with other parameters"
        if reason:
            return m.ValidateVolumeCapabilitiesResponse(message=reason)
        confirmed = m.Confirmed(request.volume_context, request.volume_capabilities, checked)
        return m.ValidateVolumeCapabilitiesResponse(confirmed)

    async def _list_volumes(self, request: m.ListVolumesRequest) -> m.ListVolumesResponse:
        query = ListItems(kind=Kind.CLAIM)
        items, token = await self._list(query, request.starting_token, request.max_entries)
        return m.ListVolumesResponse(tuple(map(self._volume_entry, items)), token)

    async def _get_capacity(self, request: m.GetCapacityRequest) -> m.GetCapacityResponse:
        volume, settings = parameters.parse(request.parameters)
        if any(each.block is not None for each in request.volume_capabilities):
            return m.GetCapacityResponse(0)
        query = GetGrant(with_space=True, volume=volume, storage_class=settings.storage_class)
        return m.GetCapacityResponse((await self._link.call(ROOT_GRANT, query)).free)

    # --- snapshots

    async def _create_snapshot(self, request: m.CreateSnapshotRequest) -> m.SnapshotEntry:
        _require(name=request.name, source_volume_id=request.source_volume_id)
        parameters.check_known(request.parameters)
        source = self._claim_name(request.source_volume_id)
        create = Create(
            name=Name(source.volume, Kind.SNAPSHOT, ids.key_of(request.name)),
            source=source,
            label=parameters.label(request.parameters, "volumesnapshot"),
        )
        item = await self._create(create, lambda item: bool(item.cut_ms))
        with trio.move_on_after(0 if item.ready else READY_S):
            item = await self._create(create, lambda item: item.ready)
        return self._snapshot_entry(item)

    async def _delete_snapshot(self, request: m.DeleteSnapshotRequest) -> m.Empty:
        _require(snapshot_id=request.snapshot_id)
        return await self._delete(self._snapshot_name, request.snapshot_id)

    async def _list_snapshots(self, request: m.ListSnapshotsRequest) -> m.ListSnapshotsResponse:
        try:
            source = (
                self._claim_name(request.source_volume_id) if request.source_volume_id else None
            )
            if request.snapshot_id:
                item = await self._find(self._snapshot_name(request.snapshot_id))
                items, token = [item] if source in (None, item.source) else [], ""
            else:
                query = ListItems(kind=Kind.SNAPSHOT, source=source)
                items, token = await self._list(query, request.starting_token, request.max_entries)
        except NotFound:
            return m.ListSnapshotsResponse()
        return m.ListSnapshotsResponse(tuple(map(self._snapshot_entry, items)), token)

    # --- requests

    async def _create(self, create: Create, suffices: Callable[[Item], bool]) -> Item:
        """Repeat a creation until it has come far enough."""
        deadline = trio.current_time() + WAIT_S
        for pause_s in itertools.chain(POLL_S, itertools.repeat(POLL_S[-1])):
            (item,) = (await self._link.call(ROOT_PROVISION, Provision(create))).items
            if suffices(item):
                return item
            if trio.current_time() >= deadline:
                break
            await trio.sleep(pause_s)
        raise RpcError(Code.ABORTED, f"{item.name} is still being copied; see cfs admin jobs")

    async def _delete(self, parse: Callable[[str], Name], text: str) -> m.Empty:
        try:
            name = parse(text)
        except NotFound:
            return m.Empty()
        await self._link.call(ROOT_PROVISION, Provision(Delete(name=name)))
        return m.Empty()

    async def _find(self, name: Name) -> Item:
        page = await self._link.call(ROOT_CLAIMS, ListItems(kind=name.kind, only=name))
        if not page.items:
            raise NotFound(f"{name} does not exist")
        return page.items[0]

    async def _list(self, query: ListItems, token: str, limit: int) -> tuple[list[Item], str]:
        """Return the entries after a token, and the token of those that follow."""
        if limit < 0:
            raise Malformed("max_entries is negative")
        start = _TOKEN.fullmatch(token or "0-0")
        if start is None or int(start[2]) >> 63:
            raise RpcError(Code.ABORTED, f"{token!r} is not a token of this driver: list again")
        items: list[Item] = []
        after: tuple[int, int] | None = int(start[1]), int(start[2])
        while after is not None and (room := min(limit or LIST_MAX, LIST_MAX) - len(items)) > 0:
            page = await self._link.call(ROOT_CLAIMS, replace(query, after=after, limit=room))
            items += page.items
            after = page.after
        if after is None:
            return items, ""
        rest = await self._link.call(ROOT_CLAIMS, replace(query, after=after, limit=1))
        return items, "" if rest.after is None else f"{after[0]}-{after[1]}"

    # --- ids and replies

    def _claim_name(self, text: str) -> Name:
        parsed = ids.parse_volume(text)
        if not parsed.key:
            raise Malformed(
                f"{text} is a static volume, which the controller cannot reach: use the reclaim "
                "policy Retain, and manage its directory on a mount"
            )
        self._check_own(text, parsed.provisioner)
        return Name(parsed.volume, Kind.CLAIM, parsed.key)

    def _snapshot_name(self, text: str) -> Name:
        parsed = ids.parse_snapshot(text)
        self._check_own(text, parsed.provisioner)
        return Name(parsed.volume, Kind.SNAPSHOT, parsed.key)

    def _check_own(self, text: str, provisioner: str) -> None:
        if provisioner != (own := self._link.provisioner):
            raise Refused(
                f"{text} belongs to the provisioner {provisioner}, and this is {own}: use a token "
                "with that name"
            )

    def _source(self, source: m.VolumeContentSource | None) -> Name | None:
        match source:
            case None:
                return None
            case m.VolumeContentSource(m.SnapshotSource(snapshot_id), None):
                return self._snapshot_name(snapshot_id)
            case m.VolumeContentSource(None, m.VolumeSource(volume_id)):
                return self._claim_name(volume_id)
        raise Malformed("volume_content_source must name either a snapshot or a volume")

    def _id(self, name: Name) -> str:
        make = ids.volume_id if name.kind == Kind.CLAIM else ids.snapshot_id
        return make(name.volume, self._link.provisioner, name.key)

    def _volume(self, item: Item) -> m.Volume:
        source = None
        if item.source is not None and item.source.kind == Kind.SNAPSHOT:
            source = m.VolumeContentSource(snapshot=m.SnapshotSource(self._id(item.source)))
        elif item.source is not None:
            source = m.VolumeContentSource(volume=m.VolumeSource(self._id(item.source)))
        return m.Volume(item.size, self._id(item.name), content_source=source)

    def _volume_entry(self, item: Item) -> m.VolumeEntry:
        condition = m.VolumeCondition(bool(item.problem), item.problem or "it is healthy")
        return m.VolumeEntry(self._volume(item), m.VolumeStatus(condition))

    def _snapshot_entry(self, item: Item) -> m.SnapshotEntry:
        seconds, ms = divmod(item.cut_ms, 1000)
        snapshot = m.Snapshot(
            size_bytes=item.size,
            snapshot_id=self._id(item.name),
            source_volume_id=self._id(item.source) if item.source else "",
            creation_time=m.Timestamp(seconds, ms * 10**6),
            ready_to_use=item.ready,
        )
        return m.SnapshotEntry(snapshot)


def _require(**fields: object) -> None:
    for name, value in fields.items():
        if not value:
            raise Malformed(f"{name} is missing")


def _range(size: m.CapacityRange | None) -> m.CapacityRange:
    if size is not None and min(size.required_bytes, size.limit_bytes) < 0:
        raise Malformed("capacity_range is negative")
    return size or m.CapacityRange()


def _unsupported(capabilities: Sequence[m.VolumeCapability]) -> str:
    """Return why a node would refuse one of these ways to use a volume, or ""."""
    try:
        for each in capabilities:
            capability.parse(each)
    except Malformed as error:
        return str(error)
    return ""
