"""Holds unequal disks to their optimum: `python -m tests.sim.optimum SEED...`.

A history writes and deletes files, and adds, loses, returns and drains disks. Whenever the cluster
has come to rest, its writable space and the failures that it survives are compared with `Model`,
which knows only the sizes of the disks and of the files. Finally a client fills the cluster.
"""

from __future__ import annotations

import errno
import heapq
import random
import sys
from collections import defaultdict
from itertools import combinations
from typing import Any

import trio

from cfs.core.errors import FsError, Refused
from cfs.core.ids import ROOT_INO
from cfs.core.place.capacity import remainder_of
from cfs.fs.store import stats
from tests.sim import checks, healing, truth
from tests.sim.copies import run_scenario, stopped
from tests.sim.healing import MIB
from tests.sim.tier_scene import Scene

EVENTS = 6
FILE_BYTES = 600_000
SIZES = tuple(size * MIB for size in (16, 24, 32, 64))
LAYOUTS = ((1, "1+1"), (1, "2+1"), (1, "2+1"), (1, "4+2"), (3, "2+1"), (3, "4+2"))
"""The number of machines, each of which holds an equal part of every segment, and the profile."""
RESERVE = MIB
UNIT = 16 << 10
ROOMY_SHARE = 0.8
"""The share of the optimum up to which rebuilds and drains must succeed."""
REST_S = 8


class Model:
    """The best use of each machine's working disks, found by filling them piece by piece."""

    def __init__(self, sizes: dict[str, dict[str, int]], data: int, parity: int) -> None:
        self.sizes = sizes
        self.data, self.parity = data, parity
        self.depth = (data + parity) // len(sizes)

    def capacity(self, machine: str, without: str = "") -> int:
        """Return the bytes of files for which a machine has room."""
        sizes = (size for disk, size in self.sizes[machine].items() if disk != without)
        free = sorted(-((size - RESERVE) // UNIT) for size in sizes)
        pieces = 0
        while len(free) >= self.depth:
            largest = [heapq.heappop(free) for _ in range(self.depth)]
            if not all(largest):
                break
            pieces += 1
            for units in largest:
                heapq.heappush(free, units + 1)
        return pieces * UNIT * self.data

    def optimum(self) -> int:
        return min(map(self.capacity, self.sizes))

    def bound(self) -> int:
        """Return the bytes that would fit if fragments could share a disk."""
        raw = sum(size - RESERVE for disks in self.sizes.values() for size in disks.values())
        return raw * self.data // (self.data + self.parity)

    def survivable(self) -> int:
        return self.parity - sum(max(0, self.depth - len(disks)) for disks in self.sizes.values())


def disks_survived(scene: Scene) -> int:
    """Return how many working disks may fail, by trying all sets against what the disks hold."""
    places = defaultdict(list)
    for machine in scene.cluster.storages():
        for disk in (c.disk for c in machine.node.service._committers if c.disk.is_sound):
            for segment, index, entry in disk.index.after(b"", 0):
                places[segment].append((disk.name, index, entry.data))
    used = [places[segment] for segment in truth.referenced(checks.leaders(scene.cluster))]
    names = {name for rows in used for name, _, _ in rows}
    for count in range(len(names) + 1):
        for lost in combinations(names, count):
            if any(
                not rows or len({i for name, i, _ in rows if name not in lost}) < rows[0][2]
                for rows in used
            ):
                return count - 1
    raise AssertionError("no file has data")


def claim_of(status: Any) -> int:
    return status.survives if status.disks_survive is None else status.disks_survive


async def at_rest(scene: Scene) -> Any:
    """Wait until no job has run and no disk has changed for a while, and return the status."""
    seen, since = None, trio.current_time()

    def is_quiet(status: Any) -> bool:
        nonlocal seen, since
        services = [machine.node.service for machine in scene.cluster.storages()]
        positions = [c.disk.synced for service in services for c in service._committers]
        if healing.jobs_in(status) or positions != seen or status.writable is None:
            seen, since = positions, trio.current_time()
        return trio.current_time() - since >= REST_S

    return await healing.status_with(scene, is_quiet, 200)


async def fill(scene: Scene, prefix: str, count: int = 10_000) -> None:
    """Write files until there are so many, or until the cluster is full.

    The client must then refuse the write. NoSpace means that it has accepted too much.
    """

    async def work(files: Any) -> None:
        for path in (f"/{prefix}{number}" for number in range(count)):
            data = random.Random(path).randbytes(FILE_BYTES)
            try:
                await files.write_file(path, data, sync=True)
            except FsError as error:
                if error.errno != errno.ENOSPC:
                    raise
                assert (await files.statfs()).available < 2 * FILE_BYTES
                await files.unlink(ROOT_INO, path[1:].encode())
                return
            scene.files[path] = data

    await scene.client(work)


class History:
    """The events of one seed."""

    def __init__(self, seed: int) -> None:
        self.__name__ = f"optimum{seed}"
        self._rng = rng = random.Random(seed)
        count, profile = LAYOUTS[seed % len(LAYOUTS)]
        data, parity = map(int, profile.split("+"))
        depth = (data + parity) // count
        machines = [rng.choices(SIZES, k=depth + rng.randrange(2)) for _ in range(count)]
        self.shape = healing.shape(*map(tuple, machines), profile=profile)
        sizes = {
            f"storage{n}": {f"storage{n}{f'/{d}' * (d > 1)}": s for d, s in enumerate(disks, 1)}
            for n, disks in enumerate(machines, 1)
        }
        self._model = Model(sizes, data, parity)
        self._away: list[tuple[str, str]] = []

    async def __call__(self, scene: Scene) -> None:
        self._scene, model, rng = scene, self._model, self._rng
        await healing.begin(scene, 1)
        await fill(scene, "start", int(rng.uniform(0.5, 1) * model.optimum() / FILE_BYTES))
        for number in range(EVENTS):
            machine = rng.choice(sorted(model.sizes))
            events = [self._add, self._lose, self._drain, *[self._return] * 2 * bool(self._away)]
            await rng.choice(events)(machine)
            await self._compare()
            room = max(0, model.optimum() - self._used())
            await fill(scene, f"after{number}-", int(rng.uniform(0, 0.6) * room / FILE_BYTES))
            if rng.random() < 0.2:
                await self._delete()
        await at_rest(scene)  # the segments of deleted files have become garbage by then
        await healing.status_with(scene, lambda _: not self._garbage(), 600)
        await self._compare()
        await fill(scene, "last")
        self._log(f"filled with {self._used() / MIB:.1f} MiB")
        assert self._used() >= 0.9 * model.optimum()

    async def _add(self, name: str) -> None:
        async with stopped(self._scene.cluster, machine := self._scene.cluster.machines[name]):
            machine.add_disk(size := self._rng.choice(SIZES))
        self._model.sizes[name][disk := list(machine.more_disks)[-1]] = size
        self._log(f"{disk} is added")

    async def _lose(self, name: str) -> None:
        """Lose a disk, and add others until the data can be rebuilt."""
        model, disk = self._model, self._rng.choice(sorted(self._model.sizes[name]))
        while len(model.sizes) > 1 and not self._fits(name, disk):  # or else groups would move
            await self._add(name)
        async with stopped(self._scene.cluster, self._scene.cluster.machines[name]):
            self._disk(name, disk).vanish()
        del model.sizes[name][disk]
        self._away.append((name, disk))
        self._log(f"{disk} is lost")
        if len(model.sizes[name]) < model.depth:
            await fill(self._scene, f"without{len(self._scene.files)}-", 3)
            claim = claim_of(await at_rest(self._scene))  # lower after an unclean stop
            assert claim <= disks_survived(self._scene) == model.survivable()
        while not self._fits(name):
            await self._add(name)
        await healing.status_with(self._scene, lambda status: "lacks" in str(status.problems))

    async def _return(self, _name: str) -> None:
        name, disk = self._away.pop(self._rng.randrange(len(self._away)))
        async with stopped(self._scene.cluster, self._scene.cluster.machines[name]):
            self._disk(name, disk).reappear()
        self._model.sizes[name][disk] = self._disk(name, disk).capacity
        self._log(f"{disk} returns")
        if self._rng.random() < 0.5:  # while it has duplicates
            await self._lose(name)

    async def _drain(self, name: str) -> None:
        """A drain must succeed once it has started, and must start if there is room."""
        disk = self._rng.choice(sorted(self._model.sizes[name]))
        await at_rest(self._scene)
        try:
            await self._scene.do("disk_drain", node=name, disk=disk)
        except Refused as error:
            self._log(f"{disk} cannot be drained: {error}")
            assert not self._fits(name, disk)
        else:
            del self._model.sizes[name][disk]
            self._log(f"{disk} is drained")

    async def _delete(self) -> None:
        paths = sorted(self._scene.files)
        for path in self._rng.sample(paths, len(paths) // 8):
            await self._scene.unlink(path[1:])

    async def _compare(self) -> None:
        scene, model = self._scene, self._model
        await healing.status_with(scene, lambda now: claim_of(now) == model.parity, 200)
        status = await at_rest(scene)
        best = model.optimum() - self._used()
        free = {m: {d: self._disk(m, d).usage()[1] for d in model.sizes[m]} for m in model.sizes}
        coded = Model(free, model.data, model.parity).optimum()
        sizes = [[size // MIB for size in disks.values()] for disks in model.sizes.values()]
        self._log(f"{coded / MIB:.1f} of {best / MIB:.1f} MiB are writable on {sizes}")
        headers = 0.03 * self._used() + FILE_BYTES
        assert coded >= 0.97 * best - headers - self._garbage(), (free, status.problems)
        # The status also counts the space for replicated data, but not the ends of the disks.
        ends = {m: {d: remainder_of(s) for d, s in of.items()} for m, of in model.sizes.items()}
        whole = {m: {d: max(RESERVE, free[m][d] - ends[m][d]) for d in free[m]} for m in free}
        promised = Model(whole, model.data, model.parity).optimum()
        assert promised - UNIT <= status.writable <= model.bound() - self._used()
        assert claim_of(status) == disks_survived(scene) == model.survivable()
        healing.assert_separated(scene)

    def _fits(self, name: str, without: str = "") -> bool:
        return self._used() <= ROOMY_SHARE * self._model.capacity(name, without)

    def _used(self) -> int:
        return sum(map(len, self._scene.files.values()))

    def _garbage(self) -> int:
        """Return the bytes of deleted files that the disks still hold."""
        held = {segment for segment, _ in self._scene.entries()}
        return FILE_BYTES * len(held - truth.referenced(checks.leaders(self._scene.cluster)))

    def _disk(self, name: str, disk: str) -> Any:
        machine = self._scene.cluster.machines[name]
        return machine.disk if disk == name else machine.more_disks[disk][0]

    def _log(self, text: str) -> None:
        print(f"{trio.current_time():4.0f} s: {text}", flush=True)


if __name__ == "__main__":
    stats.FULL_BYTES = FILE_BYTES  # the largest fragment
    for history in map(History, map(int, sys.argv[1:])):
        run_scenario(history, history.shape, show=False)
        print("held:", history.__name__, flush=True)
