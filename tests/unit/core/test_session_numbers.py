"""Session ids are bound to one member and cannot be forged."""

import random

import pytest

from cfs.core.session_numbers import NUMBER_MAX, SessionNumbers

NUMBERS = SessionNumbers(bytes(range(32)))
GOLDEN = 0x15F45B67C


def test_an_id_is_unique_and_belongs_to_one_member():
    given = [NUMBERS.make(count, "client", "laptop") for count in range(1, 500)]
    assert given == sorted(set(given))
    assert all(NUMBERS.belongs(number, "client", "laptop") for number in given)
    for role, name in (("reader", "laptop"), ("client", "laptop2"), ("client", "")):
        assert not any(NUMBERS.belongs(number, role, name) for number in given)
    assert not any(SessionNumbers(bytes(32)).belongs(n, "client", "laptop") for n in given)


def test_random_ids_are_rejected():
    rng = random.Random(27)
    tried = (rng.randrange(1 << 30, NUMBER_MAX) for _ in range(5000))
    assert not any(NUMBERS.belongs(number, "client", "laptop") for number in tried)


@pytest.mark.parametrize("number", [0, -1, 1 << 63, (1 << 64) - 1])
def test_out_of_range_ids_are_rejected(number):
    assert not NUMBERS.belongs(number, "client", "laptop")


def test_ids_from_an_older_root_leader_are_accepted():
    assert NUMBERS.belongs(7, "client", "laptop")


def test_the_numbers_stay_the_same_from_one_release_to_the_next():
    assert NUMBERS.make(5, "client", "laptop") == GOLDEN
