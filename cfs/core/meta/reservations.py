"""Records the inode numbers that each session has reserved, so that no other session takes them.

A client with a delegation numbers its new inodes itself. If it could choose any unused number, it
could make another volume's acknowledged creates fail, and find out which inodes exist.

A shard starts recording at its first `ClientOps` of level 7. The numbers that it had issued by then
(`State.unrecorded`) stay open to the default volume, whose clients may still hold some of them.
"""

from __future__ import annotations

import errno

from msgspec.structs import replace

from cfs.core.errors import FsError
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, Ino, serial_of
from cfs.core.kv import Reader
from cfs.core.meta import keys
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import SESSION, STATE

RANGES_MAX = 16
"""The reservations that a session keeps. The queued creates of a client use at most three."""


def begin(draft: Draft) -> None:
    """Start to record reservations, unless the shard does already."""
    if not draft.state.unrecorded:
        draft.state.unrecorded = max(1, draft.state.serial)
        draft.commit(changed=False)


def record(draft: Draft, session: int, first: int, count: int) -> None:
    """Add inode numbers to a session's reservations, and forget the oldest beyond the limit."""
    value = draft.get(keys.session(session))
    if value is None or not draft.state.unrecorded:
        return
    before = SESSION.decode(value)
    ranges, stop = list(before.reserved), first + count
    if ranges and ranges[-1][1] == first:
        first = ranges.pop()[0]
    after = replace(before, reserved=(*ranges, (first, stop))[-RANGES_MAX:])
    draft.put(keys.session(session), SESSION.encode(after, draft.state.epoch))


def covers(kv: Reader, session: int, volume: int, ino: int) -> bool:
    """Return whether a session that is confined to `volume` may give a new inode this number."""
    value = kv.get(keys.session(session))
    if value is not None and any(a <= ino < b for a, b in SESSION.decode(value).reserved):
        return True
    value = kv.get(keys.STATE) if volume == DEFAULT_VOLUME else None
    if value is None:
        return False
    state = STATE.decode(value)
    return 0 < serial_of(Ino(ino)) <= (state.unrecorded or state.serial)


def take(draft: Draft, session: int, ino: int) -> int:
    """Claim a reserved inode number. Raises EINVAL if it is not the session's, or is in use."""
    if draft.volume not in (None, ALL_VOLUMES) and not covers(
        draft, session, draft.volume or 0, ino
    ):
        raise FsError(errno.EINVAL, f"inode {ino} was not reserved, or is taken")
    return draft.take_ino(ino)
