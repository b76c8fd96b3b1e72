"""Two software versions in one process have separate fields and encode shared ones alike."""

import pytest

from tests.sim.versions import ALL, NEXT, THIS


def inode(version, **fields):
    records = version.module("cfs.core.meta.records")
    numbers = dict.fromkeys(("atime_ns", "mtime_ns", "ctime_ns", "btime_ns", "generation"), 1)
    return records.Inode(mode=0o100644, nlink=1, uid=0, gid=0, **numbers, **fields)


def stored(version, **fields):
    """Encode sample metadata with a given release's code, to compare bytes between releases.

    The samples are an inode, a response with its attributes, and two root Raft group records.
    """
    records, root = (version.module(f"cfs.core.{n}.records") for n in ("meta", "root"))
    record = inode(version, **fields)
    response = version.module("cfs.core.api.meta").OpResult(attrs=(record.attr(7),))
    codec = version.module("cfs.core.meta.sessions").ANSWER
    return [
        records.INODE.encode(record, 1),
        codec.encode(response, 1),
        root.encode(root.Counters()),
        root.encode(version.module("cfs.core.root.settings").SettingsRecord()),
    ]


def test_records_without_new_fields_encode_identically():
    assert stored(THIS) == stored(NEXT)


def test_a_new_field_is_stored_and_only_the_next_version_reads_it():
    new = stored(NEXT, label=7)[0]
    read = {
        version.name: version.module("cfs.core.meta.records").INODE.decode(new) for version in ALL
    }
    assert read["next"].label == 7
    assert not hasattr(read["this"], "label")


@pytest.mark.parametrize("version", ALL, ids=lambda version: version.name)
def test_each_version_knows_the_feature_level_of_its_fields(version):
    levels = version.module("cfs.core.levels")
    counters = version.module("cfs.core.root.records").Counters
    assert levels.later_fields(counters)["level"] == 2
    assert ("label" in levels.later_fields(type(inode(version)))) == (version is NEXT)
