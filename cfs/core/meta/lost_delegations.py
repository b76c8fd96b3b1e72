"""Tells which queued operations conflict with the changes made since a delegation was revoked.

The shard itself refuses an operation whose name is taken, is missing or leads to another inode. The
present state cannot show the following, so a directory keeps a *history* of them for each session
that has lost its delegation:

* A name was removed. It may have been another program's lock, so its being free proves nothing.
* A permission was withdrawn. A mount leaves the check to its kernel, and sends no credentials.
* An attribute was set, which the queued operation would overwrite.

A history is a set of hashes, and omits the session's own changes. The session's next revocation
replaces it. It ends with the directory or when it is too long. Without a history, every change
of the directory counts as a conflict.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator
from typing import Any

from cfs.core.api.meta import (
    Attr,
    Caller,
    Create,
    RemoveXattr,
    Rename,
    Rmdir,
    SetAttr,
    SetXattr,
    Unlink,
)
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import access, acl, keys, leases
from cfs.core.meta.commands import RecordChanges
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INODE, LOST_DELEGATIONS, Inode, LostDelegations
from cfs.core.meta.results import Done

CHANGES_MAX = 16_384
"""The most changes in the histories of one directory, which is a record of 128 KiB."""
HASH_BYTES = 8

# No name contains a slash.
_WITHDRAWN = b"/withdrawn"
_OWNER_OR_MODE = b"/mode"
_XATTR = b"/xattr/"
_CHANGE_BITS = 0o333
"""The write and search permissions of all three classes."""


def begin(draft: Draft, command: RecordChanges) -> Done:
    """Start a session's history of each directory whose delegation it is about to lose."""
    session = command.session
    for ino in command.inos:
        inode = draft.find(ino) if leases.holder(draft, ino) == session else None
        if inode is not None and stat.S_ISDIR(inode.mode):
            others = [history for history in _histories(draft, ino) if history[0] != session]
            _store(draft, ino, [*others, (session, b"")])
    return Done()


def forget(draft: Draft, ino: int) -> None:
    """Delete the histories of a directory."""
    if draft.get(key := keys.lost_delegations(ino)) is not None:
        draft.delete(key)


def forget_all(draft: Draft) -> None:
    """Delete all histories, because the directories have been changed without operations."""
    for key, _ in list(draft.kv.scan(keys.LOST_DELEGATIONS, prefix_end(keys.LOST_DELEGATIONS))):
        draft.kv.delete(key)


def observe(draft: Draft, session: int, op: Any, attrs: tuple[Attr, ...]) -> None:
    """Record an operation that has been applied to the draft, but is not committed yet."""
    kind = type(op)
    if kind in {Unlink, Rmdir, Rename}:
        removed(draft, op.parent, op.name, session)
    elif kind in {SetAttr, SetXattr, RemoveXattr} and stat.S_ISDIR(attrs[0].mode):
        _record(draft, op.ino, session, _attribute_changes(draft, op, attrs[0]))


def removed(draft: Draft, parent: int, name: bytes, session: int = 0) -> None:
    """Record the removal of a name."""
    _record(draft, parent, session, (name,))


def is_unaffected(kv: Reader, session: int, ino: int, op: Any, names: Iterable[bytes]) -> bool:
    """Return whether no other session's change of a directory conflicts with a queued operation.

    `names` are the operation's names in that directory.
    """
    history = dict(_histories(kv, ino)).get(session)
    value = kv.get(keys.inode(ino))
    if history is None or value is None:
        return False
    needs = list(names)
    if type(op) in {SetAttr, SetXattr, RemoveXattr}:
        needs += _overwritten(op)
    elif not needs:
        return True  # the directory itself is renamed or removed
    if op.caller is None and not _is_allowed(INODE.decode(value), op):
        needs.append(_WITHDRAWN)
    return not any(_hash(need) in history for need in needs)


def _is_allowed(directory: Inode, op: Any) -> bool:
    """Return whether an operation without credentials is certain to have permission."""
    if type(op) is not Create:
        return False
    if directory.acl and op.uid not in {0, directory.uid}:
        return False
    callers = Caller(op.uid, op.gid), Caller(op.uid, op.gid, (directory.gid,))
    return all(access.permits(directory, c, access.WRITE | access.SEARCH) for c in callers)


def _overwritten(op: SetAttr | SetXattr | RemoveXattr) -> list[bytes]:
    """Return the attributes that an operation sets, other than times."""
    if isinstance(op, SetAttr):
        return [] if op.mode is op.uid is op.gid is None else [_OWNER_OR_MODE]
    return [_OWNER_OR_MODE if op.name in acl.NAMES else _XATTR + op.name]


def _attribute_changes(
    draft: Draft, op: SetAttr | SetXattr | RemoveXattr, after: Attr
) -> Iterator[bytes]:
    yield from _overwritten(op)
    before = INODE.decode(draft.kv.get(keys.inode(op.ino)) or b"")
    if (
        (before.uid, before.gid, before.acl) != (after.uid, after.gid, after.acl)
        or before.mode & ~after.mode & _CHANGE_BITS
        or after.mode & ~before.mode & stat.S_ISVTX
    ):
        yield _WITHDRAWN


def _record(draft: Draft, ino: int, session: int, changes: Iterable[bytes]) -> None:
    if not (before := _histories(draft, ino)):
        return
    hashes = [_hash(change) for change in changes]
    after = [
        (loser, history + b"".join(h for h in hashes if loser != session and h not in history))
        for loser, history in before
    ]
    if after != before:
        _store(draft, ino, after)


def _histories(kv: Reader, ino: int) -> list[tuple[int, bytes]]:
    value = kv.get(keys.lost_delegations(ino))
    return [] if value is None else list(LOST_DELEGATIONS.decode(value).histories)


def _store(draft: Draft, ino: int, histories: list[tuple[int, bytes]]) -> None:
    """Store the newest histories that fit. An empty one counts as one change."""
    while sum(max(1, len(history) // HASH_BYTES) for _, history in histories) > CHANGES_MAX:
        del histories[0]
    key = keys.lost_delegations(ino)
    if histories:
        record = LostDelegations(tuple(histories))
        draft.put(key, LOST_DELEGATIONS.encode(record, draft.state.epoch))
    else:
        draft.delete(key)


def _hash(change: bytes) -> bytes:
    return keys.u64(keys.name_hash(change))
