"""The table of client operations, with each one's handler, footprint and quota estimate.

Leaders use the table to decide what to latch and recall, and replicas to apply operations. Clients
use it to find the cache entries that an operation in flight makes uncertain, and to validate
replies. To add an operation:

1. Define its message in `cfs.core.api.meta`, with a new `LEVEL`, and add it to `ClientOp`.
2. Add a line for that level to `cfs.core.levels.TABLE`, which has one level per release.
3. Add a row here, and its handler to the matching module of this package.
4. Send it with `Session.mutate` (as in `cfs.fs.client.attributes`), but only once `Router.level()`
   has reached that level. Below it, the leader makes the client retry until its deadline.

An operation on entries in several shards also needs a case in `cfs.fs.meta.transactions.plan`, and
one with follow-up work for the leader in `cfs.fs.meta.shard.mutation`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from cfs.core.api.locking import LockKind, UnlockHosts
from cfs.core.api.meta import (
    Acquire,
    Attr,
    Commit,
    CopyRange,
    Create,
    Link,
    Lock,
    MakeAnnex,
    MakeOrphan,
    OpResult,
    Protect,
    Refusal,
    Release,
    RemoveXattr,
    Rename,
    ReserveInos,
    ResumeLeases,
    Rmdir,
    SetAttr,
    SetExempt,
    SetXattr,
    Store,
    SuspendLeases,
    Unlink,
)
from cfs.core.api.quota import Charge
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO, Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import (
    annexes,
    attributes,
    copying,
    estimates,
    file_locks,
    files,
    leases,
    limiting,
    namespace,
    protection,
    renaming,
    whole_files,
    xattrs,
)
from cfs.core.meta.draft import Draft

Name = tuple[int, bytes]
"""A directory entry, as (parent inode, name)."""
WEIGHT = 128
"""The approximate encoded size of an operation without its payload, in bytes."""
GROUP_WEIGHT = 5
"""The encoded size of each supplementary group of the caller, in bytes."""


def _nothing(_op: Any) -> tuple[()]:
    return ()


def _weight(op: Any) -> int:
    caller = getattr(op, "caller", None)
    return WEIGHT if caller is None else WEIGHT + GROUP_WEIGHT * len(caller.groups)


def _no_quota(_kv: Reader, _op: Any, _sums: estimates.Sums) -> None:
    pass


class Operation(NamedTuple):
    """The properties of one type of client operation; omitted ones default to empty."""

    apply: Callable[[Draft, int, Any], tuple[Attr, ...] | int]
    """The function that applies this type of client operation to a metadata shard.

    It returns the changed inodes, or the first reserved inode number.
    """
    about: Callable[[Any], tuple[int, ...]]
    """A function that returns the inode numbers given in a client operation's arguments."""
    reaches: Callable[[Any], tuple[int, ...]]
    """A function that lists the inodes that must be in the caller's volume.

    They are all that the operation reads or changes other than through a directory entry.
    """
    tenants: Callable[[Any], bool]
    """Whether a tenant may send the operation."""
    names: Callable[[Any], tuple[Name, ...]] = _nothing
    """The directory entries that the operation changes, along with their directories."""
    leads: Callable[[Any], tuple[Name, ...]] = _nothing
    """A function that lists the directory entries that an operation changes with their inodes."""
    ends: Callable[[Any], tuple[Name, ...]] = _nothing
    """A function that lists the directory entries whose inodes an operation may unlink.

    Such an inode may lose its last link.
    """
    changes: Callable[[Any], tuple[int, ...]] = _nothing
    """A function that lists the inodes whose data or attributes an operation changes directly.

    Inodes reached through the changed directory entries are listed separately.
    """
    claims: Callable[[Any], tuple[int, ...]] = _nothing
    """A function that lists the inodes that an operation needs exclusively but does not change.

    Their leases are recalled from other sessions.
    """
    estimate_quota: Callable[[Reader, Any, estimates.Sums], None] = _no_quota
    """A function that adds the bytes and inodes that an operation needs to a quota estimate."""
    weight: Callable[[Any], int] = _weight
    """The operation's approximate encoded size in bytes."""
    is_reading: Callable[[Any], bool] = lambda _op: False
    """Whether a read-only client may send the operation."""
    is_answer: Callable[[Any, OpResult, int], bool] = lambda _op, _result, _shard: True
    """A function that checks whether a success reply is well formed for this operation type.

    `OpResult` specifies them.
    """


def _name(op: Any) -> tuple[Name, ...]:
    return ((op.parent, op.name),)


def _new_name(op: Rename) -> tuple[Name, ...]:
    return ((op.new_parent, op.new_name),)


def _both_names(op: Rename) -> tuple[Name, ...]:
    return ((op.parent, op.name), (op.new_parent, op.new_name))


def _store_names(op: Store) -> tuple[Name, ...]:
    return _name(op) if op.kept_as is None else (*_name(op), op.kept_as)


def _store_parents(op: Store) -> tuple[int, ...]:
    return tuple(parent for parent, _ in _store_names(op))


def _entry(op: Any) -> tuple[int, ...]:
    return (op.parent, op.ino) if op.ino else (op.parent,)


def _moved(op: Rename) -> tuple[int, ...]:
    return tuple(dict.fromkeys(i for i in (op.parent, op.new_parent, op.ino) if i))


def _parent(op: Any) -> tuple[int, ...]:
    return (op.parent,)


def _ino(op: Any) -> tuple[int, ...]:
    return (op.ino,)


def _is_shared(op: Lock) -> bool:
    """Return False for a lock that outlives its session, or that claims the root directory."""
    return not op.host and (op.ino != ROOT_INO or op.kind != LockKind.WRITE)


def _has_inode(op: Any, result: OpResult, _shard: int) -> bool:
    return bool(result.attrs and result.attrs[0].ino == op.ino)


def _has_two_inodes(op: CopyRange | Store, result: OpResult, shard: int) -> bool:
    return len(result.attrs) > 1 and _has_inode(op, result, shard)


def _has_entry(_op: Create, result: OpResult, _shard: int) -> bool:
    """Return whether the reply to a file creation has a valid number of inodes' attributes.

    It has those of both inode and directory, or (cross-shard) neither.
    """
    return len(result.attrs) != 1


def _extents_weight(op: Commit | Store) -> int:
    return sum(WEIGHT + len(extent.inline) for extent in op.extents)


def _store_weight(op: Store) -> int:
    pairs = sum(len(name) + len(value) for name, value in op.xattrs)
    return _weight(op) + _extents_weight(op) + pairs


def _has_orphan(_op: MakeOrphan, result: OpResult, _shard: int) -> bool:
    return bool(result.attrs)


def _has_annex(_op: MakeAnnex, result: OpResult, _shard: int) -> bool:
    return len(result.attrs) == 2


def _has_number(_op: ReserveInos, result: OpResult, shard: int) -> bool:
    return result.ino > 0 and shard_of(Ino(result.ino)) == shard


def _refuse(_draft: Draft, _session: int, op: Refusal) -> NoReturn:
    raise FsError(op.errno, op.message)


def _always(_op: Any) -> bool:
    return True


def _never(_op: Any) -> bool:
    return False


def _has_no_receipt(op: Any) -> bool:
    """Return False for the request of an NFS gateway, whose id is shared by all volumes."""
    return not op.request_id


def _on_inode(
    apply: Callable[[Draft, int, Any], tuple[Attr, ...]],
    tenants: Callable[[Any], bool],
    **columns: Any,
) -> Operation:
    """Build the dispatch table entry for a client operation that acts on a single inode.

    The operation returns the inode's attributes.
    """
    return Operation(apply, _ino, _ino, tenants, is_answer=_has_inode, **columns)


def _on_entry(apply: Callable[[Draft, int, Any], tuple[Attr, ...]], **columns: Any) -> Operation:
    """Build the dispatch table entry for a client operation that adds or removes one name."""
    return Operation(apply, _entry, _parent, _has_no_receipt, names=_name, **columns)


def _on_own_leases(apply: Callable[[Draft, int, Any], tuple[Attr, ...]]) -> Operation:
    """Build the dispatch table entry for an operation that affects only the session's leases."""
    return Operation(apply, _nothing, reaches=_nothing, tenants=_always, is_reading=_always)


OPERATIONS: dict[type[Any], Operation] = {
    Create: _on_entry(namespace.create, estimate_quota=estimates.of_new, is_answer=_has_entry),
    Unlink: _on_entry(namespace.unlink, leads=_name, ends=_name),
    Rmdir: _on_entry(namespace.rmdir, leads=_name, ends=_name),
    Link: Operation(
        namespace.link,
        _entry,
        reaches=lambda op: (op.parent, op.ino),
        tenants=_has_no_receipt,
        names=_name,
        changes=_ino,
        estimate_quota=estimates.of_link,
    ),
    Rename: Operation(
        renaming.rename,
        _moved,
        reaches=lambda op: (op.parent, op.new_parent),
        tenants=_has_no_receipt,
        names=_both_names,
        leads=_both_names,
        ends=_new_name,
    ),
    SetAttr: _on_inode(
        attributes.set_attributes, _always, changes=_ino, estimate_quota=estimates.of_attributes
    ),
    SetXattr: _on_inode(
        xattrs.set_xattr,
        _always,
        changes=_ino,
        estimate_quota=estimates.of_xattr,
        weight=lambda op: _weight(op) + len(op.value),
    ),
    RemoveXattr: _on_inode(xattrs.remove_xattr, _always, changes=_ino),
    Protect: _on_inode(protection.protect, _always, changes=_ino),
    Commit: _on_inode(
        files.commit,
        _always,
        changes=_ino,
        estimate_quota=estimates.of_commit,
        weight=_extents_weight,
    ),
    Store: Operation(
        whole_files.store,
        lambda op: (op.ino, *_store_parents(op)),
        reaches=_store_parents,
        tenants=_always,
        names=_store_names,
        leads=_name,
        ends=lambda op: _name(op) if op.replaces else (),
        estimate_quota=estimates.of_store,
        weight=_store_weight,
        is_answer=_has_two_inodes,
    ),
    CopyRange: Operation(
        copying.copy,
        _ino,
        reaches=lambda op: (op.ino, op.source),
        tenants=_always,
        changes=_ino,
        estimate_quota=estimates.of_copy,
        is_answer=_has_two_inodes,
    ),
    MakeOrphan: Operation(
        namespace.make_orphan,
        _parent,
        reaches=_parent,
        tenants=_always,
        estimate_quota=estimates.of_new,
        is_answer=_has_orphan,
    ),
    Charge: _on_inode(limiting.charge, _always, claims=_ino, estimate_quota=estimates.of_charge),
    MakeAnnex: Operation(
        annexes.make,
        _parent,
        reaches=_parent,
        tenants=_never,
        names=_name,
        estimate_quota=estimates.of_annex,
        is_answer=_has_annex,
    ),
    SetExempt: _on_inode(annexes.set_exempt, _never),
    # The leader removes the invisible inodes from `more`.
    Acquire: _on_inode(leases.acquire, _always, claims=lambda op: (op.ino, *op.more)),
    Release: _on_own_leases(leases.release),
    SuspendLeases: _on_own_leases(leases.suspend),
    ResumeLeases: _on_own_leases(leases.resume),
    Lock: Operation(
        file_locks.apply, _ino, reaches=_ino, tenants=lambda op: not op.host, is_reading=_is_shared
    ),
    # It skips the locks on other volumes' inodes.
    UnlockHosts: Operation(file_locks.unlock_hosts, _nothing, reaches=_nothing, tenants=_never),
    ReserveInos: Operation(
        namespace.reserve, _nothing, reaches=_nothing, tenants=_always, is_answer=_has_number
    ),
    Refusal: Operation(_refuse, _nothing, reaches=_nothing, tenants=_never),
}
