"""Site replication never resends metadata already received, nor exposes incomplete data."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.errors import Corrupt, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta import commands as shard_commands
from cfs.core.meta.results import BatchResult, Scanned
from cfs.core.root.records import get_counters, put_counters
from cfs.core.root.replication import SetReplication, set_replication
from cfs.fs.meta.state.exporter import IDLE_S
from cfs.fs.meta.state.recovery_point import DELETED, PRESENT
from cfs.fs.meta.state.snapshot import piece_of
from cfs.fs.root.cluster.health.replication_lag import Observed
from cfs.fs.root.sites import follower as module
from cfs.fs.root.sites.follower import Follower, Paused

Answers = dict[tuple[int, int], Any]


class Pages:
    """A fake copier of file data between sites, which can find data missing at the primary."""

    gone: frozenset[bytes] = frozenset()

    def __init__(self, _there: object, _uploader: object, **_more: object) -> None:
        self.lacking: set[bytes] = set()

    async def settle(self, records: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        await trio.lowlevel.checkpoint()
        self.lacking |= {key for key, value in records if value in self.gone}
        return [(key, value) for key, value in records if key not in self.lacking]


class Site:
    """A fake secondary site whose shards only collect the replicated metadata they receive."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(module, "Chunks", Pages)
        self.staged: dict[int, dict[bytes, bytes]] = {}
        self.requests: list[tuple[int, int]] = []
        self.checkpoints: dict[int, bytes] = {}
        self.arrived_ms = 1
        self.round_trip_s = 0.0
        self.breaks = 0
        """How many of the fake primary site's next replies are lost."""
        self.state = MemoryStore()
        self.paused_at: tuple[str, ...] = ()
        self.follower = Follower(
            replica=SimpleNamespace(
                cluster=lambda: SimpleNamespace(shard_count=2),
                state=self.state,
                require=lambda: SimpleNamespace(level=levels.newest()),
            ),
            shards=self,
            all_shards=None,
            vault=None,
            connect=None,
            data=SimpleNamespace(uploader=None, ready=self.ready),
            worker=SimpleNamespace(last_error=""),
            invite=None,
            site_state=SimpleNamespace(observed=Observed(), replication=lambda: self),
            capacity=lambda: None,
            locator=None,
            missing=None,
        )  # type: ignore[arg-type]

    async def ready(self) -> None:
        await trio.lowlevel.checkpoint()

    async def command(self, group: int, command: Any, *, timeout_s: float) -> BatchResult | Scanned:
        del timeout_s
        await trio.lowlevel.checkpoint()
        if isinstance(command, shard_commands.SwapCheckpoint):
            previous = self.checkpoints.get(group, b"")
            self.checkpoints[group] = command.value or previous
            return Scanned(changed=0, after=previous)
        if isinstance(command, shard_commands.Unstage) or command.reset:
            self.staged[group] = {}
            self.checkpoints.pop(group, None)
        if isinstance(command, shard_commands.Stage):
            self.staged[group].update(command.records)
        return BatchResult(left=False)

    async def bring(self, number: int, pieces: Sequence[Any], *, moment: int = 1) -> None:
        """Replicate metadata from a fake primary site that gives one batch or error per shard."""

        async def export(group: int, _mark: int, since: int, _after: bytes) -> Any:
            await trio.sleep(self.round_trip_s)
            self.requests.append((group, since))
            left = [pieces[group - 1]]

            async def next_piece() -> bytes | None:
                await trio.sleep(self.round_trip_s)
                if self.breaks:
                    self.breaks -= 1
                    raise Unavailable("the link is down")
                piece = left.pop() if left else None
                if isinstance(piece, Exception):
                    raise piece
                return None if piece is None else piece_of(list(piece.items()))

            return SimpleNamespace(
                whole=since == 0, next=next_piece, keep_open=trio.lowlevel.checkpoint
            )

        link: Any = SimpleNamespace(
            export=export, fragments=None, map=SimpleNamespace(level=levels.newest())
        )
        record: Any = SimpleNamespace(term=1, moment=moment, arrived_ms=self.arrived_ms)
        first = len(self.requests)
        try:
            await self.follower._stage_all(link, SimpleNamespace(number=number), record)  # type: ignore[arg-type]
        finally:
            self.requests[first:] = sorted(self.requests[first:])  # the shards run concurrently


@pytest.mark.parametrize(("moment", "round_trips"), [(1, 3), (0, 6)])
def test_shards_share_their_round_trips_except_in_a_full_copy(
    moment: int, round_trips: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        site = Site(monkeypatch)
        site.round_trip_s = 1.0
        await site.bring(5, [{b"i1": PRESENT + b"one"}, {b"i2": PRESENT + b"two"}], moment=moment)
        assert site.staged == {1: {b"i1": b"one"}, 2: {b"i2": b"two"}}
        assert trio.current_time() == round_trips

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_fully_staged_shard_fetches_only_later_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        site = Site(monkeypatch)
        lost = Corrupt("a node died")
        with pytest.raises(Corrupt):
            await site.bring(5, [{b"i1": PRESENT + b"old", b"i2": PRESENT + b"two"}, lost])
        site.breaks = 3  # the link is down for a while
        await site.bring(
            6, [{b"i1": PRESENT + b"new", b"i2": DELETED}, {b"i3": PRESENT + b"three"}]
        )
        assert site.requests == [(1, 1), (2, 1), (1, 5), (2, 1)]
        assert site.staged == {1: {b"i1": b"new", b"i2": b""}, 2: {b"i3": b"three"}}
        await site.bring(7, [{}, {}], moment=6)  # recovery point 6 is published by now
        assert site.requests[-2:] == [(1, 6), (2, 6)]
        assert site.staged == {1: {}, 2: {}}

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_data_collected_during_a_pass_arrives_with_the_next_recovery_point(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        site = Site(monkeypatch)
        monkeypatch.setattr(Pages, "gone", frozenset({b"old"}))
        await site.bring(5, [{b"e1": PRESENT + b"old"}, {}])
        assert [(await site.follower._checkpoints.get(n, 0)).lacking for n in (0, 1)] == [
            (b"e1",),
            (),
        ]
        await site.bring(6, [{b"e1": PRESENT + b"new"}, {}])
        assert not site.follower._checkpoints.lacking
        assert site.staged[1] == {b"e1": b"new"}

        await site.bring(7, [{b"e1": PRESENT + b"old"}, {}], moment=6)
        with pytest.raises(Corrupt, match="a node died"):  # the page stays missing
            await site.bring(8, [Corrupt("a node died"), {}], moment=6)
        with pytest.raises(Corrupt, match="cannot be read at the other site"):  # page unchanged
            await site.bring(8, [{}, {}], moment=6)
        assert await site.follower._checkpoints.get(0, 0) is None
        assert site.follower._losses.pages == {b"e1"}  # the next pass copies its readable part

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_rate_limit_holds_across_passes_and_a_pause_ends_the_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        site = Site(monkeypatch)
        set_replication(site.state, SetReplication(rate=1000))
        pieces = [{b"i1": PRESENT + bytes(10_000)}] * 2
        for number in (5, 6, 7):
            await site.bring(number, pieces)
        assert 50 <= trio.current_time() < 52  # the last of six pieces is a burst

        async def pause() -> None:
            await trio.sleep(3)
            site.paused_at = ("site-a",)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(pause)
            with pytest.raises(Paused, match="at site-a"):
                await site.bring(8, pieces)
        assert trio.current_time() < 56

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_stream_is_kept_open_while_its_data_is_copied() -> None:
    async def main() -> None:
        reminded: list[float] = []

        async def keep_open() -> None:
            reminded.append(trio.current_time())
            await trio.lowlevel.checkpoint()
            raise Unavailable("a lost answer does not end the pass")

        stream: Any = SimpleNamespace(keep_open=keep_open)
        async with module._kept_open(stream):
            await trio.sleep(3 * IDLE_S)
        times = [0.0, *reminded, trio.current_time()]
        assert max(b - a for a, b in itertools.pairwise(times)) < IDLE_S / 2

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("event", "since"), [("nothing", 5), ("collection", 1), ("restore", 0)])
def test_a_new_leader_resumes_only_if_the_staged_records_are_still_valid(
    event: str, since: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        site = Site(monkeypatch)
        monkeypatch.setattr(Pages, "gone", frozenset({b"old"}))
        await site.bring(5, [{b"i1": PRESENT + b"one"}, {b"e1": PRESENT + b"old"}])
        site.follower._checkpoints.reset()
        site.arrived_ms = int(event != "restore")
        if event == "nothing":
            with pytest.raises(Corrupt, match="cannot be read"):  # the skipped page is remembered
                await site.bring(6, [{}, {}])
        else:
            counters = get_counters(site.state)
            put_counters(site.state, msgspec.structs.replace(counters, next_round=2))
            await site.bring(6, [{}, {}])
        assert site.requests[2:] == [(1, since), (2, since)]
        assert site.staged[1] == ({b"i1": b"one"} if event == "nothing" else {})

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
