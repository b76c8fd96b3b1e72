"""Carries the storage classes that the old primary has assigned over to the promoted site.

A class is an attribute that the merge of the files neither compares nor copies. The plan notes the
directories whose class differs from the common snapshot's (`merge_plan.ClassChange`), and this
module assigns it or lists it. A class is known by its name, so the promoted site need not have it.
"""

from __future__ import annotations

from cfs.core.api.meta import Attr, GetAttr
from cfs.core.api.methods import META_GETATTR
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta.classes import Frame
from cfs.core.place import classes
from cfs.fs.client.files import Files
from cfs.fs.root.namespace.former_classes import assign
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.sites.differences import Tree, is_directory, spelled
from cfs.fs.root.sites.merge_plan import NO_MERGE, ClassChange, Plan
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange
from cfs.fs.root.storage.classes import tree


class ClassMerge:
    """The storage classes of both sites during one failback."""

    def __init__(
        self, replica: RootReplica, shards: Shards, there: Files, defined: classes.Cluster
    ) -> None:
        """`there` is a client of the old primary, and `defined` is its map."""
        self._replica = replica
        self._shards = shards
        self._there = there
        self._defined = defined

    async def match(self, here: Files, copy: int, original: Attr) -> None:
        """Assign the class of a directory to its copy, before it is filled."""
        if (await here.getattr(copy)).storage_class != original.storage_class:
            await here.sync()
            await assign(self._shards, copy, original.storage_class)

    async def preview(
        self, plan: Plan, live: Tree, prefix: bytes
    ) -> tuple[list[str], list[UnmergedChange]]:
        """Describe the assignments that a failback would carry over, and list the others."""
        aside = {change.path for unit in plan.units if unit.reason for change in unit.changes}
        carried, listed = [], []
        for change, is_own in await self._assignments(plan):
            promoted = await live.find(change.path)
            exists = is_directory(promoted) or (change.before is None and change.path not in aside)
            if reason := self._obstacle(plan, change, promoted, exists=exists, is_own=is_own):
                listed.append(_entry(change, prefix, reason, is_own=is_own))
            else:
                name = classes.shown(change.attr.storage_class)
                carried.append(f"{spelled(prefix + change.path)} gets the storage class {name}")
        return carried, listed

    async def carry_over(
        self, plan: Plan, live: Tree, promoted: Tree, prefix: bytes
    ) -> list[UnmergedChange]:
        """Assign classes in the merged tree, and list the others. `promoted` is its snapshot."""
        listed = []
        for change, is_own in await self._assignments(plan):
            attr, before = await live.find(change.path), await promoted.find(change.path)
            exists = is_directory(attr)
            if reason := self._obstacle(plan, change, before, exists=exists, is_own=is_own):
                listed.append(_entry(change, prefix, reason, is_own=is_own))
            elif attr is not None:
                await live.files.sync()
                await assign(self._shards, attr.ino, change.attr.storage_class)
                await tree.walk(
                    tree.Queries(self._shards), self._replica.cluster, [Frame(attr.ino)]
                )
        return listed

    async def _assignments(self, plan: Plan) -> list[tuple[ClassChange, bool]]:
        """Return the assignments and their removals, without the classes that were inherited."""
        found = [(change, await self._is_own(change.attr.ino)) for change in plan.classes]
        return [(change, is_own) for change, is_own in found if is_own or change.was_own]

    async def _is_own(self, ino: int) -> bool:
        client, shard = self._there.client, shard_of(Ino(ino))
        request = GetAttr(shard=shard, session=0, ino=ino, committed=True)
        reply = await client.router.call(
            group_of(shard), META_GETATTR, request, deadline=client.deadline()
        )
        return reply.assigned is not False  # an older release does not say

    def _obstacle(
        self, plan: Plan, change: ClassChange, promoted: Attr | None, *, exists: bool, is_own: bool
    ) -> str:
        """Return why an assignment is not carried over, or an empty string."""
        if not plan.options.merge:
            return NO_MERGE
        if not is_own:
            return "that may lower the protection of files"
        if not exists:
            return "the promoted site lacks that directory"
        wanted = change.attr.storage_class
        if promoted is None or not is_directory(promoted) or promoted.storage_class == wanted:
            return ""
        present = promoted.storage_class
        if change.before not in (None, present):
            return f"the promoted site assigned {classes.shown(present)}"
        old, new = (classes.by_name(self._defined, name) for name in (present, wanted))
        is_weakened = promoted.size and classes.is_stronger(old, new)
        return f"it has less parity than {classes.shown(present)}" if is_weakened else ""


def _entry(change: ClassChange, prefix: bytes, reason: str, *, is_own: bool) -> UnmergedChange:
    name, path = classes.shown(change.attr.storage_class), spelled(prefix + change.path)
    fact = f"assigned the storage class {name}" if is_own else "unassigned its storage class"
    command = f"assign {path} {name}" if is_own else f"unassign {path}"
    text = f"the old primary {fact}, but {reason}; if that is still wanted, run cfs class {command}"
    return UnmergedChange(
        path=b"class:" + (change.path or (b"" if prefix else b"/")), change=SETTING, reason=text
    )
