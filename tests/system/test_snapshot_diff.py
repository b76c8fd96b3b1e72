"""`cfs snapshot diff` skips unchanged subtrees, and reports the same as a walk of both trees."""

import os

import pytest

from cfs.cli import trees
from tests.system.test_full_backup import SMALL, command

GROUPS = 8
OPTIONS = (*SMALL, "--shards", 2, "--newest-level")


@pytest.mark.parametrize("kind", [(), ("--local",)])
def test_only_the_directories_with_changes_are_listed(cluster, monkeypatch, kind):
    name = f"tree{len(kind)}"
    top = cluster.mount / name
    files = [top / f"d{number}" / "sub" / "file" for number in range(12)]
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_text("old")
    os.link(files[0], top / "d11" / "sub" / "link")
    command(cluster, "snapshot", "create", f"{name}-old", *kind)
    files[0].write_text("seen under both names")
    files[1].chmod(0o600)
    files[2].unlink()
    files[3].parent.rename(top / "d4" / "moved")
    files[5].read_text()
    command(cluster, "snapshot", "create", f"{name}-new", *kind)
    old, new = (top / ".snapshots" / f"{name}-{age}" for age in ("old", "new"))
    listed, entries = [], trees._entries
    monkeypatch.setattr(trees, "_entries", lambda path: listed.append(path.name) or entries(path))
    with files[6].open("ab", buffering=0) as unflushed:
        unflushed.write(b"er")
        for pair in ((old, top), (top, old), (old, new), (new, old)):
            listed.clear()
            monkeypatch.setattr(trees, "WALKED_ENTRIES", 0)
            found = list(trees.differences(*pair))
            assert len({"d5", "d7", "d8", "d9", "d10"} & set(listed)) <= 2  # the bitmap is hashed
            monkeypatch.setattr(trees, "WALKED_ENTRIES", 10_000)
            assert found == list(trees.differences(*pair))
            assert len(found) == 8 + (top in pair)
