"""`cfs snapshot diff` skips unchanged subtrees, and reports the same as a walk of both trees."""

import os
import random

import pytest

from cfs.cli import trees
from cfs.cli.mount_control import open_control
from cfs.fs.gateway.fuse.comparisons import COMPARISONS_MAX
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from tests.system.random_trees import damage, grow
from tests.system.test_full_backup import SMALL, command

pytestmark = pytest.mark.acceptance

GROUPS = 8
OPTIONS = (*SMALL, "--shards", 2)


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


def compare_both_ways(monkeypatch, *pair):
    """Check the result against a full walk; return it, and the names that were looked at."""
    seen, named = set(), trees._named

    def record(*arguments):
        entries = named(*arguments)
        seen.update(entries)
        return entries

    with monkeypatch.context() as patch:
        patch.setattr(trees, "WALKED_ENTRIES", 0)
        patch.setattr(trees, "_named", record)
        found = list(trees.differences(*pair))
    monkeypatch.setattr(trees, "WALKED_ENTRIES", 1 << 30)
    assert found == list(trees.differences(*pair))
    return found, seen


@pytest.mark.parametrize("seed", [0, 1, *(n for n in range(2, 12))])
def test_random_changes_give_the_result_of_a_full_walk(cluster, monkeypatch, seed):
    rng, top = random.Random(seed), cluster.mount / f"random{seed}"
    grow(top, rng, 60)
    old, new = (top / ".snapshots" / f"{top.name}-{age}" for age in ("old", "new"))
    for snapshot in (old, new):
        for number, path in enumerate(sorted(top.rglob("new*"), reverse=True)):
            path.rename(path.with_name(f"renamed{number}"))  # `damage` reuses its names
        command(cluster, "snapshot", "create", snapshot.name, *["--local"] * (seed % 2))
        damage(top, rng, 12)
    for pair in ((new, top), (top, old), (old, new)):
        assert compare_both_ways(monkeypatch, *pair)[0]


def test_only_the_changed_entries_of_a_directory_are_read(cluster, monkeypatch, tmp_path):
    top = cluster.mount / "wide"
    (top / "sub").mkdir(parents=True)
    for name in ("sub/file", *map(str, range(200))):
        (top / name).touch()
    command(cluster, "snapshot", "create", "wide")
    old, added = top / ".snapshots" / "wide", {f"{number:0255}" for number in range(70)}
    with cluster.mounted(tmp_path / "other"):
        other = tmp_path / "other" / "wide"
        for name in ("1", "sub/file", *added):
            (other / name).write_text("still cached by another client")
        (other / "2").rename(other / "3")
        found, seen = compare_both_ways(monkeypatch, old, top)
    assert len(found) == len(added) + 4
    assert len(seen - added) < 100  # the other client may hold leases on some unchanged files
    assert compare_both_ways(monkeypatch, old, top)[1] == added | {"1", "2", "3", "sub", "file"}
    monkeypatch.setattr(trees, "WALKED_ENTRIES", 0)
    evicted = trees.differences(old, top)
    first = next(evicted)
    with open_control(top) as mount:
        for _ in range(COMPARISONS_MAX):
            mount.call(ControlRequest(compare=old.stat().st_ino))
    assert [first, *evicted] == found
