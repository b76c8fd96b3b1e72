"""One machine keeps and returns its acknowledged metadata under pairs of faults."""

import itertools

import pytest

from tests.sim.mirror.bugs import BUGS
from tests.sim.mirror.story import ACTIVITIES, FAULTS, failure, tiny_pieces

PAIRS = list(itertools.combinations_with_replacement(FAULTS, 2))


@pytest.fixture(autouse=True)
def _pieces():
    with tiny_pieces():
        yield


def test_drawn_stories():
    for seed in range(1, 17):
        assert not (text := failure(seed)), text


@pytest.mark.acceptance
@pytest.mark.parametrize("activity", ACTIVITIES)
def test_every_pair_of_faults(activity):
    for seed, faults in enumerate(PAIRS, 1000 * ACTIVITIES.index(activity)):
        assert not (text := failure(seed, faults=faults, activity=activity)), text


@pytest.mark.acceptance
@pytest.mark.parametrize("name", BUGS)
def test_a_deliberate_bug_is_found(name):
    plant, faults, activity = BUGS[name]
    with plant():
        seeds = (seed for seed in range(1, 100) if failure(seed, faults=faults, activity=activity))
        assert (seed := next(seeds, None))
    assert not (text := failure(seed, faults=faults, activity=activity)), text
