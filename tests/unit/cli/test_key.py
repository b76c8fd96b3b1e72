"""Enough shares recover the master key; too few or altered shares are refused."""

import itertools

import pytest

from cfs.cli.commands.key import combine, rotate
from cfs.cli.key_shares import combine_key, split_key
from cfs.core.errors import CfsError

KEY = bytes(range(32))


def test_a_rate_without_reencryption_is_refused(tmp_path):
    with pytest.raises(CfsError, match="add --reseal"):
        rotate(tmp_path, max_rate="10M")


def test_any_three_of_five_give_the_key():
    shares = split_key(KEY, 5, 3)
    for chosen in itertools.permutations(shares, 3):
        assert combine_key(list(chosen)) == KEY
    assert combine_key(shares) == KEY
    assert KEY.hex()[:16] not in "".join(shares)


def test_shares_are_read_however_they_were_saved(tmp_path):
    files = [tmp_path / encoding for encoding in ("utf-8-sig", "utf-16", "cp1252")]
    for file, share in zip(files, split_key(KEY, 3, 3), strict=True):
        file.write_bytes((share.replace(" ", "\u00a0\r\n") + "\r\n").encode(file.name))
    combine(files, tmp_path / "key")
    assert (tmp_path / "key").read_bytes() == KEY


@pytest.mark.parametrize("count", [1, 2])
def test_too_few_shares_are_refused(count):
    shares = split_key(KEY, 5, 3)[:count]
    with pytest.raises(CfsError, match="needed"):
        combine_key([*shares, shares[0]])


def test_changed_and_foreign_shares_are_refused():
    shares = split_key(KEY, 3, 2)
    changed = shares[0][:-12] + ("0" if shares[0][-12] != "0" else "1") + shares[0][-11:]
    with pytest.raises(CfsError, match="changed"):
        combine_key([changed, shares[1]])
    other = split_key(KEY[::-1], 3, 2)
    with pytest.raises(CfsError, match="different keys"):
        combine_key([shares[0], other[1]])
    with pytest.raises(CfsError):
        split_key(KEY, 3, 4)
