"""Tells which queued operations conflict with the changes made since a WRITE lease was revoked.

The shard itself refuses an operation whose name is taken, is missing or leads to another inode. The
present state cannot show the following, so an inode keeps a *history* of them for each session
that has lost its lease:

* A name was removed. It may have been another program's lock, so its being free proves nothing.
* A permission was withdrawn. A mount leaves the check to its kernel, and may not know the user.
* An attribute was changed, which the queued operation would overwrite.
* A file's links were changed, whose count may be a lock too.

A history is a set of hashes, and omits the session's own changes. That of a file also has the last
version that it explains, at first the one after the replay of the session's journal. Any change
that it does not record, such as another session's write, therefore invalidates it.

The session's next revocation replaces a history. It ends with the inode or when it is too long.
Without a history, every change of the inode counts as a conflict.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from cfs.core.api.meta import (
    Acquire,
    Attr,
    Caller,
    Commit,
    Create,
    Link,
    RemoveXattr,
    Rename,
    Rmdir,
    SetAttr,
    SetXattr,
    Store,
    Unlink,
)
from cfs.core.errors import FsError
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import access, acl, change, keys, leases
from cfs.core.meta.commands import RecordChanges
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import (
    INODE,
    LOST_DELEGATIONS,
    SESSION,
    History,
    Inode,
    LostDelegations,
    Session,
)
from cfs.core.meta.results import Done

CHANGES_MAX = 16_384
"""The most changes in the histories of one inode, which is a record of 128 KiB."""
HASH_BYTES = 8

# No name contains a slash.
_WITHDRAWN = b"/withdrawn"
_OWNER = b"/owner"
"""The owner's privileges have passed to another user, or the sticky bit has made them necessary."""
_OWNER_OR_MODE = b"/mode"
_XATTR = b"/xattr/"
_ANY_ATTRIBUTE = b"/attribute"
_LINKS = b"/links"
_SETTERS = frozenset({SetAttr, SetXattr, RemoveXattr})
_REMOVALS = frozenset({Unlink, Rmdir, Rename})
_OBSERVED = _SETTERS | _REMOVALS | {Link, Store}
_COMPARED = ("mode", "uid", "gid", "acl", "default_acl", "size", "mtime_ns")
_READABLE = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
_CHANGE = access.WRITE | access.SEARCH


def begin(draft: Draft, command: RecordChanges) -> Done:
    """Start a session's history of each inode whose WRITE lease it is about to lose.

    No operation is queued under a suspended lease.
    """
    session = command.session
    for ino in command.inos:
        inode = draft.find(ino) if leases.holder(draft, ino) == session else None
        if inode is not None and not leases.is_suspended(draft, session, ino):
            restart(draft, session, ino, inode, is_exact=command.is_exact)
    return Done()


def restart(draft: Draft, session: int, ino: int, inode: Inode, *, is_exact: bool) -> None:
    """Start an empty history of an inode for a session."""
    others = [h for h in _valid(draft, ino, inode) if h.session != session]
    version = 0 if stat.S_ISDIR(inode.mode) else inode.version
    _store(draft, ino, [*others, History(session, version, b"", is_exact)])


def forget(draft: Draft, ino: int) -> None:
    """Delete the histories of an inode."""
    if draft.get(key := keys.lost_delegations(ino)) is not None:
        draft.delete(key)


def forget_all(draft: Draft) -> None:
    """Delete all histories, because the inodes have been changed without operations."""
    for key, _ in list(draft.kv.scan(keys.LOST_DELEGATIONS, prefix_end(keys.LOST_DELEGATIONS))):
        draft.kv.delete(key)


def observe(draft: Draft, session: int, op: Any, attrs: tuple[Attr, ...]) -> None:
    """Record an operation that has been applied to the draft, but is not committed yet."""
    kind = type(op)
    if kind not in _OBSERVED:
        return
    if kind in _REMOVALS:
        removed(draft, op.parent, op.name, session)
    for after in attrs:
        is_file = not stat.S_ISDIR(after.mode)
        if not (is_file or kind in _SETTERS) or not _histories(draft, after.ino):
            continue
        before = _inode(draft.kv, after.ino)
        assert before is not None
        histories = _valid(draft, after.ino, before)
        changes = [*_attribute_changes(op, before, after)] if kind in _SETTERS else [_LINKS]
        is_idle = kind in _SETTERS and _changes_nothing(op, before, after)
        kept = []
        for old in histories:
            history = replace(old, version=after.version) if is_file else old
            if history.session == session or (history.is_exact and is_idle):
                kept.append(history)
            elif not is_file or (after.nlink and not _writes(op)):
                kept += _extended([history], session, changes)
        _store(draft, after.ino, kept)


def relinked(draft: Draft, after: Attr) -> None:
    """Record that a cross-shard transaction has just changed the links of an inode."""
    valid = [h for h in _histories(draft, after.ino) if 0 < h.version == after.version - 1]
    if after.nlink and any(history.is_exact for history in valid):
        followed = [replace(history, version=after.version) for history in valid]
        _store(draft, after.ino, _extended(followed, 0, (_LINKS,)))


def removed(draft: Draft, parent: int, name: bytes, session: int = 0) -> None:
    """Record the removal of a name."""
    before = _histories(draft, parent)
    if before and (after := _extended(before, session, (name,))) != before:
        _store(draft, parent, after)


def check_unused(kv: Reader, ino: int) -> None:
    """Raise ENOTEMPTY if an open session has lost a directory, and may have queued names in it."""
    if any(session.drained < session.revocations for session in _losers(kv, _histories(kv, ino))):
        raise FsError(errno.ENOTEMPTY, f"directory {ino} may have entries that are not stored")


def _losers(kv: Reader, histories: Iterable[History]) -> Iterator[Session]:
    """Yield the open sessions of histories, except those that acknowledge no unstored change."""
    for history in histories:
        value = kv.get(keys.session(history.session))
        if value is not None and (session := SESSION.decode(value)).open and not session.no_grace:
            yield session


def is_unaffected(
    kv: Reader, session: int, ino: int, op: Any, names: Iterable[bytes], user: Caller | None
) -> bool:
    """Return whether no other session's change of an inode conflicts with a queued operation.

    `names` are the operation's names in that inode. `user` is as in `Mutate.users`.
    """
    inode = _inode(kv, ino)
    history = next((h for h in _valid(kv, ino, inode) if h.session == session), None)
    if inode is None or history is None:
        return False
    needs = list(names)
    if type(op) in _SETTERS:
        if not _repeats(op, inode):
            needs += _overwritten(op)
        if op.caller is None and not _may_set(inode, op, user):
            needs += _WITHDRAWN, _OWNER
    elif not stat.S_ISDIR(inode.mode):
        needs += _needs_of_file(kv, ino, inode, op, user)
    elif needs:  # otherwise the directory itself is renamed or removed
        needs += _permissions(kv, inode, op, user) if op.caller is None else ()
    return not any(_hash(need) in history.changes for need in needs)


def _needs_of_file(kv: Reader, ino: int, file: Inode, op: Any, user: Caller | None) -> list[bytes]:
    """Return the changes of a file that conflict with a change of its names, or with a commit."""
    if type(op) in {Acquire, Commit}:
        return []
    if type(op) is Link:
        return [_LINKS]
    if type(op) not in {Unlink, Rename}:
        return [_ANY_ATTRIBUTE]
    is_replaced = type(op) is Rename and op.ino != ino
    parent = _inode(kv, op.new_parent if is_replaced else op.parent)
    is_free = op.caller is not None or parent is None or _may_remove(parent, [file], user)
    needs = [] if is_free else [_OWNER]
    if is_replaced:  # the new file must not give back a permission to write or to read
        is_public = not file.acl and file.mode & _READABLE == _READABLE
        needs.append(_WITHDRAWN if is_public else _OWNER_OR_MODE)
    return needs


def _permissions(kv: Reader, directory: Inode, op: Any, user: Caller | None) -> list[bytes]:
    """Return the changes of a directory's permissions that may forbid a change of its entries."""
    needs = [] if _may_change(directory, op, user) else [_WITHDRAWN]
    if type(op) in _REMOVALS:
        inos = (op.ino, op.replaces) if type(op) is Rename else (op.ino,)
        # The shard does not have the inodes yet that the same request creates.
        inodes = [inode for ino in inos if ino > 0 and (inode := _inode(kv, ino))]
        needs += () if _may_remove(directory, inodes, user) else (_OWNER,)
    return needs


def _may_change(directory: Inode, op: Any, user: Caller | None) -> bool:
    """Return whether an operation's user is certain to have write and search permission."""
    if type(op) is Create and (user is None or user.uid != op.uid):  # the groups are unknown
        if directory.acl and op.uid not in {0, directory.uid}:
            return False
        callers = Caller(op.uid, op.gid), Caller(op.uid, op.gid, (directory.gid,))
        return all(access.permits(directory, caller, _CHANGE) for caller in callers)
    return user is not None and access.permits(directory, user, _CHANGE)


def _may_remove(directory: Inode, inodes: list[Inode], user: Caller | None) -> bool:
    """Return whether the sticky bit is certain not to keep a user from removing the inodes."""
    if not directory.mode & stat.S_ISVTX:
        return True
    if user is None:
        return False
    return user.is_root or all(user.uid in {directory.uid, inode.uid} for inode in inodes)


def _may_set(inode: Inode, op: Any, user: Caller | None) -> bool:
    """Return whether a user is certain to have permission for a change of attributes."""
    if user is None:
        return False
    try:
        (access.may_set if type(op) is SetAttr else access.may_set_xattr)(
            inode, replace(op, caller=user)
        )
    except FsError:
        return False
    return True


def _resizes(op: Any) -> bool:
    return type(op) is SetAttr and op.size is not None


def _writes(op: Any) -> bool:
    """Return whether an operation sets a file's size or mtime, as a write does."""
    return _resizes(op) or (type(op) is SetAttr and op.mtime_ns is not None)


def _changes_nothing(op: SetAttr | SetXattr | RemoveXattr, before: Inode, after: Attr) -> bool:
    """Return whether an operation has left all that a queued change could overwrite as it was."""
    is_known = isinstance(op, SetAttr) or op.name in acl.NAMES
    return is_known and all(getattr(before, name) == getattr(after, name) for name in _COMPARED)


def _repeats(op: Any, inode: Inode) -> bool:
    """Return whether an operation sets only the mode and owner that an inode has already."""
    if type(op) is not SetAttr:
        return False
    after = change.attributes(inode, op, 0, resized=False)
    return all(after[name] == getattr(inode, name) for name in ("mode", "uid", "gid"))


def _overwritten(op: SetAttr | SetXattr | RemoveXattr) -> list[bytes]:
    """Return the attributes that an operation sets, other than times."""
    if isinstance(op, SetAttr):
        return [] if op.mode is op.uid is op.gid is None else [_OWNER_OR_MODE]
    return [_OWNER_OR_MODE if op.name in acl.NAMES else _XATTR + op.name]


def _attribute_changes(
    op: SetAttr | SetXattr | RemoveXattr, before: Inode, after: Attr
) -> Iterator[bytes]:
    yield from _overwritten(op)
    is_directory = stat.S_ISDIR(after.mode)
    if not is_directory:
        yield _ANY_ATTRIBUTE
    if before.uid != after.uid or after.mode & ~before.mode & stat.S_ISVTX:
        yield _OWNER
    if access.may_withdraw(before, after, _CHANGE if is_directory else access.WRITE):
        yield _WITHDRAWN


def _extended(histories: list[History], session: int, changes: Iterable[bytes]) -> list[History]:
    """Add a session's changes to the histories of the other sessions."""
    hashes = [_hash(name) for name in changes]
    return [
        old
        if old.session == session
        else replace(old, changes=old.changes + b"".join(h for h in hashes if h not in old.changes))
        for old in histories
    ]


def _inode(kv: Reader, ino: int) -> Inode | None:
    value = kv.get(keys.inode(ino))
    return None if value is None else INODE.decode(value)


def _histories(kv: Reader, ino: int) -> list[History]:
    value = kv.get(keys.lost_delegations(ino))
    return [] if value is None else list(LOST_DELEGATIONS.decode(value).histories)


def _valid(kv: Reader, ino: int, inode: Inode | None) -> list[History]:
    """Return the histories that have every change of an inode."""
    return [h for h in _histories(kv, ino) if inode is not None and h.version in {0, inode.version}]


def _store(draft: Draft, ino: int, histories: list[History]) -> None:
    """Store the newest histories that fit. An empty one counts as one change."""
    while sum(max(1, len(history.changes) // HASH_BYTES) for history in histories) > CHANGES_MAX:
        del histories[0]
    key = keys.lost_delegations(ino)
    if histories:
        record = LostDelegations(tuple(histories))
        draft.put(key, LOST_DELEGATIONS.encode(record, draft.state.epoch))
    else:
        draft.delete(key)


def _hash(name: bytes) -> bytes:
    return keys.u64(keys.name_hash(name))
