"""Splits a cross-shard namespace operation into steps per shard.

The coordinator is the shard that the client called: that of the directory that gains or loses the
entry (the new directory, for a rename). Permissions are checked here, against the records read for
planning. The shards recheck the entries, and the attributes that a new directory inherits.
`Plan.order` maps steps to the attributes in the client's result (see `meta.OpResult.attrs`).
"""

from __future__ import annotations

import errno
import stat
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Protocol

from cfs.core.api import meta
from cfs.core.api.meta import Attr, DirectoryEntry
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO, Ino, shard_of
from cfs.core.meta import access, change, quota, volumes
from cfs.core.meta.commands import Adjust, Attach, Detach, Empty, MakeInode, PinParent, Step
from cfs.core.meta.namespace import check_same
from cfs.core.meta.renaming import check_replaced

NOREPLACE, EXCHANGE = 1, 2
DEPTH_MAX = 4096
"""Maximum number of ancestors of a directory; no path has more components."""


class Namespace(Protocol):
    """Read access to the namespace of all shards."""

    async def lookup(self, parent: int, name: bytes) -> DirectoryEntry | None:
        """Look up a directory entry. Raises FsError for an invalid parent."""
        ...

    async def attr(self, ino: int) -> Attr:
        """Read attributes. Raises FsError ENOENT."""
        ...


@dataclass(slots=True)
class Plan:
    """The steps of a cross-shard transaction, grouped by shard.

    It also has the `(shard, step index)` of each attribute in the result.
    """

    steps: dict[int, list[Step]] = field(default_factory=dict)
    order: list[tuple[int, int]] = field(default_factory=list)

    def add(self, ino: int, step: Step, *, answers: bool = True) -> tuple[int, int]:
        """Add a transaction step for the metadata shard that owns inode `ino`."""
        return self.add_in(shard_of(Ino(ino)), step, answers=answers)

    def add_in(self, shard: int, step: Step, *, answers: bool = True) -> tuple[int, int]:
        """Add a transaction step for the given shard."""
        steps = self.steps.setdefault(shard, [])
        steps.append(step)
        position = (shard, len(steps) - 1)
        if answers:
            self.order.append(position)
        return position


def home_of_directory(parent: int, name: bytes, shard_count: int) -> int:
    """Choose the metadata shard of a new directory that is spread, by a hash of parent and name."""
    digest = blake2b(parent.to_bytes(8, "big") + name, digest_size=8).digest()
    return int.from_bytes(digest, "big") % shard_count


async def plan(space: Namespace, op: Any, home: int) -> Plan:
    """Split a cross-shard operation into transaction steps for each shard.

    `home` is the shard that a new directory goes to. Raises FsError.
    """
    match op:
        case meta.Create():
            return await _plan_mkdir(space, op, home)
        case meta.Unlink():
            return await _plan_unlink(space, op)
        case meta.Rmdir():
            return await _plan_rmdir(space, op)
        case meta.Link():
            return await _plan_link(space, op)
        case meta.Rename(flags=flags) if flags & EXCHANGE:
            return await _plan_exchange(space, op)
        case meta.Rename():
            return await _plan_rename(space, op)
        case _:
            raise FsError(errno.EXDEV, f"{type(op).__name__} cannot span shards")


async def _plan_mkdir(space: Namespace, op: meta.Create, home: int) -> Plan:
    parent = await space.attr(op.parent)
    access.may_enter(parent, op.caller)
    if op.caller is not None and await space.lookup(op.parent, op.name) is None:
        access.may_make(parent, op)  # else `Attach` reports that it exists
    result = Plan()
    result.add_in(home, MakeInode(parent=op.parent, **change.inherit(parent, op)))
    # The coordinator fills in the inode number after the prepare.
    attach = Attach(
        parent=op.parent,
        name=op.name,
        ino=0,
        kind=stat.S_IFDIR,
        heritage=change.heritage(parent),
    )
    result.add(op.parent, attach)
    return result


async def _check_removal(space: Namespace, op: meta.Unlink | meta.Rmdir, ino: int) -> None:
    if op.caller is not None:
        access.may_remove(await space.attr(op.parent), await space.attr(ino), op.caller)


async def _check_move(space: Namespace, op: meta.Rename, moved: int, replaced: int) -> None:
    if op.caller is not None:
        access.may_rename(
            op.caller,
            await space.attr(op.parent),
            await space.attr(op.new_parent),
            await space.attr(moved),
            await space.attr(replaced) if replaced else None,
            crosses=op.parent != op.new_parent,
            exchange=bool(op.flags & EXCHANGE),
        )


async def _trees(space: Namespace, op: meta.Rename, moved: int) -> tuple[int, int]:
    """Return the ids of the directory quotas covering a rename's destination and moved inode.

    -1 stands for any quota tree. Raises EXDEV.
    """
    if op.parent == op.new_parent:
        return -1, -1
    old, new = await space.attr(op.parent), await space.attr(op.new_parent)
    attr = await space.attr(moved)
    quota.check_move(attr, moved, old, new)
    return new.project, attr.project


def _adjust(op: meta.Link | meta.Unlink | meta.Rename, **fields: Any) -> Adjust:
    return Adjust(**fields, keeps_versions=op.keeps_versions)


async def _require_entry(space: Namespace, parent: int, name: bytes) -> DirectoryEntry:
    entry = await space.lookup(parent, name)
    if entry is None:
        raise FsError(errno.ENOENT)
    return entry


async def _plan_unlink(space: Namespace, op: meta.Unlink) -> Plan:
    entry = await _require_entry(space, op.parent, op.name)
    if entry.kind == stat.S_IFDIR:
        raise FsError(errno.EISDIR)
    check_same(entry.ino, op.ino, op.name)
    await _check_removal(space, op, entry.ino)
    result = Plan()
    lost = (op.parent, op.name)
    result.add(entry.ino, _adjust(op, ino=entry.ino, nlink_delta=-1, thrown_from=lost))
    result.add(op.parent, Detach(parent=op.parent, name=op.name, ino=entry.ino))
    return result


async def _plan_rmdir(space: Namespace, op: meta.Rmdir) -> Plan:
    entry = await _require_entry(space, op.parent, op.name)
    if entry.kind != stat.S_IFDIR:
        raise FsError(errno.ENOTDIR)
    check_same(entry.ino, op.ino, op.name)
    await _check_removal(space, op, entry.ino)
    result = Plan()
    lost = (op.parent, op.name)
    result.add(entry.ino, Empty(ino=entry.ino, thrown_from=lost, if_unused=op.if_unused))
    detach = Detach(parent=op.parent, name=op.name, ino=entry.ino, of_volume=bool(op.volume))
    result.add(op.parent, detach)
    return result


async def _plan_link(space: Namespace, op: meta.Link) -> Plan:
    attr = await space.attr(op.ino)
    if stat.S_ISDIR(attr.mode):
        raise FsError(errno.EPERM)
    if await space.lookup(op.parent, op.name) is not None:
        raise FsError(errno.EEXIST)
    parent = await space.attr(op.parent)
    access.may_add(parent, op.caller)
    volumes.check_same(attr, parent, op.ino)
    if attr.project != parent.project:
        raise quota.cross_tree_error(op.ino)
    kind, tree = stat.S_IFMT(attr.mode), attr.project
    result = Plan()
    result.add(op.ino, _adjust(op, ino=op.ino, nlink_delta=1, project=tree))
    attach = Attach(parent=op.parent, name=op.name, ino=op.ino, kind=kind, project=tree)
    result.add(op.parent, attach)
    return result


async def _plan_rename(space: Namespace, op: meta.Rename) -> Plan:
    source = await _require_entry(space, op.parent, op.name)
    target = await space.lookup(op.new_parent, op.new_name)
    check_same(source.ino, op.ino, op.name)
    check_replaced(op, target.ino if target else 0)
    if target is not None and op.flags & NOREPLACE:
        raise FsError(errno.EEXIST)
    moves_directory = source.kind == stat.S_IFDIR
    if moves_directory and op.parent != op.new_parent:
        chain = await ancestry(space, op.new_parent, source.ino)
    else:
        chain = []
    result = Plan()
    if target is not None and target.ino == source.ino:
        return result  # two names of one inode: rename(2) does nothing
    if target is not None and (target.kind == stat.S_IFDIR) != moves_directory:
        raise FsError(errno.EISDIR if target.kind == stat.S_IFDIR else errno.ENOTDIR)
    await _check_move(space, op, source.ino, target.ino if target else 0)
    project, tree = await _trees(space, op, source.ino)
    parent = op.new_parent if moves_directory and op.parent != op.new_parent else None
    result.add(source.ino, _adjust(op, ino=source.ino, parent=parent, project=tree))
    result.add(op.parent, Detach(parent=op.parent, name=op.name, ino=source.ino, project=project))
    attach = Attach(
        parent=op.new_parent,
        name=op.new_name,
        ino=source.ino,
        kind=source.kind,
        replaces=target.ino if target else 0,
        project=project,
    )
    result.add(op.new_parent, attach)
    if target is not None:
        gone = (
            Empty(ino=target.ino)
            if target.kind == stat.S_IFDIR
            else _adjust(op, ino=target.ino, nlink_delta=-1)
        )
        result.add(target.ino, gone)
    for ino, above in chain:
        result.add(ino, PinParent(ino=ino, parent=above), answers=False)
    return result


async def _plan_exchange(space: Namespace, op: meta.Rename) -> Plan:
    source = await _require_entry(space, op.parent, op.name)
    target = await _require_entry(space, op.new_parent, op.new_name)
    check_same(source.ino, op.ino, op.name)
    check_replaced(op, target.ino)
    result = Plan()
    if source.ino == target.ino:
        return result
    await _check_move(space, op, source.ino, target.ino)
    apart = op.parent != op.new_parent
    project, tree_of_one = await _trees(space, op, source.ino)
    _, tree_of_other = await _trees(space, op, target.ino)
    trees = {source.ino: tree_of_one, target.ino: tree_of_other}
    chain: dict[int, int] = {}
    for entry, new_parent in ((source, op.new_parent), (target, op.parent)):
        if apart and entry.kind == stat.S_IFDIR:
            chain.update(await ancestry(space, new_parent, entry.ino))
    for entry, new_parent in ((source, op.new_parent), (target, op.parent)):
        parent = new_parent if apart and entry.kind == stat.S_IFDIR else None
        result.add(entry.ino, _adjust(op, ino=entry.ino, parent=parent, project=trees[entry.ino]))
    for parent, name, incoming, outgoing in (
        (op.parent, op.name, target, source),
        (op.new_parent, op.new_name, source, target),
    ):
        attach = Attach(
            parent=parent,
            name=name,
            ino=incoming.ino,
            kind=incoming.kind,
            replaces=outgoing.ino,
            exchange=True,
            project=project,
        )
        result.add(parent, attach)
    result.order = [result.order[0], result.order[2], result.order[3], result.order[1]]
    for ino, above in chain.items():
        result.add(ino, PinParent(ino=ino, parent=above), answers=False)
    return result


async def ancestry(space: Namespace, directory: int, moved: int) -> list[tuple[int, int]]:
    """List a rename's destination directory and its ancestors; raise EINVAL on a cycle.

    Each is `(ino, parent)`, up to the root. There is a cycle if `moved` is among them.

    Raises ENOENT for a removed ancestor, whose parent field is stale.
    """
    chain: list[tuple[int, int]] = []
    while directory != ROOT_INO:
        if directory == moved:
            raise FsError(errno.EINVAL, "a directory cannot move into itself")
        if len(chain) >= DEPTH_MAX:
            raise FsError(errno.ELOOP, "the directory is nested too deeply")
        attr = await space.attr(directory)
        if not attr.nlink:
            raise FsError(errno.ENOENT, f"directory {directory} was removed")
        chain.append((directory, attr.parent))
        directory = attr.parent
    if moved == ROOT_INO:
        raise FsError(errno.EBUSY)
    return chain
