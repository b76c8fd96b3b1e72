"""Compares a directory that is resumed from its history with the shard's, on random operations."""

from __future__ import annotations

import contextlib
import random
import stat

import pytest

from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.core.meta.renaming import EXCHANGE
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run
from tests.unit.seeds import seeds

NAMES = (b"a", b"b", b"c", b"d", b"e")


async def change(files: Files, directories: list[int], rng: random.Random) -> None:
    parent, other = rng.choices(directories, (3, 1), k=2)
    name, new = rng.choices(NAMES, k=2)
    match rng.randrange(7):
        case 0:
            await files.mknod(parent, name, stat.S_IFREG | 0o644)
        case 1:
            await files.mkdir(parent, name, 0o755)
        case 2:
            await files.unlink(parent, name)
        case 3:
            await files.rmdir(parent, name)
        case 4:
            await files.link((await files.lookup(parent, name)).ino, other, new)
        case _:
            await files.rename(parent, name, other, new, flags=rng.choice((0, 0, EXCHANGE)))


@pytest.mark.parametrize("seed", seeds(30))
def test_the_history_names_every_change_or_declines(seed: int) -> None:
    async def scenario(world: World) -> None:
        files, rng = await world.client("a", delegate=False), random.Random(seed)
        directories = [(await files.mkdir(ROOT_INO, name, 0o755)).ino for name in (b"x", b"y")]
        leader, state, ino = world.services[1].shard_leader(0), world.shared.state, directories[0]
        past: list[tuple[int, dict[bytes, int]]] = []
        answered = 0
        for _ in range(150):
            leader.turns.note_conflict(ino)
            with contextlib.suppress(FsError):
                await change(files, directories, rng)
            version = read.attr(state, ino).data_version
            entries = {e.name: e.ino for e in read.listing(state, ino, 0, 99, plain=True)[0]}
            for earlier, kept in past[-6:]:
                changes = leader.entry_history.between(state, ino, earlier, version)
                if changes is not None:
                    resumed = kept | {name: child for name, child, _, _ in changes}
                    assert {name: child for name, child in resumed.items() if child} == entries
                    answered += bool(changes)
            past.append((version, entries))
        assert answered > 100

    run(scenario, seeds=1)
