"""The table of operations that clients send to a shard: what each does, touches and estimates.

Leaders read the table to know what to latch and to recall, replicas to apply, clients to know what
of their caches an operation under way makes uncertain, and what its answer must have. To add one:

1. Its message in `cfs.core.api.meta`, with a new `LEVEL`, and its name in `ClientOp` there.
2. A line for that level in `cfs.core.levels.TABLE`, which has one level a release.
3. A row here; the function that applies it in the module of its subject, beside this one.
4. The client sends it by `Session.mutate` (as in `cfs.fs.client.attributes`), but only if
   `Router.level()` has reached that level: below it the leader has the client come again until its
   deadline.

One on names in several shards has a case in `cfs.fs.meta.transactions.plan`; one after which the
leader has work to do, in `cfs.fs.meta.shard.mutation`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from cfs.core.api.locking import LockKind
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
    Release,
    RemoveXattr,
    Rename,
    ReserveInos,
    Rmdir,
    SetAttr,
    SetExempt,
    SetXattr,
    Unlink,
)
from cfs.core.api.quota import Charge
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
    xattrs,
)
from cfs.core.meta.draft import Draft

Name = tuple[int, bytes]
"""Of an entry: its directory and its name there."""
WEIGHT = 128
"""Bytes of an operation without what it carries."""
GROUP_WEIGHT = 5
"""Bytes of each supplementary group of its caller."""


def _nothing(_op: Any) -> tuple[()]:
    return ()


def _weight(op: Any) -> int:
    caller = getattr(op, "caller", None)
    return WEIGHT if caller is None else WEIGHT + GROUP_WEIGHT * len(caller.groups)


def _no_room(_kv: Reader, _op: Any, _sums: estimates.Sums) -> None:
    pass


class Operation(NamedTuple):
    """A row. What it does not say there is none of."""

    apply: Callable[[Draft, int, Any], tuple[Attr, ...] | int]
    """Carry it out for a session; give the inodes it changed, or the number that was asked for."""
    about: Callable[[Any], tuple[int, ...]]
    """Inodes that it names."""
    names: Callable[[Any], tuple[Name, ...]] = _nothing
    """Entries that it changes, and their directories with them."""
    leads: Callable[[Any], tuple[Name, ...]] = _nothing
    """Those of them whose inode changes, too."""
    ends: Callable[[Any], tuple[Name, ...]] = _nothing
    """Those of them whose inode may end."""
    changes: Callable[[Any], tuple[int, ...]] = _nothing
    """Other inodes whose bytes or attributes it changes."""
    claims: Callable[[Any], tuple[int, ...]] = _nothing
    """Inodes of which others give their leases back, though nothing changes that they see."""
    room: Callable[[Reader, Any, estimates.Sums], None] = _no_room
    """Add what it needs of quotas."""
    weight: Callable[[Any], int] = _weight
    """About how many bytes it has in a message."""
    is_reading: Callable[[Any], bool] = lambda _op: False
    """Whether who may only read may send it."""
    is_answer: Callable[[Any, OpResult, int], bool] = lambda _op, _result, _shard: True
    """Whether a success, from this shard, has what `OpResult` promises for the operation."""


def _name(op: Any) -> tuple[Name, ...]:
    return ((op.parent, op.name),)


def _new_name(op: Rename) -> tuple[Name, ...]:
    return ((op.new_parent, op.new_name),)


def _both_names(op: Rename) -> tuple[Name, ...]:
    return ((op.parent, op.name), (op.new_parent, op.new_name))


def _entry(op: Any) -> tuple[int, ...]:
    return (op.parent, op.ino) if op.ino else (op.parent,)


def _moved(op: Rename) -> tuple[int, ...]:
    return tuple(dict.fromkeys(i for i in (op.parent, op.new_parent, op.ino) if i))


def _parent(op: MakeOrphan | MakeAnnex) -> tuple[int, ...]:
    return (op.parent,)


def _ino(op: Any) -> tuple[int, ...]:
    return (op.ino,)


def _is_shared(op: Lock) -> bool:
    """Tell whether a lock is none on the whole file system, which would keep all others out."""
    return op.ino != ROOT_INO or op.kind != LockKind.WRITE


def _has_inode(op: Any, result: OpResult, _shard: int) -> bool:
    return bool(result.attrs and result.attrs[0].ino == op.ino)


def _has_both_files(op: CopyRange, result: OpResult, shard: int) -> bool:
    return len(result.attrs) > 1 and _has_inode(op, result, shard)


def _has_entry(_op: Create, result: OpResult, _shard: int) -> bool:
    """Tell whether inode and directory came; where several shards took part, neither may."""
    return len(result.attrs) != 1


def _has_orphan(_op: MakeOrphan, result: OpResult, _shard: int) -> bool:
    return bool(result.attrs)


def _has_annex(_op: MakeAnnex, result: OpResult, _shard: int) -> bool:
    return len(result.attrs) == 2


def _has_number(_op: ReserveInos, result: OpResult, shard: int) -> bool:
    return result.ino > 0 and shard_of(Ino(result.ino)) == shard


def _on_inode(apply: Callable[[Draft, int, Any], tuple[Attr, ...]], **columns: Any) -> Operation:
    """Make the row of an operation that names one inode, and is answered with it."""
    return Operation(apply, _ino, is_answer=_has_inode, **columns)


OPERATIONS: dict[type[Any], Operation] = {
    Create: Operation(
        namespace.create, _entry, names=_name, room=estimates.of_new, is_answer=_has_entry
    ),
    Unlink: Operation(namespace.unlink, _entry, names=_name, leads=_name, ends=_name),
    Rmdir: Operation(namespace.rmdir, _entry, names=_name, leads=_name, ends=_name),
    Link: Operation(namespace.link, _entry, names=_name, changes=_ino, room=estimates.of_link),
    Rename: Operation(
        renaming.rename, _moved, names=_both_names, leads=_both_names, ends=_new_name
    ),
    SetAttr: _on_inode(attributes.set_attributes, changes=_ino, room=estimates.of_attributes),
    SetXattr: _on_inode(
        xattrs.set_xattr, changes=_ino, weight=lambda op: _weight(op) + len(op.value)
    ),
    RemoveXattr: _on_inode(xattrs.remove_xattr, changes=_ino),
    Protect: _on_inode(protection.protect, changes=_ino),
    Commit: _on_inode(
        files.commit, changes=_ino, room=estimates.of_commit,
        weight=lambda op: sum(WEIGHT + len(extent.inline) for extent in op.extents),
    ),
    CopyRange: Operation(
        copying.copy, _ino, changes=_ino, room=estimates.of_copy, is_answer=_has_both_files
    ),
    MakeOrphan: Operation(
        namespace.make_orphan, _parent, room=estimates.of_new, is_answer=_has_orphan
    ),
    Charge: _on_inode(limiting.charge, claims=_ino, room=estimates.of_charge),
    MakeAnnex: Operation(
        annexes.make, _parent, names=_name, room=estimates.of_annex, is_answer=_has_annex
    ),
    SetExempt: _on_inode(annexes.set_exempt),
    Acquire: _on_inode(leases.acquire, claims=lambda op: (op.ino, *op.more)),
    Release: Operation(leases.release, _nothing, is_reading=lambda _op: True),
    Lock: Operation(file_locks.apply, _ino, is_reading=_is_shared),
    ReserveInos: Operation(namespace.reserve, _nothing, is_answer=_has_number),
}  # fmt: skip
