"""A failover that is interrupted at any step completes when rerun, and loses no data.

Two in-memory sites use the real site record, source, follower and failover code. A site's data is a
list of writes, and it has one shard, which is writable or not. For every n, the nth step fails,
either before or after it takes effect.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.site import BecomeSecondary, Demote, Introduce
from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import CfsError, NoSpace, Refused, Retryable, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands as shard_commands
from cfs.core.root import records, restore_hold, rollback, sites
from cfs.core.root.commands import NoteRollback
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import SECRET_FOLLOWS, SITE_KEY, SetSite, SiteRecord, SiteRole, set_site
from cfs.core.times import FUTURE_MS
from cfs.fs.root.cluster.keys.rotation import check_no_keys_elsewhere
from cfs.fs.root.sites.failback import Failback, merge_obstacle
from cfs.fs.root.sites.failover import Failover
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.source import Source
from cfs.fs.root.sites.state import SiteState
from tests.unit.seeds import rare


class Faults:
    """Injects a failure into one chosen step of a site failover."""

    def __init__(self) -> None:
        self.count = 0
        self.at = 0
        self.after = False

    async def step(self, act: Callable[[], Any]) -> Any:
        self.count += 1
        await trio.lowlevel.checkpoint()
        if self.count == self.at and not self.after:
            raise Unavailable("not done")
        result = act()
        if self.count == self.at and self.after:
            raise Unavailable("done, and the answer is lost")
        return result


class StartedJobs:
    """A fake job runner that validates and records jobs without running them."""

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
    """A fake cluster for site failover tests, including its Raft state, shards and snapshots."""

    def __init__(self, name: str, faults: Faults) -> None:
        self.name, self.faults = name, faults
        self.state = MemoryStore()
        records.put_counters(self.state, records.Counters())
        self.data: list[str] = []
        self.writes = name == "a"
        self.moments: dict[int, list[str]] = {}
        self.other: Site
        self.offset_ms = 0 if name == "a" else 5_000_000
        self.level, self.is_in_doubt = levels.newest(), False
        site_state = SiteState(replica=self, shards=self, snapshots=self)  # type: ignore[arg-type]
        self.source = Source(
            replica=self,
            shards=self,
            snapshots=self,
            enrol=None,
            can_call=lambda _: True,
            connect=self.connect,
            site_state=site_state,
        )  # type: ignore[arg-type]
        self.follower = Copier(self, site_state)
        self.kept: list[Any] = []
        conflicts = SimpleNamespace(keep=self.keep, known=lambda: self.kept)
        self.failover = Failover(
            replica=self,
            follower=self.follower,
            connect=self.connect,
            site_state=site_state,
            forget=trio.lowlevel.checkpoint,
            administer=self.revoke,
            conflicts=conflicts,
            remember_settings=self.remember_settings,
            repeat_review=None,
        )  # type: ignore[arg-type]
        self.jobs = StartedJobs()
        self.failback = Failback(
            replica=self,
            connect=self.connect,
            snapshots=self,
            jobs=self.jobs,
            client=None,
            site_state=site_state,
            conflicts=conflicts,
            settings=None,
            take_keys=None,
            administer=None,
            shards=None,
            meet=None,
        )  # type: ignore[arg-type]
        self.jobs.kind = self.failback.kind
        self.site_state = site_state

    def write(self, text: str) -> None:
        """Simulate a client write at a fake site, dropping it if the site is read-only."""
        if self.writes:
            self.data.append(text)

    async def keep(self, more: list[Any]) -> None:
        await trio.lowlevel.checkpoint()
        self.kept += more

    async def remember_settings(self, _term: int) -> None:
        await self.faults.step(lambda: None)

    async def revoke(self, request: admin.Revoke) -> None:
        record = records.CertificateRecord(
            serial=1, role=request.role, name=request.name, node_id=0, expires_ms=0, revoked=True
        )
        await self.faults.step(lambda: records.put_certificate(self.state, record))

    # --- the replica

    def may_be_behind(self) -> bool:
        return self.is_in_doubt

    async def note(self, _event: object) -> None:
        await trio.lowlevel.checkpoint()

    async def propose(self, command: SetSite | NoteRollback) -> int:
        if isinstance(command, NoteRollback):
            return rollback.note(self.state, command)
        return await self.faults.step(lambda: set_site(self.state, command))  # type: ignore[no-any-return]

    async def read(self) -> MemoryStore:
        await trio.lowlevel.checkpoint()
        return self.state

    def require(self) -> Any:
        return SimpleNamespace(term=1, level=self.level)

    def cluster(self) -> Any:
        return SimpleNamespace(name=self.name, shard_count=1)

    def now_ms(self) -> int:
        return int(trio.current_time() * 1000) + self.offset_ms

    # --- the shards and snapshots

    async def command(self, command: object, *, timeout_s: float) -> None:
        del timeout_s
        leads = isinstance(command, shard_commands.Lead)
        await self.faults.step(lambda: setattr(self, "writes", leads))

    async def repeat(self, _command: object, *, timeout_s: float) -> None:
        del timeout_s
        await self.faults.step(lambda: None)

    async def mark_recovery_point(self, number: int) -> None:
        await self.faults.step(lambda: self.moments.update({number: list(self.data)}))

    mark_while_frozen = mark_recovery_point

    async def while_frozen(
        self, _number: int, act: Callable[[], Awaitable[None]], **_: bool
    ) -> None:
        await act()

    async def take(self, _name: str, **_about: Any) -> Any:
        return await self.faults.step(lambda: SimpleNamespace(epoch=7))

    # --- the link

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Any]:
        yield SimpleNamespace(call=self.call, map=SimpleNamespace(classes=()))

    async def call(self, method: str, request: Any, **_: Any) -> Any:
        context: Any = SimpleNamespace(peer=SimpleNamespace(name=self.name, serial=1))
        await self.faults.step(lambda: None)
        handlers = {**self.other.source.handlers, **self.other.failover.handlers}
        answer = await handlers[method](context, request, None)
        return await self.faults.step(lambda: answer)

    async def poll(self) -> None:
        """Run one replication pass on a secondary, or one split-brain check on a primary."""
        with suppress(CfsError):
            async with self.connect() as link:
                record = self.site_state.record
                if record is not None and record.role == SiteRole.WRITES:
                    await self.site_state.open()
                    self.source._shards_open = True
                    with trio.move_on_after(1):
                        await self.source._compare(link, record)
                else:
                    await self.follower.replicate_once(link, await link.call("site.state", None))


class Copier(Follower):
    """A fake site replicator that copies all of the primary's data in one step."""

    def __init__(self, site: Site, site_state: SiteState) -> None:
        worker = SimpleNamespace(state="", progress="", last_error="")
        super().__init__(
            replica=site,
            shards=None,
            all_shards=None,
            vault=None,
            connect=None,
            data=None,
            worker=worker,
            invite=None,
            site_state=site_state,
            capacity=lambda: None,
            locator=None,
            missing=AsyncMock(),
        )  # type: ignore[arg-type]
        self._site = site
        self._staged: dict[int, list[str]] = {}

    async def _nothing(self, *_: Any) -> None:
        await trio.lowlevel.checkpoint()

    def _remote(self, _link: Any) -> Any:
        return None

    _wait_for_collector = _fits = _keys = _mirror = _nothing  # type: ignore[assignment]

    async def _stage_all(self, _link: Any, taken: Any, _since: int) -> Any:
        self._staged[taken.number] = await self._site.faults.step(
            lambda: list(self._site.other.moments[taken.number])
        )
        return SimpleNamespace(records=0, carried=0)

    async def finish(self) -> SiteRecord:
        record = self._require_secondary()
        if record.showing:
            self._site.data = list(self._staged[record.showing])
            shown = SiteRecord(
                role=record.role,
                peer=record.peer,
                term=record.term,
                moment=record.showing,
                moment_ms=record.moment_ms,
                handed=record.handed,
                recorded_term=record.recorded_term,
            )
            return await self._site_state.change(record, shown)
        return record


async def pair(faults: Faults, level: int = 0) -> tuple[Site, Site]:
    """Create fake primary and secondary sites, with one write not yet replicated."""
    a, b = Site("a", faults), Site("b", faults)
    a.other, b.other = b, a
    a.level = b.level = level or levels.newest()
    records.put_secret(b.state, SECRET_FOLLOWS, b"a")
    await b.site_state.change(None, SiteRecord(role=SiteRole.FOLLOWS, peer="a"))
    for _ in range(2):
        a.write("before")
        await b.poll()
    a.write("late")
    return a, b


async def settle(primary: Site, other: Site) -> None:
    """Assert that `primary` is the primary and that the other site catches up with it."""
    for _ in range(4):
        await other.poll()
        await primary.poll()
    roles = [site.site_state.record.role for site in (primary, other)]  # type: ignore[union-attr]
    assert roles == [SiteRole.WRITES, SiteRole.FOLLOWS]
    assert (primary.writes, other.writes) == (True, False)
    primary.write("after")
    await other.poll()
    assert primary.data == other.data


async def take_over(site: Site, *, accept_loss: bool = False) -> None:
    request = admin.SiteFailover(site=site.name, accept_loss=accept_loss)
    await site.failover.table[admin.SiteFailover](request, "")


async def retry_failover(site: Site, *, accept_loss: bool = False) -> None:
    for _ in range(5):
        with suppress(CfsError):
            await take_over(site, accept_loss=accept_loss)
            return
        await trio.sleep(1)
    raise AssertionError(f"{site.name} does not take over: {site.site_state.record}")


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize("ends", ["b", "a"])
@pytest.mark.parametrize("meanwhile", [True, *rare(False)])
def test_an_interrupted_failover_can_be_finished_or_undone(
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
            await a.poll()
            await b.poll()
        a.write("perhaps")
        written = set(a.data) | set(b.data)
        primary = b if ends == "b" else a
        await retry_failover(primary)
        assert set(primary.data) >= written
        await settle(primary, primary.other)
        return faults.count >= at

    async def main() -> None:
        for at in itertools.count(1):
            if not await interrupted(at):
                assert at > 10
                return

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("delay", range(12))
def test_a_request_in_flight_does_not_bring_a_forgotten_site_back(delay) -> None:
    async def forget(site):
        for _ in range(delay):
            await trio.lowlevel.checkpoint()
        handler = site.failover.table[admin.SiteForget]
        try:
            await handler(admin.SiteForget(site="b"), "")
        except Retryable:  # the caller sends the request again
            await handler(admin.SiteForget(site="b"), "")

    async def main() -> None:
        a, b = await pair(Faults())
        a.write("new")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(forget, a)
            for _ in range(5):
                await b.poll()
        assert a.site_state.record is None

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_watch_for_split_brain_forgets_an_outage_that_has_ended() -> None:
    async def main() -> None:
        a, _ = await pair(Faults())
        a.call = AsyncMock(side_effect=Unavailable("the link is down"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.source.watch)
            await trio.sleep(30)
            assert a.source.worker.status("a").failing_s
            del a.call
            await trio.sleep(30)
            assert not a.source.worker.last_error
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_restored_primary_neither_replicates_nor_hands_over() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        a.write("newer")
        await b.poll()
        a.data.remove("newer")
        restore_hold.begin(a.state, 1)
        await b.poll()
        with pytest.raises(Refused, match="cfs admin release"):
            await take_over(b)
        await take_over(b, accept_loss=True)
        assert "newer" in b.data
        assert (restore_hold.is_rolled_back(a.state), restore_hold.is_rolled_back(b.state)) == (
            True,
            False,
        )

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def reverted_pair(level: int = 0) -> tuple[Site, Site]:
    """Return two sites whose primary has gone back to before the secondary's last write."""
    a, b = await pair(Faults(), level)
    earlier, data = dict(a.state.scan(b"", b"\xff")), list(a.data)
    await trio.sleep(1)
    a.write("lost")
    await b.poll()
    for key, value in earlier.items():
        a.state.put(key, value)
    a.data = data
    await trio.sleep(1)
    return a, b


def run(story: Callable[[], Awaitable[None]]) -> None:
    trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("finder", ["pass", "watch", "failover", "unfinished", "unpaired"])
def test_a_secondary_that_is_ahead_puts_its_primary_on_hold(finder) -> None:
    async def story() -> None:
        a, b = await reverted_pair()
        if finder == "unfinished":  # it has the keys and rights of a point that it does not show
            shown = b.site_state.record
            await b.site_state.change(shown, replace(shown, moment=a.site_state.record.moment))
        elif finder == "unpaired":
            a.state.delete(sites.SITE_KEY)
        with suppress(Refused):
            await {"watch": a.poll, "failover": lambda: take_over(b)}.get(finder, b.poll)()
        assert restore_hold.is_held(a.state)
        await b.poll()
        assert ("lost" in b.data, b.writes) == (True, False)
        release(a)
        await settle(a, b)
        assert not restore_hold.is_held(a.state)

    run(story)


def release(site: Site) -> None:
    number = restore_hold.read(site.state).number
    restore_hold.release(site.state, restore_hold.ReleaseHold(number=number, now_ms=site.now_ms()))


def snapshot_of(site: Site) -> Callable[[], None]:
    """Return a function that reverts a site to its present state."""
    saved = dict(site.state.scan(b"", b"\xff")), list(site.data), site.writes, site.level

    def revert() -> None:
        for key in dict(site.state.scan(b"", b"\xff")):
            site.state.delete(key)
        for key, value in saved[0].items():
            site.state.put(key, value)
        site.data, site.writes, site.level = list(saved[1]), *saved[2:]

    return revert


async def reverted_to(state: str) -> tuple[Site, Site]:
    """Return a site that has gone back to a state with no recorded point, and its secondary."""
    a, b = await pair(Faults(), levels.ISSUED_POINTS - 1 if state == "old level" else 0)
    await b.poll()
    record = a.site_state.record
    if state == "forgotten":
        await a.site_state.change(record, SiteRecord(role=SiteRole.WRITES, peer=""))
    elif state == "released":
        restore_hold.begin(a.state, a.now_ms())
        release(a)
    elif state in ("promoted", "secondary"):
        a, b = b, a
    if state == "promoted":
        await take_over(a)
    revert = snapshot_of(a)
    if state == "forgotten":
        await a.site_state.change(None, record)
    await take_over(a)
    a.level = b.level = levels.newest()
    a.write("lost")
    for _ in range(2):
        await trio.sleep(1)
        await b.poll()
    revert()
    await trio.sleep(1)
    return a, b


@pytest.mark.parametrize("finder", ["pass", "watch", "failover"])
@pytest.mark.parametrize("state", ["promoted", "old level", "forgotten", "released", "secondary"])
def test_a_primary_that_has_lost_its_record_of_points_goes_on_hold(state, finder) -> None:
    async def story() -> None:
        a, b = await reverted_to(state)
        if state == "secondary":
            a.call = _down
            await take_over(a, accept_loss=True)
            del a.call
        if finder == "watch" and state != "forgotten":
            await a.poll()
        else:
            with suppress(Refused):
                await (take_over(b) if finder == "failover" else b.poll())
        assert restore_hold.is_held(a.state)
        await b.poll()
        assert ("lost" in b.data, b.writes) == (True, False)
        release(a)
        await settle(a, b)
        assert not restore_hold.is_held(a.state)

    run(story)


@pytest.mark.parametrize("shown", [0, 5])
def test_a_primary_that_does_not_know_its_secondary_goes_on_hold_before_it_enrols(shown) -> None:
    async def story() -> None:
        a, b = await reverted_to("forgotten")
        a.source._enrol = AsyncMock(side_effect=Refused("a site named a is a member already"))
        with pytest.raises(Refused, match="a member already"):
            await b.call("site.introduce", Introduce(invitation="", shown=shown))
        assert restore_hold.is_held(a.state) == bool(shown)
        assert (await a.failover._status(admin.SiteStatus(), "")).peer == ("b" if shown else "")

    run(story)


def as_release_1_2(site: Site) -> None:
    """Make a site describe itself without the fields that came after 1.2.0."""
    describe = site.source.handlers["site.state"]

    async def older(*arguments: Any) -> Any:
        state = await describe(*arguments)
        return replace(state, issued=0, recorded_term=0, handed=None, notices_reverts=False)

    site.source.handlers = {**site.source.handlers, "site.state": older}


@pytest.mark.old_level
@pytest.mark.parametrize("is_reverted", [False, True])
def test_a_secondary_asks_nothing_of_a_primary_that_is_back_at_an_old_release(is_reverted) -> None:
    async def story() -> None:
        a, b = await (reverted_to("old level") if is_reverted else pair(Faults(), 13))
        as_release_1_2(a)
        if not is_reverted:
            b.level = levels.newest()
            await settle(a, b)
            await take_over(b)
            return
        await b.poll()
        with pytest.raises(Refused, match="a has gone back to before its upgrade"):
            await take_over(b)
        assert not restore_hold.is_held(a.state)  # as it would be if it had been asked
        await take_over(b, accept_loss=True)
        await a.poll()
        assert "lost" in b.data
        assert "--no-merge" in merge_obstacle(await b.call("site.state", None), b.site_state.record)

    run(story)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_primary_that_is_a_secondary_again_cannot_take_over_from_its_own_future(is_old) -> None:
    async def story() -> None:
        b, a = await reverted_to("secondary")
        advice = "b has gone back to before it became the primary.*run cfs failover a"
        handlers = a.source.handlers
        if is_old:
            as_release_1_2(a)
        for site in () if is_old else (a, b):
            async with site.connect() as link:
                with pytest.raises(Refused, match=advice):
                    await site.follower.replicate_once(link, await link.call("site.state", None))
        for accept_loss in (False, True):
            with pytest.raises(Refused, match=advice):
                await take_over(b, accept_loss=accept_loss)
        a.source.handlers = handlers
        await take_over(a)
        await a.poll()
        await settle(a, b)
        assert "lost" in b.data
        assert not restore_hold.is_rolled_back(a.state)

    run(story)


@pytest.mark.parametrize("ending", ["undone", "forced", "both undone"])
def test_an_unfinished_handover_is_not_taken_for_a_revert(ending) -> None:
    async def story() -> None:
        a, b = await pair(Faults())
        await trio.sleep(1)
        if ending == "both undone":  # a misses the promotion of b, and its handover
            await take_over(b)
            await a.call("site.yield", Demote(term=3))
            a.call = _down
            await take_over(a, accept_loss=True)
            del a.call
        else:
            await b.call("site.yield", Demote(term=2))
            for site in (a, b):
                async with site.connect() as link:
                    remote = await link.call("site.state", None)
                    with pytest.raises(Refused, match="a failover was interrupted"):
                        await site.follower.replicate_once(link, remote)
            await take_over(a)
        await a.poll()
        if ending == "forced":
            await b.site_state.promote(b.site_state.record, 4, alone=True)
            await a.poll()
            assert not merge_obstacle(await b.call("site.state", None), b.site_state.record)
        elif ending == "undone":
            await settle(a, b)
        assert not restore_hold.is_rolled_back(a.state)

    run(story)


@pytest.mark.parametrize("level", [levels.ISSUED_POINTS - 1, levels.newest()])
def test_a_reverted_primary_that_cannot_see_its_mirror_leaves_the_secondary_alone(level) -> None:
    async def story() -> None:
        a, b = await reverted_pair(level)
        a.is_in_doubt = True
        await a.poll()
        await b.poll()
        with pytest.raises(Refused, match="the metadata mirror may have later changes"):
            await take_over(b)
        with pytest.raises(Refused, match="a new volume or key waits"):
            check_no_keys_elsewhere(a)
        assert "lost" in b.data
        assert not restore_hold.is_held(a.state)  # a restore of the mirror may still undo it

    run(story)


@pytest.mark.parametrize("jump_ms", [0, 10**9, -(10**6)])
def test_failovers_clocks_and_absent_mirrors_are_not_taken_for_a_revert(jump_ms) -> None:
    async def story() -> None:
        await trio.sleep(2000)
        a, b = await pair(Faults())
        for primary in (a, b, a):
            await take_over(primary)
            for change_ms in (jump_ms, -jump_ms):
                primary.offset_ms += change_ms
                await settle(primary, primary.other)
                primary.is_in_doubt = True
            primary.is_in_doubt = False
            assert primary.site_state.record.issued <= primary.now_ms() + FUTURE_MS
        assert not any(restore_hold.is_rolled_back(site.state) for site in (a, b))

    run(story)


@pytest.mark.parametrize("is_in_doubt", [False, True])
@pytest.mark.parametrize("is_reverted", [False, True])
def test_a_failback_merges_nothing_from_a_reverted_primary(is_reverted, is_in_doubt) -> None:
    async def story() -> None:
        a, b = await (reverted_pair() if is_reverted else pair(Faults()))
        a.is_in_doubt = is_in_doubt
        await b.site_state.promote(b.site_state.record, 2, alone=True)
        await a.poll()
        advice = "mirror" if is_in_doubt else "--no-merge"
        obstacle = merge_obstacle(await b.call("site.state", None), b.site_state.record)
        assert advice in obstacle if is_reverted else not obstacle

    run(story)


@pytest.mark.parametrize("accept_loss", [False, True])
@pytest.mark.parametrize("has_yielded", [False, True])
@pytest.mark.parametrize("cause", ["no space", "too few working disks"])
def test_a_failover_names_the_fault_of_the_secondary(cause, has_yielded, accept_loss) -> None:
    async def story() -> None:
        a, b = await pair(Faults())
        stage_all = b.follower._stage_all

        async def fail(*arguments: Any) -> Any:
            if has_yielded and a.writes:
                return await stage_all(*arguments)
            if cause == "no space":
                raise NoSpace("full")
            return await trio.sleep_forever()

        b.follower._stage_all, b.follower._lacks_disks = fail, lambda: True
        outcome = "a is read-only until" if has_yielded else "a is still the primary"
        refusal = pytest.raises(Refused, match=f"cannot fail over: b has {cause}.*; {outcome}")
        with trio.fail_after(60), nullcontext() if accept_loss else refusal:
            await take_over(b, accept_loss=accept_loss)
        assert (a.writes, b.writes) == (not has_yielded, accept_loss)

    run(story)


@pytest.mark.parametrize(("lacks_disks", "step"), [(True, 0), (True, 1), (False, 0)])
def test_only_a_pass_that_waits_for_a_disk_blames_the_disks(lacks_disks, step) -> None:
    async def story() -> None:
        a, b = await pair(Faults())

        async def copy(*_arguments: Any) -> None:
            while True:
                b.site_state.observed.received_bytes += step
                await trio.sleep(1)

        b.follower._stage_all, b.follower._lacks_disks = copy, lambda: lacks_disks
        with trio.move_on_after(60):
            await b.poll()
        await a.poll()
        observed = a.site_state.observed
        assert ("too few working disks" in observed.peer.trouble) == (lacks_disks and not step)
        assert observed.peer_period_s == read_settings(b.state).site_period_s

    run(story)


def test_a_restored_primary_takes_the_newer_keys_before_it_replicates_again() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        taken: list[object] = []

        async def take_keys(link: object) -> None:
            taken.append(link)

        a.source._take_keys = take_keys
        await b.poll()
        assert not taken
        restore_hold.begin(a.state, 1)
        release = restore_hold.ReleaseHold(number=restore_hold.read(a.state).number, now_ms=2)
        restore_hold.release(a.state, release)
        for _ in range(3):
            await b.poll()
        assert len(taken) == 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("knows_peer", [False, True])
def test_a_primary_that_is_restored_right_after_a_handover_keeps_its_secondary(knows_peer) -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        saved = a.site_state.record
        await take_over(b)
        b.write("newer")
        await a.poll()
        await take_over(a)
        a.data.remove("newer")
        await a.site_state.change(a.site_state.record, saved)
        if not knows_peer:
            a.state.delete(SITE_KEY)
        restore_hold.begin(a.state, 1)
        await b.poll()
        assert "newer" in b.data
        release = restore_hold.ReleaseHold(number=restore_hold.read(a.state).number, now_ms=2)
        restore_hold.release(a.state, release)
        a.write("afterwards")
        await b.poll()
        assert (b.site_state.record.role, b.data) == (SiteRole.FOLLOWS, a.data)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_site_whose_handover_was_never_replicated_becomes_diverged() -> None:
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
        a_ask, b_ask = a.call, b.call
        a.write("last")
        with pytest.raises(Refused, match="a did not hand over"):
            await take_over(b)
        assert not a.writes
        a.data.append("only at a")
        b.follower._stage_all = bring  # type: ignore[method-assign]

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        a.call = b.call = unreachable  # type: ignore[method-assign]
        await retry_failover(b, accept_loss=True)
        a.call, b.call = a_ask, b_ask  # type: ignore[method-assign]
        await a.poll()
        assert a.site_state.record.role == SiteRole.ASIDE  # type: ignore[union-attr]
        assert a.data[-1] == "only at a"
        with pytest.raises(Refused, match="cfs failback"):
            await take_over(a)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def run_command(target: Site, command: str, /, **arguments: Any) -> str:
    """Run a failover or failback command on a fake site, and return the outcome as text.

    That is its error message, its status line or the primary's name.
    """
    table = {**target.failover.table, **target.failback.table}
    request = admin.BY_NAME[f"site_{command}"].request
    try:
        result: Any = await table[request](request(**arguments), "")
    except Refused as error:
        return str(error)
    return result.summary if command == "status" else str(getattr(result, "name", result))


def test_inapplicable_commands_explain_why_and_change_nothing() -> None:
    async def main() -> None:
        alone = Site("alone", Faults())
        assert "alone has no other site" in await run_command(alone, "failover", site="alone")
        assert "alone has no other site" in await run_command(alone, "failover", site="b")
        assert "alone has no other site" in await run_command(alone, "failback")
        assert "it is the only one" in await run_command(alone, "forget", site="b")
        assert await run_command(alone, "status") == ""

        a, b = await pair(Faults())
        for site in (a, b):  # a is already the primary
            assert await run_command(site, "failover", site="a") == "a"
            assert "a is the original primary and b is its secondary" in await run_command(
                site, "failback"
            )
            assert "the sites are a and b" in (
                await run_command(site, "failover", site="c")
            ).replace("b and a", "a and b")
        assert "a is the primary, not b" in await run_command(b, "forget", site="a")
        assert not any(site.jobs.started for site in (alone, a, b))
        assert (a.writes, b.writes) == (True, False)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("reverted", ["a", "b"])
def test_the_advice_works_if_one_site_has_diverged_and_neither_is_the_primary(reverted) -> None:
    async def story() -> None:
        a, b = await pair(Faults())
        revert = snapshot_of(b)
        b.call = _down  # type: ignore[method-assign]
        await take_over(b, accept_loss=True)
        del b.call
        await a.poll()
        assert "the sites have diverged" in await run_command(a, "failover", site="a")
        assert await run_command(a, "failback") == "JobId(id=1)"
        if reverted == "a":  # after a failback
            revert = snapshot_of(a)
            await b.call("site.follow", BecomeSecondary(term=2))
            await a.poll()
            await take_over(a)
            await settle(a, b)
        revert()
        ahead = b if reverted == "a" else a
        advice = f"stop {reverted}, run cfs failover {ahead.name} --accept-loss at {ahead.name}"
        for site in (a, b):
            assert advice in await run_command(site, "failback")
            assert advice in await run_command(site, "failover", site=ahead.name)
        async with b.connect() as link:
            with pytest.raises(Refused, match=advice):
                await b.follower.replicate_once(link, await link.call("site.state", None))
        ahead.call = _down  # type: ignore[method-assign]
        await take_over(ahead, accept_loss=True)
        assert (ahead.writes, ahead.other.writes) == (True, False)

    run(story)


def test_failover_and_failback_work_from_either_site() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        for target, primary in ((a, b), (b, a), (a, b)):
            assert await run_command(target, "failover", site=primary.name) == primary.name
            await settle(primary, primary.other)
        for site in (a, b):
            assert await run_command(site, "failback") == "JobId(id=1)"
        assert (a.jobs.started, b.jobs.started) == ([{"ask": True}], [{}])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_errors_name_the_unreachable_site_and_the_command_to_run_there() -> None:
    async def main() -> None:
        a, b = await pair(Faults())

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        a.call = b.call = unreachable  # type: ignore[method-assign]
        message = await run_command(a, "failover", site="b")
        assert message == "b is unreachable (the link is down): run cfs failover b there"
        message = await run_command(b, "failover", site="b")
        assert "a did not hand over (the link is down)" in message
        assert "--accept-loss" in message
        assert (a.writes, b.writes) == (True, False)
        await retry_failover(b, accept_loss=True)
        assert "a is unreachable (the link is down)" in await run_command(b, "failback")
        assert not b.jobs.started

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_half_published_recovery_point_is_completed_before_promotion() -> None:
    async def main() -> None:
        _, b = await pair(Faults())

        async def unreachable(*_: Any, **__: Any) -> Any:
            raise Unavailable("the link is down")

        b.call = unreachable  # type: ignore[method-assign]
        record = b.site_state.record
        assert record is not None
        b.follower._staged[9] = ["all of it"]
        await b.site_state.change(record, msgspec.structs.replace(record, showing=9))
        await retry_failover(b, accept_loss=True)
        assert b.data == ["all of it"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_failover_gets_a_higher_term_than_an_earlier_undone_one() -> None:
    async def main() -> None:
        a, b = await pair(Faults())
        await a.source.handlers["site.yield"](_by(b), Demote(term=2), b"")  # type: ignore[misc]
        await retry_failover(a)
        await settle(a, b)
        a.call = b.call = _down  # type: ignore[method-assign]
        await retry_failover(b, accept_loss=True)
        assert b.site_state.record.term > a.site_state.record.term  # type: ignore[union-attr]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("is_forced", [False, True])
@pytest.mark.parametrize(
    ("names", "term"),
    [(["last-common-2", "failback-3-a"], 4), (["last-common-20", "daily-2", "failback-a"], 2)],
)
def test_a_failover_skips_the_terms_of_an_earlier_pair_s_snapshots(names, term, is_forced) -> None:
    async def story() -> None:
        a, b = await pair(Faults())
        for epoch, name in enumerate(names, 1):
            snapshot = Snapshot(epoch=epoch, name=name, scope=1, path="/", created_ms=0)
            record = records.SnapshotRecord(snapshot=snapshot, phase=records.SnapshotPhase.READY)
            key = records.number_key(records.SNAPSHOT_PREFIX, epoch)
            for site in (a, b):
                site.state.put(key, records.encode(record))
        if is_forced:
            a.call = b.call = _down
        await take_over(b, accept_loss=is_forced)
        assert b.site_state.record.term == term
        if is_forced:
            assert b.site_state.record.common == 7  # a new snapshot
        else:
            await settle(b, a)

    run(story)


def _by(site: Site) -> Any:
    return SimpleNamespace(peer=SimpleNamespace(name=site.name, serial=1))


async def _down(*_: Any, **__: Any) -> Any:
    raise Unavailable("the link is down")
