"""A suspension reaches all that depends on an entry, and widens no other right."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from cfs.core.api.gateways import Export, Exports
from cfs.core.api.s3 import Access, Bucket
from cfs.core.api.s3_users import Group, User
from cfs.core.api.site import SiteSettings
from cfs.core.root import restore_review
from cfs.core.root.restore_review import Review
from cfs.fs.root.access import names, suspension
from cfs.fs.root.sites.rights_merge import exports_in_doubt

ACCESS = Access(
    buckets=(Bucket(name="web", public=True), Bucket(name="web", public=True, volume=1)),
    groups=(Group(name="staff", policies=("rw",)),),
    users=(
        User(name="ann", policies=("rw",)),
        User(name="bob", groups=("staff",)),
        User(name="eve", policies=("rw",), volume=1),
    ),
)
WIDE, HOST, OTHER = (
    Export(path="/", ino=1, network=network, read_only=False, squash="root", insecure_ports=False)
    for network in ("10.0.0.0/8", "10.0.0.1/32", "10.0.0.2/32")
)


def served(monkeypatch, name: str) -> Access:
    review = Review.of("test", ["S3 user eve of volume 1"], [name])
    monkeypatch.setattr(restore_review, "suspending", lambda _state: [review])
    return suspension.of_s3(None, ACCESS)


@pytest.mark.parametrize(
    ("name", "disabled"),
    [("S3 policy rw", {"ann", "bob"}), ("S3 group staff", {"bob"}), ("S3 user ann", {"ann"})],
)
def test_users_are_disabled_with_what_they_depend_on(monkeypatch, name, disabled):
    assert {user.name for user in served(monkeypatch, name).users if not user.enabled} == disabled


def test_a_bucket_is_closed_only_in_its_volume(monkeypatch):
    assert [one.public for one in served(monkeypatch, "S3 bucket web").buckets] == [False, True]


@pytest.mark.parametrize(
    ("theirs", "ours", "expected"),
    [
        ((WIDE, replace(HOST, read_only=True)), (WIDE, HOST, OTHER), (WIDE, HOST)),
        ((WIDE, replace(HOST, read_only=True)), (WIDE, OTHER), (WIDE,)),
        ((OTHER,), (HOST, OTHER), (HOST,)),
        ((WIDE, HOST), (WIDE, HOST), ()),
        ((HOST,), (OTHER,), ()),
    ],
)
def test_no_wider_export_admits_the_clients_of_a_changed_one(theirs, ours, expected):
    tables = (Exports(handle_key=b"", exports=exports) for exports in (theirs, ours))
    found = exports_in_doubt({names.nfs_export(HOST)}, *tables)
    assert found == list(map(names.nfs_export, expected))


def test_everything_is_suspended_if_the_names_do_not_fit(monkeypatch):
    monkeypatch.setattr(restore_review, "NAMES_BYTES_MAX", 4)
    assert not Review.of("test", ["x", "y"], ["a", "b"]).suspends("x")
    assert Review.of("test", [], ["a", "b", "c"]).suspends("c")


def test_only_a_review_that_suspends_has_the_field_of_level_15():
    plain = {"reason": "test", "names": ("a", "b"), "count": 2}
    assert Review.of("test", ["a", "b"]).spec == plain
    assert Review.of("test", ["b", "a"], ["a"]).spec == plain | {"suspended": 1}


def test_the_list_marks_the_suspended_entries():
    assert Review.of("test", ["b", "a"], ["a"]).lines()[1:3] == ["  a (suspended)", "  b"]


def test_the_sites_may_run_different_releases():
    class Earlier(msgspec.Struct, array_like=True):
        records: tuple[tuple[bytes, bytes], ...]

    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    assert decode(encode(Earlier(())), type=SiteSettings).changed is None
    assert decode(encode(SiteSettings(records=(), changed=("a",))), type=Earlier) == Earlier(())
