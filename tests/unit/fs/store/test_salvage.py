"""Tests the three kinds of repair on a segment that has damage in all its fragments."""

from __future__ import annotations

import random

import pytest
import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.moving import Fetch, FetchFragments
from cfs.core.api.scrub import Stripe
from cfs.core.code import erasure
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Corrupt, NotFound, Unavailable
from cfs.core.segment import container
from cfs.core.segment.record import BLOCK_BYTES
from cfs.fs.store.peers import Peers
from cfs.fs.store.stripes import StripeVerifier
from cfs.fs.store.transfer import Transfers
from tests.unit.fs.root.fakes import InlineThreads
from tests.unit.fs.store.rig import segment_of

SEGMENT = segment_of(1)
CONTENT, _ = container.build([EncryptedChunk(bytes(32), 1, 9, random.Random(1).randbytes(900_001))])

each_profile = pytest.mark.parametrize("profile", [Profile(1, 2), Profile(2, 1), Profile(4, 2)])


class Nodes:
    """Node `i + 1` has fragment `i`. No block is bad in more fragments than the parity allows."""

    def __init__(self, profile):
        self.profile = profile
        self.fragments = [bytes(fragment) for fragment in erasure.encode(CONTENT, profile)]
        self.holders = tuple((index + 1, index) for index in range(profile.total))
        self.bad = {(index, index // profile.parity) for index in range(profile.total)}
        self.down, self.written = set(), {}
        self.peers = Peers(
            node_id=1,
            calls=self,
            cluster_map=None,
            handlers={
                "store.get": lambda _, request, _payload: self.call(1, "store.get", request),
                "store.put": self.put,
                "store.forget": lambda *_: None,
            },
        )
        self.peers.members = lambda _segment: tuple(node for node, _ in self.holders)
        self.peers.serving = lambda: [node for node, _ in self.holders]
        self.peers.name_of = str

    def lose_a_block(self):
        self.bad.add((self.profile.parity, 0))

    async def put(self, _context, request, payload):
        self.written[request.index] = bytes(payload)

    async def call(self, node, method, request, payload=b"", *, timeout_s=0):
        if method != "store.get":
            return method == "store.put" and await self.put(None, request, payload), b""
        if node in self.down:
            raise Unavailable("connection refused")
        if request.index not in (-1, node - 1):
            raise NotFound("no such fragment")
        fragment = self.fragments[node - 1]
        end = request.offset + request.length if request.length else len(fragment)
        blocks = range(request.offset // BLOCK_BYTES, -(-end // BLOCK_BYTES))
        if any((node - 1, block) in self.bad for block in blocks):
            raise Corrupt("its checksum does not match")
        return None, fragment[request.offset : end]

    def rebuild(self):
        return trio.run(self.peers.rebuild, SEGMENT, 0, self.profile, len(CONTENT))

    def scrub(self):
        verifier = StripeVerifier(peers=self.peers, threads=InlineThreads())
        return trio.run(lambda: verifier.verify(Stripe(**self.geometry()), repair=True)).findings

    def fetch(self):
        transfers = Transfers(
            node_id=9,
            committers=list,
            put=self.put,
            calls=self,
            threads=InlineThreads(),
            cluster_map=None,
            hold_epoch=None,
        )
        wanted = Fetch(index=self.profile.total - 1, raw_bytes=9, sealed_bytes=9, **self.geometry())
        request = FetchFragments(fragments=(wanted,))
        return trio.run(transfers.handlers["store.fetch"], None, request, b"").fragments[0]

    def geometry(self):
        return {
            "segment": SEGMENT,
            "data": self.profile.data,
            "parity": self.profile.parity,
            "segment_length": len(CONTENT),
            "holders": self.holders,
        }


@each_profile
def test_a_node_repairs_its_fragment_from_good_blocks(profile):
    nodes = Nodes(profile)
    assert nodes.rebuild() == nodes.fragments[0]
    nodes.lose_a_block()
    with pytest.raises(Corrupt):
        nodes.rebuild()


@each_profile
def test_a_deep_scrub_repairs_all_fragments_from_good_blocks(profile):
    nodes = Nodes(profile)
    assert [(f.kind, f.repaired) for f in nodes.scrub()] == [("fragment", True)] * profile.total
    assert nodes.written == dict(enumerate(nodes.fragments))
    nodes = Nodes(profile)
    nodes.lose_a_block()
    assert ([finding.kind for finding in nodes.scrub()], nodes.written) == (["stripe"], {})


@each_profile
def test_a_move_rebuilds_a_fragment_from_good_blocks(profile):
    nodes = Nodes(profile)
    assert not nodes.fetch().lost
    assert nodes.written == {profile.total - 1: nodes.fragments[-1]}
    nodes.lose_a_block()
    assert nodes.fetch().lost


@each_profile
def test_nothing_is_called_lost_while_a_node_with_good_blocks_is_down(profile):
    nodes = Nodes(profile)
    nodes.down = {profile.total}
    with pytest.raises(Unavailable):
        nodes.rebuild()
    assert (nodes.scrub(), nodes.fetch().lost, nodes.written) == ([], False, {})
