"""Takes a full backup: applies a snapshot's records to the tree of the previous backup.

While the previous backup's snapshot exists, only the differences are read. Otherwise all records
are compared with the tree, which still writes only what has changed. Each batch ends with a
checkpoint in the repository, from which any process can resume.

A backup refers only to objects of the previous backup and to its own. `prune` relies on that. If
the destination lacks any of the former, or they are known to be damaged, everything is written
again. The number of a lost backup is not used again.

A volume without keys has been removed. Its files that still exist are saved without their data.
"""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import backup as api
from cfs.core.api.meta import Extent
from cfs.core.api.methods import (
    META_RECORDS,
    ROOT_BACKUP_BEGIN,
    ROOT_BACKUP_KEYS,
    ROOT_BACKUP_LEASE,
    ROOT_BACKUP_REPORT,
)
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError, FsError, Refused, Unavailable
from cfs.core.ids import ShardId, group_of, volume_of_key
from cfs.core.meta import pages
from cfs.core.times import past_ms
from cfs.fs.backup import manifest, marks, packs, reconcile
from cfs.fs.backup.cluster import Cluster
from cfs.fs.backup.copier import PACK_BYTES, Copier, drop_unused
from cfs.fs.backup.manifest import Body, Header, Manifest
from cfs.fs.backup.store import PROGRESS, Damaged, Store
from cfs.fs.backup.tree import Tree
from cfs.net.periodic import run_periodically
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks

BATCH_RECORDS = 8192
BATCH_METADATA_BYTES = 16 << 20
BATCH_DATA_BYTES = 256 << 20
CHECKPOINT_S = 10
"""Under a rate limit, the seconds of transfer that an interruption may waste."""
REREADS_MAX = 10
"""How often a batch is read again because compaction has moved its data."""
RENEW_S = api.LEASE_S / 5
REPORT_S = 10.0
NEWER = "it is newer than the cluster's restored metadata"
UNKNOWN = "the cluster has no record of it, so it may have files that the cluster has lost"


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of one backup."""

    full: bool = False
    """Whether to write everything again, so that nothing is shared with earlier backups."""
    full_every_s: int = 0
    max_age_s: int = 0
    rate: int = 0
    create: bool = True
    """Whether a missing repository is created."""


@dataclass(slots=True)
class _Batch:
    """The snapshot's records up to the key `cursor`, and the tree's values that they replace."""

    cursor: bytes
    new: dict[bytes, bytes] = field(default_factory=dict)
    old: dict[bytes, bytes] = field(default_factory=dict)
    inline: dict[bytes, bytes] = field(default_factory=dict)


class Writer:
    """One run of a backup."""

    def __init__(
        self, cluster: Cluster, store: Store, target: api.Target, options: Options
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._target = target
        self._options = options
        self._run = os.urandom(16)
        self._keys: api.BackupKeys
        self._checkpoints: list[str] = []
        self._newest = 0
        """The newest backup at the destination."""
        self._lost: reconcile.Findings = {}
        self.findings: reconcile.Findings = {}
        """The earlier backups that were found damaged or lost."""

    async def run(self) -> list[Header]:
        """Complete an interrupted backup, if any, and take a new one. Reports to the cluster."""
        report = api.ReportBackup(target=self._target, run=self._run)
        await self._acquire()
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(run_periodically, self._lease, RENEW_S)
                headers = await self._back_up()
                tasks.cancel_scope.cancel()
        except Damaged as error:
            message = f"{error}; the next backup writes everything again"
            report = replace(report, error=message, damaged=True)
            raise Damaged(message) from error
        except CfsError as error:
            report = replace(report, error=str(error))
            raise
        finally:
            with trio.move_on_after(REPORT_S, shield=True), suppress(CfsError):
                await self._cluster.call_root(ROOT_BACKUP_REPORT, report)
        return headers

    async def _acquire(self) -> None:
        """Get the destination's lease, waiting for that of a killed process to expire."""
        await retry(
            self._lease,
            pause_s=1,
            deadline=trio.current_time() + api.LEASE_S + RENEW_S,
            when=lambda error: isinstance(error, Refused) and bool(error.detail.get("busy")),
        )

    async def _lease(self) -> api.TargetState:
        request = api.LeaseTarget(target=self._target, run=self._run)
        return await self._cluster.call_root(ROOT_BACKUP_LEASE, request)

    async def _fetch_keys(self) -> None:
        request = api.GetBackupKeys(target=self._target)
        self._keys = await self._cluster.call_root(ROOT_BACKUP_KEYS, request)

    async def _back_up(self) -> list[Header]:
        store, options = self._store, self._options
        await self._fetch_keys()
        expected = self._keys.expected
        await reconcile.require_repository(store, expected)
        await (store.claim if options.create else store.check_owner)(self._cluster.map().cluster_id)
        state, listing = await self._lease(), await marks.read_listing(store)
        parent = await self._reconcile(listing, state)
        number = max(listing.newest, expected.newest, *listing.pruned, *self._lost) + 1
        self._checkpoints = await store.names(PROGRESS, rf"{number:010d}-\d{{10}}")
        partial = await self._open(number, self._checkpoints[-1]) if self._checkpoints else None
        if parent is not None and (
            options.full
            or parent.header.full_ms <= state.damaged_ms
            or 0
            < options.full_every_s * 1000
            <= state.now_ms - past_ms(parent.header.full_ms, state.now_ms)
        ):
            parent = None
        parents = ("", parent.body.snapshot) if parent else ("",)
        if partial and (
            partial.header.full_ms <= state.damaged_ms
            or partial.body.parent not in parents
            or await reconcile.fault_of(store, partial.body.root)
        ):
            partial = None
        headers = []
        if partial is not None and _can_resume(partial.body, state):
            headers.append(await self._complete(partial))
            number, parent, partial = number + 1, partial, None
        return [*headers, await self._complete(await self._begin(number, parent, partial))]

    async def _reconcile(self, listing: marks.Listing, state: api.TargetState) -> Manifest | None:
        """Report what the destination has lost; return its newest backup if that is intact."""
        store, expected, newest = self._store, self._keys.expected, listing.newest
        self._newest = newest
        self._lost = await reconcile.lost_backups(
            store, self._keys.manifest_keys, listing, expected
        )
        self.findings = dict(self._lost)
        parent = await self._open(newest) if newest else None
        if parent and (fault := await reconcile.fault_of(store, parent.body.root)):
            self.findings[newest] = fault
        # A backup that the cluster took but failed to record still has its snapshot.
        is_own = parent is not None and parent.body.snapshot in state.snapshots
        if newest > expected.newest and not is_own:
            # A cluster that was reverted to before its first backup here expects none.
            reason = NEWER if expected.restored or expected.newest else UNKNOWN
            await marks.hold(store, newest, "restored-metadata", reason)
        cleared = listing.pruned.intersection(expected.damaged).difference(listing.numbers)
        if self.findings or cleared:
            report = reconcile.report_of(self._target, self.findings, cleared)
            await self._cluster.call_root(ROOT_BACKUP_REPORT, report)
        return None if newest in self.findings or newest in expected.damaged else parent

    async def _open(self, number: int, name: str = "") -> Manifest | None:
        """Open a manifest to build on; one that is unusable must not prevent further backups."""
        try:
            return await manifest.read(self._store, number, self._keys.manifest_keys, name)
        except Damaged as error:
            if not name:
                self.findings[number] = str(error)
            return None
        except Refused as error:
            if error.detail.get("reason") != "key":
                raise
            return None

    async def _begin(
        self, number: int, parent: Manifest | None, partial: Manifest | None
    ) -> Manifest:
        """Take a snapshot. `partial` is a checkpoint whose own snapshot no longer exists."""
        base = partial.body.parent if partial else parent.body.snapshot if parent else ""
        request = api.BeginBackup(target=self._target, run=self._run, base=base)
        point: api.BackupPoint = await self._cluster.call_root(ROOT_BACKUP_BEGIN, request)
        incremental = (
            parent is not None
            and partial is None
            and not parent.header.unreadable_extents
            and parent.body.volume_keys.items() <= self._keys.volume_keys.items()  # none retired
            and base in (await self._lease()).snapshots
        )
        cluster_map = self._cluster.map()
        header = Header(
            number=number,
            cluster=cluster_map.name,
            cluster_id=cluster_map.cluster_id.hex(),
            site=cluster_map.site,
            shards=point.shard_count or cluster_map.shard_count,
            level=cluster_map.level,
            taken_ms=point.taken_ms,
            full_ms=point.taken_ms,
        )
        body = Body(
            root=b"",
            volume_keys={},
            settings=point.settings,
            snapshot=point.snapshot,
            parent=base,
            incremental=incremental,
        )
        if previous := partial or parent:
            body.root, header.full_ms = previous.body.root, previous.header.full_ms
            header.inodes, header.data_bytes = previous.header.inodes, previous.header.data_bytes
        return Manifest(header, body)

    async def _complete(self, backup: Manifest) -> Header:
        """Copy everything after the backup's cursor, and write its manifest."""
        header, body = backup
        store, tree = self._store, Tree(self._store, body.root)
        epochs = (await self._lease()).snapshots
        uncounted = store.written_bytes - header.added_bytes
        body.volume_keys |= self._keys.volume_keys
        if self._cluster.map().level >= levels.VOLUMES:  # one may be newer than those keys
            await self._fetch_keys()
            body.volume_keys |= self._keys.volume_keys
        while True:
            await self._copy_batch(backup, tree, epochs)
            if done := body.cursor >= packs.SHARDS_END:
                header.data_bytes -= await drop_unused(tree, header.number)
                await self._fetch_keys()  # the master key may have been replaced meanwhile
                body.earlier = await self._earlier()
            body.root, header.master_key = tree.root, self._keys.master
            header.added_bytes = store.written_bytes - uncounted
            data = manifest.encode(backup, self._keys.manifest_keys)
            if done:
                await self._commit(backup, data)
                return header
            step = int(self._checkpoints[-1][-10:]) + 1 if self._checkpoints else 0
            name = f"{PROGRESS}/{header.number:010d}-{step:010d}"
            await store.put(name, data)
            await self._replace_checkpoints([name])

    async def _earlier(self) -> list[int]:
        """Return the backups that must stay in the repository until they are pruned."""
        if self._cluster.map().level < levels.CHECKED_BACKUPS:  # older releases leave no marks
            return []
        listing = await marks.read_listing(self._store)
        return sorted({*listing.numbers, *self._lost} - listing.pruned)

    async def _commit(self, backup: Manifest, data: bytes) -> None:
        header, store = backup.header, self._store
        await self._lease()
        newest = max(await manifest.numbers(store), default=0)
        name = manifest.manifest_name(header.number)
        if newest != self._newest or not await store.create(name, data):
            raise Refused(f"the backups in {store.location} have changed meanwhile: try again")
        self._newest = header.number
        completed = api.Completed(
            number=header.number,
            snapshot=backup.body.snapshot,
            taken_ms=header.taken_ms,
            master=header.master_key,
        )
        report = api.ReportBackup(
            target=self._target,
            completed=completed,
            error=incompleteness(header),
            max_age_s=self._options.max_age_s,
        )
        await self._cluster.call_root(ROOT_BACKUP_REPORT, report)
        await self._replace_checkpoints([])

    async def _replace_checkpoints(self, names: list[str]) -> None:
        for obsolete in self._checkpoints[-1:]:  # `prune` deletes any others
            await self._store.delete(obsolete)
        self._checkpoints = names

    async def _copy_batch(self, backup: Manifest, tree: Tree, epochs: dict[str, int]) -> None:
        header, body = backup
        cipher = packs.cipher_of(body.volume_keys)
        copier = Copier(self._store, tree, self._cluster.fragments, cipher, header.number)
        unreadable: set[bytes] = set()
        for _ in range(REREADS_MAX):
            batch = await self._read_batch(backup, epochs)
            await _add_old_values(batch, body, tree)
            new, old = await trio.to_thread.run_sync(_decode_pages, batch)
            extents = [extent for page in new.values() for extent in page]
            if any(e.key_version and not cipher.knows(e.key_version) for e in extents):
                await self._fetch_keys()
                body.volume_keys |= self._keys.volume_keys
                cipher.learn(body.volume_keys)
            wanted = _with_keys(extents, cipher)
            failed = await copier.copy(wanted, batch.inline, _with_keys(old, cipher))
            if failed <= unreadable:  # the shard still refers to them, so they have not moved
                break
            unreadable |= failed
        else:
            raise Unavailable("data keeps moving while it is backed up: try again")
        references = await trio.to_thread.run_sync(_relocate_pages, batch, new, copier)
        del references[packs.LOST]  # those of removed volumes are no loss
        header.unreadable_extents += sum(copier.lacks(extent) for extent in wanted)
        references.subtract(extent.segment for extent in old if packs.has_data(extent))
        changes = {
            key: value for key, value in batch.new.items() if value != batch.old.get(key, b"")
        }
        header.inodes += sum(
            bool(value) - (key in batch.old) for key, value in changes.items() if key[2:3] == b"i"
        )
        header.changed_records += len(changes)
        header.data_bytes += sum(pack.size for pack in copier.written.values())
        await tree.update(changes | await copier.records(references), header.number)
        body.cursor = batch.cursor

    async def _read_batch(self, backup: Manifest, epochs: dict[str, int]) -> _Batch:
        header, body = backup
        batch, size = _Batch(body.cursor), 0
        budget = self._options.rate * CHECKPOINT_S or BATCH_DATA_BYTES
        budget = min(max(budget, PACK_BYTES), BATCH_DATA_BYTES)
        while budget > 0 and size < BATCH_METADATA_BYTES and len(batch.new) < BATCH_RECORDS:
            prefix = batch.cursor[:2]
            shard = ShardId(int.from_bytes(prefix, "big"))
            if shard >= header.shards:
                break
            try:
                request = api.ReadRecords(
                    shard=shard,
                    snapshot=epochs[body.snapshot],
                    after=batch.cursor[2:],
                    base=epochs[body.parent] if body.incremental else 0,
                    data_bytes=budget,
                )
                page: api.RecordPage = await self._cluster.call(
                    group_of(shard), META_RECORDS, request
                )
            except (KeyError, FsError) as error:
                raise Refused("a snapshot of this backup was deleted: back up again") from error
            batch.new |= {prefix + key: value for key, value in page.records}
            batch.inline |= page.inline
            budget -= page.data_bytes
            size += sum(len(value) for _, value in (*page.records, *page.inline.items()))
            batch.cursor = (
                prefix + page.records[-1][0] if page.more else packs.shard_prefix(shard + 1)
            )
        if batch.cursor >= packs.shard_prefix(header.shards):
            # After a metadata restore, the tree may have more shards than the cluster.
            batch.cursor = packs.SHARDS_END
        return batch


def incompleteness(header: Header) -> str:
    """Describe the data that a backup lacks; empty if it is complete."""
    if not header.unreadable_extents:
        return ""
    return (
        f"backup {header.number} lacks {header.unreadable_extents} extents that the cluster could "
        "not read; cfs admin scrub --deep names the files"
    )


def _with_keys(extents: list[Extent], cipher: ChunkCipher) -> list[Extent]:
    """Leave out the extents of removed volumes."""
    return [e for e in extents if cipher.encrypts_for(volume_of_key(e.key_version))]


def _can_resume(body: Body, state: api.TargetState) -> bool:
    has_base = not body.incremental or body.parent in state.snapshots
    return has_base and body.snapshot in state.snapshots


async def _add_old_values(batch: _Batch, body: Body, tree: Tree) -> None:
    """Look up the records that a batch replaces. In a full scan, those it omits are deleted."""
    if body.incremental:
        batch.old = await tree.get(batch.new)
        return
    limit = len(batch.new) + BATCH_RECORDS
    batch.old = dict(await tree.page(body.cursor + b"\0", batch.cursor + b"\0", limit))
    if len(batch.old) == limit:
        batch.cursor = max(batch.old)
        batch.new = {key: value for key, value in batch.new.items() if key <= batch.cursor}
    batch.new |= dict.fromkeys(batch.old.keys() - batch.new.keys(), b"")


def _decode_pages(batch: _Batch) -> tuple[dict[bytes, list[Extent]], list[Extent]]:
    """Return a batch's new extents by the key of their page, and its old extents."""
    new = {k: packs.extents_of(k, v) for k, v in batch.new.items() if v and k[2:3] == b"e"}
    return new, [extent for record in batch.old.items() for extent in packs.extents_of(*record)]


def _relocate_pages(
    batch: _Batch, extents: dict[bytes, list[Extent]], copier: Copier
) -> Counter[bytes]:
    """Point a batch's pages at packs; return the number of references to each pack."""
    references: Counter[bytes] = Counter()
    for key, page in extents.items():
        relocated = [copier.relocated(extent) for extent in page]
        batch.new[key] = pages.encode(relocated, 0)
        references.update(extent.segment for extent in relocated if extent.segment)
    return references
