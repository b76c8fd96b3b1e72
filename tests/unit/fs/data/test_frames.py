"""Tests of uploads and reads with chunks in frames, with and without the native engine."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from storage_twin import KEY, Cluster, noise, run

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent
from cfs.core.data.frames import FRAME_BYTES
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.meta import pages
from cfs.core.meta.extents import cut, extent_of
from cfs.fs.data.uploader import Run
from cfs.net import native

DATA = noise(900_000)
AT = FRAME_BYTES + 4096
PAGE = DATA[AT : AT + 4096]


class Counting(Cluster):
    read_bytes = 0

    async def call(self, *arguments, **options):
        reply, payload = await super().call(*arguments, **options)
        self.read_bytes += len(payload)
        return reply, payload

    def write(self, level: int = levels.newest(), session: int = 1) -> list[Extent]:
        self.map = replace(self.map, level=level)
        return run(lambda: self.uploader(session).write([Run(0, DATA)]))[0]

    def cost_of_a_page(self, extents: list[Extent]) -> int:
        self.read_bytes = 0
        assert run(lambda: self.fetcher().read(extents, AT, 4096)) == PAGE
        return self.read_bytes


@pytest.fixture(params=["on", "off"])
def cluster(request, monkeypatch) -> Counting:
    monkeypatch.setenv(native.SWITCH, request.param)
    return Counting(3, Profile(2, 1))


def test_a_small_read_costs_one_frame_which_is_then_cached(cluster) -> None:
    extents = cluster.write()
    assert cluster.cost_of_a_page(extents) == FRAME_BYTES + 16
    fetcher = cluster.fetcher()
    assert fetcher.cached(extents, AT, 4096) is None
    assert run(lambda: fetcher.read(extents, FRAME_BYTES - 1, 2)) == DATA[FRAME_BYTES - 1 :][:2]
    assert fetcher.cached(extents, AT, 4096) == PAGE
    assert run(lambda: fetcher.read(extents, 0, len(DATA))) == DATA


def test_a_split_and_stored_extent_keeps_its_index(cluster) -> None:
    stored: list[Extent] = []
    pages.decode_into(stored, 777, pages.encode([cut(cluster.write()[0], 777, 60_000)], 0))
    assert cluster.cost_of_a_page(stored) == FRAME_BYTES + 16


def test_new_data_deduplicates_against_chunks_of_an_earlier_level(cluster) -> None:
    old = cluster.write(levels.FRAMES - 1)
    assert levels.needed(old) == levels.OLDEST
    assert cluster.write(session=2) == old
    assert cluster.cost_of_a_page(old) == old[0].stored


def test_a_duplicate_gets_the_index(cluster) -> None:
    assert cluster.write() == cluster.write(session=2)


def test_a_client_with_an_old_map_deduplicates_without_the_index(cluster) -> None:
    expected = [replace(extent, frames=b"") for extent in cluster.write()]
    assert cluster.write(levels.FRAMES - 1, session=2) == expected
    assert cluster.cost_of_a_page(expected) == expected[0].stored


def test_a_malformed_index_from_a_storage_node_is_not_committed(cluster) -> None:
    expected = [replace(extent, frames=b"") for extent in cluster.write()]
    for node in cluster.nodes.values():
        node.index = {name: replace(ref, frames=bytes(99)) for name, ref in node.index.items()}
    assert cluster.write(session=2) == expected


def test_a_process_without_keys_recovers_the_index_when_it_moves_a_chunk(cluster) -> None:
    chunk = ChunkCipher({1: KEY}, 1).encrypt(DATA[:200_000], framed=True)
    [ref] = run(lambda: cluster.uploader(cipher=None).pack([chunk]))
    assert cluster.cost_of_a_page([extent_of(0, ref)]) == FRAME_BYTES + 16


def test_a_wrong_index_costs_only_a_second_read(cluster) -> None:
    extent = cluster.write()[0]
    wrong = replace(extent, frames=bytes(12) + extent.frames[12:])
    assert cluster.cost_of_a_page([wrong]) == FRAME_BYTES + 16 + extent.stored


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_frame_survives_silent_damage_and_a_stopped_node(cluster, number) -> None:
    extents, node = cluster.write(), cluster.nodes[number]
    node.fragments = {name: (head, data[::-1]) for name, (head, data) in node.fragments.items()}
    assert cluster.cost_of_a_page(extents) > FRAME_BYTES
    node.down = True
    assert cluster.cost_of_a_page(extents) <= 2 * (FRAME_BYTES + 16)
