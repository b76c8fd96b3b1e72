"""A shard of a following site: it has the records of the same shard at the site it follows.

They arrive *staged* (`Stage`), where nobody sees them. When those of every shard are there they are
shown, some thousand an entry (`Show`); readers wait meanwhile, so they see one moment of all shards
or the next, never a mixture. From then on the shard is what it was there: inode numbers, snapshots,
trash and quotas included. Only where chunks lie differs: pages arrive with this site's segments,
and what they refer to is counted here.

While it follows (`keys.FOLLOWS`), a shard changes nothing by itself: no trimming, no counting.
Sessions, leases, locks, garbage and local snapshots are each site's own (`SHARED` leaves them out).
"""

from __future__ import annotations

import itertools

from msgspec.structs import replace

from cfs.core.errors import Refused
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import collection, keys, local_snapshots
from cfs.core.meta.draft import Draft
from cfs.core.meta.mirror_commands import Evict, Follow, Lead, Show, Stage, Unstage
from cfs.core.meta.records import INODE, PAGE, PRESENT, STATE, Present, since_of
from cfs.core.meta.results import Done, Scanned, Shown
from cfs.core.meta.versions import EPOCH_MAX

SHARED = frozenset(b"idebnxouhHNygqm")
"""Kinds of records that both sites have; see `keys`."""
SERIAL_LEAP = 1 << 24
"""Inode numbers that the site that wrote before may have given after the last moment both have."""
EVICT_PAGES = 512
"""Pages that one `Evict` looks at."""
_EVICTED = b"\xff" * 8
"""Begins the id of a segment that does not exist: evicted extents refer to it."""
_PAGE, _STATE = ord("e"), ord("m")
_PAGES = (b"e", b"he")
_OWN = ("hlc", "locks", "file_locks", "condemned", "deleted", "round_closed", "changes")
"""What of a shard's state is each site's own."""


def follows(kv: Reader) -> bool:
    """Tell whether the shard follows another site's."""
    return kv.get(keys.FOLLOWS) is not None


def showing(kv: Reader) -> bool:
    """Tell whether some staged records are shown by now, and not all."""
    return kv.get(keys.SHOWING) is not None


def replaces_all(kv: Reader) -> bool:
    """Tell whether what is staged takes the place of everything."""
    return kv.get(keys.STAGED) is not None


def staged_inos(kv: Reader, most: int) -> set[int] | None:
    """Give the inodes that staged records belong to, as far as a reader could have them.

    None: there are more records than `most`.
    """
    staged = kv.scan(keys.STAGED + b"\0", prefix_end(keys.STAGED))
    found = [key for key, _ in itertools.islice(staged, most + 1)]
    if len(found) > most:
        return None
    return {keys.number_at(key, 2) for key in found if key[1] in b"idebx"}


def stage(draft: Draft, command: Stage) -> Done:
    """Apply `Stage`. Raises Condemned: chunks of these segments are to be stored again."""
    _take_turn(draft, command.number)
    kv = draft.kv
    segments: dict[bytes, None] = {}
    for key, value in command.records:
        if value and key.startswith(_PAGES):
            segments |= dict.fromkeys(ref.segment for ref in PAGE.decode(value).segments)
    collection.check_segments(draft, segments)
    if command.anew:
        _forget(draft)
    if command.whole:
        kv.put(keys.STAGED, b"\0")
    kv.put(keys.FOLLOWS, PRESENT.encode(Present(draft.now), 0))
    for key, value in command.records:
        if key[0] in SHARED:
            kv.put(keys.STAGED + key, value)
    return Done()


def show(draft: Draft, command: Show) -> Shown:
    """Apply `Show`."""
    _take_turn(draft, command.number)
    kv, count = draft.kv, max(1, command.count)
    cursor = kv.get(keys.SHOWING) or b"\0"
    if kv.get(keys.STAGED) is not None:
        kv.put(keys.SHOWING, _clear(draft, cursor, count))
        return Shown(left=True)
    found = list(itertools.islice(kv.scan(keys.STAGED, prefix_end(keys.STAGED)), count))
    if not found:
        kv.delete(keys.SHOWING)
        return Shown(left=False)
    kv.put(keys.SHOWING, cursor)
    for staged, value in found:
        _replace(draft, staged[1:], value or None)
        kv.delete(staged)
    return Shown(left=True)


def unstage(draft: Draft, command: Unstage) -> Shown:
    """Apply `Unstage`."""
    _take_turn(draft, command.number)
    staged = draft.kv.scan(keys.STAGED, prefix_end(keys.STAGED))
    found = [key for key, _ in itertools.islice(staged, max(1, command.count))]
    for key in found:
        draft.kv.delete(key)
    return Shown(left=bool(found))


def evict(draft: Draft, command: Evict) -> Scanned:
    """Apply `Evict`."""
    _take_turn(draft, command.number)
    kv, after = draft.kv, command.after + b"\0"
    scans = (kv.scan(max(p, after), prefix_end(p)) for p in _PAGES if after < prefix_end(p))
    found = list(itertools.islice(itertools.chain.from_iterable(scans), EVICT_PAGES))
    nowhere, changed = _EVICTED + keys.u64(command.number), 0
    for key, value in found:
        if not _is_deleted(kv, key):
            continue
        page = PAGE.decode(value)
        if not all(ref.segment.startswith(_EVICTED) for ref in page.segments):
            segments = tuple(replace(ref, segment=nowhere) for ref in page.segments)
            _replace(draft, key, PAGE.encode(replace(page, segments=segments), since_of(value)))
            changed += 1
    return Scanned(changed=changed, after=found[-1][0] if len(found) == EVICT_PAGES else b"")


def follow(draft: Draft, _command: Follow) -> Done:
    """Apply `Follow`."""
    draft.kv.put(keys.FOLLOWS, PRESENT.encode(Present(draft.now), 0))
    return Done()


def lead(draft: Draft, _command: Lead) -> Done:
    """Apply `Lead`."""
    if follows(draft.kv):
        assert not showing(draft.kv)
        _forget(draft)
        draft.kv.delete(keys.FOLLOWS)
        draft.state.serial += SERIAL_LEAP
    return Done()


def _take_turn(draft: Draft, number: int) -> None:
    """Raise Refused for what belongs to an earlier pass than the latest one heard of."""
    if not number:
        return
    value = draft.kv.get(keys.PASS)
    latest = 0 if value is None else PRESENT.decode(value).hlc
    if number < latest:
        raise Refused("another pass brings what the other site has by now")
    if number > latest:
        draft.kv.put(keys.PASS, PRESENT.encode(Present(number), 0))


def _forget(draft: Draft) -> None:
    for key, _ in list(draft.kv.scan(keys.STAGED, prefix_end(keys.STAGED))):
        draft.kv.delete(key)


def _clear(draft: Draft, after: bytes, count: int) -> bytes:
    """Remove some shared records that the other site does not have; give the last looked at."""
    kv = draft.kv
    found = [key for key, _ in itertools.islice(kv.scan(after + b"\0", b"\xff"), count)]
    for key in found:
        if key[0] in SHARED and kv.get(keys.STAGED + key) is None:
            _replace(draft, key, None)
    if len(found) < count:
        kv.delete(keys.STAGED)
    return found[-1] if found else after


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
    """Tell whether the staged records delete a page for good, rather than rewrite or move it."""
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
    """Take over the shard's own counters, but for what is each site's own."""
    theirs = STATE.decode(value)
    for name in theirs.__struct_fields__:
        if name not in _OWN:
            setattr(draft.state, name, getattr(theirs, name))
    draft.state.hlc = max(draft.state.hlc, theirs.hlc)
