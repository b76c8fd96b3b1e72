"""The failback of NFS exports, SMB shares and SMB users."""

from __future__ import annotations

import pytest

from cfs.core import levels
from cfs.core.api import smb
from cfs.core.api.gateways import Export, Exports
from cfs.fs.root.access.nfs import EXPORTS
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


def export(network, **options):
    defaults = {"path": "/", "read_only": False, "squash": "root", "insecure_ports": False}
    return Export(ino=1, network=network, **defaults | options)


@pytest.mark.parametrize(
    ("added", "is_wide_kept", "is_carried"),
    [
        (export("192.0.2.7/32", read_only=True), True, True),
        (export("192.0.2.0/25", squash="all"), True, True),
        (export("192.0.2.7/32", read_only=True), False, False),
        (export("192.0.2.7/32", read_only=True, squash="none"), True, False),
        (export("192.0.2.7/32", read_only=True, path="/other"), True, False),
        (export("192.0.2.0/23", read_only=True), True, False),
        (export("2001:db8::/64", read_only=True), True, False),
    ],
)
def test_a_new_export_is_carried_over_only_if_it_restricts(added, is_wide_kept, is_carried):
    wide = export("192.0.2.0/24")
    base = rights_merge.digests(EXPORTS, Exports(exports=(wide,)))
    theirs, ours = Exports(exports=(wide, added)), Exports(exports=(wide,) * is_wide_kept)
    merged, _, listed = rights_merge.merge(EXPORTS, base, theirs, ours)
    assert (added in merged.exports, not listed) == (is_carried, is_carried)
