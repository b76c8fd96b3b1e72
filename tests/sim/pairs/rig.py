"""The sites of one run, and the checks of the invariant."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import Any

import trio

from cfs.core.api.cluster import Profile
from cfs.core.errors import CfsError
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.core.root import commands
from cfs.fs.node import meta_node
from tests.sim.cluster import Cluster, Shape
from tests.sim.network import Network
from tests.sim.pairs import shell, survey, timers
from tests.sim.pairs.oracle import BACKUPS, Oracle, Promises
from tests.sim.pairs.site import MASTER_KEY, REPOSITORY, Site
from tests.sim.sites import A, B, SimLinks
from tests.sim.trace import Trace

TINY = Shape(metas=1, storages=1, shards=1, groups=2, profile=Profile(1, 0))
MIRRORED = dataclasses.replace(TINY, storages=2, profile=Profile(1, 1))
"""The smallest cluster in which one wrong clock is a minority."""
CODED = dataclasses.replace(TINY, storages=3, profile=Profile(2, 1))
PERIOD_S = 2.0
"""The interval of replication."""
CATCH_UP_S = 20.0


class Violation(AssertionError):
    """The invariant does not hold."""


class Rig:
    """A primary site, perhaps a secondary, their buckets, and the oracle of their data."""

    def __init__(self, seed: str, shape: Shape, clock: Any, trace: Trace) -> None:
        self.seed, self.shape, self.clock, self.trace = seed, shape, clock, trace
        self.rng = random.Random(f"{seed}/steps")
        self.oracle = Oracle(seed)
        self.network = Network(clock, random.Random(f"{seed}/network"), trace)
        self.s3 = self.network.s3
        self.primary = self.new_site(A, shape)
        self.secondary: Site | None = None
        self.saved: Promises | None = None
        """The promises at the time of the newest metadata backup."""
        self.removed: dict[str, bytes] = {}
        """The original contents of damaged objects that the administrator can put back."""
        self.last_objects: set[str] = set()
        """The objects of a tier that are the only intact copies of their segments."""
        self.skipped_s = 0
        """How far the true time has jumped ahead of the simulator's clock."""
        self.has_whole_backup = False
        self.had_mishap = False
        self.had_metadata_restore = False
        self.oldest_shared_key = 0
        """The version of the primary's oldest volume key when the secondary was added."""
        self.held_data: set[object] = set()
        """The segments and objects that existed when the metadata was restored."""
        self.is_held = False
        """Whether the metadata was restored, and the administrator has not released it yet."""
        self.master_key = b""
        """The first site's master key, which opens the backups."""
        self.volume_numbers: set[int] = set()
        self.keys: dict[int, bytes] = {}
        """Every number that a volume has had, and every key of such a volume, by version."""
        self.granted: list[str] = []
        self.withdrawn: list[str] = []
        """The users whose rights are valid, and those whose rights no recovery may bring back."""
        self.sessions: list[str] = []
        self.ended_sessions: list[str] = []
        """The same for the tokens of temporary keys."""
        self.receivers: Any = None
        """The webhooks of `notifications`, once a bucket has a rule."""
        self.nursery: trio.Nursery
        self._names = 0

    @property
    def promises(self) -> Promises:
        return self.oracle.promises

    @property
    def sites(self) -> list[Site]:
        return [site for site in (self.primary, self.secondary) if site is not None]

    @property
    def has_backups(self) -> bool:
        return bool(self.objects(REPOSITORY))

    def objects(self, prefix: str) -> list[str]:
        """Return the objects below a prefix, without the marks beside a repository's objects."""
        return sorted(n for n in self.s3.objects if n.startswith(prefix) and "." not in n)

    def new_name(self, stem: str) -> str:
        self._names += 1
        return f"{stem}{self._names}"

    def new_site(self, name: str, shape: Shape, primary: Site | None = None) -> Site:
        cluster = Cluster(
            seed=self.seed + name,
            shape=shape,
            clock=self.clock,
            trace=self.trace,
            name=name,
            network=self.network,
            primary=primary and primary.cluster,
        )
        return Site(cluster)

    @contextlib.asynccontextmanager
    async def running(self, *, in_volume: bool = False) -> AsyncIterator[None]:
        """Start the primary site with an empty directory. Only one rig can run in a process."""
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            shell.install(self.seed)
            timers.install(random.Random(f"{self.seed}/timers"))
            SimLinks.sites = {A: self.primary.cluster}
            meta_node.SiteLinks = SimLinks
            async with trio.open_nursery() as self.nursery:
                await self.primary.start(self.nursery)
                self._save_master_key()
                if in_volume:
                    created = await self.primary.command("volume_create", name="main")
                    self.volume_numbers.add(created["number"])
                    self.oracle.top = "/.volumes/main/data"
                await self.primary.client(self._make_top)
                yield
                self.trace.end()
                self.nursery.cancel_scope.cancel()

    async def _make_top(self, files: Any) -> None:
        top = await files.make_directories(self.oracle.top)
        await files.setxattr(top.ino, SPREAD_XATTR, b"1")

    @contextlib.contextmanager
    def partitioned(self) -> Iterator[None]:
        """Cut the links between the machines that the sites have now."""
        ours, theirs = (site.cluster.machines for site in self.sites)
        links = [link for a in ours for b in theirs for link in ((a, b), (b, a))]
        for link in links:
            self.network.block(*link)
        yield
        for link in links:
            self.network.unblock(*link)

    def _save_master_key(self) -> None:
        self.master_key = self.primary.cluster.master_key
        Path(MASTER_KEY).write_bytes(self.master_key)

    async def add_secondary(self) -> None:
        self.oldest_shared_key = self.primary.oldest_key()
        shape = dataclasses.replace(self.shape, shards=self.primary.cluster.shape.shards)
        self.secondary = self.new_site(B, shape, self.primary)
        SimLinks.sites[B] = self.secondary.cluster
        await self.secondary.start(self.nursery)
        for site in self.sites:
            await site.cluster.operate(commands.Set(name="site_period_s", value=PERIOD_S))
        await self.catch_up()

    async def catch_up(self, seconds: float = CATCH_UP_S) -> bool:
        """Wait for the secondary to show a change that is made now; return whether it does."""
        if self.secondary is None or self.is_held:
            return False
        marker = self.new_name("/marker")
        await self.primary.client(lambda files: files.write_file(marker, b"", sync=True))

        async def watch(files: Any) -> bool:
            with trio.move_on_after(seconds):
                while True:
                    with contextlib.suppress(CfsError):
                        return bool(await files.walk(marker))
                    await trio.sleep(0.5)
            return False

        if not await self.secondary.client(watch):
            return False
        self.stored(self.secondary.name, self.never_damaged())
        return True

    def never_damaged(self) -> set[int]:
        """Return the primary's blocks that no fault has touched at any site."""
        damaged = (self.oracle.damaged[site.name] for site in self.sites)
        return self.oracle.intact[self.primary.name].difference(*damaged)

    # --- the invariant

    async def check(self) -> None:
        """Raise Violation if a place has lost a promised block, and record what each has gained."""
        self.s3.unreachable.clear()
        self.oracle.release_unpromised()
        for site in self.sites:
            await self._check_place(site.name)
        if self.has_backups or self.oracle.intact[BACKUPS]:
            await self._check_place(BACKUPS)
        lost = self.last_objects - self.s3.objects.keys()
        self.require(not lost, f"{sorted(lost)} were deleted, although the disks are damaged")
        for site in self.sites:
            self.require(not site.cluster.watch.violations, str(site.cluster.watch.violations))
        self.require(not self.trace.alarms, str(self.trace.alarms))

    async def backups(self) -> dict[int, tuple[set[int], bool]]:
        """Return the blocks of each backup, and whether it is whole."""
        return await survey.of_backups(self.primary, self.oracle, self.master_key)

    async def accept_damage(self, place: str) -> None:
        """Record what a fault has just destroyed at a place. `check` must precede the fault."""
        found, is_whole = await self._look(place)
        self.oracle.damaged[place] |= self.oracle.intact[place] - found
        self.oracle.intact[place] = found
        if place == BACKUPS:
            self.has_whole_backup = is_whole

    def stored(self, place: str, blocks: Iterable[int]) -> None:
        """Record that the product has acknowledged storing blocks at a place."""
        self.oracle.intact[place].update(blocks)

    def succeeded(self, done: bool, what: object) -> bool:  # noqa: FBT001
        """Return the outcome of a command that may fail only after a mishap."""
        self.require(done or self.had_mishap, f"failed without a fault: {what}")
        return done

    def require(self, condition: object, violation: str) -> None:
        if not condition:
            raise Violation(violation)

    async def _check_place(self, place: str) -> None:
        intact = self.oracle.intact
        found, is_whole = await self._look(place)
        self.trace.line(f"{place} has blocks {sorted(found)}")
        if intact[place] - found or (place == BACKUPS and self.has_whole_backup > is_whole):
            await trio.sleep(2 * PERIOD_S)  # a look is not atomic, and the data may have moved
            found, is_whole = await self._look(place)
        if lost := intact[place] - found:
            last = lost.difference(*(blocks for other, blocks in intact.items() if other != place))
            kind = "the last copy" if last else "the copy"
            raise Violation(f"{kind} of blocks {sorted(last or lost)} is gone from {place}")
        intact[place] = found
        if place == BACKUPS:
            self.require(is_whole or not self.has_whole_backup, "no intact backup is left")
            self.has_whole_backup = is_whole

    async def _look(self, place: str) -> tuple[set[int], bool]:
        """Return a place's promised blocks, and whether it has a backup that lacks nothing."""
        if place == BACKUPS:
            by_number = await self.backups()
            backups = by_number.values()
            found = set().union(*(blocks for blocks, _ in backups))
            if by_number:  # a block that a rollback has revived counts from its next backup
                found &= self.oracle.intact[place] | by_number[max(by_number)][0]
            return found & self.oracle.promised(place), any(whole for _, whole in backups)
        site = next(site for site in self.sites if site.name == place)
        live, found = await survey.of_site(site, self.oracle)
        if site is self.primary:
            self._compare(live)
        return found, False

    def _compare(self, live: survey.Listing) -> None:
        """Check that the primary has exactly the expected files, and returns no wrong byte."""
        expected = self.promises.live
        self.require(
            live.keys() == expected.keys(), f"files differ: {live.keys() ^ expected.keys()}"
        )
        for path, blocks in live.items():
            right = len(blocks) == len(expected[path]) and all(
                block in (wanted, None)
                for block, wanted in zip(blocks, expected[path], strict=True)
            )
            self.require(right, f"{path} has blocks {blocks}, not {expected[path]}")
