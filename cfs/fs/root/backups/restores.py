"""The root leader's steps in restoring a full backup into an empty cluster.

The cluster keeps its own identity, nodes and master key. It adopts the backup's volume keys under
new version numbers, so that chunks need no re-encryption. Volumes other than the default one keep
their numbers and key versions. Every step may be repeated.

An abort empties the shards again, and the garbage collector frees the data. The default volume's
adopted keys stay, because the dedupe index may offer chunks under them to the next restore.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from contextlib import suppress

import msgspec
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin, meta
from cfs.core.api import backup as api
from cfs.core.api.s3 import Seal
from cfs.core.api.volumes import Phase as VolumePhase
from cfs.core.api.volumes import Volume
from cfs.core.errors import NotFound, Refused
from cfs.core.formats import Format
from cfs.core.ids import DEFAULT_VOLUME, volume_of_key
from cfs.core.meta.secondary_commands import BeginLoad, EndLoad, Unload
from cfs.core.recoveries import BACKED_UP_SECRETS, PINS
from cfs.core.root import commands, quotas, records, sites, volume_keys, volumes
from cfs.core.root.machine import read_volume_keys
from cfs.core.root.quotas import QuotaPhase, QuotaRecord
from cfs.core.root.restore_review import POLICIES_REASON, Review
from cfs.core.root.volume_keys import KEYS_PER_COMMAND
from cfs.core.root.volume_removal import REMOVED_KEY, Removed
from cfs.fs.backup.tree import END
from cfs.fs.root.access import rights
from cfs.fs.root.access.review import Reviews
from cfs.fs.root.access.seals import SEAL
from cfs.fs.root.backups import event_texts as texts
from cfs.fs.root.backups.catalog import Catalog
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.volume_removal import KIND as REMOVAL
from cfs.fs.root.namespace.volume_removal import spec_of
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.tier.settings import CONFIG as TIER

COMMAND_S = 15.0
ABORT_STEP_S = 5.0
"""How long one request works on an abort."""
ABORT = "cfs backup restore --abort"
_FORMAT = Format("the state of a restore", "nothing is restored", levels=(levels.RESTORE_HOLD,))


class Phase(enum.StrEnum):
    """The phase of an unfinished restore."""

    LOADING = "loading"
    FAILED = "failed"
    """It has stopped at damage. It may be resumed, or replaced by another restore."""
    ABORTING = "aborting"


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """The last restore that began at feature level 6 or later."""

    fence: int = 0
    phase: Phase = Phase.LOADING


ATTEMPT = StoredTable("restore", Attempt, _FORMAT)


class Restores:
    """Begins, tracks and finishes the restore of a whole file system."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        catalog: Catalog,
        shards: AllShards,
        limits: Quotas,
        jobs: Jobs,
        reviews: Reviews,
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._catalog = catalog
        self._shards = shards
        self._limits = limits
        self._jobs = jobs
        self._attempt = Stored(ATTEMPT, replica, vault)
        self._reviews = reviews
        self._lock = trio.Lock()

    def read_settings(self) -> api.FileSystemSettings:
        """Return the settings that a backup saves, and that `advance` applies."""
        state, secrets = self._replica.state, {}
        for name in BACKED_UP_SECRETS:
            with suppress(NotFound):
                secrets[name] = self._vault.unwrap_named(state, name)
        if self._replica.require().level >= levels.RECOVERIES:
            secrets[PINS] = msgspec.msgpack.encode(TIER.read(self._vault, state).pins)
        shared = (pair for pair in sites.shared(state) if pair[0][:1] != records.SNAPSHOT_PREFIX)
        return api.FileSystemSettings(records=tuple(shared), secrets=secrets)

    def excluded(self) -> trio.Lock:
        """Return the lock under which a restore begins and ends."""
        return self._lock

    async def begin(self, request: api.BeginRestore) -> api.RestoreState:
        """Begin or resume a restore. Raises Refused unless the cluster is empty and unused."""
        async with self._lock:
            levels.require(api.BACKUP_LEVEL, self._replica.require().level, "cfs backup")
            await self._replica.settle()
            if not self._catalog.read().restoring:
                if self._replica.require().level >= levels.RESTORE_HOLD:
                    await self._attempt.update(lambda last: Attempt(fence=last.fence + 1))
                await self._close_shards()
                async with self._catalog.changing() as contents:
                    contents.restoring, contents.cursor = request.backup, b""
            self._require(request.backup)
            await self._enter(Phase.LOADING)
            keys = sorted(request.volume_keys.items())
            versions = {v: await self._adopt(key) for v, key in keys if not volume_of_key(v)}
            others = [(v, key) for v, key in keys if volume_of_key(v)]
            await self._adopt_unchanged(others)
            versions |= {v: v for v, _ in others}
            return api.RestoreState(
                versions=versions,
                cursor=self._catalog.read().cursor,
                fence=self._attempt.get().fence,
            )

    async def advance(self, request: api.AdvanceRestore) -> meta.Empty:
        """Apply settings and save the cursor, or finish the restore."""
        async with self._lock:
            await self._replica.read()
            is_over = not self._catalog.read().restoring
            if request.finish and is_over and self._attempt.get().phase != Phase.ABORTING:
                return meta.Empty()  # a repeated request
            self._require(request.backup, request.fence)
            if request.failed:
                await self._enter(Phase.FAILED)
            if request.settings is not None:  # from here on, there is no way back
                async with self._catalog.changing() as contents:
                    contents.cursor = END
                await self._apply(request.settings)
            if request.finish:
                names = rights.of_protocols(self._vault, self._replica.state)
                await self._reviews.extend(Review.of("a new cluster knows only the backup", names))
                await self._shards.command(EndLoad(), timeout_s=COMMAND_S)
                await self._reviews.suspend_policies(POLICIES_REASON)
                await self._resume_removals()
                await self._replica.note(texts.BACKUP_RESTORED(request.backup))
            async with self._catalog.changing() as contents:
                contents.cursor = max(contents.cursor, request.cursor)
                contents.restoring = "" if request.finish else request.backup
        return meta.Empty()

    async def abort(self, request: admin.RestoreAbort, _by: str) -> admin.Aborted:
        """Remove loaded records for a few seconds, and end the restore once none is left."""
        async with self._lock:
            await self._replica.settle()
            contents, phase = self._catalog.read(), self._attempt.get().phase
            if request.only_failed and (not contents.restoring or phase == Phase.LOADING):
                return admin.Aborted(found=False)
            if contents.restoring:
                if contents.cursor == END:
                    raise Refused(
                        f"{contents.restoring} has all its files and some of its settings: run "
                        "the restore again to finish it"
                    )
                await self._enter(Phase.ABORTING)
            with trio.move_on_after(ABORT_STEP_S) as step:  # even if a failed start closed them
                await self._shards.repeat(Unload(), timeout_s=COMMAND_S)
            if contents.restoring and not step.cancelled_caught:
                await self._end_aborted(contents.restoring)
            return admin.Aborted(found=bool(contents.restoring), more=step.cancelled_caught)

    async def _end_aborted(self, backup: str) -> None:
        async with self._vault.changing:  # new data must not be encrypted with the backup's key
            version = records.get_counters(self._replica.state).key_version + 1
            blob = self._vault.new_volume_key(version)
            await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
            if volume_keys.versions(self._replica.state):
                await self._replica.propose(commands.DropAdoptedKeys())
        await self._replica.note(texts.RESTORE_ABORTED(backup))
        async with self._catalog.changing() as contents:
            contents.restoring, contents.cursor = "", b""

    async def _enter(self, phase: Phase) -> None:
        if self._replica.require().level >= levels.RESTORE_HOLD:
            await self._attempt.update(lambda attempt: replace(attempt, phase=phase))

    def _require(self, backup: str, fence: int = 0) -> None:
        restoring, attempt = self._catalog.read().restoring, self._attempt.get()
        if not restoring or fence not in (0, attempt.fence):
            raise Refused(f"another process has finished or aborted the restore of {backup}")
        if attempt.phase == Phase.ABORTING:
            raise Refused(f"the restore of {restoring} is being aborted: run {ABORT}", stopped=True)
        if restoring != backup:
            raise Refused(
                f"{restoring} is partly restored here: finish it, or run {ABORT}",
                stopped=attempt.phase == Phase.FAILED,
            )

    async def _close_shards(self) -> None:
        state = self._replica.state
        if sites.read_site(state) is not None or quotas.read_all(state) or volumes.read_all(state):
            raise Refused(
                "this cluster has quotas, volumes or a second site: restore into a new cluster, or "
                "restore one directory with --path"
            )
        # Shard 0 has the root directory and the clients' claims. If the cluster is in use, it
        # refuses before any empty shard becomes read-only.
        begin = BeginLoad(fence=self._attempt.get().fence)
        await self._shards.first().command(begin, timeout_s=COMMAND_S)
        try:
            await self._shards.command(begin, timeout_s=COMMAND_S)
        except Refused:
            await self._shards.command(EndLoad(), timeout_s=COMMAND_S)
            raise

    async def _adopt(self, key: bytes) -> int:
        """Add a volume key unless the cluster has it; return its version."""
        async with self._vault.changing:
            known = self._vault.volume_keys(self._replica.state, DEFAULT_VOLUME)
            version = next((v for v in known if known[v] == key), max(known) + 1)
            if version not in known:
                blob = self._vault.wrap_volume_key(version, key)
                await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
        return version

    async def _adopt_unchanged(self, keys: Sequence[tuple[int, bytes]]) -> None:
        """Add keys of other volumes than the default one, under their own versions."""
        wrap = self._vault.wrap_volume_key
        for at in range(0, len(keys), KEYS_PER_COMMAND):
            async with self._vault.changing:
                blobs = {v: wrap(v, key) for v, key in keys[at : at + KEYS_PER_COMMAND]}
                await self._replica.propose(commands.AdoptVolumes(keys=blobs))

    async def _add_volume(self, saved: Volume) -> None:
        has_keys = bool(read_volume_keys(self._replica.state, saved.number))
        volume = saved if has_keys else replace(saved, phase=VolumePhase.REMOVING)
        await self._replica.propose(commands.AdoptVolumes(volumes=(volume,)))

    async def _resume_removals(self) -> None:
        """Finish the removal of the volumes that were being removed during the backup."""
        for volume in volumes.read_all(self._replica.state):
            if volume.phase == VolumePhase.REMOVING:
                with suppress(Refused):  # an earlier attempt has started the job
                    await self._jobs.start(REMOVAL, spec_of(volume), started_by="cluster")

    async def _apply(self, settings: api.FileSystemSettings) -> None:
        propose = self._replica.propose
        await Stored(SEAL, self._replica, self._vault).update(lambda _: Seal())
        for name in settings.secrets.keys() & BACKED_UP_SECRETS:
            async with self._vault.changing:
                blob = self._vault.wrap_named(name, settings.secrets[name])
                await propose(commands.PutSecret(name=name, blob=blob))
        for key, value in settings.records:
            if key.startswith(quotas.QUOTA_PREFIX):
                await self._set_quota(records.decode(QuotaRecord, value))
            elif key.startswith(records.SCHEDULE_PREFIX):
                plan = records.decode(records.ScheduleRecord, value)
                await propose(
                    commands.SetSchedule(
                        scope=plan.scope, path=plan.path, keep=plan.keep, volume=plan.volume
                    )
                )
            elif key.startswith(volumes.PREFIX):
                await self._add_volume(records.decode(Volume, value))
            elif key == REMOVED_KEY:
                await propose(commands.AdoptVolumes(removed=records.decode(Removed, value)))
            elif key == records.TRASH_KEY:
                trash = records.decode(records.TrashRecord, value)
                await propose(commands.KeepTrash(keep_s=trash.keep_s))

    async def _set_quota(self, saved: QuotaRecord) -> None:
        phase = QuotaPhase.LIMITING if saved.phase == QuotaPhase.ACTIVE else saved.phase
        record = quotas.find(self._replica.state, saved.domain)
        record = record or await self._limits.put(replace(saved, version=0, phase=phase))
        if record.phase == QuotaPhase.LIMITING:
            await self._limits.enforce(record)
        elif record.phase != QuotaPhase.ACTIVE:  # it was being set or removed during the backup
            spec = {"kind": record.domain.kind, "id": record.domain.id}
            with suppress(Refused):  # an earlier attempt has started the job
                await self._jobs.start("quota", spec, started_by="cluster")
