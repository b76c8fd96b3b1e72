"""Two in-memory sites that share a snapshot and then diverge, for the tests of failback."""

from __future__ import annotations

import os
import random
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec
import trio
import trio.testing

from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import commands
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.client.numbers import seen_in
from cfs.fs.root.sites import resolving
from cfs.fs.root.sites.differences import Tree, is_within
from cfs.fs.root.sites.install import Installer
from cfs.fs.root.sites.merge_plan import AREA, Options
from cfs.fs.root.sites.merging import Keeper, Merging
from cfs.fs.root.sites.set_aside import Entry, KeptTree, SetAside, snapshot_names
from tests.unit.fs.client.world import World, open_world

SLOT = 1
MARK = "site-a-2"
SNAPSHOTS = snapshot_names(MARK, "site-b")
NAMES = (b"x", b"y", b"z")
DIRECTORY = stat.S_IFDIR
CHANGES = ("create", "mkdir", "write", "release", "rename", "link", "unlink", "rmdir", "setattr",
           "setxattr", "removexattr")  # fmt: skip

Edits = dict[str, str | None]
"""New contents by path; None removes the file."""


class Sites:
    """The old primary `a` and the promoted site `b`."""

    a: Files
    b: Files

    def __init__(self, left: World, right: World, first: Files) -> None:
        self.left, self.right, self.first = left, right, first

    async def diverge(self, common: Edits | None = None) -> None:
        """Promote `b`, with the tree that `first` has made."""
        await edit(self.first, common or {})
        await apart(self.left, self.right)
        self.a, self.b = await self.left.client("a"), await self.right.client("b")

    def merging(self, here: Files) -> Merging:
        return Merging(
            there=self.a, here=here, slot=SLOT, mark=MARK, note=lambda _text: None, pace=pace,
            took=lambda _count: None,
        )  # fmt: skip

    async def merge(self, options: Options | None = None, here: Any = None) -> dict[bytes, Entry]:
        """Merge, and return the entries that are set aside."""
        keeper = Keeper(SNAPSHOTS, self.find, self.take)
        await self.merging(here or self.b).run(options or Options(), keeper)
        return {entry.path: entry for entry in await SetAside(self.b, MARK).entries()}

    async def apply(self, path: bytes, *, whole: bool = False) -> set[bytes]:
        """Apply the entries at and below a path, and return the paths that this settles."""
        aside = SetAside(self.b, MARK)
        kept = next(one for one in self.right.snapshots if one.name == SNAPSHOTS.old_primary)
        common = Tree.of_snapshot(self.b, SLOT)
        done = await resolving.apply(
            aside, [one for one in await aside.entries() if is_within(one.path, {path})],
            [path] if whole else [], Installer(Tree(self.b), await aside.directory(b"work")),
            base=Tree.of_snapshot(self.b, await self.take("before", 1)), pace=pace,
            source=KeptTree(self.b, seen_in(kept.epoch, kept.scope), common, SNAPSHOTS.common),
        )  # fmt: skip
        await aside.close(done)
        return {one.path for one in done}

    def find(self, name: str) -> int:
        return next((one.epoch for one in self.right.snapshots if one.name == name), 0)

    async def take(self, name: str, top: int) -> int:
        await self.b.sync()
        world, epoch = self.right, len(self.right.snapshots) + 1
        batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=epoch),))
        await world.groups[1].propose(commands.encode_batch(batch))
        world.snapshots += (Snapshot(epoch=epoch, name=name, scope=top, path="/", created_ms=0),)
        return epoch


def with_sites(story: Callable[[Sites], Awaitable[None]], level: int = 2) -> None:
    """Run a story on virtual time."""

    async def main() -> None:
        async with open_world() as left, open_world() as right:
            for world in (left, right):
                world.map = msgspec.structs.replace(world.map, level=level)
            await story(Sites(left, right, await left.client("first")))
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
    """Return the text of every file below a directory, without the set-aside area."""
    found: Edits = {}
    for entry in await files.list_directory(top or "/"):
        path = f"/{entry.name.decode()}"
        if entry.kind == stat.S_IFREG:
            found[path] = (await files.read_file(top + path)).decode()
        elif entry.kind == DIRECTORY and path != AREA.decode():
            below = await contents(files, top + path)
            found |= {path + name: text for name, text in below.items()}
    return found


async def apart(left: World, right: World) -> None:
    """Have both worlds begin with the same tree, and `right` keep it as a snapshot."""
    state = {key: value for key, value in left.shared.state.scan(b"\0", b"\xff")
             if key[0] not in b"saWw"}  # fmt: skip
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


class People:
    """Does something to a tree, again and again; every file that is written has other bytes."""

    def __init__(self, files: Files, name: str, chance: random.Random) -> None:
        self.files, self.name, self.chance = files, name, chance
        self.count = 0
        self.held: set[bytes] = set()
        """What was replaced here with open eyes, or removed."""

    async def entries(self, parent: int) -> list[Listed]:
        """List a directory, without the names that only failback uses."""
        found = [entry async for page in self.files.pages(parent) for entry in page]
        return [entry for entry in found if not entry.name.startswith(b".cfs-")]

    def bytes(self) -> bytes:
        self.count += 1
        return f"{self.name} {self.count}".encode()

    async def act(self) -> None:
        """Do one thing; what cannot be done is not."""
        acts = (self.write, self.write, self.replace, self.move, self.link, self.remove, self.mark,
                self.fill)  # fmt: skip
        with suppress(FsError):
            await self.chance.choice(acts)(*await self._some())

    async def _some(self) -> tuple[int, bytes]:
        """Choose a name, of a file, a directory or nothing."""
        parent = 1
        for _ in range(self.chance.randrange(3)):
            below = [e for e in await self.entries(parent) if e.kind == DIRECTORY]
            parent = self.chance.choice(below).ino if below else parent
        return parent, self.chance.choice(NAMES)

    async def write(self, parent: int, name: bytes) -> None:
        """Write in place."""
        handle, _ = await self.files.create_file(parent, name, 0o644, os.O_RDWR)
        self.held.add(await self.files.read(handle, 0, 100))
        data = self.bytes()
        await self.files.write(handle, 0, data)
        await self.files.release(handle)

    async def replace(self, parent: int, name: bytes) -> None:
        """Do as editors do, and look at what goes."""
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
        found = await self.files.lookup(parent, name)
        if stat.S_ISDIR(found.mode):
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
        made = await self.files.mkdir(parent, name, 0o755)
        await self.write(made.ino, self.chance.choice(NAMES))

    async def _read(self, ino: int) -> bytes:
        handle = await self.files.open(ino, os.O_RDONLY)
        try:
            return await self.files.read(handle, 0, 100)
        finally:
            await self.files.release(handle)

    async def whole(self, parent: int = 1, path: bytes = b"") -> dict[bytes, Any]:
        """Spell everything out: bytes, rights, attributes, which names are one file."""
        found: dict[bytes, Any] = {}
        for entry in await self.entries(parent):
            below, attr = path + b"/" + entry.name, await self.files.getattr(entry.ino)
            marks = [await self.files.getxattr(entry.ino, n)
                     for n in await self.files.listxattr(entry.ino)]  # fmt: skip
            about = attr.mode, marks
            if entry.kind == DIRECTORY:
                found[below] = about
                found |= await self.whole(entry.ino, below)
            else:
                found[below] = *about, attr.mtime_ns, attr.nlink, await self._read(entry.ino)
        return found


def bytes_of(found: dict[bytes, Any]) -> set[bytes]:
    """Give what files have, of what `whole` gave."""
    return {about[-1] for about in found.values() if len(about) > 2}


class Interrupted:
    """The site that merges: people work there, and now and then a call fails."""

    def __init__(self, people: People, chance: random.Random, busy: float, fails: float) -> None:
        self._people, self._chance = people, chance
        self._busy, self._fails = busy, fails

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._people.files, name)
        if name not in CHANGES:
            return found

        async def call(*words: Any, **more: Any) -> Any:
            if self._chance.random() < self._busy:
                await self._people.act()
            if self._chance.random() < self._fails:
                raise Unavailable("before")
            done = await found(*words, **more)
            if self._chance.random() < self._fails:
                raise Unavailable("after")
            return done

        return call
