"""Two sites: one follows the other while nodes, leaders and the link between them fail.

`python -m tests.sim --sites --seeds 1..20`. Each site is a whole cluster; `cfs.fs.root.sites` and the
link between them (`cfs.fs.node.site_link.linked`) run as in production. Not simulated: how a site gets
its identity at the other one, which lies below the transport port as TLS does.

Writers put numbered files into directories of several shards, one step after another, so what is
there at one moment is the first N of each writer: anything else is a mixture. These directories
share a stem, so failback takes them for one application. Checked are

* every look at the site that follows: one moment, whole, and not older than it says;
* a takeover with both sites up loses nothing, however often it is interrupted;
* one without the other site loses no more than was said; when that one comes back and `failback`
  has run, the promoted site's files are all there and none is replaced, each writer's directory of
  its own is merged, and the old primary's other files are in its snapshot and listed as set aside;
* at last both sites show the same, and each is whole by itself.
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
from cfs.core.meta import mirror
from cfs.core.meta.records import INODE
from cfs.core.root import commands
from cfs.core.root.sites import SiteRole, read_site
from cfs.fs.client.names import RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.membership.directory import Membership
from cfs.fs.meta.state.state import GroupState
from cfs.fs.node.process import Process
from cfs.fs.node.site_link import SiteLink, linked
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.set_aside import Entry, SetAside
from tests.sim import checks, stored
from tests.sim.cluster import Cluster, Shape
from tests.sim.homes import SimHome
from tests.sim.machine import Life, Machine, SimPorts
from tests.sim.network import Network, SimTransport
from tests.sim.trace import Trace
from tests.sim.versions import everywhere

if TYPE_CHECKING:
    from tests.sim.run import Options, Report

A, B = "a.", "b."
WAYS = 3
"""Directories that files go to, and as many that they come from."""
WRITERS = 2
SHARED = b"shared"
PERIOD_S = 1.0
SMALL, LARGE = 40, 90_000
FINAL_S = 240.0
PATIENCE_S = 150.0
"""For a change of roles, with faults."""
CLOCKS_APART_S = 1000.0


class Visitor(SimPorts):
    """The machine of a metadata node, as its process at the other site sees it."""

    def __init__(self, machine: Machine, life: Life, title: str, there: Cluster) -> None:
        super().__init__(machine, life)
        self.machine, self.title = machine, title
        self.home = SimHome(machine.files, f"{machine.name}/site")
        member = Membership(node_id=0, name=title, role="site", cluster_id=there.cluster_id)
        self.home.enrol(member, there.newest_map(), master_key=there.master_key)

    def network(self, counters: Any) -> SimTransport:
        made = super().network(counters)
        made.role, made.name = "site", self.title
        return made


class SimLinks:
    """In the place of `cfs.fs.node.site_link.SiteLinks`."""

    sites: dict[str, Cluster]

    def __init__(self, directory: Path, _vault: object) -> None:
        self._name = str(directory)

    async def enrol(self, replica: Any, token: str) -> None:
        """Both sites know each other from the start."""

    async def forget(self, replica: Any) -> None:
        """They go on doing so."""

    def known(self, _state: object) -> bool:
        return True

    @asynccontextmanager
    async def connect(self, _replica: Any) -> AsyncIterator[SiteLink]:
        here = self.sites[self._name[: len(A)]]
        there = self.sites[B if here.name == A else A]
        machine = here.machines[self._name]
        assert machine.life is not None
        ports = Visitor(machine, machine.life, here.title, there)
        async with linked(
            lambda handlers: Process(Path("-"), handlers=handlers, ports=ports)
        ) as link:
            yield link


class Writer:
    """One writer's steps, at whichever site it works; it survives its clients."""

    def __init__(self, run: SitesRun, site: str, number: int) -> None:
        self._run = run
        self.site = site
        self.name = f"{site[0]}{number}"
        self.done: list[float] = []
        """When each step was acknowledged."""
        self.stopped = False
        """The site takes no more changes."""
        self.shares = number in (0, WRITERS)
        """It replaces a file that another one replaces at the other site."""
        self.shared = 0
        """The last version that was acknowledged."""
        self.replaced: set[bytes] = set()
        """What it had in hand when it replaced the file: gone by its own will."""
        self.set_aside = False
        """A failback may leave its last steps out of the live tree; see `SitesRun._merged`."""

    def data(self, number: int) -> bytes:
        """Give what a file has."""
        size = LARGE if number % 5 == 0 else SMALL
        return random.Random(f"{self.name}/{number}").randbytes(size)

    async def work(self, files: Any) -> None:
        """Go on until told to stop, or refused."""
        while not self._run.over and not self.stopped:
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
            await trio.sleep(0.4 * self._run.chance.random())

    async def _step(self, files: Any, number: int) -> None:
        source, target = f"/way.from{number % WAYS}", f"/way.to{(number + 1) % WAYS}"
        name = f"{self.name}.{number}"
        if not await _there(files, f"{target}/{name}"):
            if not await _there(files, f"{source}/{name}.whole"):
                await files.write_file(f"{source}/{name}", self.data(number), sync=True)
                parent = (await files.walk(source)).ino
                await files.rename(parent, name.encode(), parent, f"{name}.whole".encode())
            old, new = (await files.walk(source)).ino, (await files.walk(target)).ino
            await files.rename(old, f"{name}.whole".encode(), new, name.encode())
        await files.make_directories(f"/own-{self.name}")
        await files.write_file(f"/own-{self.name}/{number}", b"%d" % number, sync=True)
        if number % 3 == 0:  # what it had before is garbage, perhaps before it went over
            await files.write_file(f"/churn.{self.name}", self.data(5 * number), sync=True)
        await files.sync()

    async def _share(self, files: Any, number: int) -> None:
        new = f".{self.name}.new"
        if await _there(files, f"/{new}"):
            self.replaced.add(await files.read_file(f"/{new}"))
        await files.write_file(f"/{new}", f"{self.name} {number}".encode(), sync=True)
        flags = RENAME_EXCHANGE if await _there(files, f"/{SHARED.decode()}") else RENAME_NOREPLACE
        await files.rename(ROOT_INO, new.encode(), ROOT_INO, SHARED, flags)
        await files.sync()


async def _there(files: Any, path: str) -> bool:
    try:
        await files.walk(path)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


class SitesRun:
    """The acts of a run; see `tests.sim.run.Run`."""

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.seed = seed = f"{options.seed}/sites"
        self.report, self.clock, self.trace = report, clock, trace
        self.chance = chance = random.Random(seed)
        network = Network(clock, random.Random(f"{seed}/network"), trace)
        shards = chance.choice((1, 2, 3))
        self.calm = options.schedule == []
        self.sites: dict[str, Cluster] = {}
        for name, profile in (
            (A, Profile(2, 1)),
            (B, chance.choice((Profile(2, 1), Profile(1, 1)))),
        ):
            shape = Shape(shards=shards, profile=profile, groups=4, storages=profile.total + 1)
            self.sites[name] = Cluster(
                seed=seed + name, shape=shape, clock=clock, trace=trace, name=name,
                network=network, follows=self.sites.get(A),
            )  # fmt: skip
        skew = chance.choice((0.0, -1.0, 1.0)) * CLOCKS_APART_S
        self.sites[B].clocks_off_ns = int(skew * 1e9)
        self.network = network
        SimLinks.sites = self.sites
        everywhere("cfs.fs.node.meta_node", SiteLinks=SimLinks)
        self._compare_moments()
        self.over = False
        self.writers = [Writer(self, A, n) for n in range(WRITERS)]
        self.last_look: dict[str, int] = {}
        self.cut = 0

    def _compare_moments(self) -> None:
        """See that what a site shows is what the other one had when it drew the line."""
        marked: dict[tuple[int, int], dict[bytes, bytes]] = {}
        mark, finish = GroupState.mark, Follower.finish

        def remember(state: GroupState, number: int) -> None:
            mark(state, number)
            marked[state.group, number] = _shared(state)

        async def compare(follower: Follower) -> Any:
            shown = follower._known().showing
            known = await finish(follower)
            if shown:
                title = follower._replica.cluster().name
                cluster = next(c for c in self.sites.values() if c.title == title)
                for shard, group in checks.leaders(cluster).items():
                    if _shared(group.state) != marked[group.group, shown]:
                        self.wrong(f"{title}: shard {shard} shows no moment {shown}")
            return known

        GroupState.mark = remember  # type: ignore[method-assign]
        Follower.finish = compare  # type: ignore[method-assign]

    def wrong(self, text: str) -> None:
        self.trace.line(f"VIOLATION {text}")
        self.report.violations.append(text)

    async def run(self) -> None:
        a, b = self.sites.values()
        async with trio.open_nursery() as nursery:
            await a.make(nursery)
            await self._raise(a)
            await self._prepare(a)
            await b.make(nursery)
            await b.operate(commands.Set(name="site_period_s", value=PERIOD_S))
            await a.operate(commands.Set(name="site_period_s", value=PERIOD_S))
            async with trio.open_nursery() as working:
                for writer in self.writers:
                    working.start_soon(self._write, writer)
                async with trio.open_nursery() as failing:
                    failing.start_soon(self._look, B)
                    if not self.calm:
                        failing.start_soon(self._fail)
                    await self._until_followed(b)
                    await trio.sleep(5 * self.chance.random())
                    act = self.chance.choice((self._in_order, self._in_order, self._alone))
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

    async def _raise(self, cluster: Cluster) -> None:
        with trio.fail_after(PATIENCE_S):
            while True:
                with contextlib.suppress(CfsError):
                    if (await cluster.operator.command("upgrade_finish"))["level"] > 1:
                        return
                await trio.sleep(0.5)

    async def _prepare(self, cluster: Cluster) -> None:
        async def work(files: Any, _life: Any) -> None:
            for number in range(WAYS):
                await files.make_directories(f"/way.from{number}")
                await files.make_directories(f"/way.to{number}")
            await files.close()

        await cluster.client(cluster.new_client(f"{cluster.name}first"), work)

    async def _write(self, writer: Writer) -> None:
        """Have a writer work, in one client after another."""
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

    # --- looking

    async def _until_followed(self, cluster: Cluster) -> None:
        with trio.move_on_after(PATIENCE_S):
            while True:
                known = self._standing(cluster)
                if known is not None and known.moment:
                    return
                await trio.sleep(0.3)
        self.wrong(f"{cluster.title} has nothing whole after {PATIENCE_S} s")

    def _standing(self, cluster: Cluster) -> Any:
        root = cluster.root()
        return None if root is None else read_site(root.state)

    async def _look(self, site: str) -> None:
        """Look at the following site again and again, as a client of it."""
        cluster = self.sites[site]
        machine = cluster.new_client(f"{site}looker")

        async def work(files: Any, _life: Any) -> None:
            while True:
                before = self._standing(cluster)
                if before is not None and before.role == SiteRole.FOLLOWS and before.moment:
                    root = cluster.root()
                    at, age_s = self.clock.now, (root.now_ms() - before.moment_ms) / 1000
                    seen = await self._seen(files)
                    if self._standing(cluster) == before and not before.showing:
                        self.trace.counts["looks at a moment"] += 1
                        self._judge(f"{cluster.title} at a look", seen, at - age_s)
                await trio.sleep(0.5 * self.chance.random())

        while True:
            await cluster.client(machine, work)
            machine.failures.clear()
            await trio.sleep(0.3)

    async def _seen(self, files: Any, top: str = "") -> dict[str, set[int]]:
        """Give the numbers of each writer's files that have arrived, and see that all are whole."""
        seen: dict[str, set[int]] = defaultdict(set)
        whole: set[str] = set()
        for way in range(WAYS):
            for entry in await files.list_directory(f"{top}/way.to{way}"):
                name = entry.name.decode()
                writer, number = name.split(".")[:2]
                if name in whole:
                    self.wrong(f"{name} is there twice")
                whole.add(name)
                seen[writer].add(int(number))
                if self.chance.random() < 0.2:
                    await self._read(files, f"{top}/way.to{way}/{name}", writer, int(number))
        for way in range(WAYS):
            for entry in await files.list_directory(f"{top}/way.from{way}"):
                name = entry.name.decode().removesuffix(".whole")
                if name in whole:
                    self.wrong(f"{name} is at both ends of its way")
        return seen

    async def _read(self, files: Any, path: str, writer: str, number: int) -> None:
        try:
            data = await files.read_file(path)
        except FsError as error:
            if error.errno != errno.ENOENT:  # the next moment is shown by now
                raise
            return
        wanted = next(w for w in self.writers if w.name == writer).data(number)
        if data != wanted:
            self.wrong(f"{path} has {len(data)} bytes that are not its {len(wanted)}")

    def _judge(self, where: str, seen: dict[str, set[int]], until: float) -> None:
        """Compare with what was acknowledged before `until`."""
        for writer in self.writers:
            numbers = seen[writer.name]
            if numbers != set(range(1, len(numbers) + 1)):
                self.wrong(f"{where}: a mixture: of {writer.name} there is {sorted(numbers)}")
            owed = sum(at < until for at in writer.done)
            if len(numbers) < owed and not writer.set_aside:
                self.wrong(f"{where}: {writer.name} has {len(numbers)} files, {owed} are owed")

    # --- what fails

    async def _fail(self) -> None:
        """Break something, let it heal, again and again."""
        chance = random.Random(f"{self.seed}/faults")
        while True:
            await trio.sleep(3 * chance.random())
            cluster = chance.choice(list(self.sites.values()))
            kind = chance.choice(("leader", "kill", "power", "link", "hand"))
            self.trace.line(f"fault {kind} at {cluster.title}")
            self.trace.counts[f"fault {kind}"] += 1
            if kind == "link":
                await self._without_link(4 * chance.random())
                continue
            leading = [m for m in cluster.metas() if m.node and m.node.office.replica.leads]
            some = [*cluster.metas(), *cluster.storages()] if kind in ("kill", "power") else leading
            machine = chance.choice(some or cluster.metas())
            if kind == "hand" and machine.node is not None:
                with trio.move_on_after(3):
                    await machine.node.office.hand_over()
            elif kind == "power":
                machine.cut_power(None)
            else:
                machine.kill()
            with trio.move_on_after(60):
                while cluster.lacks() is not None:  # noqa: ASYNC110 - the state of many
                    await trio.sleep(0.3)

    @asynccontextmanager
    async def _apart(self) -> AsyncIterator[None]:
        ways = [(one, other) for one in self._names(A) for other in self._names(B)]
        for one, other in ways:
            self.network.block(one, other)
            self.network.block(other, one)
        try:
            yield
        finally:
            for one, other in ways:
                self.network.unblock(one, other)
                self.network.unblock(other, one)

    def _names(self, site: str) -> list[str]:
        cluster = self.sites[site]
        return [m.name for m in (*cluster.metas(), *cluster.storages())]

    async def _without_link(self, seconds: float) -> None:
        async with self._apart():
            await trio.sleep(seconds)

    def _heal(self) -> None:
        for cluster in self.sites.values():
            cluster.held_down.clear()

    # --- changes of roles

    async def _takes_over(self, site: str, **arguments: Any) -> dict[str, Any] | None:
        """Type `cfs failover` until it works."""
        cluster = self.sites[site]
        with trio.move_on_after(PATIENCE_S):
            while True:
                try:
                    return await cluster.operator.command(
                        "site_failover", site=cluster.title, **arguments
                    )
                except CfsError as error:
                    self.trace.line(f"failover: {error}")
                await trio.sleep(1.0)
        self.wrong(f"{cluster.title} does not take over: {self._standing(cluster)}")
        return None

    async def _in_order(self, failing: trio.Nursery) -> None:
        """Change over and back while things fail; sometimes the operator changes his mind."""
        for site, other in ((B, A), (A, B), (B, A))[: self.chance.choice((1, 2, 3))]:
            if self.chance.random() < 0.3:
                cluster = self.sites[site]
                with trio.move_on_after(2 * self.chance.random()), contextlib.suppress(CfsError):
                    await cluster.operator.command("site_failover", site=cluster.title)
                self.trace.counts["takeovers given up"] += 1
                if self.chance.random() < 0.5:
                    site, other = other, site  # noqa: PLW2901 - he wants the first one to write
            await self._takes_over(site)
            await self._found(site, "after a takeover in order", self.clock.now)
            for writer in list(self.writers):
                if writer.site != site and writer.stopped:
                    break
            self.writers.append(Writer(self, site, len(self.writers)))
            failing.start_soon(self._write, self.writers[-1])
            await trio.sleep(4 * self.chance.random())

    async def _merged(self, files: Any, seen: dict[str, set[int]], until: float) -> None:
        """Hold the result of a failback against what each writer was told is durable."""
        listed = [one for aside in await SetAside.all(files) for one in await aside.entries()]
        paths = {one.path.decode(): one.beside for one in listed}
        self.trace.counts["changes set aside"] += len(listed)
        names = [entry.name.decode() for entry in await files.list_directory("/.snapshots")]
        old = [name for name in names if name.endswith(self.sites[A].title)]
        if len(names) != (3 if old else 0):
            self.wrong(f"the snapshots after failback are {names}")
        kept = await self._seen(files, f"/.snapshots/{old[0]}") if old else seen
        for writer in self.writers:
            for number in range(1, sum(at < until for at in writer.done) + 1):
                if not await _there(files, f"/own-{writer.name}/{number}"):
                    self.wrong(f"/own-{writer.name}/{number} cannot mix, and is not merged")
                path = f"/way.to{(number + 1) % WAYS}/{writer.name}.{number}"
                if writer.site == A and number not in kept[writer.name]:
                    self.wrong(f"{path} is not in the old primary's snapshot")
                if writer.site == A and number not in seen[writer.name]:
                    if path not in paths:
                        self.wrong(f"{path} is neither merged nor listed")
                    elif await files.read_file(paths[path]) != writer.data(number):
                        self.wrong(f"{path} is set aside with other bytes")
            if writer.site == B and writer.shared:
                live = await files.read_file(f"/{SHARED.decode()}")
                if not live.startswith(writer.name.encode()):
                    self.wrong(f"{live!r} has replaced the promoted site's version")
        await self._both(files, listed)

    async def _both(self, files: Any, listed: list[Entry]) -> None:
        """See that both sites' last versions of the shared file are there."""
        names = [e.name.decode() for e in await files.list_directory("/")]
        some = [f"/{n}" for n in names if n.startswith(SHARED.decode()) or ".new" in n]
        some += [one.beside for one in listed if one.path == b"/" + SHARED or b".new" in one.path]
        found = [await files.read_file(path) for path in some]
        found += set().union(*(writer.replaced for writer in self.writers))
        for writer in self.writers:
            versions = [f"{writer.name} {writer.shared + more}".encode() for more in (0, 1)]
            if writer.shared and not set(versions) & set(found):
                self.wrong(f"{versions[0]!r} is lost: there is {found}")

    async def _found(self, site: str, when: str, until: float, *, merged: bool = False) -> None:
        """Have a new client look at a site that writes."""
        cluster = self.sites[site]
        machine = cluster.new_client(f"{site}finder{self.clock.now:.0f}")
        looked = []

        async def work(files: Any, _life: Any) -> None:
            seen = await self._seen(files)
            if merged:
                await self._merged(files, seen, until)
            looked.append(1)
            self._judge(f"{cluster.title} {when}", seen, until)

        with trio.move_on_after(PATIENCE_S):
            while not looked:
                await cluster.client(machine, work)
                machine.failures.clear()
                await trio.sleep(0.2)
            return
        self.wrong(f"{cluster.title} {when}: nobody can look")

    async def _alone(self, failing: trio.Nursery) -> None:
        """Take over without the other site, whose writers go on; then have it back."""
        async with self._apart():
            await trio.sleep(3 * self.chance.random())
            began = self.clock.now
            found = await self._takes_over(B, accept_loss=True)
            if found is None:
                return
            if found["lost_ms"]:
                await self._found(B, "without the other", began - found["lost_ms"] / 1000)
            self.writers.append(Writer(self, B, len(self.writers)))
            failing.start_soon(self._write, self.writers[-1])
            await trio.sleep(5 * self.chance.random())
        with trio.move_on_after(PATIENCE_S):
            while True:
                known = self._standing(self.sites[A])
                if known is not None and known.role != SiteRole.WRITES:
                    break
                await trio.sleep(0.2)
        state = "not begun"
        for writer in self.writers:
            writer.set_aside = writer.site == A
        with trio.move_on_after(2 * PATIENCE_S):
            while (known := self._standing(self.sites[A])) is None or known.role != SiteRole.WRITES:
                state = await self._fails_back()
                await trio.sleep(1.0)
            await self._found(A, "after failback", self.clock.now, merged=True)
            return
        self.wrong(f"no failback: {state}; {known}")

    async def _fails_back(self) -> str:
        """Type `cfs failback` at either site, and wait; give the job's state."""
        operator = self.chance.choice(list(self.sites.values())).operator
        try:
            if self.chance.random() < 0.3:
                await operator.follow((await operator.command("site_failback", dry_run=True))["id"])
            number = (await operator.command("site_failback"))["id"]
        except CfsError as error:
            return str(error)
        state = await operator.follow(number)
        self.trace.counts[f"failback {state}"] += 1
        return state

    # --- at last

    async def _end(self) -> None:
        for cluster in self.sites.values():
            with contextlib.suppress(trio.TooSlowError):
                await cluster.whole(FINAL_S)
        why: str | None = "nothing yet"
        limit = self.clock.now + FINAL_S
        while why is not None and self.clock.now < limit:
            await trio.sleep(1.0)
            why = self._differ()
        if why is not None:
            self.wrong(f"the sites stay different: {why}")
        for cluster in self.sites.values():
            found = checks.tree(cluster) + checks.replicas(cluster)
            found += stored.lacking(cluster, checks.leaders(cluster))
            self.report.violations += [f"{cluster.title}: {each}" for each in found]
            self.report.violations += cluster.watch.violations
        self.report.violations += self.trace.alarms

    def _differ(self) -> str | None:
        """Say where the shards of both sites differ in what both should have."""
        roles = [getattr(self._standing(c), "role", None) for c in self.sites.values()]
        if sorted(map(str, roles)) != [SiteRole.FOLLOWS, SiteRole.WRITES]:
            return f"the roles are {roles}"
        one, other = (
            {shard: group.state for shard, group in checks.leaders(cluster).items()}
            for cluster in self.sites.values()
        )
        if one.keys() != other.keys() or len(one) < self.sites[A].shape.shards:
            return "a shard has no leader"
        for shard, state in one.items():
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
    """Give the records that both sites have as they are: pages say where chunks lie at one."""
    return {
        key: value
        for key, value in state.scan(b"\0", b"\xff")
        if key[0] in mirror.SHARED and key[:1] not in (b"e", b"m") and key[:2] != b"he"
    }
