"""Gives a recreated directory the storage class of its original in the trash or in a snapshot.

This happens before files enter the directory, so the walk of the storage classes never finds them
below a weaker class.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import Refused
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.meta.commands import AssignClass, InheritClass
from cfs.core.place import classes
from cfs.core.root import snapshots
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, live_ino, slot_of, slot_of_epoch, snapshot_ino
from cfs.fs.root.runtime.paths import Paths, is_directory
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards

ASSIGN_S = 60.0
"""The timeout for changing the class of a directory, which includes recalling its leases."""


async def assign(shards: Shards, ino: int, name: str) -> None:
    """Make a storage class a directory's own, without visiting its entries."""
    command = AssignClass(ino=ino, storage_class=name, own=True)
    await shards.command(group_of(shard_of(Ino(ino))), command, timeout_s=ASSIGN_S)


class FormerClasses:
    """Restores the storage classes of directories on the root leader."""

    def __init__(self, replica: RootReplica, shards: Shards, paths: Paths) -> None:
        self._replica = replica
        self._shards = shards
        self._paths = paths

    async def restore(
        self,
        former: int,
        directory: int,
        *,
        is_top: bool = False,
        sync: Callable[[], Awaitable[object]] | None = None,
    ) -> str:
        """Assign the class of `former` to `directory`; return its name if the cluster lacks it.

        A directory keeps a class of its own, and one with entries is never weakened. An inherited
        class counts only for the top of a restored tree, if that would be weaker without it. `sync`
        commits the directory.
        """
        cluster = self._replica.cluster()
        old, was_own = await self._paths.with_assignment(*self._locate(former))
        if not (was_own or is_top):
            return ""
        if sync is not None:
            await sync()
        new, is_own = await self._paths.with_assignment(directory)
        if not (is_directory(old) and is_directory(new)):
            raise Refused("only a directory has a storage class of its own")
        if is_own or (not was_own and old.storage_class == new.storage_class):
            return ""
        wanted = classes.by_name(cluster, old.storage_class)
        present = classes.by_name(cluster, new.storage_class)
        if wanted.name != old.storage_class:
            return old.storage_class
        is_weakened = new.size and classes.is_stronger(present, wanted)
        if classes.is_stronger(wanted, present) or (was_own and not is_weakened):
            await assign(self._shards, directory, wanted.name)
        return ""

    async def restore_above(
        self, files: Files, source: int, parent: int, caller: Caller | None
    ) -> list[str]:
        """Assign the classes of a snapshot restore's recreated parents; return the lacking ones.

        The command has created them, and `caller` must own them.
        """
        lacking, inherited = [], None
        for former, new in await _recreated(EntryCopier(files, None), slot_of(source), parent):
            if inherited not in (None, new.storage_class):
                command = InheritClass(inos=(new.ino,), storage_class=inherited or "")
                group = group_of(shard_of(Ino(new.ino)))
                await self._shards.command(group, command, timeout_s=ASSIGN_S)
            if EntryCopier(files, caller).owns(new):
                lacking.append(await self.restore(former.ino, new.ino))
            inherited = (await self._paths.attributes(new.ino)).storage_class
        return sorted(set(lacking) - {""})

    def _locate(self, number: int) -> tuple[int, int]:
        """Return the inode and the snapshot's epoch, or 0, behind a client's inode number."""
        if number < SNAPSHOT_BIT:
            return number, 0
        for epoch in snapshots.epochs(self._replica.state):
            if slot_of_epoch(epoch) == slot_of(number):
                return live_ino(number, self._replica.cluster().site), epoch
        raise Refused("the snapshot of this restore has been deleted: restore another one")


async def _recreated(entries: EntryCopier, slot: int, ino: int) -> list[tuple[Attr, Attr]]:
    """Pair a directory and those above it, top down, with the ones of a snapshot they replace."""
    newer: list[tuple[bytes, Attr]] = []
    while (former := await entries.attr(snapshot_ino(slot, ino))) is None:
        attr = await entries.attr(ino)
        name = await entries.name_in(attr.parent, ino) if attr else None
        if attr is None or name is None:
            return []
        newer.append((name, attr))
        ino = attr.parent
    pairs = []
    for name, attr in reversed(newer):
        former = await entries.find(former.ino, name)
        if former is None or not is_directory(former):
            break
        pairs.append((former, attr))
    return pairs
