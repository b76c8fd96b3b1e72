"""Two in-memory sites that share a snapshot and then diverge, for the tests of failback."""

from __future__ import annotations

import os
import random
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import commands
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.client.numbers import snapshot_ino
from cfs.fs.root.sites import resolving
from cfs.fs.root.sites.class_merge import ClassMerge
from cfs.fs.root.sites.differences import Tree, is_within
from cfs.fs.root.sites.install import Installer
from cfs.fs.root.sites.merge_plan import AREA, Options
from cfs.fs.root.sites.merging import Merging, SnapshotAccess
from cfs.fs.root.sites.set_aside import KeptTree, SetAside, UnmergedChange, snapshot_names
from tests.unit.fs.client.world import World, open_world

SLOT = 1
MARK = "site-a-2"
SNAPSHOTS = snapshot_names(MARK, "site-b")
NAMES = (b"x", b"y", b"z")
DIRECTORY = stat.S_IFDIR
CHANGES = (
    "create",
    "mkdir",
    "write",
    "release",
    "rename",
    "link",
    "unlink",
    "rmdir",
    "setattr",
    "setxattr",
    "removexattr",
)

Edits = dict[str, str | None]
"""Changes to a test directory tree: new contents by path, or None to remove the file."""


class Sites:
    """Two in-memory sites for failback tests: a former primary and a promoted secondary.

    `a` is the former primary and `b` the promoted site.
    """

    a: Files
    b: Files
    slot = SLOT
    """The common snapshot. A later one makes `a` a site that has gone back."""

    def __init__(self, left: World, right: World, first: Files) -> None:
        self.left, self.right, self.first = left, right, first

    async def diverge(self, common: Edits | None = None) -> None:
        """Copy one initial tree to both test sites, then promote the secondary.

        The client `first` creates the tree.
        """
        await edit(self.first, common or {})
        await apart(self.left, self.right)
        self.a, self.b = await self.left.client("a"), await self.right.client("b")

    def merging(self, here: Files) -> Merging:
        return Merging(
            classes=ClassMerge(None, None, None, None),  # these trees have no classes
            there=self.a,
            here=here,
            slot=self.slot,
            mark=MARK,
            note=lambda _text: None,
            pace=pace,
            took=lambda _count: None,
        )

    async def merge(
        self, options: Options | None = None, here: Any = None
    ) -> dict[bytes, UnmergedChange]:
        """Run a failback merge of the former primary site's changes; return the conflicts."""
        snapshot_access = SnapshotAccess(SNAPSHOTS, self.find, self.take)
        await self.merging(here or self.b).run(options or Options(), snapshot_access)
        return {entry.path: entry for entry in await SetAside(self.b, MARK).entries()}

    async def apply(self, path: bytes, *, whole: bool = False) -> set[bytes]:
        """Resolve failback conflicts under a path by applying the former primary's changes.

        The path itself is included. Return the resolved paths.
        """
        aside = SetAside(self.b, MARK)
        kept = next(item for item in self.right.snapshots if item.name == SNAPSHOTS.old_primary)
        common = Tree.of_snapshot(self.b, self.slot)
        done = await resolving.apply(
            aside,
            [item for item in await aside.entries() if is_within(item.path, {path})],
            [path] if whole else [],
            Installer(Tree(self.b), await aside.directory(b"work")),
            base=Tree.of_snapshot(self.b, await self.take("before", 1)),
            pace=pace,
            source=KeptTree(self.b, snapshot_ino(kept.epoch, kept.scope), common, SNAPSHOTS.common),
        )
        await aside.close(done)
        return {item.path for item in done}

    def find(self, name: str) -> int:
        return next((item.epoch for item in self.right.snapshots if item.name == name), 0)

    async def take(self, name: str, top: int) -> int:
        await self.b.sync()
        world, epoch = self.right, len(self.right.snapshots) + 1
        batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=epoch),))
        await world.groups[1].propose(commands.encode_batch(batch))
        world.snapshots += (Snapshot(epoch=epoch, name=name, scope=top, path="/", created_ms=0),)
        return epoch


def with_sites(scenario: Callable[[Sites], Awaitable[None]], level: int = levels.newest()) -> None:
    """Run a two-site scenario on virtual time."""

    async def main() -> None:
        async with open_world(level=level) as left, open_world(level=level) as right:
            await scenario(Sites(left, right, await left.client("first")))
            for world in (left, right):
                world.nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def pace(_count: int) -> None:
    await trio.lowlevel.checkpoint()


async def edit(files: Files, edits: Edits) -> None:
    """Write and remove files, creating the directories that they need."""
    for path, text in edits.items():
        above, _, name = path.rpartition("/")
        parent = await files.make_directories(above or "/")
        if text is None:
            await files.unlink(parent.ino, name.encode())
        else:
            await files.write_file(path, text.encode())
    await files.sync()


async def contents(files: Files, top: str = "") -> Edits:
    """Return the text of every file below a directory, except saved failback conflicts."""
    tree: Edits = {}
    for entry in await files.list_directory(top or "/"):
        path = f"/{entry.name.decode()}"
        if entry.kind == stat.S_IFREG:
            tree[path] = (await files.read_file(top + path)).decode()
        elif entry.kind == DIRECTORY and path != AREA.decode():
            below = await contents(files, top + path)
            tree |= {path + name: text for name, text in below.items()}
    return tree


async def apart(left: World, right: World) -> None:
    """Copy one site's tree to another, and promote the second with a snapshot of that tree."""
    state = {
        key: value for key, value in left.shared.state.scan(b"\0", b"\xff") if key[0] not in b"saWw"
    }
    for key, _ in list(right.shared.state.scan(b"\0", b"\xff")):
        right.shared.state.delete(key)
    for key, value in state.items():
        right.shared.state.put(key, value)
    right.data = left.data
    right.shared.state.applied += 1
    takes_over = (commands.Follow(), commands.TakeSnapshot(epoch=SLOT), commands.Lead())
    batch = commands.Batch(right.clock.time_ns(), takes_over)
    await right.groups[1].propose(commands.encode_batch(batch))
    right.snapshots = (
        Snapshot(epoch=SLOT, name=SNAPSHOTS.common, scope=1, path="/", created_ms=0),
    )


class RandomWorkload:
    """Makes random changes to a tree; every write uses unique contents."""

    def __init__(self, files: Files, name: str, rng: random.Random) -> None:
        self.files, self.name, self.chance = files, name, rng
        self.count = 0
        self.held: set[bytes] = set()
        """File contents that the test workload overwrote or deleted, so their loss is expected."""

    async def entries(self, parent: int) -> list[Listed]:
        """List a directory, omitting the internal `.cfs-*` entries that site failback creates."""
        entries = [entry async for page in self.files.pages(parent) for entry in page]
        return [entry for entry in entries if not entry.name.startswith(b".cfs-")]

    def bytes(self) -> bytes:
        self.count += 1
        return f"{self.name} {self.count}".encode()

    async def act(self) -> None:
        """Perform one random file operation at a test site, ignoring file system errors."""
        acts = (
            self.write,
            self.write,
            self.replace,
            self.move,
            self.link,
            self.remove,
            self.mark,
            self.fill,
        )
        with suppress(FsError):
            await self.chance.choice(acts)(*await self._some())

    async def _some(self) -> tuple[int, bytes]:
        """Choose a random directory and a name in it, which may or may not exist."""
        parent = 1
        for _ in range(self.chance.randrange(3)):
            below = [e for e in await self.entries(parent) if e.kind == DIRECTORY]
            parent = self.chance.choice(below).ino if below else parent
        return parent, self.chance.choice(NAMES)

    async def write(self, parent: int, name: bytes) -> None:
        """Overwrite a file in place."""
        handle, _ = await self.files.create_file(parent, name, 0o644, os.O_RDWR)
        self.held.add(await self.files.read(handle, 0, 100))
        data = self.bytes()
        await self.files.write(handle, 0, data)
        await self.files.release(handle)

    async def replace(self, parent: int, name: bytes) -> None:
        """Replace a file by rename, as editors do, and record the old contents."""
        new = b"new-" + self.bytes().replace(b" ", b"-")
        handle, _ = await self.files.create_file(parent, new, 0o644, os.O_RDWR)
        await self.files.write(handle, 0, self.bytes())
        await self.files.release(handle)
        await self.files.rename(parent, new, parent, name, RENAME_EXCHANGE)
        await self.remove(parent, new)

    async def move(self, parent: int, name: bytes) -> None:
        target, new = await self._some()
        await self.files.rename(parent, name, target, new, RENAME_NOREPLACE)

    async def link(self, parent: int, name: bytes) -> None:
        target, new = await self._some()
        await self.files.link((await self.files.lookup(parent, name)).ino, target, new)

    async def remove(self, parent: int, name: bytes) -> None:
        attr = await self.files.lookup(parent, name)
        if stat.S_ISDIR(attr.mode):
            await self.files.rmdir(parent, name)
            return
        aside = b"gone-" + self.bytes().replace(b" ", b"-")
        await self.files.rename(parent, name, parent, aside)
        self.held.add(await self._read((await self.files.lookup(parent, aside)).ino))
        await self.files.unlink(parent, aside)

    async def mark(self, parent: int, name: bytes) -> None:
        ino = (await self.files.lookup(parent, name)).ino
        await self.files.setattr(ino, mode=self.chance.choice((0o600, 0o755)))
        await self.files.setxattr(ino, b"user.mark", self.bytes())

    async def fill(self, parent: int, name: bytes) -> None:
        directory = await self.files.mkdir(parent, name, 0o755)
        await self.write(directory.ino, self.chance.choice(NAMES))

    async def _read(self, ino: int) -> bytes:
        handle = await self.files.open(ino, os.O_RDONLY)
        try:
            return await self.files.read(handle, 0, 100)
        finally:
            await self.files.release(handle)

    async def whole(self, parent: int = 1, path: bytes = b"") -> dict[bytes, Any]:
        """Return the whole tree's contents, modes, extended attributes and link counts."""
        tree: dict[bytes, Any] = {}
        for entry in await self.entries(parent):
            below, attr = path + b"/" + entry.name, await self.files.getattr(entry.ino)
            marks = [
                await self.files.getxattr(entry.ino, n)
                for n in await self.files.listxattr(entry.ino)
            ]
            metadata = attr.mode, marks
            if entry.kind == DIRECTORY:
                tree[below] = metadata
                tree |= await self.whole(entry.ino, below)
            else:
                tree[below] = *metadata, attr.mtime_ns, attr.nlink, await self._read(entry.ino)
        return tree


def bytes_of(tree: dict[bytes, Any]) -> set[bytes]:
    """Return the set of file contents in a directory tree's description."""
    return {metadata[-1] for metadata in tree.values() if len(metadata) > 2}


class Interrupted:
    """A file system client wrapper that injects concurrent changes and errors into a failback."""

    def __init__(
        self, people: RandomWorkload, rng: random.Random, busy: float, fails: float
    ) -> None:
        self._people, self._chance = people, rng
        self._busy, self._fails = busy, fails

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._people.files, name)
        if name not in CHANGES:
            return method

        async def call(*args: Any, **kwargs: Any) -> Any:
            if self._chance.random() < self._busy:
                await self._people.act()
            if self._chance.random() < self._fails:
                raise Unavailable("before")
            done = await method(*args, **kwargs)
            if self._chance.random() < self._fails:
                raise Unavailable("after")
            return done

        return call
