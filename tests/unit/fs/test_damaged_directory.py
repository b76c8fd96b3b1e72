"""Tests that damage to a node's directory is reported, and never makes it another node."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.errors import CfsError, Corrupt
from tests.contract.test_power_failures import create


@pytest.fixture
def home(tmp_path):
    home = create(tmp_path)
    home.save_map(home.load_map())  # as at its first start
    return home


def flipping(path, step=1):
    """Flip one bit of a file after the other, yielding each time, and then restore the file."""
    intact = path.read_bytes()
    for bit in range(0, 8 * len(intact), step):
        damaged = bytearray(intact)
        damaged[bit // 8] ^= 1 << bit % 8
        path.write_bytes(damaged)
        yield
    path.write_bytes(intact)


def test_no_flipped_bit_changes_the_membership(home):
    member = home.membership()
    for _ in flipping(home.identity_path / "member"):
        with suppress(Corrupt):
            assert home.membership() == member
    assert home.membership() == member


def test_a_new_feature_level_does_not_bless_a_damaged_membership(home, monkeypatch):
    path, level = home.identity_path / "member", levels.newest() + 1
    path.write_bytes(path.read_bytes().replace(b"127.0.0.1", b"127.0.0.3"))
    monkeypatch.setitem(levels.TABLE, level, "")
    home.save_map(replace(home.load_map(), level=level))
    with pytest.raises(Corrupt, match="fails its checksum"):
        home.membership()


@pytest.mark.parametrize("name", ["identity.pem", "ca.pem"])
def test_an_identity_that_tls_cannot_use_is_refused_by_name(home, name):
    refusals = []
    for _ in flipping(home.identity_path / name, step=101):
        try:
            home.identity().context(server=True)
        except CfsError as error:
            refusals.append(str(error))
    assert refusals
    assert all(str(home.identity_path) in text for text in refusals)


def test_an_unreadable_rebuild_mark_does_not_count_as_absent(home):
    home.write_rebuilding({1: 5})
    (home.path / "rebuild").write_bytes(b"\x81")
    with pytest.raises(Corrupt, match="rebuild cannot be read"):
        home.rebuilding()
