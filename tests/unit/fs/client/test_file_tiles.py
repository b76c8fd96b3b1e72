"""Tests that a file's cached layout stays correct after its own commits."""

import itertools

import pytest

from cfs.core.api.meta import Attr, Extent, ExtentKind
from cfs.core.meta import extents
from cfs.fs.client.buffers.file import File
from cfs.fs.client.inodes.inode import Inode


def chunk(offset, length):
    return Extent(offset=offset, length=length, kind=ExtentKind.CHUNK, raw=length)


def attributes(size, version):
    return Attr(
        ino=5,
        mode=0o100644,
        nlink=1,
        uid=0,
        gid=0,
        size=size,
        allocated=size,
        rdev=0,
        atime_ns=0,
        mtime_ns=0,
        ctime_ns=0,
        btime_ns=0,
        generation=0,
        version=version,
        data_version=version,
        parent=1,
        target=b"",
    )


def written(size, cached_end, tiles):
    """Build a client's state for a test file whose extent map is cached up to a given offset.

    The file has `size` committed bytes.
    """
    file = File(Inode(5))
    file.inode.lease.created()
    file.take_write(attributes(size, 1))
    file.store_tiles(tiles, 0, cached_end)
    return file


@pytest.mark.parametrize(
    ("cached_end", "new"),
    [
        (100, [chunk(100, 10), chunk(200, 10)]),  # an append of two runs with a gap between
        (100, [chunk(100, 10), chunk(110, 10)]),
        (100, [chunk(150, 10)]),
        (100, [chunk(20, 10)]),
        (100, [chunk(20, 10), chunk(95, 50), chunk(300, 1)]),
    ],
)
def test_cached_extents_have_no_gaps_after_a_commit(cached_end, new):
    file = written(cached_end, cached_end, [chunk(0, 60), chunk(60, cached_end - 60)])
    size = max(cached_end, extents.end_of(new))
    file.committed(new, attributes(size, 2))
    expected = extents.overlay([chunk(0, 60), chunk(60, cached_end - 60)], new)
    assert file.cached_tiles(0, size) in (None, expected)
    file.committed([chunk(0, 1)], attributes(size, 3))
    tiles = file.cached_tiles(0, size)
    if tiles is not None:
        assert all(b.offset == a.offset + a.length for a, b in itertools.pairwise(tiles))


@pytest.mark.parametrize("new", [[chunk(0, 10)], [chunk(64, 10)], [chunk(100, 10)], []])
def test_uncached_range_is_not_treated_as_a_hole(new):
    file = written(1000, 64, [chunk(0, 64)])
    file.committed(new, attributes(1000, 2))
    assert file.cached_tiles(500, 600) is None


def test_appends_extend_the_cached_layout():
    file = written(0, 0, [])
    for index in range(5):
        file.committed([chunk(index * 10, 10)], attributes(index * 10 + 10, index + 2))
    assert file.cached_tiles(0, 50) == [chunk(i * 10, 10) for i in range(5)]
