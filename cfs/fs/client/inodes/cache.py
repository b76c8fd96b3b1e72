"""The cache of attributes and directory entries, valid under leases.

An `Inode`'s cached state is valid while its `modes` include READ or WRITE and the session in its
shard is trusted. A directory's lease covers its entries, including negative ones. A directory
listed from start to end under one lease is *complete*: an uncached name does not exist, and
listings are served from the cache. In a large delegated directory the oldest entries are *folded*
into a Bloom filter: a name that matches the filter is looked up again, and any other uncached name
still does not exist.

The newest data wins: attributes by `version`, entries by the reply's applied index `at`. A reply is
not cached if it raced with the end of a lease, or with a local mutation whose reply left nothing
newer in the cache (`replies`). State touched by an in-flight mutation is not served (`in_flight`).

The numbers of inodes and entries are limited. Evicting an inode releases its lease (see `leases`).
Open and dirty inodes are never evicted.
"""

from __future__ import annotations

import itertools
import stat
from collections.abc import Iterator
from typing import Any

import msgspec

from cfs.core.api.meta import Attr, DirectoryEntry, Held, Lease
from cfs.core.meta import keys
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.inodes.contended import ContendedDirectories
from cfs.fs.client.inodes.file_names import FileNames
from cfs.fs.client.inodes.inode import UNREAD_NS, Inode, Inodes
from cfs.fs.client.inodes.name import COOKIE, UNKNOWN_COOKIE, CachedEntry
from cfs.fs.client.leases.in_flight import InFlight, Touched, touched_by
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session

_DATA = Lease.READ | Lease.WRITE


class Cache:
    """One client's cache of attributes and directory entries."""

    def __init__(
        self,
        inodes: Inodes,
        session: Session,
        leases: Leases,
        replies: Replies,
        limits: Limits,
        in_flight: InFlight,
    ) -> None:
        self.inodes = self._inodes = inodes
        inodes.shrink = self._shrink
        self._session = session
        self._in_flight = in_flight
        in_flight.resolve = self._resolve_cached
        self._replies = replies
        self._limits = limits
        self._leases = leases
        self.file_names = FileNames(inodes, limits.inodes)
        self.contended = ContendedDirectories(inodes, session.level)
        self._entries = 0
        self._entries_max = limits.entries
        """Number of cached directory entries that triggers eviction.

        Raised while the inodes in use exceed the limit.
        """

    # --- lookups

    def use(self, ino: int) -> Inode | None:
        """Return a cached inode and mark it as recently used."""
        inode = self._inodes.get(ino)
        if inode is not None:
            self._inodes.move_to_end(ino)
        return inode

    def leased(self, inode: Inode) -> bool:
        """Return whether a valid lease covers the inode's cached state."""
        return inode.lease.modes != 0 and self._session.trusted(inode.shard)

    def attr(self, ino: int) -> Attr | None:
        """Return an inode's cached attributes if they are valid."""
        inode = self._inodes.get(ino)
        if inode is None or inode.attr is None or not self.leased(inode):
            return None
        if inode.changing and not (inode.changing == inode.storing and _is_filling(inode)):
            return None
        self._inodes.move_to_end(ino)
        return inode.attr

    def lookup(self, parent: int, name: bytes) -> CachedEntry | None:
        """Return a valid cached directory entry, possibly negative; None on a cache miss."""
        inode = self._inodes.get(parent)
        changing = self._in_flight.names
        if inode is None or not self.leased(inode) or (changing and (parent, name) in changing):
            return None
        if self._session.turns.listings:
            self._session.turns.looked_up(parent)
        entry = inode.entries.get(name)
        if entry is None and inode.complete and inode.decides(name):
            return CachedEntry(name, 0, 0, UNKNOWN_COOKIE, 0)
        return entry

    def named_file(self, parent: int, name: bytes) -> Attr | None:
        """Return a file's valid attributes if its own lease shows that it has this name."""
        ino = self.file_names.get(parent, name)
        return self.attr(ino) if ino and (parent, name) not in self._in_flight.names else None

    def listing(self, ino: int) -> list[CachedEntry] | None:
        """Return a directory's entries in cookie order, if all are cached and valid."""
        inode = self._inodes.get(ino)
        if inode is None or not inode.complete or inode.folded or not self.leased(inode):
            return None
        if inode.changing:
            return None
        if inode.listing is None:
            present = [n for n in inode.entries.values() if n.ino]
            if any(n.cookie == UNKNOWN_COOKIE for n in present):
                named = _with_cookies(present)
                if named is None:
                    return None
                present = named
                inode.entries.update((n.name, n) for n in present)
            inode.listing = sorted(present, key=COOKIE)
        return inode.listing

    def present(self, ino: int) -> list[CachedEntry]:
        """Return the cached positive entries of a fully listed directory, in any order."""
        inode = self._inodes.get(ino)
        if inode is None or not inode.complete or not self.leased(inode):
            return []
        return [name for name in inode.entries.values() if name.ino]

    # --- filling the cache

    def store_attr(self, attr: Attr, modes: int, token: int) -> Inode | None:
        """Cache an inode's attributes and granted lease; None if the lease is already lost."""
        inode = self._covered(attr.ino, modes & _DATA, token)
        if inode is None:
            return None
        if inode.pending is not None and inode.attr is not None:
            _defer(inode, attr)
        elif inode.attr is None or attr.version >= inode.attr.version:
            inode.attr = attr
        return inode

    def _covered(self, ino: int, granted: int, token: int) -> Inode | None:
        """Record the lease that a reply grants; return the inode if a lease covers the reply."""
        if granted:
            return self._leases.granted(ino, granted, token)
        inode = self._inodes.get(ino)
        return inode if inode and inode.modes and self._replies.passes(token, ino) else None

    def store_change(self, attr: Attr, token: int) -> None:
        """Cache the attributes returned by this client's mutation, if a lease covers them.

        The shard does not recall leases from the client that makes a change. So if the reply cannot
        be cached (a lease was reasserted in the meantime), the older attributes are dropped and
        replies to earlier requests are not cached.
        """
        self._leases.changed(attr.ino)
        inode = self._inodes.get(attr.ino)
        if inode is None:
            self._replies.close_ino(attr.ino)
            return
        if inode.pending is not None:
            _defer(inode, attr)
            return
        if self.store_attr(attr, 0, token) is None:
            inode.attr = None
            self._replies.close_ino(attr.ino)

    def change_name(self, parent: int, name: CachedEntry, token: int) -> None:
        """Update a cached directory entry after this client changed it in the metadata shard.

        See `store_change`.
        """
        self.file_names.changed(parent, name.name)
        inode = self._inodes.get(parent)
        if inode is not None and inode.modes & _DATA and self._replies.passes(token, parent):
            self.store_name(parent, name, token)
        else:
            self.invalidate_name(parent, name.name)

    def set_name(self, inode: Inode, name: CachedEntry) -> None:
        """Cache a directory entry changed by a locally applied operation."""
        self.file_names.changed(inode.ino, name.name)
        old = inode.entries.pop(name.name, None)
        if old is None:
            self._entries += 1
        inode.entries[name.name] = name  # newest last
        inode.relist(old, name)
        if self._entries > self._entries_max:
            self._shrink()

    def grant_directory(self, ino: int, modes: int, token: int) -> bool:
        """Record a granted directory lease; return whether the lease is still held."""
        self.use(ino)
        return self._covered(ino, modes & Lease.READ, token) is not None

    def store_name(self, parent: int, name: CachedEntry, token: int) -> None:
        """Cache a positive or negative directory entry if leased and nothing newer is cached."""
        inode = self._inodes.get(parent)
        if inode is None or not inode.modes & _DATA or not self._replies.passes(token, parent):
            return
        old = inode.entries.get(name.name)
        if old is not None:
            if old.at > name.at:
                return
            if old.at == name.at and old.ino != name.ino:
                self.invalidate_name(parent, name.name)  # same batch, so the order is unknown
                return
            if old.ino == name.ino and old.cookie and not name.cookie:
                name = msgspec.structs.replace(name, cookie=old.cookie)
            del inode.entries[name.name]
        else:
            self._entries += 1
        inode.entries[name.name] = name  # newest last
        inode.relist(old, name)
        if self._entries > self._entries_max:
            self._shrink()

    def invalidate_name(self, parent: int, name: bytes) -> None:
        """Invalidate a directory entry and keep replies to earlier requests out of the cache."""
        self.file_names.changed(parent, name)
        self._replies.close_ino(parent)
        inode = self._inodes.get(parent)
        if inode is not None:
            inode.epoch = next(self._inodes.epochs)  # a listing in progress would miss the entry
            inode.complete = False
            inode.listing = None
            if inode.entries.pop(name, None) is not None:
                self._entries -= 1

    def touched(self, op: Any) -> Touched:
        """Return the directory entries and inodes that an operation changes."""
        return touched_by(op, self._resolve_cached)

    def _resolve_cached(self, parent: int, name: bytes) -> tuple[int, bool]:
        inode = self._inodes.get(parent)
        entry = inode.entries.get(name) if inode is not None else None
        if entry is None or not entry.ino:
            absent = inode and self.leased(inode) and inode.complete and inode.decides(name)
            return 0, not entry and not absent
        attr = inode.attr if (inode := self._inodes.get(entry.ino)) is not None else None
        return entry.ino, attr is None or attr.nlink <= 1 or entry.kind == stat.S_IFDIR

    def invalidate(self, op: Any) -> tuple[int, ...]:
        """Invalidate the cached state that an operation changed; return the affected inodes."""
        touched = self.touched(op)
        for parent, name in touched.names:
            self.invalidate_name(parent, name)
        for ino in touched.inos:
            self._replies.close_ino(ino)
            inode = self._inodes.get(ino)
            if inode is not None:
                inode.attr = None
                inode.xattr_names = None
                inode.xattrs = {}
                if inode.file is not None:
                    inode.file.end_loan()
        return touched.inos

    def store_entry(self, parent: int, entry: DirectoryEntry, at: int, token: int) -> None:
        """Cache a directory entry from a metadata shard's reply."""
        name = CachedEntry(entry.name, entry.ino, entry.kind, entry.cookie, at)
        self.store_name(parent, name, token)

    def complete(self, ino: int, token: int, folded: NameFilter | None = None) -> None:
        """Mark a directory as fully cached, if its lease has been held since the listing began."""
        inode = self._inodes.get(ino)
        if inode is not None and inode.modes & _DATA and self._replies.passes(token, ino):
            inode.complete = True
            inode.folded = folded or inode.folded

    def restore(
        self, inode: Inode, entries: dict[bytes, CachedEntry], folded: NameFilter | None
    ) -> None:
        """Replace the cached entries of a delegated directory with a complete, current set."""
        self._entries += len(entries) - len(inode.entries)
        inode.entries, inode.folded, inode.complete = entries, folded, True
        inode.listing = None
        if self._entries > self._entries_max:
            self._shrink()

    # --- invalidation and eviction

    def forget(self, ino: int) -> None:
        """Stop using an inode's leases, and drop its cached state."""
        self._leases.lose(ino)
        inode = self._inodes.get(ino)
        if inode is not None:
            self._clear(inode)

    def surrender(self, inode: Inode, *, downgrades: bool) -> None:
        """End a recalled lease; with `downgrades`, keep valid attributes if READ stays."""
        attr, xattr_names = self.attr(inode.ino), inode.xattr_names
        downgrades = downgrades and attr is not None and inode.pending is None
        keeps = self._leases.surrender(inode, downgrades=downgrades)
        self._clear(inode)
        if keeps:
            inode.attr, inode.xattr_names = attr, xattr_names

    def forget_shard(self, shard: int) -> list[Inode]:
        """Drop the cached state of all inodes of a metadata shard, and return those inodes."""
        inodes = [n for n in self._inodes.values() if n.shard == shard]
        for inode in inodes:
            self.forget(inode.ino)
        return inodes

    def held(self, shard: int) -> list[Held]:
        """Return the READ and WRITE leases that this client holds in a metadata shard.

        Inodes that are not yet created there are omitted. A lease that was given up counts until it
        is released, because the operations queued under it must learn of its loss.
        """
        given_up = self._leases.given_up
        return [
            Held(n.ino, int(n.modes | Lease.WRITE if n.ino in given_up else n.modes))
            for n in self._inodes.values()
            if n.shard == shard and (n.modes or n.ino in given_up)
            if not n.local_only  # granted at creation
        ]

    def _clear(self, inode: Inode) -> None:
        self._entries -= len(inode.entries)
        inode.entries = {}
        inode.listing = inode.folded = inode.predictor = None
        inode.complete = False
        inode.last_attr = inode.own_attr if inode.has_unstored else None
        inode.attr = None
        inode.atime_ns = UNREAD_NS
        inode.xattr_names = None
        inode.xattrs = {}
        inode.epoch = next(self._inodes.epochs)
        if inode.file is not None:
            inode.file.end_loan()

    def trim(self) -> None:
        """Evict inodes that were in use when the cache overflowed; call periodically."""
        self._replies.prune()
        if len(self._inodes) > self._limits.inodes or self._entries > self._limits.entries:
            self._shrink()

    def _shrink(self) -> None:
        """Evict the least recently used inodes, an eighth at a time to keep eviction rare.

        If inodes in use keep the cache above its limit, eviction is retried after it has grown by
        another eighth, or by `trim`.
        """
        limits = self._limits
        if self._entries > limits.entries * 7 // 8:
            self._fold()
        self._evict_oldest()
        self._inodes.count_max = max(limits.inodes, len(self._inodes) + limits.inodes // 8)
        self._entries_max = max(limits.entries, self._entries + limits.entries // 8)

    def _fold(self) -> None:
        """Shrink the cache of large write-leased directories by moving names into Bloom filters.

        Old negative entries are dropped first. Entries of queued operations are never touched, and
        folding stops when the cache is half full.
        """
        kept = self._limits.entries_unfolded
        for inode in self._inodes.values():
            if len(inode.entries) < 2 * kept or not inode.complete or not inode.modes & Lease.WRITE:
                continue
            old = list(itertools.islice(inode.entries.values(), len(inode.entries) - kept))
            for name in old:
                if not name.ino:
                    del inode.entries[name.name]
                    self._entries -= 1
            surplus = self._entries - self._limits.entries // 2
            if surplus < kept:
                continue
            for name in itertools.islice((n for n in old if n.ino), surplus):
                inode.fold(name.name)
                self._entries -= 1

    def _evict_oldest(self) -> None:
        inodes_goal = self._limits.inodes * 7 // 8
        entries_goal = self._limits.entries * 7 // 8
        for ino in self._oldest_first():
            if len(self._inodes) <= inodes_goal and self._entries <= entries_goal:
                return
            inode = self._inodes[ino]
            if inode.refs:
                continue
            if len(self._inodes) <= inodes_goal and not inode.entries:
                continue
            self._evict(inode)

    def _oldest_first(self) -> Iterator[int]:
        """Yield eviction candidates, copying the whole table only if the oldest do not suffice."""
        yield from list(itertools.islice(self._inodes, self._limits.inodes // 6))
        yield from list(self._inodes)

    def _evict(self, inode: Inode) -> None:
        ino = inode.ino
        if inode.modes & Lease.WRITE:
            self._leases.release(ino)
        self.forget(ino)
        del self._inodes[ino]
        if not inode.lease.is_obsolete(self._replies.oldest):
            self._inodes.detached[ino] = inode.lease
        self._session.release_later(ino)  # the shard still records READ after `forget`


def _defer(inode: Inode, attr: Attr) -> None:
    """Postpone caching an inode's fetched attributes until its queued operations finish.

    The newest attributes win.
    """
    if inode.newer is None or attr.version > inode.newer.version:
        inode.newer = attr


def _with_cookies(names: list[CachedEntry]) -> list[CachedEntry] | None:
    """Predict the readdir cookies of new directory entries; return None on a hash collision."""
    hashes: set[int] = set()
    out: list[CachedEntry] = []
    for name in names:
        hash58 = keys.name_hash(name.name)
        if hash58 in hashes:
            return None  # the cookies depend on the order of past creations and removals
        hashes.add(hash58)
        has_cookie = name.cookie != UNKNOWN_COOKIE
        cookie = name.cookie if has_cookie else keys.cookie(hash58, 0)
        out.append(msgspec.structs.replace(name, cookie=cookie))
    return out


def _is_filling(directory: Inode) -> bool:
    """Return whether new files can change no more than a directory's times and entry count."""
    return bool(directory.modes & Lease.WRITE and directory.attr and directory.attr.size)
