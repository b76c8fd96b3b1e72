"""Subscribes trees, and turns the operations in them into changes of places.

The shard does this for every client, in the draft of the operation. Outside the subscribed trees,
an operation costs a read for each of its inodes, and nothing in a shard without an event clock.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.meta import Attr
from cfs.core.errors import Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import announcing, entries, keys, outbox, places, tree_walks
from cfs.core.meta.commands import Attach, Detach, Step
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import INODE
from cfs.core.meta.renaming import EXCHANGE
from cfs.core.meta.results import Done
from cfs.core.meta.watch_commands import CheckPlaces, Place, Relink, Subscribe


def subscribe(draft: Draft, command: Subscribe) -> Done:
    """Set the subscribed trees (`Subscribe`). Raises Unavailable for an outdated command."""
    if command.version != draft.state.subscriptions:
        raise Unavailable("the subscriptions have changed meanwhile: read them again")
    now = outbox.tick(draft)
    ended = [tree for tree, _ in outbox.backlogs(draft) if tree not in command.readers]
    outbox.set_readers(draft, command.readers)
    draft.state.subscriptions += 1
    for tree in ended:
        tree_walks.relink(draft, 0, Relink(ino=tree))
    for tree in sorted(command.readers) if command.marks else ():
        if needs_mark(draft, tree):
            top = Place(tree=tree, parent=0, name=b"", path=b"", since=min(now, draft.now))
            tree_walks.relink(draft, 0, Relink(ino=tree, joined=(top,)))
    return Done()


def needs_mark(kv: Reader, tree: int) -> bool:
    """Return whether an inode is a directory of this shard, and not the top of a tree yet."""
    value = kv.get(keys.inode(tree))
    if value is None:
        return False
    inode = INODE.decode(value)
    is_marked = any(not place.parent for place in places.read(kv, tree))
    return stat.S_ISDIR(inode.mode) and inode.nlink > 0 and not is_marked


def observe(draft: Draft, session: int, op: meta.ClientOp, attrs: tuple[Attr, ...]) -> None:
    """Follow an operation that the shard has just applied; `attrs` is its result."""
    if isinstance(op, meta.Commit | meta.SetAttr | meta.CopyRange):
        before = draft.before(op.ino)
        if before is not None and before.data_version != attrs[0].data_version:
            announcing.written(draft, session, op.ino)
        return
    if isinstance(op, meta.Store) and op.kept_as is not None and len(attrs) > 3:
        kept = meta.Link(ino=attrs[2].ino, parent=op.kept_as[0], name=op.kept_as[1], cause=op.cause)
        observe(draft, session, kept, attrs[2:])
    changes = list(_changed_entries(draft, op, attrs))
    for step in relinks(changes, lambda ino: places.read(draft, ino), getattr(op, "cause", 0)):
        tree_walks.relink(draft, session, step)


def relinks(
    changes: Sequence[Step], places_of: Callable[[int], tuple[Place, ...]], cause: int
) -> list[Relink]:
    """Return the change of places for each inode whose directory entries an operation changes."""
    steps: dict[int, Relink] = {}

    def update(ino: int, **fields: object) -> None:
        steps[ino] = replace(steps.get(ino) or Relink(ino=ino, cause=cause), **fields)

    for change in changes:
        if isinstance(change, Detach):
            update(change.ino, left=(change.parent, change.name))
        elif isinstance(change, Attach):
            link, overwrites = (change.parent, change.name), bool(change.replaces)
            is_file = change.kind == stat.S_IFREG
            above = places_of(change.parent)
            joined = places.below(above, *link, change.kind, overwrites=overwrites and is_file)
            if overwrites:
                update(change.replaces, left=link, successors=joined if is_file else ())
            if joined:
                update(change.ino, joined=joined)
    return list(steps.values())


def settle(draft: Draft, session: int, steps: Sequence[Step], new_ino: int) -> None:
    """Apply the steps of a committed transaction that concern places, after all its others."""
    for step in steps:
        if isinstance(step, Relink):
            if step.joined:
                outbox.tick(draft)  # in an added shard, this starts the clock
            tree_walks.relink(draft, session, replace(step, ino=step.ino or new_ino))
        elif isinstance(step, CheckPlaces):
            tree_walks.check_places(draft, step)


def _changed_entries(
    kv: Reader, op: meta.ClientOp, attrs: tuple[Attr, ...]
) -> Iterator[Attach | Detach]:
    """Describe an applied operation by the steps that a transaction would have."""
    match op:
        case meta.Create() | meta.Link() | meta.MakeAnnex():
            yield _attach(op.parent, op.name, attrs[0], 0)
        case meta.Store():
            yield _attach(op.parent, op.name, attrs[0], attrs[2].ino if len(attrs) > 2 else 0)
        case meta.Unlink() | meta.Rmdir():
            yield Detach(parent=op.parent, name=op.name, ino=attrs[0].ino)
        case meta.Rename():
            moved, other = attrs[0], attrs[3].ino if len(attrs) > 3 else 0
            remaining = entries.find(kv, op.parent, op.name)
            if remaining is not None and remaining.ino == moved.ino:
                return  # both names are links of one file
            yield _attach(op.new_parent, op.new_name, moved, other)
            if op.flags & EXCHANGE:
                yield _attach(op.parent, op.name, attrs[3], moved.ino)
            else:
                yield Detach(parent=op.parent, name=op.name, ino=moved.ino)
        case _:
            return


def _attach(parent: int, name: bytes, attr: Attr, replaces: int) -> Attach:
    kind = stat.S_IFMT(attr.mode)
    return Attach(parent=parent, name=name, ino=attr.ino, kind=kind, replaces=replaces)
