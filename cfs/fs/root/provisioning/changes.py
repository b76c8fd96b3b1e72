"""Creates, expands and discards claims and snapshots.

Requests for one name take turns. Each step is durable and checks what exists, so a request that is
repeated, also at another leader, continues where the last one ended:

    directory ──> record ──> `data`, its class and quota ──> [job: cut ──> copy] ──> ready

A creation that fails permanently discards its work, because Kubernetes would never delete it.
"""

from __future__ import annotations

import errno
import zlib

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import claims
from cfs.core.api.provisioning import ClaimOptions, Create, Delete, Expand, Item, Kind, Name
from cfs.core.api.quota import UNLIMITED
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta import commands as shard_commands
from cfs.core.place import classes
from cfs.core.root.quotas import LIMIT_MAX
from cfs.core.root.records import JobState
from cfs.fs.client.files import Files
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.provisioning import records
from cfs.fs.root.provisioning.copies import Copies, data_path, lost_cut
from cfs.fs.root.provisioning.deletion import Deletion
from cfs.fs.root.provisioning.grants import Area, Grants
from cfs.fs.root.provisioning.records import Provisioned, Record
from cfs.fs.root.provisioning.trail import Trail
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.storage.classes.tree import MARK_S

DEFAULT_BYTES = 1 << 30
LOCKS = 16
"""Names share this many locks, which also limits the changes in progress."""
LABEL_MAX = 320
MODES_MAX = 8
ID_MAX = (1 << 32) - 2


class Changes:
    """Carries out the changes that provisioners request."""

    def __init__(
        self,
        runtime: Runtime,
        *,
        grants: Grants,
        quotas: QuotaCommands,
        copies: Copies,
        deletion: Deletion,
        trail: Trail,
    ) -> None:
        self._runtime = runtime
        self._grants = grants
        self._quotas = quotas
        self._copies = copies
        self._deletion = deletion
        self._trail = trail
        self._locks = [trio.Lock() for _ in range(LOCKS)]

    async def apply(
        self, files: Files, area: Area, change: Create | Expand | Delete
    ) -> Item | None:
        """Make a change, and return the claim or snapshot unless it was deleted."""
        async with self._locks[zlib.crc32(change.name.key.encode()) % LOCKS]:
            await self._runtime.replica.settle()  # the proposals of a request that was cancelled
            await files.sync()
            if isinstance(change, Create):
                return (await self._create(files, area, change)).item()
            if isinstance(change, Expand):
                return (await self._expand(files, area, change)).item()
            await self._delete(files, area, change.name)
            return None

    # --- creating

    async def _create(self, files: Files, area: Area, request: Create) -> Provisioned:
        name = Name(area.volume, request.name.kind, request.name.key)
        entry = await records.find(files, area, name.kind, name.key)
        if entry is not None:
            _check_same(entry, request)
            return entry if entry.record.ready else await self._continue(files, area, entry)
        for other in self._grants.areas(area.provisioner):
            if other != area and (entry := await records.find(files, other, name.kind, name.key)):
                raise FsError(errno.EEXIST, f"{entry.name} has this name already")
        record = await self._plan(files, area, request)
        source = {"source": "/".join(record.source)} if record.source else {}
        async with self._trail.action(
            area.provisioner,
            _action(name, "create"),
            volume=area.volume,
            name=name.key,
            label=record.label,
            bytes=record.size,
            **source,
        ):
            ino = await records.make_directory(files, area, name.kind, name.key)
            if await records.find_data(files, ino) is not None:
                raise Refused(f"{name} has files but no record: move its directory away")
            entry = await records.write(files, Provisioned(name, ino, record))
            return await self._continue(files, area, entry)

    async def _plan(self, files: Files, area: Area, request: Create) -> Record:
        """Check a request for a new name, and return its record."""
        settings, least, source = request.settings, 0, request.source
        if source is not None:
            if source.volume != area.volume:
                raise Malformed(
                    f"{source} cannot be copied to the volume {area.volume}, which has other keys: "
                    "use a StorageClass of the same volume"
                )
            origin = await _require(files, area, source)
            least = origin.record.size
            if request.name.kind == Kind.SNAPSHOT:
                settings = origin.record.settings
        elif request.name.kind == Kind.SNAPSHOT:
            raise Malformed("a snapshot needs a source")
        if request.name.kind == Kind.CLAIM:
            self._check_settings(settings)
        wanted = (
            request.required_bytes or least or min(DEFAULT_BYTES, request.limit_bytes or LIMIT_MAX)
        )
        has_modes = len(request.modes) > 1 and self._runtime.view.map.level >= levels.ATTACHMENTS
        return Record(
            size=_checked_size(max(wanted, least), request.limit_bytes),
            settings=settings,
            source=(source.kind, source.key) if source else None,
            label=request.label[:LABEL_MAX],
            modes=request.modes[:MODES_MAX] if has_modes else msgspec.UNSET,
        )

    def _check_settings(self, settings: ClaimOptions) -> None:
        are_ids = all(0 <= number <= ID_MAX for number in (settings.uid, settings.gid))
        is_limit = settings.inodes == UNLIMITED or 0 < settings.inodes <= LIMIT_MAX
        if not (are_ids and is_limit and 0 <= settings.mode <= 0o7777):
            raise Malformed("the mode, uid, gid or maxInodes of the StorageClass is out of range")
        check_class(self._runtime, settings.storage_class)

    async def _continue(self, files: Files, area: Area, entry: Provisioned) -> Provisioned:
        """Take an incomplete entry as far as that needs no waiting."""
        job = self._copies.job_of(entry.ino)
        entry = await records.read(files, entry.name, entry.ino) or entry  # the job may have ended
        is_cut = entry.name.kind == Kind.SNAPSHOT and bool(entry.record.cut_ms)
        if entry.record.ready or (job is not None and job.state != JobState.FAILED):
            return entry
        if is_cut:  # Kubernetes knows a snapshot from its cut on, and will delete it
            if job is None:
                raise lost_cut(entry.name)
            raise Refused(
                f"{job.last_error}; correct that, then run cfs admin job resume {job.number}"
            )
        if job is not None:
            await self._discard(files, area, entry.name, entry.ino)
            raise Refused(job.last_error)
        try:
            await self._prepare(files, area, entry)
        except (Refused, FsError):
            await self._discard(files, area, entry.name, entry.ino)
            raise
        if entry.record.source is None:
            return await records.write(files, entry, ready=True)
        await self._copies.start(area, entry)
        return entry

    async def _prepare(self, files: Files, area: Area, entry: Provisioned) -> None:
        """Create the directory for the files, with its owner, storage class and quota."""
        record, settings = entry.record, entry.record.settings
        data = await records.ensure(files, entry.ino, claims.DATA, 0o700)
        if record.source is None:
            await files.setattr(data.ino, uid=settings.uid, gid=settings.gid)
            await files.setattr(data.ino, mode=settings.mode)
        await files.sync()
        if settings.storage_class and not data.size:
            stored = classes.stored(settings.storage_class)
            command = shard_commands.AssignClass(ino=data.ino, storage_class=stored, own=True)
            group = group_of(shard_of(Ino(data.ino)))
            await self._runtime.shards.command(group, command, timeout_s=MARK_S)
        if entry.name.kind == Kind.CLAIM:
            # A copy gets its limits when it is complete: a full source would not fit meanwhile.
            limits = (LIMIT_MAX, UNLIMITED) if record.source else (record.size, settings.inodes)
            path = data_path(area, entry.name)
            await self._quotas.limit_tree(data.ino, path, *limits, is_unused=not data.size)

    # --- expanding and deleting

    async def _expand(self, files: Files, area: Area, request: Expand) -> Provisioned:
        entry = await _require(files, area, request.name)
        size = _checked_size(max(entry.record.size, request.required_bytes), request.limit_bytes)
        data = await records.find_data(files, entry.ino)
        if data is None or entry.name.kind != Kind.CLAIM:
            raise NotFound(f"{entry.name} has no directory to expand")
        async with self._trail.action(
            area.provisioner, "claim_expand", volume=area.volume, name=entry.name.key, bytes=size
        ):
            entry = await records.write(files, entry, size=size)
            path, inodes = data_path(area, entry.name), entry.record.settings.inodes
            await self._quotas.limit_tree(data.ino, path, size, inodes)
        return entry

    async def _delete(self, files: Files, area: Area, name: Name) -> None:
        if ino := await records.find_directory(files, area, name.kind, name.key):
            async with self._trail.action(
                area.provisioner, _action(name, "delete"), volume=area.volume, name=name.key
            ):
                await self._discard(files, area, name, ino)

    async def _discard(self, files: Files, area: Area, name: Name, ino: int) -> None:
        if (job := self._copies.job_of(ino)) is not None:
            try:
                await self._runtime.jobs.control(job.number, state=JobState.CANCELLED)
            except Refused:
                if self._copies.job_of(ino) is not None:  # otherwise it has just finished
                    raise
        parent = await records.find_directory(files, area, name.kind)
        await self._deletion.discard(files, area, parent, name.key, ino)


def check_class(runtime: Runtime, name: str) -> None:
    """Raise Malformed unless a storage class takes new data. An empty name passes."""
    usable = [classes.DEFAULT, *(c.name for c in runtime.replica.cluster().classes if not c.closed)]
    if name and name not in usable:
        raise Malformed(f"there is no storage class {name!r}: use {', '.join(usable)}")


async def _require(files: Files, area: Area, name: Name) -> Provisioned:
    entry = await records.find(files, area, name.kind, name.key)
    if entry is None:
        raise NotFound(f"{name} does not exist")
    if not entry.record.ready:
        raise FsError(errno.EBUSY, f"{name} is not complete yet; see cfs admin jobs")
    return entry


def _check_same(entry: Provisioned, request: Create) -> None:
    item = entry.item()
    if item.source != request.source:
        difference = "another source"
    elif not request.required_bytes <= item.size <= (request.limit_bytes or LIMIT_MAX):
        difference = f"a size of {item.size} bytes"
    elif item.name.kind == Kind.CLAIM and item.settings != request.settings:
        difference = "other parameters"
    else:
        return
    raise FsError(errno.EEXIST, f"{entry.name} exists already, with {difference}")


def _checked_size(size: int, limit: int) -> int:
    if not 0 < size <= (most := min(limit or LIMIT_MAX, LIMIT_MAX)):
        raise FsError(errno.ERANGE, f"the claim needs {size} bytes, but may have at most {most}")
    return size


def _action(name: Name, verb: str) -> str:
    return f"claim_{verb}" if name.kind == Kind.CLAIM else f"claim_snapshot_{verb}"
