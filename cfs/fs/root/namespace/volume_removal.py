"""The `volume-remove` job, which destroys a volume's keys and deletes all that it holds.

    spec    `number`, `name`
    result  `entries`; or `refused`, with the reason, if nothing was changed

1. Search the volume for files under retention or a legal hold.
2. Close it, which revokes its tenants, and search again for what they locked meanwhile.
3. Destroy its keys, snapshots and schedules. Its data is now unreadable, also in snapshots of /.
4. Delete its quotas, files, root and trash, and last its record.

The volume's record shows which steps are done, so a new job can finish the work of another, also
at the other site or after a restore.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable
from contextlib import aclosing
from typing import Any

import msgspec

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.methods import META_PURGE, META_TRASH
from cfs.core.api.quota import TREE, VOLUME
from cfs.core.api.trash import ListTrash, PurgeTrash
from cfs.core.api.volumes import DEFAULT_NAME, DIRECTORY, Phase, Volume
from cfs.core.errors import Malformed, NotFound, Refused, suppress_errno
from cfs.core.ids import ROOT_INO, ShardId, group_of
from cfs.core.kv import Reader
from cfs.core.meta.protection import is_locked
from cfs.core.meta.trash import EMPTIED_MAX
from cfs.core.root import commands, quotas, restore_hold, sites, volume_removal, volumes
from cfs.core.root.quotas import ForgetQuota, QuotaPhase, QuotaRecord
from cfs.core.root.records import JobState
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.tree_removal import empty_tree
from cfs.fs.display.escaping import one_line
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.runtime import Runtime

KIND = "volume-remove"
CALL_TIMEOUT_S = 30.0
NAMED_MAX = 5
_CLOSED = b"closed"

Dependents = Callable[[Reader, int], list[str]]
"""A function that lists the exports, shares, buckets and keys that name a volume."""


class Spec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The volume that a job removes. Its name is only for display, because names are reused."""

    number: int
    name: str


class VolumeRemoval:
    """Handles `cfs volume remove` on the root leader."""

    def __init__(
        self, runtime: Runtime, client: OpenClient, limits: Quotas, dependents: Dependents
    ) -> None:
        self._runtime = runtime
        self._replica = runtime.replica
        self._client = client
        self._limits = limits
        self._dependents = dependents
        kind = JobKind(name=KIND, run=self._run, unit="entries", key=_key, check=self._check)
        self.feature = Feature(commands={admin.VolumeRemove: self._begin}, jobs=[kind])

    async def _begin(self, request: admin.VolumeRemove, by: str) -> admin.JobId:
        if request.name == DEFAULT_NAME:
            raise Refused("the volume default cannot be removed: delete its files instead")
        volume, jobs = volumes.find_named(self._replica.state, request.name), self._runtime.jobs
        if volume is None:
            raise NotFound(f"there is no volume {request.name!r}; see cfs volume list")
        if request.number not in (0, volume.number):
            raise Refused(f"the volume {volume.name} was created again meanwhile: check it first")
        self._check_unused(volume)
        for job in jobs.active(KIND):
            if job.spec == spec_of(volume):
                if job.state == JobState.RUNNING:
                    return admin.JobId(id=job.number)
                await jobs.control(job.number, state=JobState.CANCELLED)
        return admin.JobId(id=await jobs.start(KIND, spec_of(volume), started_by=by))

    def _check(self, spec: dict[str, Any]) -> None:
        levels.require(levels.VOLUMES, self._replica.require().level, "a volume")
        try:
            msgspec.convert(spec, Spec)
        except msgspec.ValidationError:
            raise Malformed(f"a {KIND} job is started by cfs volume remove") from None
        restore_hold.require_released(self._replica.state, "the removal of a volume")
        if primary := sites.follows(self._replica.state):
            raise Refused(f"this site is a secondary: run cfs volume remove at {primary}")

    def _check_unused(self, volume: Volume) -> None:
        if users := self._dependents(self._replica.state, volume.number):
            more = f", and {len(users) - NAMED_MAX} more" if users[NAMED_MAX:] else ""
            shown = ", ".join(users[:NAMED_MAX])
            raise Refused(f"the volume {volume.name} is in use; first remove its {shown}{more}")

    # --- the job

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        volume = volumes.find(await self._replica.read(), job.spec["number"])
        self._check(job.spec)
        if volume is None:
            return {"entries": context.done}
        async with self._client() as files:
            files.annexes.privileged = True
            root = await _root_of(files, volume)
            if volume.phase != Phase.REMOVING:
                if job.cursor == _CLOSED:
                    return {"refused": f"a failback has brought the volume {volume.name} back"}
                try:
                    await self._check_unlocked(files, volume, root, context)
                    await self._close(volume)
                except Refused as error:
                    return {"refused": str(error)}
            context.advance(0, cursor=_CLOSED)
            if volume.number not in volume_removal.removed(self._replica.state):
                await self._check_unlocked(files, volume, root, context)
                async with self._runtime.vault.changing:
                    await self._replica.propose(commands.DestroyKeys(number=volume.number))
            context.message = "the keys are destroyed; deleting files"
            await self._remove_quotas(files, volume)
            if root:
                await _delete(files, volume, root, context)
        context.message = "emptying the trash"
        await self._runtime.all_shards.each(lambda shard: self._empty_trash(shard, volume.number))
        await self._replica.propose(commands.ForgetVolume(number=volume.number))
        return {"entries": context.done}

    async def _check_unlocked(
        self, files: Files, volume: Volume, root: int, context: JobContext
    ) -> None:
        """Raise Refused if a file of the volume is under retention or a legal hold."""
        context.message, context.total = "looking for retention and legal holds", 0
        now_ns = self._replica.earliest_ms() * 1_000_000
        waiting = [(root, volume.path.encode())] if root else []
        entries = EntryCopier(files, None)
        while waiting:
            directory, path = waiting.pop()
            with suppress_errno(errno.ENOENT):  # the directory was removed meanwhile
                async with aclosing(files.pages(directory)) as pages:
                    async for page in pages:
                        context.total += len(page)
                        for entry in page:
                            if entry.kind == stat.S_IFDIR:
                                waiting.append((entry.ino, _below(path, entry.name)))
                                continue
                            # A listing lacks the attributes of an inode in another shard.
                            attr = await entries.entry_attr(entry)
                            if attr and is_locked(attr.protection, now_ns):
                                raise _locked(volume, _below(path, entry.name))

    async def _close(self, volume: Volume) -> None:
        async with self._runtime.vault.changing:  # no export or key can be added meanwhile
            await self._replica.settle()
            self._check_unused(volume)
            await self._replica.propose(commands.CloseVolume(number=volume.number))

    async def _remove_quotas(self, files: Files, volume: Volume) -> None:
        """Delete the volume's quota and those of its directories, without unmarking their files."""
        for record in quotas.read_all(self._replica.state):
            if not await _belongs(files, record, volume):
                continue
            domain = record.domain
            for job in self._runtime.jobs.active("quota"):
                if job.spec == {"kind": domain.kind, "id": domain.id}:
                    await self._runtime.jobs.control(job.number, state=JobState.CANCELLED)
            if current := quotas.find(await self._replica.read(), domain):
                await self._limits.put(current, phase=QuotaPhase.CLEARING)
                await self._limits.lift(domain)
                await self._replica.propose(ForgetQuota(domain=domain))

    async def _empty_trash(self, shard: ShardId, number: int) -> None:
        call, request = self._runtime.shards.call, ListTrash(shard=shard, limit=EMPTIED_MAX)
        while True:
            reply = await call(group_of(shard), META_TRASH, request, timeout_s=CALL_TIMEOUT_S)
            if inos := tuple(e.attr.ino for e in reply.entries if e.attr.volume == number):
                purge = PurgeTrash(shard=shard, inos=inos)
                await call(group_of(shard), META_PURGE, purge, timeout_s=CALL_TIMEOUT_S)
            if reply.end or not reply.entries:
                return
            last = reply.entries[-1]
            request = msgspec.structs.replace(request, stamp=last.stamp, ino=last.attr.ino)


def spec_of(volume: Volume) -> dict[str, Any]:
    """Return the spec of the job that removes a volume."""
    return {"number": volume.number, "name": volume.name}


def _key(spec: dict[str, Any]) -> str:
    return f"{KIND} {spec.get('number')}"


async def _root_of(files: Files, volume: Volume) -> int:
    """Return a volume's root, or 0 if it has none. An incomplete volume's record lacks it."""
    entries = EntryCopier(files, None)
    directory = await entries.find(ROOT_INO, DIRECTORY)
    root = directory and await entries.find(directory.ino, volume.name.encode())
    return root.ino if root and root.volume == volume.number else 0


async def _belongs(files: Files, record: QuotaRecord, volume: Volume) -> bool:
    if record.domain.kind != TREE:
        return (record.domain.kind, record.domain.id) == (VOLUME, volume.number)
    attr = await EntryCopier(files, None).attr(record.domain.id)
    return attr.volume == volume.number if attr else f"{record.name}/".startswith(f"{volume.path}/")


async def _delete(files: Files, volume: Volume, root: int, context: JobContext) -> None:
    async def advance(count: int) -> None:
        context.advance(count)
        await context.pace(0)

    await empty_tree(files, root, advance)
    await files.sync()
    await files.remove_volume_root(root, volume.name.encode())


def _below(path: bytes, name: bytes) -> bytes:
    """Join a path for a message. A very deep one loses its beginning."""
    return (path + b"/" + name)[-4096:]


def _locked(volume: Volume, path: bytes) -> Refused:
    shown = one_line(path.decode(errors="backslashreplace"))
    return Refused(
        f"{shown} is under retention or a legal hold: wait until that ends, or lift it, then run "
        f"cfs volume remove {volume.name} again"
    )
