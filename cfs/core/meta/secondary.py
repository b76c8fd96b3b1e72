"""A metadata shard at a secondary site, which follows the same shard at the primary.

Records first arrive *staged* (`Stage`) and invisible. Once every shard has its records, they are
applied, a few thousand per log entry (`ApplyStaged`). Readers wait meanwhile, so they see one
recovery point across all shards or the next, never a mixture. The shard then equals the primary's,
including inode numbers, snapshots, trash, quotas and undelivered events. Only chunk locations
differ: pages arrive with this site's segments, and their references are counted here.

A secondary shard (`keys.FOLLOWS`) makes no changes of its own, such as trimming or recounting.
Sessions, leases, locks, garbage collection state and local snapshots are per site (`SHARED` omits
them).
"""

from __future__ import annotations

import itertools

from msgspec.structs import replace

from cfs.core.errors import Refused
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import collection, keys, local_snapshots, lost_delegations
from cfs.core.meta.chunk_search import MISSING
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INODE, PAGE, PRESENT, STATE, Present, since_of
from cfs.core.meta.results import BatchResult, Done, Scanned
from cfs.core.meta.secondary_commands import (
    ApplyStaged,
    Evict,
    Follow,
    Lead,
    Stage,
    SwapCheckpoint,
    Unstage,
)
from cfs.core.meta.versions import EPOCH_MAX

SHARED = frozenset(b"idEebnxouhHNyYgqfmpUJBC")
"""The record kinds that are replicated between sites; see `keys`."""
SERIAL_LEAP = 1 << 24
"""How many inode numbers a site failover skips, since the old primary may have used them."""
EVICT_PAGES = 512
"""The extent map pages that one command scans when a secondary site must free disk space."""
EVICTED = b"\xff" * 8
"""The segment id prefix that marks extents whose data a secondary site deleted to free space.

No such segment exists.
"""
ABSENT = (MISSING, EVICTED)
"""The prefixes of all segment ids that stand for data that a secondary site does not have."""
_PAGE, _STATE = ord("e"), ord("m")
_PAGES = (b"e", b"he")
_OWN = ("hlc", "locks", "file_locks", "condemned", "deleted", "round_closed", "changes")
"""The fields of the metadata shard state that are not replicated between sites."""


def is_secondary(kv: Reader) -> bool:
    """Return whether the metadata shard is a secondary that follows another site."""
    return kv.get(keys.FOLLOWS) is not None


def showing(kv: Reader) -> bool:
    """Return whether the shard is partway through applying updates from the primary site."""
    return kv.get(keys.SHOWING) is not None


def replaces_all(kv: Reader) -> bool:
    """Return whether the pending updates from the primary site replace all existing metadata."""
    return kv.get(keys.STAGED) is not None


def staged_inos(kv: Reader, most: int) -> set[int] | None:
    """Return the inodes that pending updates from the primary site change visibly for clients.

    None: there are more records than `most`.
    """
    staged = kv.scan(keys.STAGED + b"\0", prefix_end(keys.STAGED))
    batch = [key for key, _ in itertools.islice(staged, most + 1)]
    if len(batch) > most:
        return None
    return {keys.number_at(key, 2) for key in batch if key[1] in b"idebx"}


def stage(draft: Draft, command: Stage) -> Done:
    """Store metadata updates from the primary site without making them visible yet.

    Raises Condemned if their chunks must be stored again.
    """
    _check_pass(draft, command.number)
    kv = draft.kv
    segments: dict[bytes, None] = {}
    for key, value in command.records:
        if value and key.startswith(_PAGES):
            segments |= dict.fromkeys(ref.segment for ref in PAGE.decode(value).segments)
    collection.check_segments(draft, segments)
    if command.reset:
        _discard_staged(draft)
    if command.whole:
        kv.put(keys.STAGED, b"\0")
    kv.put(keys.FOLLOWS, PRESENT.encode(Present(draft.now), 0))
    for key, value in command.records:
        if key[0] in SHARED:
            kv.put(keys.STAGED + key, value)
    return Done()


def apply_staged(draft: Draft, command: ApplyStaged) -> BatchResult:
    """Make the next batch of pending updates from the primary site visible (`ApplyStaged`)."""
    _check_pass(draft, command.number)
    draft.kv.delete(keys.CHECKPOINT)
    kv, count = draft.kv, max(1, command.count)
    cursor = kv.get(keys.SHOWING) or b"\0"
    if kv.get(keys.STAGED) is not None:
        kv.put(keys.SHOWING, _clear(draft, cursor, count))
        return BatchResult(left=True)
    batch = list(itertools.islice(kv.scan(keys.STAGED, prefix_end(keys.STAGED)), count))
    if not batch:
        kv.delete(keys.SHOWING)
        return BatchResult(left=False)
    kv.put(keys.SHOWING, cursor)
    for staged, value in batch:
        _replace(draft, staged[1:], value or None)
        kv.delete(staged)
    return BatchResult(left=True)


def unstage(draft: Draft, command: Unstage) -> BatchResult:
    """Discard the next batch of pending updates from the primary site (`Unstage`)."""
    _check_pass(draft, command.number)
    draft.kv.delete(keys.CHECKPOINT)
    staged = draft.kv.scan(keys.STAGED, prefix_end(keys.STAGED))
    batch = [key for key, _ in itertools.islice(staged, max(1, command.count))]
    for key in batch:
        draft.kv.delete(key)
    return BatchResult(left=bool(batch))


def swap_checkpoint(draft: Draft, command: SwapCheckpoint) -> Scanned:
    """Read, and optionally replace, the progress of staging (`SwapCheckpoint`)."""
    _check_pass(draft, command.number)
    previous = draft.kv.get(keys.CHECKPOINT) or b""
    if command.value:
        draft.kv.put(keys.CHECKPOINT, command.value)
    return Scanned(changed=0, after=previous)


def evict(draft: Draft, command: Evict) -> Scanned:
    """Free a batch of file data that pending updates from the primary site delete (`Evict`)."""
    _check_pass(draft, command.number)
    kv, after = draft.kv, command.after + b"\0"
    scans = (kv.scan(max(p, after), prefix_end(p)) for p in _PAGES if after < prefix_end(p))
    batch = list(itertools.islice(itertools.chain.from_iterable(scans), EVICT_PAGES))
    nowhere, changed = EVICTED + keys.u64(command.number), 0
    for key, value in batch:
        if not _is_deleted(kv, key):
            continue
        page = PAGE.decode(value)
        if not all(ref.segment.startswith(EVICTED) for ref in page.segments):
            segments = tuple(replace(ref, segment=nowhere) for ref in page.segments)
            _replace(draft, key, PAGE.encode(replace(page, segments=segments), since_of(value)))
            changed += 1
    return Scanned(changed=changed, after=batch[-1][0] if len(batch) == EVICT_PAGES else b"")


def follow(draft: Draft, _command: Follow) -> Done:
    """Make the metadata shard a read-only secondary (`Follow`)."""
    draft.kv.put(keys.FOLLOWS, PRESENT.encode(Present(draft.now), 0))
    return Done()


def lead(draft: Draft, _command: Lead) -> Done:
    """Make a secondary site's shard writable, discarding unapplied updates from the primary."""
    if is_secondary(draft.kv):
        assert not showing(draft.kv)
        _discard_staged(draft)
        lost_delegations.forget_all(draft)
        draft.kv.delete(keys.FOLLOWS)
        draft.state.serial += SERIAL_LEAP
    return Done()


def _check_pass(draft: Draft, number: int) -> None:
    """Store the number of the current site replication pass, which fences earlier passes.

    Raises Refused if a later pass has begun.
    """
    if not number:
        return
    value = draft.kv.get(keys.PASS)
    latest = 0 if value is None else PRESENT.decode(value).hlc
    if number < latest:
        raise Refused("a newer replication pass has superseded this one")
    if number > latest:
        draft.kv.put(keys.PASS, PRESENT.encode(Present(number), 0))


def _discard_staged(draft: Draft) -> None:
    draft.kv.delete(keys.CHECKPOINT)
    for key, _ in list(draft.kv.scan(keys.STAGED, prefix_end(keys.STAGED))):
        draft.kv.delete(key)


def _clear(draft: Draft, after: bytes, count: int) -> bytes:
    """Remove a batch of a secondary site's metadata records that the primary site lacks.

    Returns the last key scanned.
    """
    kv = draft.kv
    batch = [key for key, _ in itertools.islice(kv.scan(after + b"\0", b"\xff"), count)]
    for key in batch:
        if key[0] in SHARED and kv.get(keys.STAGED + key) is None:
            _replace(draft, key, None)
    if len(batch) < count:
        kv.delete(keys.STAGED)
    return batch[-1] if batch else after


def _replace(draft: Draft, key: bytes, value: bytes | None) -> None:
    kv = draft.kv
    kind = key[0]
    if kind == _STATE:
        if value is not None:
            _merge(draft, value)
        return
    old = kv.get(key)
    if old == value:
        return
    local_snapshots.save(draft, key, removed=value is None)
    if key.startswith(_PAGES):
        for page, sign in ((old, -1), (value, 1)):
            if page is not None:
                draft.refer_page(key, page, sign)
    if value is None:
        kv.delete(key)
    else:
        kv.put(key, value)


def _is_deleted(kv: Reader, key: bytes) -> bool:
    """Return whether the primary site's pending updates delete a page of an extent map.

    Rewriting or moving the page does not count.
    """
    if not _is_gone(kv, key):
        return False
    if key[0] != _PAGE:
        return True
    staged = keys.STAGED + keys.version(key, 0), keys.STAGED + keys.version(key, EPOCH_MAX)
    if any(value for _, value in kv.scan(*staged)):  # a snapshot keeps it
        return False
    ino, offset = keys.page_position(key)
    if _is_gone(kv, keys.inode(ino)):
        return True
    inode = kv.get(keys.STAGED + keys.inode(ino))
    return inode is not None and offset >= INODE.decode(inode).size


def _is_gone(kv: Reader, key: bytes) -> bool:
    staged = kv.get(keys.STAGED + key)
    return replaces_all(kv) if staged is None else not staged


def _merge(draft: Draft, value: bytes) -> None:
    """Copy a metadata shard's counters from the primary site, except those kept per site."""
    theirs = STATE.decode(value)
    for name in theirs.__struct_fields__:
        if name not in _OWN:
            setattr(draft.state, name, getattr(theirs, name))
    draft.state.hlc = max(draft.state.hlc, theirs.hlc)
