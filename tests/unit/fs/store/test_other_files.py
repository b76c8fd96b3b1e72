"""A storage node keeps to its own names on a disk, and leaves other files alone."""

import pytest

from cfs.core.errors import Refused
from cfs.fs.store import index_files, layout
from cfs.fs.store.index_files import IndexFiles

from .test_disk_list import Node1


def test_a_node_creates_only_its_own_names_and_keeps_all_others(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    others = [disk / name for name in ("probe", "notes.json", "tmp-file")]
    for path in others:
        path.write_text(path.name)
    assert Node1(tmp_path).serve("disk") == []
    assert [path.read_text() for path in others] == [path.name for path in others]
    names = {path.name for path in set(disk.iterdir()) - {*others, disk / layout.INDEX}}
    assert names
    assert [name for name in names if not layout.OWN_FILES.fullmatch(name)] == []


@pytest.mark.parametrize("allows_sqlite", [False, True])
def test_a_new_index_replaces_only_the_files_of_the_old_one(tmp_path, allows_sqlite):
    files, other = IndexFiles(tmp_path), tmp_path / "notes.txt"
    files.allows_sqlite = allows_sqlite
    other.write_text("not CFS's")
    stores = files.open_fragments(True), files.open_dedupe(b"id", True)
    foreign = [
        path for path in tmp_path.iterdir() if not index_files.OWN_FILES.fullmatch(path.name)
    ]
    for store in stores:
        store.close()
    assert foreign == [other]


def test_a_directory_with_another_programs_index_does_not_become_a_disk(tmp_path):
    database = tmp_path / "disk/index/data.mdb"
    database.parent.mkdir(parents=True)
    database.write_text("another program's")
    with pytest.raises(Refused, match="index exists already"):
        Node1(tmp_path).serve("disk")
    assert set((tmp_path / "disk").rglob("*")) == {database.parent, database}
    assert database.read_text() == "another program's"
    database.unlink()
    assert Node1(tmp_path).serve("disk") == []
