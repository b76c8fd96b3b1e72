"""Simulates replication between two sites while nodes, leaders and the link fail.

Run with `python -m tests.sim --sites --seeds 1..20`. Each site is a complete cluster.
`cfs.fs.root.sites` and the link (`cfs.fs.node.site_link`) run as in production. Enrolling one site
at the other is not simulated: like TLS, it lies below the transport port.

Writers put numbered files into directories on several shards, one at a time, so a consistent state
has exactly the first N files of each writer. The directory names share a stem, so failback treats
them as one application. The checks are:

* every read of the secondary sees one complete recovery point, no older than reported;
* a planned failover loses nothing, however often it is interrupted;
* a forced failover loses no more than it reported. After the old primary returns and `failback` has
  run, all of the promoted site's files exist and none is replaced, each writer's private directory
  is merged, and the old primary's other files are in its snapshot and listed as set aside;
* in the end both sites have the same contents, and each is internally consistent.
"""

from __future__ import annotations

import contextlib
import errno
import random
import stat
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.api.cluster import Profile
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read, secondary
from cfs.core.meta.records import INODE
from cfs.core.root import commands
from cfs.core.root.sites import SiteRole, read_site
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.membership.directory import Membership
from cfs.fs.meta.state.state import GroupState
from cfs.fs.node.process import Process
from cfs.fs.node.site_link import SiteLink, linked
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.set_aside import SetAside, UnmergedChange
from tests.sim import checks, stored
from tests.sim.cluster import Cluster, Shape
from tests.sim.homes import SimHome
from tests.sim.machine import Incarnation, Machine, SimPorts
from tests.sim.network import Network, SimTransport
from tests.sim.trace import Trace
from tests.sim.versions import set_in_all_versions

if TYPE_CHECKING:
    from tests.sim.run import Options, Report

A, B = "a.", "b."
DIRECTORY_COUNT = 3
"""How many source directories, and as many targets, the two-site test workload renames between."""
WRITERS = 2
SHARED = b"shared"
PERIOD_S = 1.0
SMALL, LARGE = 40, 90_000
FINAL_S = 240.0
TIMEOUT_S = 150.0
"""Timeout for a failover or failback under faults."""
DEMOTION_S = 20.0
"""The time in which a superseded primary must stop once it is reachable, if nothing else fails."""
CLOCKS_APART_S = 1000.0


class SiteLinkPorts(SimPorts):
    """The simulated I/O interfaces through which a metadata node reaches its peer site."""

    def __init__(self, machine: Machine, life: Incarnation, title: str, remote: Cluster) -> None:
        super().__init__(machine, life)
        self.machine, self.title = machine, title
        self.node_directory = SimHome(machine.files, f"{machine.name}/site")
        member = Membership(node_id=0, name=title, role="site", cluster_id=remote.cluster_id)
        self.node_directory.enrol(member, remote.newest_map(), master_key=remote.master_key)

    def network(self, counters: Any) -> SimTransport:
        transport = super().network(counters)
        transport.role, transport.name = "site", self.title
        return transport


class SimLinks:
    """Creates simulated connections to the peer site, replacing `node.site_link.SiteLinks`."""

    sites: dict[str, Cluster]

    def __init__(self, directory: Path, _vault: object) -> None:
        self._name = str(directory)

    async def enrol(self, replica: Any, token: str) -> None:
        """Skip enrolling with the peer site, because simulated sites are paired from the start."""

    async def forget(self, replica: Any) -> None:
        """Ignore a request to unpair from the peer site, because simulated sites stay paired."""

    def known(self, _state: object) -> bool:
        return True

    @asynccontextmanager
    async def connect(self, _replica: Any) -> AsyncIterator[SiteLink]:
        local = self.sites[self._name[: len(A)]]
        remote = self.sites[B if local.name == A else A]
        machine = local.machines[self._name]
        assert machine.life is not None
        ports = SiteLinkPorts(machine, machine.life, local.title, remote)
        async with linked(
            lambda handlers: Process(Path("-"), handlers=handlers, ports=ports)
        ) as link:
            yield link


class Writer:
    """A workload that writes numbered files at one of two replicated sites in a simulation.

    Its progress survives client restarts.
    """

    def __init__(self, run: SitesRun, site: str, number: int) -> None:
        self._run = run
        self.site = site
        self.name = f"{site[0]}{number}"
        self.done: list[float] = []
        """The time at which each numbered file of the test workload was acknowledged."""
        self.stopped = False
        """Whether this test workload stopped because a failover made its site read-only."""
        self.shares = number in (0, WRITERS)
        """Whether this workload rewrites a file that both sites change, to cause a conflict."""
        self.shared = 0
        """The number of this workload's last acknowledged write to a file both sites change."""
        self.replaced: set[bytes] = set()
        """The contents that this workload read and then overwrote in a file both sites change."""
        self.set_aside = False
        """Whether this workload's last writes may be absent from the live tree after failback."""

    def data(self, number: int) -> bytes:
        """Return the deterministic contents of the nth file that this test workload writes."""
        size = LARGE if number % 5 == 0 else SMALL
        return random.Random(f"{self.name}/{number}").randbytes(size)

    async def work(self, files: Any) -> None:
        """Write numbered files until the simulation ends or a failover makes the site read-only."""
        while not self._run.over and not self.stopped:
            if self.set_aside and not self._run.is_read_only(self.site):
                self.stopped = True  # it has slept through the failback, so its next file is a gap
                return
            try:
                await self._step(files, len(self.done) + 1)
            except FsError as error:
                if error.errno != errno.EROFS:
                    raise
                self.stopped = True
                return
            self.done.append(self._run.clock.now)
            if self.shares:
                await self._share(files, len(self.done))
                self.shared = len(self.done)
            pause_s = 0.4 if len(self.done) < self._run.brisk_files else 4.0
            await trio.sleep(pause_s * self._run.rng.random())

    async def _step(self, files: Any, number: int) -> None:
        source, target = (
            f"/way.from{number % DIRECTORY_COUNT}",
            f"/way.to{(number + 1) % DIRECTORY_COUNT}",
        )
        name = f"{self.name}.{number}"
        if not await _exists(files, f"{target}/{name}"):
            if not await _exists(files, f"{source}/{name}.whole"):
                await files.write_file(f"{source}/{name}", self.data(number), sync=True)
                parent = (await files.walk(source)).ino
                await files.rename(parent, name.encode(), parent, f"{name}.whole".encode())
            old, new = (await files.walk(source)).ino, (await files.walk(target)).ino
            await files.rename(old, f"{name}.whole".encode(), new, name.encode())
        await files.make_directories(f"/own-{self.name}")
        await files.write_file(f"/own-{self.name}/{number}", b"%d" % number, sync=True)
        if number % 3 == 0:  # the old contents become garbage, perhaps before they are replicated
            await files.write_file(f"/churn.{self.name}", self.data(5 * number), sync=True)
        await files.sync()

    async def _share(self, files: Any, number: int) -> None:
        new = f".{self.name}.new"
        if await _exists(files, f"/{new}"):
            self.replaced.add(await files.read_file(f"/{new}"))
        await files.write_file(f"/{new}", f"{self.name} {number}".encode(), sync=True)
        flags = RENAME_EXCHANGE if await _exists(files, f"/{SHARED.decode()}") else RENAME_NOREPLACE
        await files.rename(ROOT_INO, new.encode(), ROOT_INO, SHARED, flags)
        await files.sync()


async def _exists(files: Any, path: str) -> bool:
    try:
        await files.walk(path)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


class SitesRun:
    """Runs one simulation of replication and failover between two sites.

    For its phases, see `tests.sim.run.Run`.
    """

    brisk_files = 50
    """Writers slow down after this many files.

    Faults can delay a failover by minutes, and every file costs CPU time again in each later check
    and in the failback.
    """

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.seed = seed = f"{options.seed}/sites"
        self.report, self.clock, self.trace = report, clock, trace
        self.rng = rng = random.Random(seed)
        network = Network(clock, random.Random(f"{seed}/network"), trace)
        shards = options.plan.get("shards", rng.choice((1, 2, 3)))
        self.fault_free = options.plan.get("fault_free", options.schedule == [])
        self._is_forced = options.plan.get("forced", False)
        self._is_brief = options.brief
        self.sites: dict[str, Cluster] = {}
        for name, profile in (
            (A, Profile(2, 1)),
            (B, rng.choice((Profile(2, 1), Profile(1, 1)))),
        ):
            shape = Shape(shards=shards, profile=profile, groups=4, storages=profile.total + 1)
            self.sites[name] = Cluster(
                seed=seed + name,
                shape=shape,
                clock=clock,
                trace=trace,
                name=name,
                network=network,
                primary=self.sites.get(A),
            )
        skew = rng.choice((0.0, -1.0, 1.0)) * CLOCKS_APART_S
        self.sites[B].clocks_off_ns = int(skew * 1e9)
        self.network = network
        SimLinks.sites = self.sites
        set_in_all_versions("cfs.fs.node.meta_node", SiteLinks=SimLinks)
        set_in_all_versions("cfs.fs.meta.shard.reaper", RESCAN_S=5.0)  # `_end` waits for two scans
        self._check_recovery_points()
        self.over = False
        self.writers = [Writer(self, A, n) for n in range(WRITERS)]
        self.last_look: dict[str, int] = {}
        self.cut = 0

    def _check_recovery_points(self) -> None:
        """Check that each point-in-time state replicated between sites matches its source."""
        marked: dict[tuple[int, int], dict[bytes, bytes]] = {}
        mark, finish = GroupState.mark, Follower.finish

        def remember(state: GroupState, number: int) -> None:
            mark(state, number)
            marked[state.group, number] = _shared(state)

        async def compare(follower: Follower) -> Any:
            point = follower._require_secondary().showing
            site_state = await finish(follower)
            if point:
                title = follower._replica.cluster().name
                cluster = next(c for c in self.sites.values() if c.title == title)
                for shard, group in checks.leaders(cluster).items():
                    if _shared(group.state) != marked[group.group, point]:
                        self.violate(f"{title}: shard {shard} differs from recovery point {point}")
            return site_state

        GroupState.mark = remember  # type: ignore[method-assign]
        Follower.finish = compare  # type: ignore[method-assign]

    def violate(self, text: str) -> None:
        self.trace.line(f"VIOLATION {text}")
        self.report.violations.append(text)
        if self._is_brief:
            self.sites[A].nursery.cancel_scope.cancel()

    async def run(self) -> None:
        a, b = self.sites.values()
        async with trio.open_nursery() as nursery:
            await a.make(nursery)
            await self._prepare(a)
            await b.make(nursery)
            await b.operate(commands.Set(name="site_period_s", value=PERIOD_S))
            await a.operate(commands.Set(name="site_period_s", value=PERIOD_S))
            async with trio.open_nursery() as working:
                for writer in self.writers:
                    working.start_soon(self._write, writer)
                async with trio.open_nursery() as failing:
                    failing.start_soon(self._poll_secondary, B)
                    if not self.fault_free:
                        failing.start_soon(self._fail)
                    await self._wait_for_initial_sync(b)
                    await trio.sleep(5 * self.rng.random())
                    act = self.rng.choice(
                        (self._planned_failovers, self._planned_failovers, self._forced_failover)
                    )
                    act = self._forced_failover if self._is_forced else act
                    self.trace.counts[f"sites: {act.__name__}"] += 1
                    await act(failing)
                    failing.cancel_scope.cancel()
                self._heal()
                await trio.sleep(2.0)
                self.over = True
            await self._end()
            self.report.operations = self.report.checked = sum(len(w.done) for w in self.writers)
            self.trace.end()
            nursery.cancel_scope.cancel()

    async def _prepare(self, cluster: Cluster) -> None:
        async def work(files: Any, _life: Any) -> None:
            for number in range(DIRECTORY_COUNT):
                await files.make_directories(f"/way.from{number}")
                await files.make_directories(f"/way.to{number}")
            await files.close()

        await cluster.client(cluster.new_client(f"{cluster.name}first"), work)

    async def _write(self, writer: Writer) -> None:
        """Run a file-writing workload at one site, restarting its client whenever it exits."""
        cluster = self.sites[writer.site]
        machine = cluster.new_client(f"{writer.site}{writer.name}")

        async def work(files: Any, _life: Any) -> None:
            await writer.work(files)
            with contextlib.suppress(CfsError):
                await files.close()

        while not self.over and not writer.stopped:
            await cluster.client(machine, work)
            machine.failures.clear()
            await trio.sleep(0.3)

    # --- reading the secondary

    async def _wait_for_initial_sync(self, cluster: Cluster) -> None:
        with trio.move_on_after(TIMEOUT_S):
            while True:
                site_state = self._site_state(cluster)
                if site_state is not None and site_state.moment:
                    return
                await trio.sleep(0.3)
        self.violate(f"{cluster.title} has no recovery point after {TIMEOUT_S} s")

    def is_read_only(self, site: str) -> bool:
        site_state = self._site_state(self.sites[site])
        return site_state is not None and site_state.role != SiteRole.WRITES

    def _site_state(self, cluster: Cluster) -> Any:
        root = cluster.root()
        return None if root is None else read_site(root.state)

    async def _poll_secondary(self, site: str) -> None:
        """Read and check the secondary site repeatedly from one of its clients."""
        cluster = self.sites[site]
        machine = cluster.new_client(f"{site}looker")

        async def work(files: Any, _life: Any) -> None:
            while True:
                before = self._site_state(cluster)
                if before is not None and before.role == SiteRole.FOLLOWS and before.moment:
                    root = cluster.root()
                    at, age_s = self.clock.now, (root.now_ms() - before.moment_ms) / 1000
                    seen = await self._list_files(files)
                    if self._site_state(cluster) == before and not before.showing:
                        self.trace.counts["recovery points read"] += 1
                        self._check_prefix(f"{cluster.title} as secondary", seen, at - age_s)
                await trio.sleep(0.5 * self.rng.random())

        while True:
            await cluster.client(machine, work)
            machine.failures.clear()
            await trio.sleep(0.3)

    async def _list_files(self, files: Any, top: str = "") -> dict[str, set[int]]:
        """List which numbered files of each test workload exist, verifying a sample's contents."""
        seen: dict[str, set[int]] = defaultdict(set)
        names: set[str] = set()
        for way in range(DIRECTORY_COUNT):
            for entry in await files.list_directory(f"{top}/way.to{way}"):
                name = entry.name.decode()
                writer, number = name.split(".")[:2]
                if name in names:
                    self.violate(f"{name} exists twice")
                names.add(name)
                seen[writer].add(int(number))
                if self.rng.random() < 0.2:
                    await self._read(files, f"{top}/way.to{way}/{name}", writer, int(number))
        for way in range(DIRECTORY_COUNT):
            for entry in await files.list_directory(f"{top}/way.from{way}"):
                name = entry.name.decode().removesuffix(".whole")
                if name in names:
                    self.violate(f"{name} exists at both the source and the target of its rename")
        return seen

    async def _read(self, files: Any, path: str, writer: str, number: int) -> None:
        try:
            data = await files.read_file(path)
        except FsError as error:
            if error.errno != errno.ENOENT:  # the next recovery point was applied meanwhile
                raise
            return
        wanted = next(w for w in self.writers if w.name == writer).data(number)
        if data != wanted:
            self.violate(f"{path} has wrong contents: {len(data)} bytes, expected {len(wanted)}")

    def _check_prefix(self, where: str, seen: dict[str, set[int]], until: float) -> None:
        """Check that each workload's numbered files exist without gaps up to a given time.

        They must include all files acknowledged before `until`.
        """
        for writer in self.writers:
            numbers = seen[writer.name]
            if numbers != set(range(1, len(numbers) + 1)):
                self.violate(f"{where}: the files of {writer.name} have gaps: {sorted(numbers)}")
            expected = sum(at < until for at in writer.done)
            if len(numbers) < expected and not writer.set_aside:
                self.violate(
                    f"{where}: {writer.name} has {len(numbers)} files, expected {expected}"
                )

    # --- faults

    async def _fail(self) -> None:
        """Inject one fault after another, waiting for recovery after each."""
        rng = random.Random(f"{self.seed}/faults")
        while True:
            await trio.sleep(3 * rng.random())
            cluster = rng.choice(list(self.sites.values()))
            kind = rng.choice(("leader", "kill", "power", "link", "hand"))
            self.trace.line(f"fault {kind} at {cluster.title}")
            self.trace.counts[f"fault {kind}"] += 1
            if kind == "link":
                await self._without_link(4 * rng.random())
                continue
            leading = [m for m in cluster.metas() if m.node and m.node.root_server.replica.leads]
            candidates = (
                [*cluster.metas(), *cluster.storages()] if kind in ("kill", "power") else leading
            )
            machine = rng.choice(candidates or cluster.metas())
            if kind == "hand" and machine.node is not None:
                with trio.move_on_after(3):
                    await machine.node.root_server.hand_over()
            elif kind == "power":
                machine.cut_power(None)
            else:
                machine.kill()
            with trio.move_on_after(60):
                while cluster.unhealthy_reason() is not None:  # noqa: ASYNC110 - polls many nodes
                    await trio.sleep(0.3)

    @asynccontextmanager
    async def _partitioned(self) -> AsyncIterator[None]:
        links = [(first, other) for first in self._names(A) for other in self._names(B)]
        for first, other in links:
            self.network.block(first, other)
            self.network.block(other, first)
        try:
            yield
        finally:
            for first, other in links:
                self.network.unblock(first, other)
                self.network.unblock(other, first)

    def _names(self, site: str) -> list[str]:
        cluster = self.sites[site]
        return [m.name for m in (*cluster.metas(), *cluster.storages())]

    async def _without_link(self, seconds: float) -> None:
        async with self._partitioned():
            await trio.sleep(seconds)

    def _heal(self) -> None:
        for cluster in self.sites.values():
            cluster.held_down.clear()

    # --- failover and failback

    async def _fail_over(self, site: str, **arguments: Any) -> dict[str, Any] | None:
        """Retry `cfs failover` until it succeeds."""
        cluster = self.sites[site]
        with trio.move_on_after(TIMEOUT_S):
            while True:
                try:
                    return await cluster.operator.command(
                        "site_failover", site=cluster.title, **arguments
                    )
                except CfsError as error:
                    self.trace.line(f"failover: {error}")
                await trio.sleep(1.0)
        self.violate(f"failover to {cluster.title} timed out: {self._site_state(cluster)}")
        return None

    async def _planned_failovers(self, failing: trio.Nursery) -> None:
        """Run planned failovers back and forth under faults, abandoning some halfway."""
        for site, other in ((B, A), (A, B), (B, A))[: self.rng.choice((1, 2, 3))]:
            if self.rng.random() < 0.3:
                cluster = self.sites[site]
                with trio.move_on_after(2 * self.rng.random()), contextlib.suppress(CfsError):
                    await cluster.operator.command("site_failover", site=cluster.title)
                self.trace.counts["failovers abandoned"] += 1
                if self.rng.random() < 0.5:
                    site, other = other, site  # noqa: PLW2901 - revert to the old primary
            await self._fail_over(site)
            await self._check_primary(site, "after a planned failover", self.clock.now)
            for writer in list(self.writers):
                if writer.site != site and writer.stopped:
                    break
            self.writers.append(Writer(self, site, len(self.writers)))
            failing.start_soon(self._write, self.writers[-1])
            await trio.sleep(4 * self.rng.random())

    async def _check_failback(self, files: Any, seen: dict[str, set[int]], until: float) -> None:
        """Check the result of a failback against each writer's acknowledged writes."""
        listed = [change for aside in await SetAside.all(files) for change in await aside.entries()]
        paths = {change.path.decode(): change.beside for change in listed}
        self.trace.counts["changes set aside"] += len(listed)
        names = [entry.name.decode() for entry in await files.list_directory("/.snapshots")]
        old = [name for name in names if name.endswith(self.sites[A].title)]
        if len(names) != (3 if old else 0):
            self.violate(f"the snapshots after failback are {names}")
        in_snapshot = await self._list_files(files, f"/.snapshots/{old[0]}") if old else seen
        for writer in self.writers:
            for number in range(1, sum(at < until for at in writer.done) + 1):
                if not await _exists(files, f"/own-{writer.name}/{number}"):
                    self.violate(f"/own-{writer.name}/{number} has no conflict but was not merged")
                path = f"/way.to{(number + 1) % DIRECTORY_COUNT}/{writer.name}.{number}"
                if writer.site == A and number not in in_snapshot[writer.name]:
                    self.violate(f"{path} is not in the old primary's snapshot")
                if writer.site == A and number not in seen[writer.name]:
                    if path not in paths:
                        self.violate(f"{path} is neither merged nor listed")
                    elif await files.read_file(paths[path]) != writer.data(number):
                        self.violate(f"{path} is set aside with other bytes")
            if writer.site == B and writer.shared:
                live = await files.read_file(f"/{SHARED.decode()}")
                if not live.startswith(writer.name.encode()):
                    self.violate(f"{live!r} has replaced the promoted site's version")
        await self._check_shared_file(files, listed)

    async def _check_shared_file(self, files: Any, listed: list[UnmergedChange]) -> None:
        """Check that failback kept both sites' versions of a file with conflicting writes."""
        names = [e.name.decode() for e in await files.list_directory("/")]
        paths = [f"/{n}" for n in names if n.startswith(SHARED.decode()) or ".new" in n]
        paths += [
            entry.beside for entry in listed if entry.path == b"/" + SHARED or b".new" in entry.path
        ]
        contents = [await files.read_file(path) for path in paths]
        contents += set().union(*(writer.replaced for writer in self.writers))
        for writer in self.writers:
            versions = [f"{writer.name} {writer.shared + more}".encode() for more in (0, 1)]
            if writer.shared and not set(versions) & set(contents):
                self.violate(f"{versions[0]!r} is lost: there is {contents}")

    async def _check_primary(
        self, site: str, when: str, until: float, *, merged: bool = False
    ) -> None:
        """Check the primary site's contents from a new client."""
        cluster = self.sites[site]
        machine = cluster.new_client(f"{site}finder{self.clock.now:.0f}")
        finished = []

        async def work(files: Any, _life: Any) -> None:
            seen = await self._list_files(files)
            if merged:
                await self._check_failback(files, seen, until)
            finished.append(1)
            self._check_prefix(f"{cluster.title} {when}", seen, until)

        with trio.move_on_after(TIMEOUT_S):
            while not finished:
                await cluster.client(machine, work)
                machine.failures.clear()
                await trio.sleep(0.2)
            return
        self.violate(f"{cluster.title} {when}: no client can read the site")

    async def _forced_failover(self, failing: trio.Nursery) -> None:
        """Force a failover while the partitioned primary keeps writing, then fail back."""
        async with self._partitioned():
            await trio.sleep(3 * self.rng.random())
            began = self.clock.now
            result = await self._fail_over(B, accept_loss=True)
            if result is None:
                return
            if result["lost_ms"]:
                await self._check_primary(
                    B, "after a forced failover", began - result["lost_ms"] / 1000
                )
            self.writers.append(Writer(self, B, len(self.writers)))
            failing.start_soon(self._write, self.writers[-1])
            await trio.sleep(5 * self.rng.random())
        with trio.move_on_after(DEMOTION_S if self.fault_free else TIMEOUT_S) as waiting:
            while not self.is_read_only(A):  # noqa: ASYNC110 - polls the root leader
                await trio.sleep(0.2)
        if waiting.cancelled_caught:
            self.violate("the old primary still accepts writes")
        state = "not begun"
        for writer in self.writers:
            writer.set_aside = writer.site == A
        with trio.move_on_after(2 * TIMEOUT_S):
            while (
                site_state := self._site_state(self.sites[A])
            ) is None or site_state.role != SiteRole.WRITES:
                state = await self._fail_back()
                await trio.sleep(1.0)
            await self._check_primary(A, "after failback", self.clock.now, merged=True)
            return
        self.violate(f"no failback: {state}; {site_state}")

    async def _fail_back(self) -> str:
        """Run `cfs failback` at a random site and return the job's final state."""
        operator = self.rng.choice(list(self.sites.values())).operator
        try:
            if self.rng.random() < 0.3:
                await operator.follow((await operator.command("site_failback", dry_run=True))["id"])
            number = (await operator.command("site_failback"))["id"]
        except CfsError as error:
            return str(error)
        state = await operator.follow(number)
        self.trace.counts[f"failback {state}"] += 1
        return state

    # --- final checks

    async def _end(self) -> None:
        for cluster in self.sites.values():
            with contextlib.suppress(trio.TooSlowError):
                await cluster.wait_healthy(FINAL_S)
        why: str | None = "nothing yet"
        limit = self.clock.now + FINAL_S
        while why is not None and self.clock.now < limit:
            await trio.sleep(1.0)
            why = self._differ()
        if why is not None:
            self.violate(f"the sites stay different: {why}")
        for cluster in self.sites.values():
            violations = checks.tree(cluster) + checks.replicas(cluster)
            violations += stored.missing_fragments(cluster, checks.leaders(cluster))
            self.report.violations += [f"{cluster.title}: {violation}" for violation in violations]
            self.report.violations += cluster.watch.violations
        self.report.violations += self.trace.alarms

    def _differ(self) -> str | None:
        """Describe a difference in the sites' replicated metadata records; None if they agree."""
        roles = [getattr(self._site_state(c), "role", None) for c in self.sites.values()]
        if sorted(map(str, roles)) != [SiteRole.FOLLOWS, SiteRole.WRITES]:
            return f"the roles are {roles}"
        first, other = (
            {shard: group.state for shard, group in checks.leaders(cluster).items()}
            for cluster in self.sites.values()
        )
        if first.keys() != other.keys() or len(first) < self.sites[A].shape.shards:
            return "a shard has no leader"
        for shard, state in first.items():
            if read.totals(state).locks or read.totals(other[shard]).locks:
                return f"shard {shard} has an unfinished transaction"  # a writer's last rename
            ours, theirs = _shared(state), _shared(other[shard])
            if ours != theirs:
                keys = [k for k in ours.keys() | theirs.keys() if ours.get(k) != theirs.get(k)]
                return f"shard {shard} in {len(keys)} records, {min(keys)!r}"
            # A new primary finds the orphans of the previous one only at its reaper's next scans.
            inodes = (INODE.decode(value) for key, value in ours.items() if key[:1] == b"i")
            if any(stat.S_ISDIR(inode.mode) and not inode.nlink for inode in inodes):
                return f"shard {shard} has not reclaimed a removed directory"
        return None


def _shared(state: Any) -> dict[bytes, bytes]:
    """Return the metadata records that are identical at both sites, which excludes extent lists.

    Extent pages hold site-specific locations.
    """
    return {
        key: value
        for key, value in state.scan(b"\0", b"\xff")
        if key[0] in secondary.SHARED and key[:1] not in (b"e", b"m") and key[:2] != b"he"
    }
