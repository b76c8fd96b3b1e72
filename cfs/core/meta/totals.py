"""Queries for a metadata shard's quota usage, from its counters or recounted from its inodes."""

from __future__ import annotations

import itertools
import stat

import msgspec

from cfs.core.api.quota import VOLUME, Domain
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, link_notes, quota, read, trash
from cfs.core.meta.records import INODE

INODES_MAX = 2048
"""The most inodes that one quota recount query covers; it takes the leader about 10 ms."""
DOMAINS_MAX = 4096


class UsageOf(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="usageof"):
    """Ask a metadata shard for the quota usage of the given directory trees, users and groups."""

    domains: tuple[Domain, ...]


class UsagePage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="usagepage"):
    """Ask a shard for the next batch of quota usage by tree, user and group, after a cursor."""

    after: Domain = Domain(0, 0)


class UsageRow(msgspec.Struct, frozen=True, array_like=True):
    """The quota usage of one directory tree, user or group."""

    domain: Domain
    bytes: int
    inodes: int
    held: int = 0


class UsageRows(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One page of a metadata shard's quota usage listing.

    `end` marks the last page, and `changes` is the shard's change counter.
    """

    rows: tuple[UsageRow, ...]
    end: bool = True
    changes: int = 0
    counted: bool = True
    """Whether quota accounting already covers every inode of the metadata shard."""


class CountPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="countpage"):
    """Ask for a recount of the quota usage of the next inodes after number `after`."""

    after: int = 0


class CountRows(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The recounted usage of a batch of inodes, and the next cursor (0 at the end)."""

    rows: tuple[UsageRow, ...]
    after: int
    changes: int


class TrashPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="trashpage"):
    """Ask for a volume's usage in the next trash entries after the key `after`."""

    volume: int
    after: bytes = b""


class TrashUsage(msgspec.Struct, frozen=True, array_like=True):
    """A volume's usage in a batch of trash entries, and the next cursor (empty at the end)."""

    total: tuple[int, int]
    """The bytes and the inodes."""
    recreated: tuple[int, int]
    """The same for the directories and link notes, which an undelete creates again."""
    after: bytes


def trash_page(kv: Reader, query: TrashPage) -> TrashUsage:
    """Count the quota usage of one volume in one batch of the trash."""
    rows = list(trash.listing(kv, query.after, INODES_MAX))
    inodes = {row.ino: inode for row in rows if (inode := read.inode(kv, row.ino))}
    part = [i for ino, i in inodes.items() if stat.S_ISDIR(i.mode) or link_notes.read(i.attr(ino))]
    total, recreated = (
        quota.count_all(some).get(Domain(VOLUME, query.volume), (0, 0))
        for some in (inodes.values(), part)
    )
    after = keys.trashed(rows[-1].stamp, rows[-1].ino) if len(rows) == INODES_MAX else b""
    return TrashUsage(total, recreated, after)


def usage_of(kv: Reader, query: UsageOf) -> UsageRows:
    """Return the stored quota usage of the requested directory trees, users and groups."""
    rows = []
    for domain in query.domains:
        usage = quota.usage(kv, domain)
        rows.append(UsageRow(domain, usage.bytes, usage.inodes, usage.held))
    state = read.totals(kv)
    return UsageRows(rows=tuple(rows), changes=state.changes, counted=state.counted == quota.ALL)


def usage_page(kv: Reader, query: UsagePage) -> UsageRows:
    """Return one page of stored quota usage."""
    after = query.after if query.after.kind else None
    batch = list(itertools.islice(quota.usages(kv, after), DOMAINS_MAX))
    rows = tuple(UsageRow(d, usage.bytes, usage.inodes, usage.held) for d, usage in batch)
    state = read.totals(kv)
    return UsageRows(
        rows=rows,
        end=len(batch) < DOMAINS_MAX,
        changes=state.changes,
        counted=state.counted == quota.ALL,
    )


def count_page(kv: Reader, query: CountPage) -> CountRows:
    """Recount the quota usage of one batch of inodes."""
    scan = kv.scan(keys.inode(query.after + 1), prefix_end(b"i"))
    batch = list(itertools.islice(scan, INODES_MAX))
    sums = quota.count_all(INODE.decode(value) for _, value in batch)
    after = keys.number_at(batch[-1][0], 1) if len(batch) == INODES_MAX else 0
    rows = tuple(UsageRow(domain, *counts) for domain, counts in sums.items())
    return CountRows(rows=rows, after=after, changes=read.totals(kv).changes)
