"""Tests what a storage node does about a fragment that is missing or cannot be repaired."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.scrub import Stripe, VerifyFragments
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Corrupt, NotFound, Unavailable
from cfs.core.segment import container
from cfs.fs.store.committer import Committer
from cfs.fs.store.disk_scrubber import REPLAYED_ATTEMPTS, UNREPAIRED_S
from cfs.fs.store.scrubber import Scrubber
from cfs.fs.store.stripes import StripeVerifier
from tests.unit.fs.store.rig import Rig, make_put, segment_of, store

SEGMENT = segment_of(1)
PAYLOAD = bytes(range(256)) * 300


class Threads:
    async def run(self, function, *args):
        await trio.lowlevel.checkpoint()
        return function(*args)


class Peers:
    """Other nodes whose fragments all fail with one error, or else hold garbage."""

    node_id = 1

    def __init__(self, error):
        self.error = error
        self.rebuilds = 0
        self.forgotten = []
        self.on_read = lambda: None

    def name_of(self, node):
        return f"storage{node}"

    async def get(self, _node, _segment, _index):
        if self.error is None:
            return PAYLOAD
        raise self.error("no good fragment")

    async def get_range(self, *_):
        raise self.error("no good block")

    async def rebuild(self, *_):
        self.rebuilds += 1
        self.on_read()
        raise self.error("no good fragment")

    async def forget_entries(self, segment):
        self.forgotten.append(segment)


def with_damaged_fragment(peers, body, *, is_replayed=False):
    """Run a function beside the scrubber of a node whose only fragment is damaged."""
    rig = Rig()
    disk = rig.open()
    store(disk, make_put(1, PAYLOAD))
    rig.directory.flip("00000001.volume", 64 + 16 + 70_000)
    if is_replayed:
        rig.crash()
        disk = rig.open()

    async def main():
        committer = Committer(disk, Threads())
        scrubber = Scrubber(
            committers=lambda: [committer],
            peers=peers,
            reporter=SimpleNamespace(add=lambda _findings: None, run=trio.sleep_forever),
            threads=Threads(),
            clock=rig,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scrubber.run)
            await trio.sleep(0.1)
            await body(scrubber, nursery)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_two_damaged_copies_do_not_keep_repairing_each_other():
    peers = Peers(Corrupt)

    async def body(scrubber, nursery):
        async def repair_at_peer():
            await trio.sleep(0.1)
            scrubber.suspect(SEGMENT, 0)

        peers.on_read = lambda: nursery.start_soon(repair_at_peer)
        scrubber.suspect(SEGMENT, 0)
        await trio.sleep(UNREPAIRED_S + 1)
        assert peers.rebuilds == 1
        scrubber.suspect(SEGMENT, 0)
        await trio.sleep(1)
        assert peers.rebuilds == 2, "a later read tries again"

    with_damaged_fragment(peers, body)


@pytest.mark.parametrize(("error", "lost"), [(Corrupt, 1), (NotFound, 1), (Unavailable, 0)])
def test_a_segment_that_cannot_be_repaired_leaves_the_dedupe_index(error, lost):
    peers = Peers(error)

    async def body(scrubber, _nursery):
        scrubber.suspect(SEGMENT, 0)
        await trio.sleep(1)

    with_damaged_fragment(peers, body)
    assert (peers.rebuilds, peers.forgotten) == (1, [SEGMENT] * lost)


@pytest.mark.parametrize(("error", "lost"), [(Corrupt, 1), (Unavailable, 0)])
def test_a_scrub_that_only_reports_removes_a_lost_segment_from_the_dedupe_index(error, lost):
    peers = Peers(error)

    async def body(scrubber, _nursery):
        request = VerifyFragments(after=b"", after_index=0, bytes_max=1 << 20, repair=False)
        reply = await scrubber.handlers["store.verify"](None, request, b"")
        assert len(reply.findings) == 1

    with_damaged_fragment(peers, body)
    assert peers.forgotten == [SEGMENT] * lost


@pytest.mark.parametrize("is_replayed", [True, False])
def test_damage_that_a_replay_finds_is_repaired_without_a_read(is_replayed):
    peers = Peers(Unavailable)

    async def body(_scrubber, _nursery):
        await trio.sleep(2 * REPLAYED_ATTEMPTS * UNREPAIRED_S)

    with_damaged_fragment(peers, body, is_replayed=is_replayed)
    assert peers.rebuilds == REPLAYED_ATTEMPTS * is_replayed


@pytest.mark.parametrize("repair", [True, False])
@pytest.mark.parametrize(("error", "lost"), [(Corrupt, 1), (None, 1), (Unavailable, 0)])
def test_a_deep_scrub_removes_a_lost_segment_from_the_dedupe_index(error, lost, repair):
    peers = Peers(error)
    stripe = Stripe(
        segment=SEGMENT, data=1, parity=1, segment_length=len(PAYLOAD), holders=((1, 0), (2, 1))
    )
    verifier = StripeVerifier(peers=peers, threads=Threads())
    result = trio.run(lambda: verifier.verify(stripe, repair=repair))
    assert len(result.findings) == lost
    assert peers.forgotten == [SEGMENT] * lost


class Copies(Peers):
    """Three members, of which the first holds copy 0 of a segment, and the second may hold 1."""

    segment, _ = container.build([EncryptedChunk(bytes(32), 1, 9, b"blob")])

    def __init__(self, second):
        self.second, self.written = second, []

    def members(self, _segment):
        return 1, 2, 3

    def serving(self):
        return [1, 3] if self.second == "offline" else [1, 2, 3]

    async def get(self, node, _segment, index):
        if node == 2 and self.second == "offline":
            raise Unavailable("connection refused")
        if (node, index) == (1, 0) or (node, index, self.second) == (2, 1, "returned"):
            return self.segment
        raise NotFound("no such fragment")

    async def put(self, node, request, _payload):
        self.written.append((node, request.index))


@pytest.mark.parametrize(
    ("second", "written"), [("offline", []), ("returned", []), ("emptied", [(2, 1)])]
)
def test_a_copy_is_not_missing_because_its_node_missed_the_listing(second, written):
    peers = Copies(second)
    stripe = Stripe(
        segment=SEGMENT, data=1, parity=1, segment_length=len(peers.segment), holders=((1, 0),)
    )
    verifier = StripeVerifier(peers=peers, threads=Threads())
    result = trio.run(lambda: verifier.verify(stripe, repair=True))
    assert (peers.written, len(result.findings)) == (written, len(written))
