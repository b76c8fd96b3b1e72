"""Reconciles at failback the settings changed at the old primary after the sites diverged.

A promotion without the other site records the replicated settings as a baseline, so that each
site's later changes can be identified without comparing clocks. It is a wrapped secret of the root
group: msgpack of `Baseline`.

An S3 key that either site revoked stays revoked, and a bucket that either site closed to the public
stays closed. New keys and other changes of buckets are carried over unless they collide. Changes of
snapshots and the trash are only listed. `users_merge` handles S3 users and changed keys,
`rights_merge` NFS, SMB and OIDC, and `limit_merge` the quotas and schedules.

An old primary that has gone back differs from the baseline where it is merely outdated, so its
settings are only compared (`SettingsMerge.compare`). If it was promoted after going back, its own
baseline shows what it has withdrawn since (`overruling`).
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.methods import ROOT_KEYS, SITE_SETTINGS
from cfs.core.api.s3 import Access, Bucket
from cfs.core.api.site import GetSettings, Site
from cfs.core.errors import NotFound
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME
from cfs.core.kv import Reader
from cfs.core.root import commands, sites, snapshots, volumes
from cfs.core.root.restore_review import POLICIES, Review
from cfs.fs.root.access import rights, s3, s3_entries
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.review import Reviews
from cfs.fs.root.access.smb import SMB
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites import rights_merge, users_merge
from cfs.fs.root.sites.link import Link
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange
from cfs.fs.root.sites.volume_merge import list_removals, list_removed_here, state_of

SECRET = "site-baseline"  # noqa: S105 - a name
_UNREPLICATED = "the old primary's last changes were not replicated"
_OLD_POLICIES = "buckets have the policies that were last replicated; no policy opens them for now"

Records = tuple[tuple[bytes, bytes], ...]
Tables = Mapping[StoredTable[Any], Any]


class Baseline(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster settings saved at failover, so that failback can detect later changes."""

    term: int
    """The number of the failover at which the settings were saved; 0 if they are estimated.

    This is the site term after the promotion.
    """
    keys: tuple[str, ...]
    buckets: tuple[Bucket, ...]
    records: Records
    rights: Annotated[dict[str, bytes] | None, levels.Since(levels.RECOVERIES)] = None
    """The digests of the entries of the access tables; see `rights_merge` and `users_merge`."""


class Outcome(NamedTuple):
    """The result of merging both sites' settings at failback.

    It holds the S3 access table, and what happens to each change of the old primary.
    """

    access: Access
    carried: list[str]
    listed: list[UnmergedChange]


class SettingsMerge:
    """Records, serves and reconciles replicated settings on either site's root Raft leader."""

    def __init__(self, *, replica: RootReplica, vault: Vault, reviews: Reviews) -> None:
        self._reviews = reviews
        self._replica = replica
        self._vault = vault

    async def remember(self, term: int) -> None:
        """Record the replicated settings as the baseline for a later failback.

        This site must still be the secondary. It cannot know the primary's last withdrawals, so a
        review lasts until the failback.
        """
        state = self._replica.state
        access = s3.read_access(self._vault, state)
        tables = {table: table.read(self._vault, state) for table in (EXPORTS, SMB, OIDC)}
        await self._store(term, access, sites.shared(state), tables)
        await self._reviews.extend(
            Review.of(_UNREPLICATED, rights.of_protocols(self._vault, state))
        )
        await self._reviews.suspend_policies(_OLD_POLICIES)

    async def resume_policies(self) -> None:
        """End the review of bucket policies, once the old primary's have been merged."""
        await self._reviews.end(_OLD_POLICIES, POLICIES)

    def common(self, term: int) -> Reader | None:
        """Return the replicated records as they were at a promotion, if they were saved."""
        base = self._load(term)
        return state_of(base.records) if base else None

    async def reconcile(
        self,
        link: Link,
        remote: Site,
        *,
        term: int,
        promoted_ms: int,
        merge: bool,
        commit: bool,
        only_s3: bool = False,
    ) -> Outcome:
        """Merge both sites' cluster settings at failback.

        Only with `commit` is the resulting S3 access table stored.

        Without `merge`, only revocations are carried over. `only_s3` leaves the other tables
        alone: a second merge would take the result of the first for changes of this site.
        """
        theirs, tables, records = await _fetch(link, remote)
        async with Stored(s3.ACCESS, self._replica, self._vault).locked():
            state = self._replica.state
            ours, shared = s3.read_access(self._vault, state), sites.shared(state)
            base = self._load(term) or _estimate(ours, shared, promoted_ms)
            known = {volume.number for volume in volumes.read_all(state)}
            tables[OIDC] = rights.within_volumes(OIDC, theirs.oidc, {DEFAULT_VOLUME, *known})
            outcome = merge_access(base, theirs, ours, merge=merge, volumes=known)
            outcome.listed.extend(list_records(base, records, shared))
            if commit and outcome.access != ours:
                await s3.write_access(self._vault, self._replica, outcome.access)
            for table, value in tables.items():
                stored = Stored(table, self._replica, self._vault)
                merged, carried, listed = rights_merge.merge(
                    table, base.rights, value, stored.get()
                )
                outcome.carried.extend(carried)
                outcome.listed.extend(listed)
                if commit and not only_s3:
                    await stored.put(merged)
            if commit and merge and base.term:  # a repetition must not undo a later revocation
                await self._store(term, theirs, base.records, tables)
        if commit and base.rights is not None:
            await self._reviews.end(_UNREPLICATED)
        return outcome

    async def compare(self, link: Link, remote: Site, *, term: int, commit: bool) -> Outcome:
        """List the settings of an old primary that may have gone back, and keep this site's.

        Only a key that it must have known, and therefore has revoked, is removed, with `commit`.
        """
        theirs, tables, records = await _fetch(link, remote)
        base = self._load(term)
        absent = set(base.keys if base else ()) - {key.access for key in theirs.keys}
        async with Stored(s3.ACCESS, self._replica, self._vault).locked():
            state = self._replica.state
            ours = s3.read_access(self._vault, state)
            revoked = {k.access for k in ours.keys if 0 < k.created_ms < remote.moment} & absent
            keys = tuple(key for key in ours.keys if key.access not in revoked)
            ours = msgspec.structs.replace(ours, keys=keys)
            if commit and revoked:
                await s3.write_access(self._vault, self._replica, ours)
        listed = list(_list_defaults(theirs, ours))
        for table, value in {s3.ACCESS: theirs, **tables, OIDC: theirs.oidc}.items():
            own = ours if table is s3.ACCESS else table.read(self._vault, state)
            listed += rights_merge.list_differences(table, value, own)
        shared = sites.shared(state)
        listed += list_removed_here(state_of(records or ()), state)
        listed += list_records(_baseline(0, ours, shared), records, shared, with_volumes=False)
        return Outcome(ours, [f"the S3 key {key} stays revoked" for key in sorted(revoked)], listed)

    async def differing_keys(self, link: Link) -> list[int]:
        """Return the versions under which the sites have different volume keys."""
        reply: root.GetVolumeKeysReply = await link.call(ROOT_KEYS, root.GetVolumeKeys())
        own = self._vault.volume_keys(self._replica.state)
        return sorted(v for v, key in reply.keys.items() if own.get(v, key) != key)

    def last_digests(self) -> dict[str, bytes] | None:
        """Return the digests of all access entries at the last forced promotion, if they exist."""
        base = self._last()
        if base is None or base.rights is None:
            return None
        buckets = rights.S3_BUCKETS.entries(base).items()
        return base.rights | {name: rights_merge.digest(bucket) for name, bucket in buckets}

    def _load(self, term: int) -> Baseline | None:
        baseline = self._last()
        return baseline if baseline is not None and baseline.term == term else None

    def _last(self) -> Baseline | None:
        try:
            packed = self._vault.unwrap_named(self._replica.state, SECRET)
        except NotFound:
            return None
        return msgspec.msgpack.decode(packed, type=Baseline)

    async def _store(self, term: int, access: Access, records: Records, tables: Tables) -> None:
        baseline = _baseline(term, access, records)
        if self._replica.require().level >= levels.RECOVERIES:
            parts = (rights_merge.digests(table, value) for table, value in tables.items())
            digests = {name: digest for part in parts for name, digest in part.items()}
            baseline = msgspec.structs.replace(
                baseline, rights=digests | users_merge.digests(access)
            )
        blob = self._vault.wrap_named(SECRET, levels.pack(baseline))
        await self._replica.propose(commands.PutSecret(name=SECRET, blob=blob))


async def fetch_tables(link: Link) -> tuple[Access, dict[StoredTable[Any], Any]]:
    """Read the other site's S3 table, and the other access tables that its release sends."""
    request = root.GetVolumeKeys(access=True, nfs=True, smb=True)
    reply: root.GetVolumeKeysReply = await link.call(ROOT_KEYS, request)
    sent: Tables = {EXPORTS: reply.nfs, SMB: reply.smb}
    return reply.access or Access(), {t: value for t, value in sent.items() if value is not None}


async def _fetch(
    link: Link, remote: Site
) -> tuple[Access, dict[StoredTable[Any], Any], Records | None]:
    """Read the old primary's access tables, and its records if its release sends them."""
    access, tables = await fetch_tables(link)
    if not remote.safe_failback:
        return access, tables, None
    return access, tables, (await link.call(SITE_SETTINGS, GetSettings())).records


def merge_access(
    base: Baseline, theirs: Access, ours: Access, *, merge: bool, volumes: Container[int] = ()
) -> Outcome:
    """Merge the old primary's S3 access table (`theirs`) into the promoted site's (`ours`).

    `volumes` are this site's. Nothing of another is added: its number may be given out again here.
    """
    carried: list[str] = []
    listed: list[UnmergedChange] = []
    merge = merge and bool(base.term)  # an estimate cannot tell a new key from a revoked one
    users = users_merge.UsersMerge(base.rights, theirs, ours, carried, listed)
    access, keys = users.users(volumes, adds=merge), {key.access: key for key in ours.keys}
    for name in sorted(keys.keys() & set(base.keys) - {key.access for key in theirs.keys}):
        del keys[name]
        carried.append(f"the S3 key {name} stays revoked")
    for key in theirs.keys:
        if key.access in keys or key.access in base.keys:
            continue
        if merge and len(keys) < s3_entries.KEYS_MAX and (not key.volume or key.volume in volumes):
            keys[key.access] = key
            carried.append(f"the S3 key {key.access} of {key.user} is added")
        else:
            listed.append(_entry(f"s3-key:{key.access}", f"a key of {key.user}", "s3 key create"))
    listed += _list_defaults(theirs, ours)
    access = msgspec.structs.replace(access, keys=tuple(keys.values()))
    access = msgspec.structs.replace(access, keys=users.keys(access))
    return _merge_buckets(base, theirs, Outcome(access, carried, listed), volumes, merge=merge)


def _list_defaults(theirs: Access, ours: Access) -> Iterator[UnmergedChange]:
    if theirs.private and not ours.private:
        yield _entry("s3-defaults:private", "private new buckets", "s3 defaults")
    if refused := sorted(set(ours.origins) - set(theirs.origins)):
        yield _entry("s3-origins", f"none of the origins {', '.join(refused)}", "s3 origins")


def _merge_buckets(
    base: Baseline, theirs: Access, so_far: Outcome, volumes: Container[int], *, merge: bool
) -> Outcome:
    ours, carried, listed = so_far
    before, there, buckets = (
        {(b.volume, b.name): b for b in table.buckets} for table in (base, theirs, ours)
    )
    for key in sorted(before.keys() | there.keys()):
        volume, unset = key[0], Bucket(name=key[1], volume=key[0])
        name = f"{unset.name} of volume number {volume}" if volume else unset.name
        old, new, now = (table.get(key, unset) for table in (before, there, buckets))
        if new in (old, now):
            continue
        closed = msgspec.structs.replace(old, public=old.public and new.public)  # by the first pass
        if merge and now in (old, closed) and (not volume or volume in volumes):
            buckets[key] = new
            if key not in there:
                del buckets[key]
            carried.append(f"the settings of the bucket {name} are carried over")
            continue
        if old.public and now.public and not new.public:
            buckets[key] = now = msgspec.structs.replace(now, public=False)
            carried.append(f"the bucket {name} stays private")
        if new != now:
            state = f"path {new.path or '/' + new.name}, {'public' if new.public else 'private'}"
            listed.append(_entry(f"s3-bucket:{name}", state, "s3 bucket set"))
    return Outcome(msgspec.structs.replace(ours, buckets=tuple(buckets.values())), carried, listed)


def list_records(
    base: Baseline, theirs: Records | None, ours: Records, *, with_volumes: bool = True
) -> Iterator[UnmergedChange]:
    """List the volumes, snapshots and trash settings that the old primary changed."""
    if theirs is None:
        reason = (
            "the old primary runs an older release, so changes to its snapshots, schedules, "
            "quotas and trash could not be read and are not carried over"
        )
        yield UnmergedChange(path=b"settings:unknown", change=SETTING, reason=reason)
        return
    if with_volumes:
        yield from list_removals(state_of(base.records), state_of(theirs), state_of(ours))
    before, there, here = map(_described, (base.records, theirs, ours))
    for name in sorted(before.keys() | there.keys()):
        if there.get(name) in (before.get(name), here.get(name)):
            continue
        kind = name.partition(":")[0]
        if name in there and kind == "snapshot":
            reason = f"the old primary took this snapshot ({there[name]}); it is not carried over"
            yield UnmergedChange(path=name.encode(), change=SETTING, reason=reason)
        elif name in there:
            yield _entry(name, there[name], _COMMANDS[kind][0])
        elif base.term and not before[name].endswith(_SCHEDULED):
            yield _entry(name, "removed it", _COMMANDS[kind][1], verb="")


_SCHEDULED = ", scheduled"
_COMMANDS = {
    "snapshot": ("snapshot create", "snapshot delete"),
    "trash": ("trash keep", "trash keep"),
}
"""The `cfs` commands that set and remove each kind of setting, for failback conflict reports."""


def _described(records: Records) -> dict[str, str]:
    """Describe each cluster setting by name, so that failback can compare the two sites.

    Fields that change automatically are omitted.
    """
    state = state_of(records)
    descriptions = {"trash:keep": f"{snapshots.trash(state).keep_s} s"}
    for snapshot in snapshots.ready(state, volume=ALL_VOLUMES):
        scheduled = _SCHEDULED if snapshot.schedule else ""
        descriptions[f"snapshot:{snapshot.name}{_in_volume(snapshot.volume)}"] = (
            f"number {snapshot.epoch}, of {snapshot.path}{scheduled}"
        )
    return descriptions


def _in_volume(number: int) -> str:
    return f" in volume {number}" if number else ""


def _entry(name: str, state: str, command: str, verb: str = "had ") -> UnmergedChange:
    reason = f"the old primary {verb}{state}; if that is still wanted, run cfs {command}"
    return UnmergedChange(path=name.encode(), change=SETTING, reason=reason)


def _baseline(term: int, access: Access, records: Records) -> Baseline:
    keys = tuple(key.access for key in access.keys)
    return Baseline(term=term, keys=keys, buckets=access.buckets, records=records)


def _estimate(ours: Access, records: Records, promoted_ms: int) -> Baseline:
    """Estimate what the cluster settings were at failover, if they were not saved then.

    Older releases did not record them.
    """
    earlier = tuple(key for key in ours.keys if key.created_ms <= promoted_ms)
    return _baseline(0, msgspec.structs.replace(ours, keys=earlier), records)
