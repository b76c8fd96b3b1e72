"""Tests that damage to a node's directory is reported, and never makes it another node."""

from contextlib import suppress

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.errors import CfsError, Corrupt
from cfs.core.formats import with_check
from cfs.fs.membership import envelope
from cfs.fs.membership.directory import NodeDirectory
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


READERS = {
    "map": NodeDirectory.load_map,
    "rebuild": NodeDirectory.rebuilding,
    "genesis": NodeDirectory.genesis,
    "session.key": NodeDirectory.session_key,
}


@pytest.mark.parametrize("name", READERS)
def test_every_flipped_bit_of_a_small_file_is_noticed(home, name):
    home.write_rebuilding({1: 5})
    home.write_session_key(bytes(32))
    intact = READERS[name](home)
    for _ in flipping(home.path / name, step=1 if name in ("rebuild", "session.key") else 7):
        with pytest.raises(Corrupt, match=f"{name} cannot be read"):
            READERS[name](home)
    assert READERS[name](home) == intact


def test_the_small_files_get_their_checksums_only_with_the_feature_level(home):
    old = replace(home.load_map(), level=levels.CHECKED_FILES - 1)
    home.save_map(old)
    home.write_rebuilding({1: 5})
    home.write_session_key(b"k" * 32)
    home.write_genesis(b"command", level=old.level)
    assert [(home.path / name).read_bytes() for name in READERS] == [
        b"\1" + msgspec.msgpack.encode(old),
        b"\x81\1\5",
        b"command",
        b"k" * 32,
    ]
    home.save_map(new := replace(old, level=levels.CHECKED_FILES))
    assert (home.path / "map").read_bytes() == with_check(b"\2" + msgspec.msgpack.encode(new))
    assert (home.path / "session.key").read_bytes() == with_check(b"CFSENV\1" + b"k" * 32)
    assert [read(home) for read in READERS.values()] == [new, {1: 5}, b"command", b"k" * 32]


def test_an_envelope_of_a_later_version_is_no_damage():
    with pytest.raises(levels.Newer):
        envelope.unwrap(with_check(b"CFSENV\2later"), "genesis")
