"""Attributes and directory entries learnt under a lease.

What an `Inode` says counts while its `modes` hold READ or WRITE and the session in its shard is
trusted; a directory's lease covers its entries, present and absent. A directory
listed from end to end under one lease is *complete*: a name it does not have is absent, and it can
be listed from here. Of a large one that is delegated the oldest names are *folded*: what is folded
is asked for again, what is not is absent still.

The newest wins: attributes by their `version`, entries by the applied index `at` of the reply. A
reply that crossed the end of a lease, or an own change whose answer left nothing newer here, does
not get in (`fences`). What an own change under way touches is not told (`underway`). Bounded in
inodes and entries; what is pushed out gives its lease back (see `leases`).
Nodes in use (open, dirty) are never pushed out.
"""

from __future__ import annotations

import itertools
import stat
from typing import Any

import msgspec

from cfs.core.api.meta import Attr, Entry, Held, Lease
from cfs.core.meta import keys
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.inodes.inode import UNREAD_NS, Inode, Inodes
from cfs.fs.client.inodes.name import COOKIE, UNKNOWN_COOKIE, Name
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.leases.underway import Touched, Underway, touched_by
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session

_DATA = Lease.READ | Lease.WRITE


class Cache:
    """What one client has learnt of its inodes."""

    def __init__(
        self, inodes: Inodes, session: Session, leases: Leases, fences: Fences, limits: Limits,
        underway: Underway,
    ) -> None:  # fmt: skip
        self.inodes = self._inodes = inodes
        inodes.shrink = self._shrink
        self._session = session
        self._underway = underway
        underway.known = self._leads_to
        self._fences = fences
        self._limits = limits
        self._leases = leases
        self._entries = 0
        self._entries_max = limits.entries
        """Beyond this something is pushed out; higher while inodes in use have too many."""

    # --- asking

    def use(self, ino: int) -> Inode | None:
        """Give an inode if it is here, as one that is used now."""
        inode = self._inodes.get(ino)
        if inode is not None:
            self._inodes.move_to_end(ino)
        return inode

    def leased(self, inode: Inode) -> bool:
        """Tell whether what `inode` says counts now."""
        return bool(inode.modes & _DATA) and self._session.trusted(inode.shard)

    def attr(self, ino: int) -> Attr | None:
        """Give attributes that count now."""
        inode = self._inodes.get(ino)
        if inode is None or inode.attr is None or inode.changing or not self.leased(inode):
            return None
        self._inodes.move_to_end(ino)
        return inode.attr

    def name(self, parent: int, name: bytes) -> Name | None:
        """Give what counts now of a name, absent ones too; None: not known."""
        inode = self._inodes.get(parent)
        if inode is None or not self.leased(inode) or (parent, name) in self._underway.names:
            return None
        found = inode.entries.get(name)
        if found is None and inode.complete and inode.decides(name):
            return Name(name, 0, 0, UNKNOWN_COOKIE, 0)
        return found

    def listing(self, ino: int) -> list[Name] | None:
        """Give the entries of a directory in cookie order, if all are known and count now."""
        inode = self._inodes.get(ino)
        if inode is None or not inode.complete or inode.folded or not self.leased(inode):
            return None
        if inode.changing:
            return None
        if inode.listing is None:
            present = [n for n in inode.entries.values() if n.ino]
            if any(n.cookie == UNKNOWN_COOKIE for n in present):
                named = _with_cookies(present) if inode.modes & Lease.WRITE else None
                if named is None:
                    return None
                present = named
                inode.entries.update((n.name, n) for n in present)
            inode.listing = sorted(present, key=COOKIE)
        return inode.listing

    def present(self, ino: int) -> list[Name]:
        """Give the entries known here of a directory whose names are all known, in any order."""
        inode = self._inodes.get(ino)
        if inode is None or not inode.complete or not self.leased(inode):
            return []
        return [name for name in inode.entries.values() if name.ino]

    # --- learning

    def learn_attr(self, attr: Attr, modes: int, token: int) -> Inode | None:
        """Take attributes and granted modes in; None when the lease is gone already."""
        ino = attr.ino
        if not self._fences.passes(token, ino):
            return None
        inode = self._inodes.get(ino)
        granted = modes & _DATA
        if granted:
            inode = inode or self._inodes[ino]
            self._leases.granted(inode, granted)
        elif inode is None:
            return None
        if not inode.modes & _DATA:
            return None
        if inode.pending is not None and inode.attr is not None:
            _put_off(inode, attr)
        elif inode.attr is None or attr.version >= inode.attr.version:
            inode.attr = attr
        return inode

    def learn_change(self, attr: Attr, token: int) -> None:
        """Take the attributes that an own mutation answered in, where a lease covers them.

        The server recalls nothing for an own change: where the answer may not get in (a lease was
        reasserted meanwhile), what was known before it is forgotten, and what was asked before it
        does not get in either.
        """
        inode = self._inodes.get(attr.ino)
        if inode is None:
            self._fences.close_ino(attr.ino)
            return
        if inode.pending is not None:
            _put_off(inode, attr)
            return
        if self.learn_attr(attr, 0, token) is None:
            inode.attr = None
            self._fences.close_ino(attr.ino)

    def change_name(self, parent: int, name: Name, token: int) -> None:
        """Take in what an own mutation made of a name; see `learn_change`."""
        inode = self._inodes.get(parent)
        if inode is not None and inode.modes & _DATA and self._fences.passes(token, parent):
            self.learn_name(parent, name, token)
        else:
            self.unlearn_name(parent, name.name)

    def set_name(self, inode: Inode, name: Name) -> None:
        """Take in what an operation carried out here made of a name."""
        old = inode.entries.pop(name.name, None)
        if old is None:
            self._entries += 1
        inode.entries[name.name] = name  # the latest is the last
        inode.relist(old, name)
        if self._entries > self._entries_max:
            self._shrink()

    def grant_directory(self, ino: int, modes: int, token: int) -> bool:
        """Note a lease on a directory; False when it is not held (any more)."""
        inode = self.use(ino)
        if not self._fences.passes(token, ino):
            return False
        if modes & Lease.READ:
            inode = inode or self._inodes[ino]
            self._leases.granted(inode, Lease.READ)
        return inode is not None and bool(inode.modes & _DATA)

    def learn_name(self, parent: int, name: Name, token: int) -> None:
        """Take an entry (or an absence) in, where a lease covers it and nothing newer is known."""
        inode = self._inodes.get(parent)
        if inode is None or not inode.modes & _DATA or not self._fences.passes(token, parent):
            return
        old = inode.entries.get(name.name)
        if old is not None:
            if old.at > name.at:
                return
            if old.at == name.at and old.ino != name.ino:
                self.unlearn_name(parent, name.name)  # two operations of one batch: ask
                return
            if old.ino == name.ino and old.cookie and not name.cookie:
                name = msgspec.structs.replace(name, cookie=old.cookie)
            del inode.entries[name.name]
        else:
            self._entries += 1
        inode.entries[name.name] = name  # the latest is the last
        inode.relist(old, name)
        if self._entries > self._entries_max:
            self._shrink()

    def unlearn_name(self, parent: int, name: bytes) -> None:
        """Forget what a directory says of a name; what was asked before does not get in either."""
        self._fences.close_ino(parent)
        inode = self._inodes.get(parent)
        if inode is not None:
            inode.epoch = next(self._inodes.epochs)  # a listing under way would not have it
            inode.complete = False
            inode.listing = None
            if inode.entries.pop(name, None) is not None:
                self._entries -= 1

    def touched(self, op: Any) -> Touched:
        """Tell what an operation changes."""
        return touched_by(op, self._leads_to)

    def _leads_to(self, parent: int, name: bytes) -> tuple[int, bool]:
        inode = self._inodes.get(parent)
        found = inode.entries.get(name) if inode is not None else None
        if found is None or not found.ino:
            told = inode and self.leased(inode) and inode.complete and inode.decides(name)
            return 0, not found and not told
        attr = inode.attr if (inode := self._inodes.get(found.ino)) is not None else None
        return found.ino, attr is None or attr.nlink <= 1 or found.kind == stat.S_IFDIR

    def unlearn(self, op: Any) -> tuple[int, ...]:
        """Forget what an own operation changed; give the inodes concerned."""
        touched = self.touched(op)
        for parent, name in touched.names:
            self.unlearn_name(parent, name)
        for ino in touched.inos:
            self._fences.close_ino(ino)
            inode = self._inodes.get(ino)
            if inode is not None:
                inode.attr = None
                inode.xattr_names = None
                inode.xattrs = {}
        return touched.inos

    def learn_entry(self, parent: int, entry: Entry, at: int, token: int) -> None:
        """Take an entry as the server lists it in."""
        name = Name(entry.name, entry.ino, entry.kind, entry.cookie, at)
        self.learn_name(parent, name, token)

    def complete(self, ino: int, token: int, folded: NameFilter | None = None) -> None:
        """Note that every entry was learnt, or folded, since `token` was taken, under one lease."""
        inode = self._inodes.get(ino)
        if inode is not None and inode.modes & _DATA and self._fences.passes(token, ino):
            inode.complete = True
            inode.folded = folded or inode.folded

    # --- losing

    def forget(self, ino: int) -> None:
        """Drop what was learnt of an inode, and every mode on it."""
        self._fences.close_ino(ino)
        inode = self._inodes.get(ino)
        if inode is not None:
            self._clear(inode)

    def forget_shard(self, shard: int) -> list[Inode]:
        """Drop what was learnt from a shard; give its inodes."""
        inodes = [n for n in self._inodes.values() if n.shard == shard]
        for inode in inodes:
            self._clear(inode)
        return inodes

    def held(self, shard: int) -> list[Held]:
        """List the READ and WRITE leases held in a shard, as far as it knows the inodes."""
        return [
            Held(n.ino, int(n.modes))
            for n in self._inodes.values()
            if n.shard == shard and n.modes and not n.made  # it grants those when it makes them
        ]

    def _clear(self, inode: Inode) -> None:
        self._entries -= len(inode.entries)
        inode.entries = {}
        inode.listing = inode.folded = inode.following = None
        inode.complete = False
        inode.attr = None
        inode.atime_ns = UNREAD_NS
        inode.xattr_names = None
        inode.xattrs = {}
        self._leases.lost(inode)

    def tend(self) -> None:
        """Push out what was in use when it was too much; call now and then."""
        if len(self._inodes) > self._limits.inodes or self._entries > self._limits.entries:
            self._shrink()

    def _shrink(self) -> None:
        """Push out the least recently used; an eighth at once, so that it is rare.

        Where inodes in use leave it above the bound, it is tried again an eighth later, or by
        `tend`.
        """
        limits = self._limits
        if self._entries > limits.entries * 7 // 8:
            self._fold()
        self._push_out_oldest()
        self._inodes.count_max = max(limits.inodes, len(self._inodes) + limits.inodes // 8)
        self._entries_max = max(limits.entries, self._entries + limits.entries // 8)

    def _fold(self) -> None:
        """Drop the oldest absences of large delegated directories, then fold their oldest names.

        None of an operation in line; names only as far as half of the bound is left free.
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

    def _push_out_oldest(self) -> None:
        inodes_goal = self._limits.inodes * 7 // 8
        entries_goal = self._limits.entries * 7 // 8
        for ino in list(self._inodes):
            if len(self._inodes) <= inodes_goal and self._entries <= entries_goal:
                return
            inode = self._inodes[ino]
            if inode.pins:
                continue
            if len(self._inodes) <= inodes_goal and not inode.entries:
                continue
            self._push_out(inode)

    def _push_out(self, inode: Inode) -> None:
        modes = inode.modes
        self._clear(inode)
        del self._inodes[inode.ino]
        if modes & Lease.WRITE:
            self._leases.release(inode.ino)
        if modes & Lease.READ:
            self._session.part(inode.ino)


def _put_off(inode: Inode, attr: Attr) -> None:
    """Keep a reply for when nothing is in line any more: then the newest of all counts."""
    if inode.newer is None or attr.version > inode.newer.version:
        inode.newer = attr


def _with_cookies(names: list[Name]) -> list[Name] | None:
    """Give new names the cookies they get in the shard; None where that cannot be told here."""
    hashes: set[int] = set()
    out: list[Name] = []
    for name in names:
        hash58 = keys.name_hash(name.name)
        if hash58 in hashes:
            return None  # the shard chose their places by the order in which they came and went
        hashes.add(hash58)
        known = name.cookie != UNKNOWN_COOKIE
        cookie = name.cookie if known else keys.cookie(hash58, 0)
        out.append(msgspec.structs.replace(name, cookie=cookie))
    return out
