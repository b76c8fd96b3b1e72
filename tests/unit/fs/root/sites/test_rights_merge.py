"""The failback of NFS exports, SMB shares and SMB users."""

from __future__ import annotations

import pytest

from cfs.core import levels
from cfs.core.api import smb
from cfs.fs.root.access.smb import SMB
from cfs.fs.root.sites import rights_merge
from cfs.fs.root.sites.settings import Baseline


def table(allow):
    """Return a table whose one share has this allow list, or that has no share."""
    return smb.Table(shares=(smb.Share(name="s", path="/", allow=tuple(allow)),) if allow else ())


@pytest.mark.parametrize(
    ("common", "old_primary", "promoted", "result", "is_listed"),
    [
        ("abc", "abc", "ab", "ab", False),
        ("abc", "abc", "", "", False),
        ("abc", "ab", "abc", "ab", False),
        ("abc", "ab", "ab", "ab", False),
        ("abc", "", "abc", "", False),
        ("abc", "", "ab", "", False),
        ("abc", "ab", "ac", "", True),
        ("abc", "ab", "", "", True),
        ("", "a", "", "", True),
        ("", "", "a", "a", False),
        ("", "a", "b", "b", True),
    ],
)
def test_no_name_returns_that_a_site_has_withdrawn(
    common, old_primary, promoted, result, is_listed
):
    base, theirs = rights_merge.digests(SMB, table(common)), table(old_primary)
    merged, _, listed = rights_merge.merge(SMB, base, theirs, table(promoted))
    assert (merged, [entry.path for entry in listed]) == (
        table(result),
        [b"smb-share:s"] * is_listed,
    )
    assert rights_merge.merge(SMB, base, theirs, merged)[0] == merged


def test_without_a_baseline_a_difference_is_listed():
    merged, carried, (entry,) = rights_merge.merge(SMB, None, table(""), table("a"))
    assert (merged, carried) == (table("a"), [])
    assert "the old primary lacked it" in entry.reason


def test_the_baseline_has_these_bytes():
    fields = {"term": 2, "keys": (), "buckets": (), "records": ()}
    assert levels.pack(Baseline(**fields)).hex() == "9402909090"
    assert levels.pack(Baseline(**fields, rights={"n": b"d"})).hex() == "950290909081a16ec40164"
