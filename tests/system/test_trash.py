"""The trash on a mount: deleted files are restored in place or purged permanently."""

import json
import os
import shutil

import pytest

from tests.system.cluster import LENIENT, LIGHT, cfs, until
from tests.system.test_snapshots import admin, describe_tree

OPTIONS = LIGHT


@pytest.fixture
def trash(cluster):
    cfs("trash", "keep", "1h", *admin(cluster))
    yield cluster.mount / ".snapshots" / ".trash"
    cfs("trash", "keep", "none", *admin(cluster))


def store(path):
    """Create a file and sync it to the cluster."""
    with path.open("w") as file:
        file.write("x")
        file.flush()
        os.fsync(file.fileno())


def trashed_paths(top):
    return [e["path"] for e in json.loads(cfs("trash", "list", "--json", top).stdout)]


def test_a_removed_tree_comes_back_as_it_was(cluster, trash):
    top = cluster.mount / "work"
    (top / "deep" / "er").mkdir(parents=True)
    (top / "file").write_bytes(os.urandom(100_000))
    (top / "deep" / "er" / "small").write_text("small")
    os.link(top / "file", top / "deep" / "twin")
    (top / "deep" / "link").symlink_to("er/small")
    (top / "deep").chmod(0o750)
    before = describe_tree(top)
    shutil.rmtree(top)
    assert {"/work", "/work/deep", "/work/deep/er/small"} <= set(trashed_paths(cluster.mount))
    cfs("undelete", top)
    after = describe_tree(top)
    assert after == before
    assert trashed_paths(top) == []
    assert "cfs trash keep" in cfs("trash", "list", top).stdout


def test_purged_and_expired_files_leave_the_trash(cluster, trash):
    top = cluster.mount / "gone"
    top.mkdir()
    for number in range(5):
        store(top / f"f{number}")
        (top / f"f{number}").unlink()
    assert len(trashed_paths(top)) == 5
    assert trash not in list(trash.parent.iterdir())
    next(p for p in trash.iterdir() if p.name.endswith(".f0")).unlink()
    assert len(trashed_paths(top)) == 4
    cfs("trash", "empty", top)
    assert trashed_paths(top) == []
    store(top / "late")
    (top / "late").unlink()
    cfs("trash", "keep", "1s", *admin(cluster))
    until(lambda: not trashed_paths(top), seconds=20 * LENIENT, what="age empties the trash")
    done = cfs("undelete", top / "late", check=False)
    assert done.returncode
    assert "not in the trash" in done.stderr
