"""Gives a backup its keys, its lease and its snapshot, and records how it ended.

Each destination keeps the local snapshot of its last backup, as the base of the next. Leases live
in memory: after an election, a running backup takes its lease again, or fails if another was first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import admin, meta
from cfs.core.api import backup as api
from cfs.core.api.snapshots import PROMPT_CLIENTS
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.root import restore_hold, snapshots, volume_copies
from cfs.core.root.jobs import TEXT_MAX
from cfs.fs.backup.manifest import derive_key
from cfs.fs.root.backups.catalog import Catalog, Contents, Destination
from cfs.fs.root.backups.checks import Checks
from cfs.fs.root.backups.restores import Restores
from cfs.fs.root.cluster.keys.master import fingerprint
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.handlers import Handler

DESTINATIONS_MAX = 16
"""The most destinations on record. Each keeps a snapshot."""

SNAPSHOTS_MAX = 10
"""The attempts to take a backup's snapshot between two changes of the volumes."""
Method = Callable[[Any], Awaitable[Any]]


class BackupService:
    """Handles the RPC methods of backups and restores on the root leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        catalog: Catalog,
        checks: Checks,
        worker: Snapshots,
        restores: Restores,
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._catalog = catalog
        self._checks = checks
        self._worker = worker
        self._restores = restores
        self._leases: dict[api.Target, tuple[bytes, float]] = {}
        self.methods: Mapping[str, Method] = {
            "root.backup_keys": self.keys,
            "root.backup_lease": self._lease,
            "root.backup_begin": self._begin,
            "root.backup_report": self.report,
            "root.restore_begin": restores.begin,
            "root.restore_advance": restores.advance,
        }
        self.handlers = {name: _handler(method) for name, method in self.methods.items()}
        self.table: Table = {
            admin.BackupStatus: self._status,
            admin.BackupForget: self._forget,
            admin.RestoreAbort: restores.abort,
        }

    def is_running(self, target: api.Target) -> bool:
        """Return whether a backup holds the destination's lease."""
        now = trio.current_time()
        self._leases = {known: lease for known, lease in self._leases.items() if lease[1] > now}
        return target in self._leases

    def register(self, contents: Contents, target: api.Target) -> Destination:
        """Return a destination's record, adding one if necessary. Raises Refused."""
        destination = contents.find(target)
        if destination is None:
            if len(contents.destinations) >= DESTINATIONS_MAX:
                raise Refused(
                    f"the limit of {DESTINATIONS_MAX} backup destinations is reached: reuse one, "
                    "or run cfs backup forget"
                )
            destination = Destination(target=target, added_ms=self._replica.now_ms())
            contents.destinations.append(destination)
        return destination

    async def keys(self, request: api.GetBackupKeys) -> api.BackupKeys:
        """Return the keys of backups. They are recorded first, to outlive their master key."""
        async with self._catalog.changing() as contents:
            master = fingerprint(self._vault.master_key)
            contents.manifest_keys[master] = derive_key(self._vault.master_key)
        return api.BackupKeys(
            master=master,
            manifest_keys=contents.manifest_keys,
            volume_keys=self._vault.volume_keys(self._replica.state),
            expected=self.expected(request.target),
        )

    def expected(self, target: api.Target | None) -> api.Expected:
        """Return what a destination should hold."""
        destination = self._catalog.read().find(target) if target else None
        is_held = restore_hold.is_held(self._replica.state)
        may_be_behind = not is_held and self._replica.may_be_behind()
        return api.Expected(
            newest=destination.newest if destination else 0,
            damaged=self._checks.of(destination.target).damaged if destination else {},
            restored=is_held or may_be_behind,
            may_be_behind=may_be_behind,
        )

    async def report(self, request: api.ReportBackup) -> meta.Empty:
        """Record an outcome, and delete the snapshots that a completed backup makes obsolete."""
        if request.findings and self._checks.enabled:  # they have their own problem
            request = msgspec.structs.replace(request, error="")
        async with self._catalog.changing() as contents:
            if (destination := contents.find(request.target)) is not None:
                _record(destination, request, self._replica.now_ms())
        if destination is not None:
            await self._checks.record(request)
        if request.completed is not None:
            await self._delete_snapshots(request.target, keep=request.completed.snapshot)
        if self.is_running(request.target) and self._leases[request.target][0] == request.run:
            del self._leases[request.target]
        return meta.Empty()

    async def _lease(self, request: api.LeaseTarget) -> api.TargetState:
        await self._replica.read()
        levels.require(api.BACKUP_LEVEL, self._replica.require().level, "cfs backup")
        target, contents = request.target, self._catalog.read()
        if contents.restoring:
            raise Refused(f"{contents.restoring} is being restored: finish that first")
        if self.is_running(target) and self._leases[target][0] != request.run:
            raise Refused(f"another backup to {target.location} is running: wait for it", busy=True)
        self._leases[target] = request.run, trio.current_time() + api.LEASE_S
        destination = contents.find(target)
        return api.TargetState(
            snapshots=self._snapshots(target),
            damaged_ms=destination.damaged_ms if destination else 0,
            now_ms=self._replica.now_ms(),
        )

    async def _begin(self, request: api.BeginBackup) -> api.BackupPoint:
        target = request.target
        state = await self._lease(api.LeaseTarget(target=target, run=request.run))
        async with self._catalog.changing() as contents:
            self.register(contents, target)
        name = f"{_tag(target).replace('/', '-')}-{state.now_ms}"
        for _ in range(SNAPSHOTS_MAX):  # the records of volumes must match their roots
            await self._delete_snapshots(target, keep=request.base)
            layout = volume_copies.layout(self._replica.state)
            taken = await self._worker.take(
                name,
                scope=ROOT_INO,
                path="/",
                schedule=_tag(target),
                local=True,
                coverage=PROMPT_CLIENTS,
            )
            if volume_copies.layout(self._replica.state) == layout:
                break
            name += "0"
        else:
            raise Unavailable("volumes keep being created or removed: try again")
        settings = self._restores.read_settings()
        return api.BackupPoint(
            snapshot=name,
            taken_ms=taken.created_ms,
            settings=settings,
            shard_count=self._replica.cluster().shard_count,
        )

    async def _status(self, _request: admin.BackupStatus, _by: str) -> admin.BackupDestinations:
        contents, master = self._catalog.read(), fingerprint(self._vault.master_key)
        rows = tuple(
            admin.BackupDestination(
                location=d.target.location,
                endpoint=d.target.endpoint,
                number=d.number,
                taken_ms=d.taken_ms,
                max_age_s=d.max_age_s,
                error=d.error,
                stale=d.is_stale(self._replica.now_ms()),
                running=self.is_running(d.target),
                every_s=d.schedule.every_s if d.schedule else 0,
                keep=d.schedule.keep if d.schedule else {},
                needs_old_key={key: span for key, span in d.masters.items() if key != master},
                damaged={str(number): fault for number, fault in checked.damaged.items()},
                verified_ms=checked.verified_ms,
                verify_every_s=checked.verify_every_s if d.schedule and self._checks.enabled else 0,
            )
            for d in contents.destinations
            for checked in (self._checks.of(d.target),)
        )
        return admin.BackupDestinations(destinations=rows, restoring=contents.restoring)

    async def _forget(self, request: admin.BackupForget, _by: str) -> admin.Done:
        target = api.Target(request.location, request.endpoint)
        async with self._catalog.changing() as contents:
            if (destination := contents.find(target)) is None:
                raise NotFound(f"{target.location} is not a destination; see cfs backup status")
            if self.is_running(target):
                raise Refused(f"a backup to {target.location} is running: stop it, or wait")
            await self._delete_snapshots(target, keep="")
            contents.destinations.remove(destination)
        await self._checks.change(target, lambda _: None)
        return admin.Done()

    def _snapshots(self, target: api.Target) -> dict[str, int]:
        ready, tag = snapshots.ready(self._replica.state, local=True), _tag(target)
        return {snapshot.name: snapshot.epoch for snapshot in ready if snapshot.schedule == tag}

    async def _delete_snapshots(self, target: api.Target, *, keep: str) -> None:
        for name in self._snapshots(target).keys() - {keep}:
            with suppress(NotFound, Refused):  # a job reads it, so the next backup deletes it
                await self._worker.delete(name, local=True)


def _record(destination: Destination, report: api.ReportBackup, now_ms: int) -> None:
    masters = destination.masters
    if report.error or report.completed:
        destination.error = report.error[:TEXT_MAX]
    if done := report.completed:
        first, _ = masters.get(done.master, (done.number, 0))
        masters[done.master] = min(first, done.number), done.number
        destination.newest_ms = done.taken_ms
        if not report.error:
            destination.number, destination.taken_ms = done.number, done.taken_ms
    if report.damaged:
        destination.damaged_ms = now_ms
    destination.max_age_s = report.max_age_s or destination.max_age_s
    for master, (first, last) in list(masters.items()) if report.retained else ():
        later = range(max(report.retained) + 1, last + 1)  # taken during the prune
        if left := [number for number in (*report.retained, *later) if first <= number <= last]:
            masters[master] = min(left), max(left)
        else:
            del masters[master]


def _tag(target: api.Target) -> str:
    """Return the schedule tag of a destination's snapshots."""
    return "backup/" + blake2b(msgspec.msgpack.encode(target), digest_size=4).hexdigest()


def _handler(method: Method) -> Handler:
    return lambda _context, request, _payload: method(request)
