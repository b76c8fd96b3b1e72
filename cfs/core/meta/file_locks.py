"""Advisory file locks (flock and POSIX byte ranges), released with their session.

One record holds one owner's locks on one file as sorted, disjoint ranges; adjacent ranges of the
same type are merged. A lock is granted in full or refused, and the leader handles waiting
(`cfs.fs.meta.leases.lock_queue`). Flock and POSIX locks do not conflict. While a session holds
WRITE on a regular file, no other session can lock it, because its client may have granted locks
that are not recorded here. The exception is a session with a blanket lock on the file, which proves
that no other client grants locks: it may still have to register its own.

The locks of NFS clients are stored under a host id instead, and end only when they are unlocked.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cfs.core.api.locking import BLANKET, OFFSET_MAX, UnlockHosts
from cfs.core.api.meta import Attr, Lock, LockHolder, LockKind
from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES
from cfs.core.kv import Reader, prefix_end
from cfs.core.lock_hosts import PID_MASK, is_host
from cfs.core.meta import keys, leases
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import PRESENT, RANGES, Present, Range, Ranges

RANGES_MAX = 1024
"""The most ranges that one owner may lock in one file, which is a 30 KiB record."""
FILE_RANGES_MAX = 8192
"""The number of byte-range locks on one file at which further lock owners are refused.

This limits scans.
"""
_READ, _WRITE, _NONE = int(LockKind.READ), int(LockKind.WRITE), int(LockKind.NONE)


def apply(draft: Draft, sender: int, op: Lock) -> tuple[Attr, ...]:
    """Set or clear a file lock.

    Raises EAGAIN (a conflicting lock or lease), EINVAL, ENOENT, ENOLCK.
    """
    _check(op)
    session = op.host or sender
    key = keys.file_lock(op.ino, session, op.owner, flock=op.flock)
    value = draft.get(key)
    record = Ranges(()) if value is None else RANGES.decode(value)
    own = record.ranges
    if op.kind == _NONE:
        covered = (r.pid for r in own if r.start <= op.start and op.end <= r.end)
        if value is not None and (not op.only_pid or op.only_pid in covered):
            left = set_range(own, op.start, op.end, _NONE, 0)
            _store(draft, session, op, before=own, after=Ranges(left, record.boot))
        return ()
    inode = draft.inode(op.ino)
    if op.yields:
        raise FsError(errno.EAGAIN, f"others wait for locks on inode {op.ino}")
    keeper = leases.holder(draft, op.ino) if stat.S_ISREG(inode.mode) else None
    blanket = keys.file_lock(op.ino, session, BLANKET, flock=op.flock)
    if keeper is not None and keeper != sender and draft.get(blanket) is None:
        raise FsError(errno.EAGAIN, f"session {keeper} keeps inode {op.ino}", keeper=keeper)
    if draft.state.file_locks:
        for count, holder in enumerate(holders(draft, op.ino, flock=op.flock)):
            other = not _is_own(holder, session, op.owner)
            if other and overlaps(holder, op.start, op.end, op.kind):
                raise conflict(op.ino, holder)
            if not own and count >= FILE_RANGES_MAX:
                raise FsError(errno.ENOLCK, f"{count} ranges of inode {op.ino} are locked")
    after = set_range(own, op.start, op.end, op.kind, op.pid)
    if len(after) > RANGES_MAX:
        raise FsError(errno.ENOLCK, f"the owner has locked {RANGES_MAX} ranges of inode {op.ino}")
    _store(draft, session, op, before=own, after=Ranges(after, op.boot))
    return ()


def holders(kv: Reader, ino: int, *, flock: bool) -> Iterator[LockHolder]:
    """Yield all locks of one type (flock or POSIX) on a file."""
    prefix = keys.file_locks(ino, flock=flock)
    for key, value in kv.scan(prefix, prefix_end(prefix)):
        session, owner = keys.number_at(key, 10), keys.number_at(key, 18)
        for r in RANGES.decode(value).ranges:
            yield LockHolder(
                session=session,
                owner=owner,
                start=r.start,
                end=r.end,
                kind=r.kind,
                pid=r.pid,
                flock=flock,
            )


def without_unsafe_mark(kv: Reader, op: Lock) -> Lock:
    """Drop the mark from an NFS client's grant if undoing it would end one of its earlier locks."""
    if op.host and op.pid > PID_MASK:
        for held in holders(kv, op.ino, flock=op.flock):
            if _is_own(held, op.host, op.owner) and overlaps(held, op.start, op.end, _WRITE):
                return replace(op, pid=op.pid & PID_MASK)
    return op


def of_others(kv: Reader, ino: int, session: int) -> Iterator[LockHolder]:
    """Yield every lock of other client sessions on a file."""
    for flock in (False, True):
        for holder in holders(kv, ino, flock=flock):
            if holder.session != session:
                yield holder


def conflicting(
    kv: Reader, ino: int, session: int, owner: int, start: int, end: int, kind: int, *, flock: bool
) -> Iterator[LockHolder]:
    """Yield the file locks of other owners that conflict with a requested lock."""
    for holder in holders(kv, ino, flock=flock):
        if not _is_own(holder, session, owner) and overlaps(holder, start, end, kind):
            yield holder


def _is_own(holder: LockHolder, session: int, owner: int) -> bool:
    return holder.session == session and (holder.owner == owner or BLANKET in (holder.owner, owner))


def overlaps(held: LockHolder | Range, start: int, end: int, kind: int) -> bool:
    """Return whether a requested range and lock type conflict with another owner's lock."""
    if held.start > end or start > held.end:
        return False
    return _WRITE in (held.kind, kind)


def set_range(
    ranges: Sequence[Range], start: int, end: int, kind: int, pid: int
) -> tuple[Range, ...]:
    """Set `[start, end]` to a lock type (NONE unlocks), splitting and merging ranges."""
    below: list[Range] = []
    above: list[Range] = []
    for r in ranges:
        if r.start < start:
            below.append(r if r.end < start else Range(r.start, start - 1, r.kind, r.pid))
        if r.end > end:
            above.append(r if r.start > end else Range(end + 1, r.end, r.kind, r.pid))
    if kind == _NONE:
        return (*below, *above)
    if below and below[-1].end == start - 1 and below[-1].kind == kind:
        start = below.pop().start
    if above and above[0].start == end + 1 and above[0].kind == kind:
        end = above.pop(0).end
    return (*below, Range(start, end, kind, pid), *above)


def locked_by(kv: Reader, session: int) -> set[int]:
    """Return the files on which a client session has locks."""
    prefix = b"K" + keys.u64(session)
    return {keys.number_at(key, 9) for key, _ in kv.scan(prefix, prefix_end(prefix))}


def drop_session(draft: Draft, session: int, only: int | None = None) -> None:
    """Release every lock of a client session, or `only` those on one inode."""
    if not draft.state.file_locks:
        return
    prefix = b"K" + keys.u64(session) + (b"" if only is None else keys.u64(only))
    for key, _ in list(draft.scan(prefix, prefix_end(prefix))):
        ino, owner = keys.number_at(key, 9), keys.number_at(key, 18)
        draft.delete(keys.file_lock(ino, session, owner, flock=bool(key[17])))
        draft.delete(key)
        draft.state.file_locks -= 1


def unlock_hosts(draft: Draft, _session: int, op: UnlockHosts) -> int:
    """Release the locks of NFS clients; return the number of records removed. Raises EINVAL."""
    if not (is_host(op.first) and is_host(op.last) and op.first <= op.last):
        raise FsError(errno.EINVAL, f"{op.first}..{op.last} is not a range of host ids")
    count = 0
    first, end = b"K" + keys.u64(op.first), prefix_end(b"K" + keys.u64(op.last))
    for index, _ in list(draft.scan(first, end)):
        host, ino, owner = (keys.number_at(index, at) for at in (1, 9, 18))
        key = keys.file_lock(ino, host, owner, flock=bool(index[17]))
        value = draft.get(key) if _is_in_reach(draft, ino) else None
        if value is not None and RANGES.decode(value).boot != op.keep_boot:
            draft.delete(key)
            draft.delete(index)
            count += 1
    draft.state.file_locks -= count
    return count


def _is_in_reach(draft: Draft, ino: int) -> bool:
    if draft.volume in (None, ALL_VOLUMES):
        return True
    inode = draft.find(ino)
    return inode is not None and inode.volume == draft.volume


def drop_inode(draft: Draft, ino: int) -> None:
    """Release every lock on an inode that is being deleted."""
    if not draft.state.file_locks:
        return
    for flock in (False, True):
        prefix = keys.file_locks(ino, flock=flock)
        for key, _ in list(draft.scan(prefix, prefix_end(prefix))):
            session, owner = keys.number_at(key, 10), keys.number_at(key, 18)
            draft.delete(keys.file_lock_of(session, ino, owner, flock=flock))
            draft.delete(key)
            draft.state.file_locks -= 1


def conflict(ino: int, holder: LockHolder) -> FsError:
    """Return an EAGAIN error that identifies the holder of the conflicting lock."""
    return FsError(
        errno.EAGAIN,
        f"process {holder.pid} of session {holder.session} has locked inode {ino}",
        session=holder.session,
        owner=holder.owner,
        start=holder.start,
        end=holder.end,
        kind=holder.kind,
        pid=holder.pid,
    )


def _check(op: Lock) -> None:
    if not 0 <= op.start <= op.end <= OFFSET_MAX:
        raise FsError(errno.EINVAL, f"[{op.start}, {op.end}] is no range")
    if op.kind not in (_READ, _WRITE, _NONE) or not 0 <= op.owner < 1 << 64:
        raise FsError(errno.EINVAL, f"lock kind {op.kind} of owner {op.owner} is none")
    if op.host and not is_host(op.host):
        raise FsError(errno.EINVAL, f"{op.host} is not a host id")
    if op.flock and (op.start, op.end) != (0, OFFSET_MAX):
        raise FsError(errno.EINVAL, "a flock is of the whole file")


def _store(draft: Draft, session: int, op: Lock, *, before: Sequence[Range], after: Ranges) -> None:
    since = draft.state.epoch
    key = keys.file_lock(op.ino, session, op.owner, flock=op.flock)
    index = keys.file_lock_of(session, op.ino, op.owner, flock=op.flock)
    if after.ranges:
        draft.put(key, RANGES.encode(after, since))
        if not before:
            draft.put(index, PRESENT.encode(Present(draft.now), since))
            draft.state.file_locks += 1
    elif before:
        draft.delete(key)
        draft.delete(index)
        draft.state.file_locks -= 1
