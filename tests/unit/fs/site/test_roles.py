"""Changes of roles that are interrupted anywhere: typed again they end, and nothing is lost.

Two sites in memory with the product's own record, source, follower and takeover. A site's data is a
list of what was written; its shards are one, which takes changes or not. The nth step fails, before
or after it took effect, for every n there is.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from cfs.core.api import admin
from cfs.core.api.site import Yield
from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands as shard_commands
from cfs.core.root import records
from cfs.core.root.sites import SECRET_FOLLOWS, SetSite, SiteRecord, SiteRole, set_site
from cfs.fs.site.failback import Failback
from cfs.fs.site.follower import Follower
from cfs.fs.site.source import Source
from cfs.fs.site.standing import Standing
from cfs.fs.site.takeover import Takeover


class Faults:
    """Fails one step."""

    def __init__(self) -> None:
        self.count = 0
        self.at = 0
        self.after = False

    async def step(self, act: Callable[[], Any]) -> Any:
        self.count += 1
        await trio.lowlevel.checkpoint()
        if self.count == self.at and not self.after:
            raise Unavailable("not done")
        found = act()
        if self.count == self.at and self.after:
            raise Unavailable("done, and the answer is lost")
        return found


class StartedJobs:
    """Starts a job if its kind lets it; nobody runs it."""

    kind: Any

    def __init__(self) -> None:
        self.started: list[dict[str, Any]] = []

    def active(self, _kind: str) -> list[Any]:
        return []

    async def start(self, _kind: str, spec: dict[str, Any], **_about: Any) -> int:
        await trio.lowlevel.checkpoint()
        self.kind.check(spec)
        self.started.append(spec)
        return len(self.started)


class Site:
    """A site; also its root group's replica, its shards and its snapshots, as far as needed."""

    def __init__(self, name: str, faults: Faults) -> None:
        self.name, self.faults = name, faults
        self.state = MemoryStore()
        records.put_counters(self.state, records.Counters())
        self.data: list[str] = []
        self.writes = name == "a"
        self.moments: dict[int, list[str]] = {}
        self.other: Site
        standing = Standing(replica=self, shards=self, snapshots=self)  # type: ignore[arg-type]
        self.source = Source(
            replica=self, shards=self, snapshots=self, enrol=None, can_call=lambda _: True,
            connect=self.connect, standing=standing,
        )  # type: ignore[arg-type]  # fmt: skip
        self.follower = Copier(self, standing)
        self.kept: list[Any] = []
        conflicts = SimpleNamespace(keep=self.keep, known=lambda: self.kept)
        self.takeover = Takeover(
            replica=self, follower=self.follower, connect=self.connect, standing=standing,
            forget=None, administer=None, conflicts=conflicts,
            remember_settings=self.remember_settings,
        )  # type: ignore[arg-type]  # fmt: skip
        self.jobs = StartedJobs()
        self.failback = Failback(
            replica=self, connect=self.connect, snapshots=self, jobs=self.jobs, client=None,
            standing=standing, conflicts=conflicts, settings=None, take_keys=None,
        )  # type: ignore[arg-type]  # fmt: skip
        self.jobs.kind = self.failback.kind
        self.standing = standing

    def write(self, text: str) -> None:
        """Take a change, if this site's shards do."""
        if self.writes:
            self.data.append(text)

    async def keep(self, more: list[Any]) -> None:
        await trio.lowlevel.checkpoint()
        self.kept += more

    async def remember_settings(self, _term: int) -> None:
        await self.faults.step(lambda: None)

    # --- the replica

    async def propose(self, command: SetSite) -> int:
        return await self.faults.step(lambda: set_site(self.state, command))  # type: ignore[no-any-return]

    async def read(self) -> MemoryStore:
        await trio.lowlevel.checkpoint()
        return self.state

    def require(self) -> Any:
        return SimpleNamespace(term=1)

    def cluster(self) -> Any:
        return SimpleNamespace(name=self.name, shard_count=1)

    def now_ms(self) -> int:
        return int(trio.current_time() * 1000) + (0 if self.name == "a" else 5_000_000)

    # --- the shards and snapshots

    async def command(self, command: object, *, timeout_s: float) -> None:
        del timeout_s
        leads = isinstance(command, shard_commands.Lead)
        await self.faults.step(lambda: setattr(self, "writes", leads))

    async def repeat(self, _command: object, *, timeout_s: float) -> None:
        del timeout_s
        await self.faults.step(lambda: None)

    async def remember(self, number: int) -> None:
        await self.faults.step(lambda: self.moments.update({number: list(self.data)}))

    remember_held = remember

    async def hold_still(self, _number: int, act: Callable[[], Awaitable[None]]) -> None:
        await act()

    async def take(self, _name: str, **_about: Any) -> Any:
        return await self.faults.step(lambda: SimpleNamespace(epoch=7))

    # --- the link

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Any]:
        yield SimpleNamespace(ask=self.ask)

    async def ask(self, method: str, request: Any, **_: Any) -> Any:
        context: Any = SimpleNamespace(peer=SimpleNamespace(name=self.name))
        await self.faults.step(lambda: None)
        handlers = {**self.other.source.handlers, **self.other.takeover.handlers}
        answer = await handlers[method](context, request, None)
        return await self.faults.step(lambda: answer)

    async def look(self) -> None:
        """Do one pass of a site that follows, and what one that writes does about the other."""
        with suppress(CfsError):
            async with self.connect() as link:
                known = self.standing.known
                if known is not None and known.role == SiteRole.WRITES:
                    await self.standing.open()
                    self.source._sure = True
                    with trio.move_on_after(1):
                        await self.source._compare(link, known)
                else:
                    await self.follower.pass_over(link, await link.ask("site.state", None))


class Copier(Follower):
    """A follower to which data comes as a whole."""

    def __init__(self, site: Site, standing: Standing) -> None:
        worker = SimpleNamespace(state="", progress="", last_error="")
        super().__init__(
            replica=site, shards=None, all_shards=None, vault=None, connect=None, data=None,
            worker=worker, invite=None, standing=standing, room=lambda: None,
        )  # type: ignore[arg-type]  # fmt: skip
        self._site = site
        self._staged: dict[int, list[str]] = {}

    async def _nothing(self, *_: Any) -> None:
        await trio.lowlevel.checkpoint()

    _garbage_rests = _fits = _keys = _mirror = _nothing  # type: ignore[assignment]

    async def _stage_all(self, _link: Any, taken: Any, _since: int) -> Any:
        self._staged[taken.number] = await self._site.faults.step(
            lambda: list(self._site.other.moments[taken.number])
        )
        return SimpleNamespace(records=0, carried=0)

    async def finish(self) -> SiteRecord:
        known = self._known()
        if known.showing:
            self._site.data = list(self._staged[known.showing])
            shown = SiteRecord(
                role=known.role, peer=known.peer, term=known.term, moment=known.showing,
                moment_ms=known.moment_ms, handed=known.handed,
            )  # fmt: skip
            return await self._standing.change(known, shown)
        return known


async def pair(faults: Faults) -> tuple[Site, Site]:
    """Make two sites, of which b follows a and has what a has."""
    a, b = Site("a", faults), Site("b", faults)
    a.other, b.other = b, a
    records.put_secret(b.state, SECRET_FOLLOWS, b"a")
    await b.standing.change(None, SiteRecord(role=SiteRole.FOLLOWS, peer="a"))
    for _ in range(2):
        a.write("before")
        await b.look()
    a.write("late")
    return a, b


async def settle(writer: Site, other: Site) -> None:
    """See that one writes and the other one comes to have the same."""
    for _ in range(4):
        await other.look()
        await writer.look()
    roles = [site.standing.known.role for site in (writer, other)]  # type: ignore[union-attr]
    assert roles == [SiteRole.WRITES, SiteRole.FOLLOWS]
    assert (writer.writes, other.writes) == (True, False)
    writer.write("after")
    await other.look()
    assert writer.data == other.data


async def take_over(site: Site, *, accept_loss: bool = False) -> None:
    request = admin.SiteFailover(site=site.name, accept_loss=accept_loss)
    await site.takeover.table[admin.SiteFailover](request, "")


async def type_failover(site: Site, *, accept_loss: bool = False) -> None:
    for _ in range(5):
        with suppress(CfsError):
            await take_over(site, accept_loss=accept_loss)
            return
        await trio.sleep(1)
    raise AssertionError(f"{site.name} does not take over: {site.standing.known}")


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize("ends", ["b", "a"])
@pytest.mark.parametrize("meanwhile", [False, True])
def test_interrupted_anywhere_it_is_finished_or_undone(
    after: bool,  # noqa: FBT001
    ends: str,
    meanwhile: bool,  # noqa: FBT001
) -> None:
    async def interrupted(at: int) -> bool:
        faults = Faults()
        a, b = await pair(faults)
        faults.count, faults.at, faults.after = 0, at, after
        with suppress(CfsError):
            await take_over(b)
        faults.at = 0
        if meanwhile:
            await a.look()
            await b.look()
        a.write("perhaps")
        written = set(a.data) | set(b.data)
        writer = b if ends == "b" else a
        await type_failover(writer)
        assert set(writer.data) >= written
        await settle(writer, writer.other)
        return faults.count >= at

    async def main() -> None:
        for at in itertools.count(1):
            if not await interrupted(at):
                assert at > 10
                return

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_what_was_handed_over_and_never_came_is_set_aside() -> None:
    async def main() -> None:
        faults = Faults()
        a, b = await pair(faults)
        bring = b.follower._stage_all
        passes = itertools.count()

        async def fails(*arguments: Any) -> Any:
            if next(passes):  # the first one is before the other site stops
                raise Unavailable("the link is gone")
            return await bring(*arguments)

        b.follower._stage_all = fails  # type: ignore[method-assign]
        a_ask, b_ask = a.ask, b.ask
        a.write("last")
        with pytest.raises(Refused, match="a did not hand over"):
            await take_over(b)
        assert not a.writes
        a.data.append("only at a")
        b.follower._stage_all = bring  # type: ignore[method-assign]

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        a.ask = b.ask = unreachable  # type: ignore[method-assign]
        await type_failover(b, accept_loss=True)
        a.ask, b.ask = a_ask, b_ask  # type: ignore[method-assign]
        await a.look()
        assert a.standing.known.role == SiteRole.ASIDE  # type: ignore[union-attr]
        assert a.data[-1] == "only at a"
        with pytest.raises(Refused, match="cfs failback"):
            await take_over(a)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def typed(asked: Site, command: str, /, **arguments: Any) -> str:
    """Type a command; give what it says when it is refused, or who writes by now."""
    table = {**asked.takeover.table, **asked.failback.table}
    request = admin.BY_NAME[f"site_{command}"].request
    try:
        found: Any = await table[request](request(**arguments), "")
    except Refused as error:
        return str(error)
    return found.said if command == "status" else str(getattr(found, "name", found))


def test_where_there_is_nothing_to_do_commands_say_so_and_leave_nothing() -> None:
    async def main() -> None:
        alone = Site("alone", Faults())
        assert "alone has no other site" in await typed(alone, "failover", site="alone")
        assert "alone has no other site" in await typed(alone, "failover", site="b")
        assert "alone has no other site" in await typed(alone, "failback")
        assert "it is the only one" in await typed(alone, "forget", site="b")
        assert await typed(alone, "status") == ""

        a, b = await pair(Faults())
        for site in (a, b):  # who writes already
            assert await typed(site, "failover", site="a") == "a"
            assert "a writes, as at first, and b follows" in await typed(site, "failback")
            assert "a and b are the two" in (await typed(site, "failover", site="c")).replace(
                "b and a", "a and b"
            )
        assert "a writes, not b" in await typed(b, "forget", site="a")
        assert not any(site.jobs.started for site in (alone, a, b))
        assert (a.writes, b.writes) == (True, False)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_either_site_can_be_asked() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        for asked, writer in ((a, b), (b, a), (a, b)):
            assert await typed(asked, "failover", site=writer.name) == writer.name
            await settle(writer, writer.other)
        for site in (a, b):
            assert await typed(site, "failback") == "JobId(id=1)"
        assert (a.jobs.started, b.jobs.started) == ([{"ask": True}], [{}])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_site_out_of_reach_is_named_with_what_to_type_there() -> None:
    async def main() -> None:
        a, b = await pair(Faults())

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        a.ask = b.ask = unreachable  # type: ignore[method-assign]
        said = await typed(a, "failover", site="b")
        assert said == "b cannot be asked from here (the link is down): run cfs failover b there"
        said = await typed(b, "failover", site="b")
        assert "a did not hand over (the link is down)" in said
        assert "--accept-loss" in said
        assert (a.writes, b.writes) == (True, False)
        await type_failover(b, accept_loss=True)
        assert "a cannot be asked from here (the link is down)" in await typed(b, "failback")
        assert not b.jobs.started

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_moment_that_is_half_shown_is_whole_before_a_site_writes() -> None:
    async def main() -> None:
        _, b = await pair(Faults())

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        b.ask = unreachable  # type: ignore[method-assign]
        known = b.standing.known
        assert known is not None
        b.follower._staged[9] = ["all of it"]
        await b.standing.change(known, msgspec.structs.replace(known, showing=9))
        await type_failover(b, accept_loss=True)
        assert b.data == ["all of it"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_takeover_counts_more_than_one_that_was_undone_before() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        await a.source.handlers["site.yield"](_by(b), Yield(term=2), b"")  # type: ignore[misc]
        await type_failover(a)
        await settle(a, b)
        a.ask = b.ask = _down  # type: ignore[method-assign]
        await type_failover(b, accept_loss=True)
        assert b.standing.known.term > a.standing.known.term  # type: ignore[union-attr]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def _by(site: Site) -> Any:
    return SimpleNamespace(peer=SimpleNamespace(name=site.name))


async def _down(*_: Any, **__: Any) -> Any:
    raise Unavailable("the link is down")
