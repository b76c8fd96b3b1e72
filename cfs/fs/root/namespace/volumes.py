"""Handles the commands that create, change and list volumes."""

from __future__ import annotations

import errno
import stat
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api import admin, meta
from cfs.core.api.methods import ROOT_VOLUMES
from cfs.core.api.quota import UNLIMITED, VOLUME, Domain
from cfs.core.api.volumes import DEFAULT_NAME, DIRECTORY, Phase, Volume, Volumes, check_name
from cfs.core.errors import Malformed, NotFound, Refused, suppress_errno
from cfs.core.ids import ALL_VOLUMES, ROOT_INO, first_key_version
from cfs.core.place import classes
from cfs.core.root import commands, quotas, records, volumes
from cfs.core.root.records import CertificateRecord
from cfs.fs.client.files import Files
from cfs.fs.root.cluster.keys.rotation import check_no_keys_elsewhere
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.volume_loads import VolumeLoads
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.paths import CONCURRENCY
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.handlers import Context, Handler, handles
from cfs.net.tasks import run_all

OpenClient = Callable[[], AbstractAsyncContextManager[Files]]
_LIMITS = ("stored_bytes", "operations_per_s", "bytes_per_s")


class VolumeCommands:
    """The `cfs volume` commands on the root leader."""

    def __init__(
        self,
        runtime: Runtime,
        client: OpenClient,
        usage: Quotas,
        quota_commands: QuotaCommands,
        loads: VolumeLoads,
    ) -> None:
        self._runtime = runtime
        self._replica = runtime.replica
        self._client = client
        self._usage = usage
        self._loads = loads
        self._quota_commands = quota_commands
        self.changing = trio.Lock()
        """The lock held while a volume is created or changed."""
        self.table: Table = {
            admin.VolumeCreate: self._create,
            admin.VolumeSet: self._set,
            admin.VolumeList: self._list,
        }
        self.handlers: Mapping[str, Handler] = handles(ROOT_VOLUMES, self._volumes)

    async def _create(self, request: admin.VolumeCreate, _by: str) -> admin.VolumeCreated:
        name = check_name(request.name)
        if name == DEFAULT_NAME:
            raise Refused("the volume default holds all data outside volumes: choose another name")
        async with self.changing:
            volume = volumes.find_named(await self._replica.read(), name)
            if volume is not None and volume.phase != Phase.CREATING:
                number = volumes.require(self._replica.state, name).number
                return admin.VolumeCreated(number=number, changed=False)
            if volume is None:
                check_no_keys_elsewhere(self._replica)
            async with self._client() as files:
                directory = await _directory_of_volumes(files)
                number = await self._add(name) if volume is None else volume.number
                root = await _directory(files, directory, name.encode(), 0o755, number)
                if root.volume != number:
                    raise Refused(
                        f"the directory of an earlier volume {name} is in the way: choose another "
                        "name"
                    )
            if not request.incomplete:
                await self._replica.propose(commands.SetVolume(number=number, root=root.ino))
        return admin.VolumeCreated(number=number, changed=True)

    async def _add(self, name: str) -> int:
        vault = self._runtime.vault
        async with vault.changing:
            number = records.get_counters(await self._replica.read()).last_volume + 1
            key = vault.new_volume_key(first_key_version(number))
            now_ms = self._replica.now_ms()
            return await self._replica.propose(
                commands.AddVolume(number=number, name=name, key=key, now_ms=now_ms)
            )

    async def _set(self, request: admin.VolumeSet, by: str) -> admin.VolumeChanged:
        if request.name == DEFAULT_NAME:
            raise Refused("the volume default has no limits of its own: use cfs quota set")
        given = {name: value for name in _LIMITS if (value := getattr(request, name)) is not None}
        for name, value in given.items():
            if value != UNLIMITED and not 0 < value <= quotas.LIMIT_MAX:
                raise Malformed(f"{value} is not a limit for {name}: give more than 0, or none")
        async with self.changing:
            volume = volumes.require(await self._replica.read(), request.name)
            job = await self._set_quota(volume, request, by)
            limits = replace(volume.limits, **{name: max(0, n) for name, n in given.items()})
            if limits != volume.limits:
                await self._replica.propose(commands.SetVolume(number=volume.number, limits=limits))
        return admin.VolumeChanged(job=job)

    async def _set_quota(self, volume: Volume, request: admin.VolumeSet, by: str) -> int:
        given = {request.bytes, request.inodes} - {None}
        exists = quotas.find(self._replica.state, Domain(VOLUME, volume.number)) is not None
        if not given or (given == {UNLIMITED} and not exists):
            return 0
        quota = admin.QuotaSet(
            kind=VOLUME,
            id=volume.number,
            name=volume.quota_name,
            bytes=request.bytes,
            inodes=request.inodes,
        )
        return (await self._quota_commands.set(quota, by)).job

    async def _list(self, request: admin.VolumeList, _by: str) -> admin.VolumeRows:
        state = await self._replica.read()
        listed = [v for v in volumes.read_all(state) if request.name in ("", v.name)]
        if request.name and not listed:
            raise NotFound(f"there is no volume {request.name!r}; see cfs volume list")
        certificates = records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX)
        members = {(c.scope.volume, c.role, c.name) for c in certificates if not c.revoked}
        clients = Counter(number for number, _, _ in members)
        used = await self._usage.used([Domain(VOLUME, v.number) for v in listed]) if listed else {}
        rows: list[admin.VolumeRow] = []

        async def describe(volume: Volume) -> None:
            domain = Domain(VOLUME, volume.number)
            storage_class = await self._storage_class(volume)
            quota = quotas.find(self._replica.state, domain)
            rows.append(
                _row(
                    volume, storage_class, used[domain], quota, clients[volume.number], self._loads
                )
            )

        await run_all(describe, listed, at_once=CONCURRENCY)
        return admin.VolumeRows(volumes=tuple(sorted(rows, key=lambda row: row.name)))

    async def _storage_class(self, volume: Volume) -> str:
        cluster = self._replica.cluster()
        if not cluster.classes or volume.phase != Phase.READY:
            return classes.DEFAULT
        name = (await self._runtime.paths.attributes(volume.root)).storage_class
        return classes.shown(classes.by_name(cluster, name).name)

    async def _volumes(self, context: Context, _request: meta.Empty, _payload: Any) -> Volumes:
        state = await self._replica.read()
        counters = records.get_counters(state)
        return Volumes(
            epoch=counters.volume_epoch,
            volumes=tuple(
                v for v in volumes.read_all(state) if context.peer.scope.covers(v.number)
            ),
            last_volume=counters.last_volume,
            least_key=counters.least_key,
        )


async def _directory_of_volumes(files: Files) -> int:
    """Return the directory that holds the volumes' roots, which the first volume creates.

    It is append-only, so that no mount can rename or remove it, or a root in it.
    """
    attr = await _directory(files, ROOT_INO, DIRECTORY, 0o711, ALL_VOLUMES)
    if attr.volume != ALL_VOLUMES:
        raise Refused(f"/{DIRECTORY.decode()} exists, but volumes need that name: rename it")
    if attr.protection is None or not attr.protection.append_only:
        await files.retention.set_flags(attr.ino, append_only=True)
    return attr.ino


async def _directory(files: Files, parent: int, name: bytes, mode: int, volume: int) -> meta.Attr:
    """Create a directory in another volume than its parent's, or return the existing entry."""
    with suppress_errno(errno.ENOENT):
        return await files.lookup(parent, name)
    return await files.make_volume_root(parent, name, stat.S_IFDIR | mode, volume)


def _row(
    volume: Volume,
    storage_class: str,
    used: tuple[int, int, int],
    quota: quotas.QuotaRecord | None,
    clients: int,
    loads: VolumeLoads,
) -> admin.VolumeRow:
    limits = volume.limits
    return admin.VolumeRow(
        name=volume.name,
        number=volume.number,
        state=volume.phase.value,
        path=volume.path,
        created_ms=volume.created_ms,
        storage_class=storage_class,
        bytes=used[0],
        inodes=used[1],
        bytes_max=None if quota is None or quota.bytes_hard == UNLIMITED else quota.bytes_hard,
        inodes_max=None if quota is None or quota.inodes_hard == UNLIMITED else quota.inodes_hard,
        stored_bytes_max=limits.stored_bytes or None,
        operations_per_s=limits.operations_per_s or None,
        bytes_per_s=limits.bytes_per_s or None,
        stored_bytes=loads.of(volume.number).stored_bytes,
        stored_bytes_allowed=loads.limits_of(volume).stored_bytes or None,
        clients=clients,
    )
