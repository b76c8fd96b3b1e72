"""Simulates changes of storage classes among faults: `python -m tests.sim.classes SEED...`.

An operator assigns, changes and removes classes while clients write, link and rename. After the
usual checks, every inode must have the class of its directory, and every chunk must be in the
strongest class of its files, on the nodes of that class. The name of a scenario can stand in place
of a seed.
"""

from __future__ import annotations

import os
import random
import stat
import sys
from collections import defaultdict
from typing import Any

import trio

from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import CfsError, NotFound
from cfs.core.ids import ROOT_INO, class_of_segment, shard_of
from cfs.core.meta import keys, read
from cfs.core.meta.records import ENTRIES
from tests.sim import checks, run
from tests.sim.cluster import Shape
from tests.sim.faults import Fault
from tests.sim.tenants import Scene, noise, run_scenario
from tests.sim.tier_scene import until
from tests.sim.versions import set_in_all_versions

WORK_S = 8.0
SORT_S = 120.0
FAULTS = (
    "kill",
    "power",
    "power_metas",
    "split",
    "hand_over",
    "client_freeze",
    "client_cut",
    "storage_out",
    "collect",
    "snapshot",
)
CLASSES = {
    "brief": {"disks": "any", "profile": [1, 1]},
    "fast": {"disks": "any", "profile": [2, 1]},
    "safe": {"disks": "hdd", "profile": [1, 2]},
}
"""The first is removed during the run, which renumbers the placement groups of the others."""


class ClassRun(run.Run):
    """An ordinary run on a cluster with storage classes. The first storage node has no `hdd`."""

    async def _prepare(self) -> None:
        await super()._prepare()
        operator = self.cluster.operator
        self._without_hdd, *others = self.cluster.storages()
        for machine in others:
            await operator.command("disks_label", node=machine.name, disk_class="hdd")
        for name, fields in CLASSES.items():
            await operator.command("class_create", name=name, **fields)
        await self._assign("/", "brief")
        self.nemesis._assign_class = self._assign_class
        self.nemesis._change_class = self._change_class
        self.nemesis._remove_class = self._remove_class

    async def _assign(self, path: str, name: str | None) -> None:
        await self._insist("class_assign", path=path, name=name)
        self.trace.counts["classes assigned"] += 1

    async def _insist(self, command: str, /, **arguments: Any) -> dict[str, Any]:
        """Repeat a command until the cluster accepts it."""
        with trio.fail_after(300):
            while True:
                try:
                    return await self.cluster.operator.command(command, **arguments)
                except NotFound:
                    raise
                except CfsError:
                    await trio.sleep(0.5)

    async def _assign_class(self, rng: random.Random, _length: float) -> None:
        top = rng.choice([b"files", b"files", b"swap", *self.world.base_names])
        await self._assign(f"/{os.fsdecode(top)}", rng.choice(("safe", "safe", "fast", None)))

    async def _change_class(self, rng: random.Random, _length: float) -> None:
        change = rng.choice(({"profile": [2, 2]}, {"descend_to": "safe", "after_s": 2}))
        await self._insist("class_set", name="fast", **change)

    async def _remove_class(self, rng: random.Random, _length: float) -> None:
        await self._assign("/", rng.choice(("fast", "safe", None)))
        try:
            await self._insist("class_remove", name="brief")
        except NotFound:  # the reply to an earlier attempt was lost
            self.trace.line("the class is gone already")

    async def _settled(self) -> None:
        with trio.move_on_after(SORT_S):
            while why := self._unsorted():  # noqa: ASYNC110 - a poll
                await trio.sleep(1.0)
        if why:
            self.report.violations.append(f"not sorted: {why}")
        await super()._settled()

    def _unsorted(self) -> str:
        """Describe something that is not in its storage class yet."""
        root, leaders = self.cluster.root(), checks.leaders(self.cluster)
        if root is None or len(leaders) < self.shape.shards:
            return "a leader is missing"
        known = {c.name: c for c in root.cluster().classes}
        if "brief" in known:
            return "the class brief still exists"
        states = [leaders[number].state for number in sorted(leaders)]
        parities = {0: root.cluster().profile.parity}
        parities |= {c.number: c.profile.parity for c in known.values()}
        wanted, inodes, inherited = {}, {}, defaultdict(set)
        for ino, inode, name in _tree(states, ROOT_INO, ""):
            inodes[ino] = inode
            inherited[ino].add(name)
        for ino, inode in inodes.items():
            name = inode.storage_class
            if name not in inherited[ino] and not inode.assigned:
                return f"inode {ino} has the class {name!r} in directories of {inherited[ino]}"
            if name in known and known[name].descend_after_s:
                name = known[name].descend_to
            wanted[ino] = known[name].number if name in known else 0
        return self._misplaced(states, wanted, parities, known["safe"].number)

    def _misplaced(
        self, states: list[Any], wanted: dict[int, int], parities: dict[int, int], on_hdd: int
    ) -> str:
        users = defaultdict(set)
        for state in states:
            for segment in {bytes(key[1:17]) for key, _ in state.scan(b"r", b"s")}:
                for ino, extent in read.referrers(state, segment):
                    users[segment, extent.at].add(wanted.get(ino))
        for (segment, at), numbers in users.items():
            held, live = class_of_segment(segment), numbers - {None}
            if held not in parities or any(parities[n] > parities[held] for n in live):
                return f"the chunk {segment.hex()}+{at} is too weak for the classes {live}"
            if None not in numbers and held not in live:  # None: a file that was deleted
                return f"the chunk {segment.hex()}+{at} belongs in one of the classes {live}"
        for committer in self._without_hdd.node.service.committers():
            for segment, _, _ in committer.disk.index.after(b"", 0):
                if class_of_segment(segment) == on_hdd:
                    return f"the segment {segment.hex()} is on an SSD"
        self.trace.counts["chunks in their class"] = len(users)
        return ""


def _tree(states: list[Any], ino: int, inherited: str) -> Any:
    """Yield the files and directories of a tree, each with the class of its directory."""
    state = states[shard_of(ino)]
    inode = read.inode(state, ino)
    if inode is None or not (stat.S_ISDIR(inode.mode) or stat.S_ISREG(inode.mode)):
        return
    yield ino, inode, inherited
    for _, value in list(state.scan(*keys.entries_range(ino, 0))):
        for entry in ENTRIES.decode(value).slots:
            yield from _tree(states, entry.ino, inode.storage_class)


def among_faults(seed: int) -> None:
    run.Run = ClassRun
    set_in_all_versions("cfs.fs.root.storage.classes.service", PERIOD_S=2.0)
    rng = random.Random(seed)
    faults = ["kill", *rng.sample(FAULTS, 3)]
    kinds = [*["assign_class"] * 3, "change_class", "remove_class", *faults]
    schedule = [
        Fault(rng.uniform(0.5, WORK_S - 2), kind, rng.uniform(0.2, 3), rng.getrandbits(32))
        for kind in kinds
    ]
    shape = Shape(storages=5, shards=2, groups=2)
    plan = {"logs": 3}
    report = run.run_seed(
        run.Options(seed=seed, work_s=WORK_S, schedule=schedule, shape=shape, plan=plan)
    )
    assert not report.violations, (seed, faults, report.violations)
    assert report.counts["classes assigned"] == 5
    print(f"seed {seed} held:", *faults, f"({report.counts['chunks in their class']} chunks)")


async def _prepare(scene: Scene) -> dict[str, int]:
    """Make a directory for each of three classes, and return their inodes."""

    async def make(files: Any) -> dict[str, int]:
        return {name: (await files.mkdir(ROOT_INO, name.encode(), 0o755)).ino for name in CLASSES}

    directories = await scene.client(WHOLE_CLUSTER, make)
    for name, fields in CLASSES.items():
        await scene.command("class_create", name=name, **fields | {"disks": "any"})
        await _assign(scene, name, name)
    return directories


async def _assign(scene: Scene, directory: str, name: str) -> None:
    job = await scene.command("class_assign", path=f"/{directory}", name=name)
    assert await scene.cluster.operator.follow(job["id"]) == "done"


def _class_of(scene: Scene, ino: int) -> set[str]:
    """Return the classes of the segments that a file refers to."""
    state = sorted(checks.leaders(scene.cluster).items())[shard_of(ino)][1].state
    names = {c.number: c.name for c in scene.cluster.root().cluster().classes}
    segments = {bytes(key[1:17]) for key, _ in state.scan(b"r", b"s")}
    used = (s for s in segments if any(user == ino for user, _ in read.referrers(state, s)))
    return {names.get(class_of_segment(segment), "") for segment in used}


async def a_waiting_class_delays_no_other(scene: Scene) -> None:
    directories = await _prepare(scene)

    async def make(files: Any) -> int:
        await files.mkdir(ROOT_INO, b"more", 0o755)
        for path in "/more/file", "/thesis":
            await files.write_file(path, noise(200_000, path), sync=True)
        return (await files.walk("/thesis")).ino

    ino = await scene.client(WHOLE_CLUSTER, make)
    machine = scene.cluster.storages()[0]
    scene.cluster.held_down.add(machine.name)
    machine.kill()
    await trio.sleep(15)
    job = await scene.command("class_assign", path="/more", name="safe")
    await trio.sleep(10)
    await scene.client(
        WHOLE_CLUSTER, lambda f: f.rename(ROOT_INO, b"thesis", directories["brief"], b"thesis")
    )
    await until(lambda: _class_of(scene, ino) == {"brief"}, 40)
    assert "waiting for" in (await scene.command("job_get", id=job["id"]))["job"]["message"]


async def hard_links_follow_their_strongest_directory(scene: Scene) -> None:
    directories = await _prepare(scene)

    async def make(files: Any) -> list[int]:
        inos = []
        for name, other in ("inside", "safe"), ("shared", "fast"), ("kept", ""):
            await files.write_file(f"/safe/{name}", noise(200_000, name), sync=True)
            inos.append((await files.walk(f"/safe/{name}")).ino)
            await files.link(inos[-1], directories.get(other, ROOT_INO), f"{name}.1".encode())
        return inos

    inside, shared, kept = await scene.client(WHOLE_CLUSTER, make)
    await _assign(scene, "fast", "safe")
    await _assign(scene, "safe", "brief")
    assert _class_of(scene, inside) == {"brief"}
    await until(lambda: _class_of(scene, kept) in ({"brief"}, {""}), 40)
    assert _class_of(scene, shared) == {"safe"}


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (a_waiting_class_delays_no_other, hard_links_follow_their_strongest_directory)
}

if __name__ == "__main__":
    for word in sys.argv[1:]:
        if word in SCENARIOS:
            run_scenario(SCENARIOS[word])
        else:
            among_faults(int(word))
