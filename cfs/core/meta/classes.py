"""The storage classes of inodes: setting them, and finding those that differ from their directory.

A new inode inherits its directory's class, so a writer needs no path. A rename or link leaves the
class as it is. A top-down *walk* finds such inodes, and those below a directory whose class was
changed. It stops at every directory that must change, so that the directory passes on the new class
before its entries are read.

A file with several links can be in directories of several classes. One link changes it only to a
class with more parity, or with equal parity on an operator's command, so it cannot alternate. The
other links are reported, and the caller changes a file once it has seen all its links elsewhere.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import keys, read
from cfs.core.meta.class_commands import AssignClass, InheritClass
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import ENTRIES, Inode, Slot
from cfs.core.meta.results import Done

WORK_MAX = 2048
"""The inodes read for one reply, which take the leader about ten milliseconds."""
STALE_MAX = 256
"""The most inodes that one reply asks to change, which is one log entry for each class."""


class Frame(msgspec.Struct, array_like=True):
    """A walk's position in one directory, or an inode that it has yet to visit."""

    ino: int
    inherited: str | None = None
    """The class of the inode's directory; None once the inode was visited."""
    hash58: int = 0
    slot: int = -1


class Walk(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="classwalk"):
    """Continue a walk. It goes to the shard of the last frame's inode."""

    stack: tuple[Frame, ...]
    parities: dict[str, int]
    """The parity of each open storage class, by name."""
    ordered: bool = False
    """Whether an operator has asked for the walk."""


class Walked(msgspec.Struct, array_like=True, kw_only=True):
    """The result of one step of a walk, which has ended if `stack` is empty."""

    stack: list[Frame]
    stale: dict[str, list[int]] = {}
    """The inodes that must change before the next step, by their new class."""
    assigned: dict[int, str] = {}
    """The visited directories that have a class of their own."""
    sizes: dict[str, int] = {}
    """The bytes of the visited files, by class. Each link counts its share of a file."""
    visited: int = 0
    links: list[tuple[int, int, str]] = []
    """The links that do not change their file: its inode and link count, and their own class."""


def assign(draft: Draft, command: AssignClass) -> Done:
    """Set a directory's storage class (`AssignClass`). Raises ENOENT, ENOTDIR."""
    inode = draft.inode(command.ino)
    if not stat.S_ISDIR(inode.mode):
        raise FsError(errno.ENOTDIR, f"inode {command.ino} is not a directory")
    changed = replace(inode, storage_class=command.storage_class, assigned=command.own)
    draft.set_inode(command.ino, changed)
    return Done()


def inherit(draft: Draft, command: InheritClass) -> Done:
    """Set inodes to their directory's storage class (`InheritClass`)."""
    for ino in command.inos:
        inode = draft.find(ino)
        if inode is not None and not inode.assigned:
            draft.set_inode(ino, replace(inode, storage_class=command.storage_class))
    return Done()


def walk(kv: Reader, query: Walk) -> Walked:
    """Walk until a limit, a directory that must change, or an inode of another shard."""
    result = Walked(stack=list(query.stack))
    stack = result.stack
    shard = shard_of(Ino(stack[-1].ino))
    while stack and shard_of(Ino(stack[-1].ino)) == shard and not _is_full(result):
        frame = stack[-1]
        inode = read.inode(kv, frame.ino)
        if inode is None or not inode.nlink:
            stack.pop()
        elif frame.inherited is not None:
            is_stale = _visit(query, result, frame.ino, inode, frame.inherited)
            frame.inherited = None
            if not stat.S_ISDIR(inode.mode):
                stack.pop()
            elif is_stale:
                break
        else:
            _read_directory(kv, query, result, inode.storage_class)
    return result


def _read_directory(kv: Reader, query: Walk, result: Walked, inherited: str) -> None:
    """Visit the next entries of the last frame, up to one that needs a frame of its own."""
    frame = result.stack[-1]
    shard = shard_of(Ino(frame.ino))
    for hash58, entry in _entries(kv, frame):
        frame.hash58, frame.slot = hash58, entry.slot
        if entry.kind == stat.S_IFDIR or shard_of(Ino(entry.ino)) != shard:
            result.stack.append(Frame(entry.ino, inherited))
            return
        if (inode := read.inode(kv, entry.ino)) is not None:
            _visit(query, result, entry.ino, inode, inherited)
        if _is_full(result):
            return
    result.stack.pop()


def _entries(kv: Reader, frame: Frame) -> Iterator[tuple[int, Slot]]:
    after = frame.hash58, frame.slot
    for key, value in kv.scan(*keys.entries_range(frame.ino, frame.hash58)):
        hash58 = keys.number_at(key, 9)
        yield from ((hash58, s) for s in ENTRIES.decode(value).slots if (hash58, s.slot) > after)


def _visit(query: Walk, result: Walked, ino: int, inode: Inode, inherited: str) -> bool:
    """Record an inode in the result, and return whether its class must change."""
    result.visited += 1
    name = inode.storage_class
    if inode.assigned:
        result.assigned[ino] = name
        return False
    is_file = stat.S_ISREG(inode.mode)
    is_stale = name != inherited and (is_file or stat.S_ISDIR(inode.mode))
    if is_stale and is_file and inode.nlink > 1:
        gain = query.parities.get(inherited, -1) - query.parities.get(name, -1)
        is_stale = gain > 0 or (gain == 0 and query.ordered)
        if not is_stale:
            result.links.append((ino, inode.nlink, inherited))
    if is_stale:
        name = inherited
        result.stale.setdefault(name, []).append(ino)
    if is_file:
        result.sizes[name] = result.sizes.get(name, 0) + inode.allocated // max(1, inode.nlink)
    return is_stale


def _is_full(result: Walked) -> bool:
    changes = len(result.links) + sum(map(len, result.stale.values()))
    return result.visited >= WORK_MAX or changes >= STALE_MAX
