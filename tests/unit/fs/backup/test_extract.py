"""Extraction writes what a backup holds, and nothing outside its directory, whatever it holds."""

import errno
import os
import stat
import struct
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import SetAttr
from cfs.core.errors import Refused
from cfs.core.meta import acl
from cfs.core.meta.records import Inode
from cfs.fs.backup import manifest
from cfs.fs.backup.contents import Contents
from cfs.fs.backup.extract import extract
from cfs.fs.backup.local_tree import LocalTree
from cfs.fs.backup.store import Damaged
from tests.unit.fs.backup.rig import CIPHER, KEYRING, Rig, in_trio

FILE = Inode(
    mode=stat.S_IFREG | 0o644,
    nlink=1,
    uid=os.getuid(),
    gid=os.getgid(),
    atime_ns=1,
    mtime_ns=2,
    ctime_ns=3,
    btime_ns=4,
    generation=1,
)
DIRECTORY = replace(FILE, mode=stat.S_IFDIR | 0o755)


class Stored:
    """The contents of a backup that someone with the key has made up."""

    salvage = False

    def __init__(self, directories, xattrs=None):
        self._directories, self._xattrs = directories, xattrs or {}

    async def resolve(self, _path):
        return 1, DIRECTORY

    async def entries(self, ino):
        yield self._directories.get(ino, [])

    async def xattrs(self, ino, _inode):
        return self._xattrs.get(ino, {})

    async def data(self, _ino, _inode):
        yield [(0, b"stored")], 0


def names_in(directory):
    return sorted(path.name for path in directory.iterdir())


def acl_of(*entries):
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


async def contents_of(rig, **options):
    await rig.back_up()
    return Contents(rig.store, await manifest.read(rig.store, 1, KEYRING), **options)


@in_trio
async def test_holes_are_neither_read_nor_written(tmp_path):
    rig = Rig()
    extent = rig.write(ino := rig.create(), 1 << 39)
    rig.world.op(SetAttr(ino=ino, size=1 << 40))
    result = await extract(await contents_of(rig), "/file-1", tmp_path / "out")
    with (tmp_path / "out" / "file-1").open("rb") as file:
        status = os.fstat(file.fileno())
        expected = CIPHER.decrypt(extent.chunk_id, 1, 100, rig.segments[extent.segment])
        assert os.pread(file.fileno(), 102, (1 << 39) - 1) == b"\0" + expected + b"\0"
    assert (status.st_size, result.bytes) == (1 << 40, 100)
    assert status.st_blocks < 1000


@pytest.mark.parametrize("salvage", [False, True])
@in_trio
async def test_a_damaged_file_is_never_left_in_part(tmp_path, salvage):
    rig = Rig()
    rig.write(rig.create())
    rig.create()
    contents = await contents_of(rig, salvage=salvage)
    rig.objects.delete([row.name for row in rig.objects.list_all("packs")])
    if salvage:
        result = await extract(contents, "/", tmp_path)
        assert result.left_out == ["/file-1: some of its data is lost"]
        assert names_in(tmp_path) == ["file-3"]
    else:
        with pytest.raises(Damaged):
            await extract(contents, "/", tmp_path)
    assert not (tmp_path / "file-1").exists()


@pytest.mark.parametrize("kind", [FILE, DIRECTORY, replace(FILE, nlink=2)])
@in_trio
async def test_stored_names_cannot_leave_the_directory(tmp_path, kind):
    (outside := tmp_path / "outside").mkdir()
    (outside / "kept").write_bytes(b"kept")
    before = outside.stat(), (outside / "kept").stat()
    link = replace(FILE, mode=stat.S_IFLNK | 0o777, target=bytes(outside))
    names = [b"..", b".", b"", b"../outside/new", bytes(outside / "new"), b"a\0b", b"dir/new"]
    top = [(b"dir", 2, link), (b"file", 3, replace(link, target=bytes(outside / "kept")))]
    top += [(name, 10, kind) for name in (*names, b"dir", b"file")]
    top += [(b"loop", 1, DIRECTORY)]
    result = await extract(Stored({1: top, 10: [(b"new", 11, FILE)]}), "/", tmp_path / "out")
    assert names_in(tmp_path) == ["out", "outside"]
    assert (outside.stat(), (outside / "kept").stat()) == before
    assert names_in(tmp_path / "out") == ["dir", "file"]
    assert len(result.left_out) == len(names) + 3


@in_trio
async def test_deep_trees_links_and_annexes(tmp_path):
    linked = replace(FILE, nlink=2, size=6)
    tree = {ino: [(b"d" * 200, ino + 1, DIRECTORY)] for ino in range(1, 30)}  # beyond PATH_MAX
    tree[30] = [(b"deep", 50, linked)]
    tree[1] += [(b"top", 50, linked), (ANNEX, 60, DIRECTORY)]
    assert not (await extract(Stored(tree), "/", tmp_path)).left_out
    assert names_in(tmp_path) == [".cfs-annex", "d" * 200, "top"]
    assert (tmp_path / "top").stat().st_nlink == 2
    assert stat.S_IMODE((tmp_path / ".cfs-annex").stat().st_mode) == 0o700
    assert (tmp_path.stat().st_mtime_ns, (tmp_path / ("d" * 200)).stat().st_mtime_ns) == (2, 2)
    with pytest.raises(Refused, match="not empty"):
        await extract(Stored(tree), "/", tmp_path)


@in_trio
async def test_attributes_that_cannot_be_set_never_widen_access(tmp_path, monkeypatch):
    def refuse(*_words, **_named):
        raise OSError(errno.EPERM, "not permitted")

    os.setxattr(
        tmp_path, acl.DEFAULT, acl_of((1, 7, -1), (2, 7, 9), (4, 7, -1), (16, 7, -1), (32, 0, -1))
    )
    monkeypatch.setattr(os, "chown", refuse)
    top = [(b"setuid", 2, replace(FILE, mode=stat.S_IFREG | 0o6755)), (b"denied", 3, FILE)]
    result = await extract(Stored({1: top}, {3: {acl.ACCESS: b"junk"}}), "/", tmp_path / "out")
    assert result.not_set == {"owners": 3, "ACLs": 1}
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "out").iterdir()}
    assert modes == {"setuid": 0o755, "denied": 0o600}
    assert not os.listxattr(tmp_path / "out" / "setuid")  # nothing is inherited


@pytest.mark.parametrize(("top", "mode"), [(None, 0o751), (DIRECTORY, 0o755)])
def test_the_top_directory_ends_with_its_mode_and_without_the_links(tmp_path, top, mode):
    tmp_path.chmod(0o751)
    with ExitStack() as stack:
        tree = LocalTree(tmp_path, stack)
        os.close(tree.create_file(b"file"))
        tree.remember(b"file", 2)
        tree.finish(top, {})
    assert (stat.S_IMODE(tmp_path.stat().st_mode), names_in(tmp_path)) == (mode, ["file"])
