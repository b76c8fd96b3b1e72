"""Expiry waits after a leap of the only machine's clock, and schedules outlive a restore."""

import json
import shutil
import time

import pytest

from tests.system.cluster import cfs, until
from tests.system.conftest import running

pytestmark = pytest.mark.acceptance
SMALLEST = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--groups", 16)
YEAR_MS = 365 * 86_400_000
WAIT_S = 60


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running(tmp_path_factory.mktemp("schedules"), *SMALLEST) as cluster:
        yield cluster


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin").stdout


def reported(cluster, text):
    return text in str(cluster.status()["problems"])


def test_the_trash_waits_until_a_leap_is_accepted(single):
    def in_trash():
        return "precious" in cfs("trash", "list", single.mount).stdout

    single.down()
    note = single.state / "meta1/time.json"  # as if the clock had moved a year while it was down
    note.write_text(json.dumps({"steady_ms": json.loads(note.read_text())["steady_ms"] - YEAR_MS}))
    single.up()
    until(lambda: reported(single, "has leaped"), seconds=WAIT_S, what="the leap is reported")
    admin(single, "trash", "keep", "1s")
    (single.mount / "precious").write_text("data")
    cfs("sync", single.mount)
    (single.mount / "precious").unlink()
    cfs("sync", single.mount)
    time.sleep(7)  # more than one round of expiry
    assert in_trash()
    assert json.loads(admin(single, "admin", "clock", "--accept", "--json"))["leap_ms"] == 0
    until(lambda: not in_trash(), seconds=WAIT_S, what="the entry expires")
    assert not reported(single, "has leaped")


def test_a_schedule_follows_its_directory_through_a_rename_and_a_restore(single):
    def listed():
        return json.loads(admin(single, "snapshot", "list", "--json"))

    old, tree = single.mount / "old", single.mount / "tree"
    old.mkdir()
    with (old / "thin.img").open("wb") as image:
        image.write(b"data")
        image.truncate(8 << 40)
    admin(single, "snapshot", "schedule", "--keep", "weekly=1", old)
    until(lambda: listed()["snapshots"], seconds=WAIT_S, what="the first snapshot")
    old.rename(tree)
    until(lambda: listed()["schedules"][0]["path"] == "/tree", seconds=WAIT_S, what="the new path")
    admin(single, "snapshot", "create", "by-hand")
    shutil.rmtree(tree)
    until(
        lambda: reported(single, "schedule of /tree waits"),
        seconds=WAIT_S,
        what="the schedule waits",
    )
    for _ in range(2):  # the second time, the deleted directory's snapshot is rotated out
        before = {s["name"] for s in listed()["snapshots"]}
        admin(single, "snapshot", "restore", "by-hand", tree)
        assert (tree / "thin.img").stat().st_size == 8 << 40
        until(
            lambda before=before: (
                [s["name"] not in before for s in listed()["snapshots"] if s["path"] == "/tree"]
                == [True]
            ),
            seconds=WAIT_S,
            what="one snapshot of the restored directory",
        )
        assert not reported(single, "waits")
        shutil.rmtree(tree)
